//! Collects the packages that a client must have if it has certain other packages: their dependency closure.
//!
//! The resolver for `prepopulate` must produce one installable set, so it chooses among alternatives. The closure
//! describes many machines and never guesses. Where a package manager has a choice, the closure follows only the
//! packages that clients have requested.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

use imirror_content::family::relation::{self, Dependency, ProvidedName, Requirement};
use imirror_content::family::{MetadataFormat, package_name_from_path};
use imirror_content::repository::RepositoryView;
use imirror_content::repository::catalogue::{PackageCatalogue, PackageSummary};
use imirror_content::repository::name_index::PackageNameIndex;

use super::RequestCounts;

/// The work limit of one closure, which bounds its time and memory. A step is a lookup in one package index, the
/// examination of one package, or the parsing of `RELATION_BYTES_PER_STEP` bytes.
const STEPS_MAX: usize = 20_000_000;

const RELATION_BYTES_PER_STEP: usize = 64;

/// Maximum number of packages and distinct dependencies that one closure follows.
const FOLLOWED_ENTRIES_MAX: usize = 500_000;

/// One package index of a repository, prepared for lookups by name.
pub(super) struct IndexedCatalogue<'s> {
    /// A number that identifies the repository. It is the same for all versions of the repository's metadata.
    pub repository: usize,
    pub view: &'s RepositoryView,
    pub catalogue: &'s PackageCatalogue,
    pub names: &'s PackageNameIndex,
}

/// One version of the metadata of all repositories of a package family, and what is known about their clients.
pub(super) struct PackageSources<'s> {
    pub format: &'static dyn MetadataFormat,
    /// The package indexes, grouped by distribution release. A release includes its update and security repositories.
    pub releases: Vec<Vec<IndexedCatalogue<'s>>>,
    /// The architectures for which the dependencies of architecture-independent packages are followed.
    pub native_arches: &'s [&'s str],
    pub requests: &'s RequestCounts,
}

/// A package, and the place where it is listed.
#[derive(Clone, Copy)]
pub(super) struct ListedPackage<'s> {
    /// The position of the package's release in [`PackageSources::releases`].
    release: usize,
    pub source: &'s IndexedCatalogue<'s>,
    /// The position of the package in the package index.
    pub position: usize,
    pub package: PackageSummary<'s>,
}

/// The release, publisher, name and architecture variant of a package.
type PublishedName<'s> = (usize, &'s str, &'s str, &'s str);

/// A dependency, with everything else that determines which packages satisfy it.
#[derive(Clone, PartialEq, Eq, Hash)]
struct DependencyInContext<'s> {
    /// An optional dependency here is a conditional one, such as RPM's `(a if b)`.
    dependency: Dependency<'s>,
    is_recommendation: bool,
    release: usize,
    arch: &'s str,
    /// The repository of the dependent package, if that is an opt-in repository such as backports.
    opt_in_repository: Option<usize>,
}

/// The packages that have been added, with their direct and indirect dependencies.
pub(super) struct DependencyClosure<'s> {
    sources: &'s PackageSources<'s>,
    /// The closure of the same packages in the earlier metadata, if this closure is for the current metadata.
    earlier: Option<&'s DependencyClosure<'s>>,
    /// The repository and path of each package that has been reached by following dependencies.
    files: HashSet<(usize, &'s str)>,
    /// The release and name of each of those packages.
    names: HashSet<(usize, &'s str)>,
    /// The newest version of each package among the suites of one publisher.
    newest_versions: HashMap<PublishedName<'s>, &'s str>,
    /// The repository and path of each package whose dependencies have been followed, and for which architecture.
    followed_packages: HashSet<(usize, &'s str, &'s str)>,
    followed_dependencies: HashSet<DependencyInContext<'s>>,
    steps: usize,
}

/// Indexes each package under its name, the names that it provides, and the name in its file name. Requests are counted
/// by the name in the file name, which some vendors spell differently.
pub(super) fn index_package_names(catalogue: &PackageCatalogue) -> PackageNameIndex {
    let packages = (0..catalogue.len()).filter_map(|position| Some((position, catalogue.package_summary(position)?)));
    let names = packages.flat_map(|(position, package)| {
        let provided = catalogue.metadata_format().parse_provides(package.provides).into_iter().map(|it| it.name);
        let in_file_name = package_name_from_path(package.path).map(|name| without_arch(&name).to_owned());
        let names = provided.chain([package.name]).map(Cow::Borrowed).chain(in_file_name.map(Cow::Owned));
        names.map(move |name| (name, position))
    });
    names.collect()
}

fn without_arch(name_with_arch: &str) -> &str {
    name_with_arch.rsplit_once(':').map_or(name_with_arch, |(name, _)| name)
}

impl<'s> ListedPackage<'s> {
    /// Returns `None` if the publisher is unknown, or if clients use the repository only on request.
    fn published_name(&self) -> Option<PublishedName<'s>> {
        let view = self.source.view;
        if view.is_opt_in {
            return None;
        }
        let origin = view.origin.as_deref()?;
        Some((self.release, origin, self.package.name, self.arch_variant()))
    }

    fn arch_variant(&self) -> &'s str {
        self.package.arch_variant(self.source.catalogue.metadata_format())
    }

    /// Returns the name under which requests for this package are counted, such as `vlc:amd64`.
    fn counted_name(&self) -> Option<String> {
        package_name_from_path(&format!("{}{}", self.source.view.base, self.package.path))
    }
}

impl<'s> PackageSources<'s> {
    /// Returns the packages of a release that may have or provide `name`.
    fn candidates(&'s self, release: usize, name: &str) -> impl Iterator<Item = ListedPackage<'s>> {
        self.releases.get(release).into_iter().flatten().flat_map(move |source| {
            source.names.positions_for(name).filter_map(move |position| {
                Some(ListedPackage { release, source, position, package: source.catalogue.package_summary(position)? })
            })
        })
    }

    /// Keeps only the newest version of each package in each repository. Repositories are not compared with each other,
    /// because not every client uses all of them.
    fn newest_in_each_repository(
        &self,
        packages: impl IntoIterator<Item = ListedPackage<'s>>,
    ) -> Vec<ListedPackage<'s>> {
        let mut newest = BTreeMap::new();
        for listed in packages {
            let known = newest.entry((listed.source.repository, listed.package.name)).or_insert(listed);
            if self.is_newer(&listed, known) {
                *known = listed;
            }
        }
        newest.into_values().collect()
    }

    fn is_newer(&self, listed: &ListedPackage<'_>, than: &ListedPackage<'_>) -> bool {
        self.format.compare_versions(listed.package.version, than.package.version).is_gt()
    }

    /// Returns whether a machine with the architecture `arch` would install the package. An architecture-independent
    /// package does not qualify if its package index is for other architectures.
    fn is_for_arch(&self, listed: &ListedPackage<'_>, arch: &str) -> bool {
        let arch = self.format.base_arch(arch);
        let arches = listed.source.catalogue.package_counts_by_arch();
        let is_neutral = |arch: &String| self.format.is_arch_independent(arch) || self.format.is_source(arch);
        listed.package.arch == arch
            || self.format.is_arch_independent(listed.package.arch)
                && (arches.contains_key(arch) || arches.keys().all(is_neutral))
    }

    fn satisfies(&self, package: &PackageSummary<'_>, requirement: &Requirement<'_>) -> bool {
        let own = ProvidedName { name: package.name, version: Some(package.version) };
        let provided = relation::parse_provides(self.format, package.provides);
        requirement.is_satisfied_by(self.format, provided.iter().cloned().chain([own]))
    }
}

impl<'s> DependencyClosure<'s> {
    pub(super) fn new(sources: &'s PackageSources<'s>, earlier: Option<&'s Self>) -> Self {
        Self {
            sources,
            earlier,
            files: HashSet::new(),
            names: HashSet::new(),
            newest_versions: HashMap::new(),
            followed_packages: HashSet::new(),
            followed_dependencies: HashSet::new(),
            steps: 0,
        }
    }

    pub(super) fn contains(&self, listed: &ListedPackage<'s>) -> bool {
        self.files.contains(&(listed.source.repository, listed.package.path))
    }

    /// Returns whether the work limit has not been reached. After that, packages are added without their dependencies.
    pub(super) fn is_complete(&self) -> bool {
        self.steps < STEPS_MAX && self.followed_packages.len() + self.followed_dependencies.len() < FOLLOWED_ENTRIES_MAX
    }

    /// Adds each repository's newest version of a package, such as `vlc:amd64`, with its dependencies. Returns the
    /// packages that are new to the closure in breadth-first order, each with the name of the package that needs it.
    pub(super) fn add_with_dependencies(&mut self, counted_name: &str) -> Vec<(ListedPackage<'s>, Option<&'s str>)> {
        let sources = self.sources;
        let named = (0..sources.releases.len())
            .flat_map(|release| sources.candidates(release, without_arch(counted_name)))
            .filter(|listed| listed.counted_name().as_deref() == Some(counted_name));
        let mut queue = VecDeque::new();
        for listed in sources.newest_in_each_repository(named) {
            if sources.format.is_arch_independent(listed.package.arch) {
                queue.extend(sources.native_arches.iter().map(|arch| (listed, *arch, None)))
            } else {
                queue.push_back((listed, listed.arch_variant(), None))
            }
        }
        let mut added = Vec::new();
        while let Some((listed, arch, needed_by)) = queue.pop_front() {
            let repository = listed.source.repository;
            let package = listed.package;
            // A suite can gain a version that clients already have, or have left behind, through another suite. This
            // happens when a point release takes over the security updates.
            let earlier = self.earlier.filter(|earlier| !earlier.contains(&listed));
            let order = earlier.and_then(|earlier| earlier.compare_with_newest(&listed));
            if order == Some(Ordering::Less) {
                continue;
            }
            if self.insert(&listed) && order != Some(Ordering::Equal) {
                added.push((listed, needed_by));
            }
            if !self.is_complete() || !self.followed_packages.insert((repository, package.path, arch)) {
                continue;
            }
            for dependency in self.dependencies_of(&listed, arch) {
                if self.is_complete() && self.followed_dependencies.insert(dependency.clone()) {
                    let providers = self.providers_to_follow(&dependency).into_iter();
                    queue.extend(providers.map(|provider| (provider, arch, Some(package.name))));
                }
            }
        }
        added
    }

    /// Adds a package without its dependencies, and returns whether it is new to the closure.
    fn insert(&mut self, listed: &ListedPackage<'s>) -> bool {
        self.names.insert((listed.release, listed.package.name));
        if let Some(name) = listed.published_name()
            && self.compare_with_newest(listed).is_none_or(Ordering::is_gt)
        {
            self.newest_versions.insert(name, listed.package.version);
        }
        self.files.insert((listed.source.repository, listed.package.path))
    }

    /// Compares the version of a package with the newest version from the same publisher that the closure has.
    fn compare_with_newest(&self, listed: &ListedPackage<'s>) -> Option<Ordering> {
        let newest = self.newest_versions.get(&listed.published_name()?)?;
        Some(self.sources.format.compare_versions(listed.package.version, newest))
    }

    /// Returns the dependencies of a package, including the recommended packages, which are installed by default.
    fn dependencies_of(&mut self, listed: &ListedPackage<'s>, arch: &'s str) -> Vec<DependencyInContext<'s>> {
        let format = self.sources.format;
        let package = listed.package;
        let release = listed.release;
        if format.is_source(package.arch) {
            return Vec::new();
        }
        self.steps += (package.needs.len() + package.recommends.len()) / RELATION_BYTES_PER_STEP;
        let opt_in_repository = listed.source.view.is_opt_in.then_some(listed.source.repository);
        let parse = |text, is_recommendation| {
            relation::parse_dependencies(format, text).into_iter().map(move |dependency| DependencyInContext {
                dependency,
                is_recommendation,
                release,
                arch,
                opt_in_repository,
            })
        };
        parse(package.needs, false).chain(parse(package.recommends, true)).collect()
    }

    /// Returns the packages that clients use to satisfy a dependency.
    fn providers_to_follow(&mut self, needed: &DependencyInContext<'s>) -> Vec<ListedPackage<'s>> {
        let providers = self.providers_in_release(needed, needed.release);
        if !providers.is_empty() || needed.is_recommendation || needed.dependency.is_optional {
            return self.without_guesses(&needed.dependency, &providers);
        }
        // A vendor's repository belongs to no release, and depends on whichever release the client runs.
        let other_releases = (0..self.sources.releases.len()).filter(|release| *release != needed.release);
        let in_other_releases = other_releases.flat_map(|release| {
            let providers = self.providers_in_release(needed, release);
            self.without_guesses(&needed.dependency, &providers)
        });
        in_other_releases.collect()
    }

    /// Returns each repository's newest version of every package that satisfies the dependency. An opt-in repository
    /// counts only for its own packages, and only if no other repository satisfies the dependency.
    fn providers_in_release(&mut self, needed: &DependencyInContext<'s>, release: usize) -> Vec<ListedPackage<'s>> {
        let sources = self.sources;
        let mut providers = Vec::new();
        for requirement in &needed.dependency.any_of {
            if !self.is_complete() {
                return Vec::new();
            }
            self.steps += sources.releases.get(release).map_or(0, Vec::len);
            for listed in sources.candidates(release, requirement.name) {
                self.steps += 1 + listed.package.provides.len() / RELATION_BYTES_PER_STEP;
                if sources.is_for_arch(&listed, needed.arch) && sources.satisfies(&listed.package, requirement) {
                    providers.push(listed);
                }
            }
        }
        if providers.iter().any(|listed| !listed.source.view.is_opt_in) {
            providers.retain(|listed| !listed.source.view.is_opt_in)
        } else {
            providers.retain(|listed| Some(listed.source.repository) == needed.opt_in_repository)
        }
        // A machine takes another variant of its architecture only from a repository that lacks its own.
        let name_in_repository = |listed: &ListedPackage<'s>| (listed.source.repository, listed.package.name);
        let is_own_variant = |listed: &ListedPackage<'s>| listed.arch_variant() == needed.arch;
        let with_own_variant: HashSet<_> =
            providers.iter().filter(|it| is_own_variant(it)).map(name_in_repository).collect();
        providers.retain(|listed| {
            is_own_variant(listed)
                || sources.format.is_arch_independent(listed.package.arch)
                || !with_own_variant.contains(&name_in_repository(listed))
        });
        sources.newest_in_each_repository(providers)
    }

    /// Keeps the providers that a package manager must install because it has no choice, and those that clients have
    /// requested. Of a package that clients do not have yet, only the newest version is kept.
    fn without_guesses(&self, dependency: &Dependency<'_>, providers: &[ListedPackage<'s>]) -> Vec<ListedPackage<'s>> {
        let names: BTreeSet<&str> = providers.iter().map(|listed| listed.package.name).collect();
        let is_certain = |name: &str| {
            let is_named = matches!(&dependency.any_of[..], [only] if only.name == name);
            !dependency.is_optional && (is_named || names.len() == 1)
        };
        let is_requested = |listed: &ListedPackage<'_>| {
            listed.counted_name().is_some_and(|it| self.sources.requests.contains_key(&it))
        };
        let mut newest: BTreeMap<&str, &ListedPackage<'_>> = BTreeMap::new();
        for listed in providers {
            let known = newest.entry(listed.package.name).or_insert(listed);
            if self.sources.is_newer(listed, known) {
                *known = listed;
            }
        }
        let is_superseded = |listed: &ListedPackage<'s>| {
            self.earlier.is_some_and(|earlier| !earlier.names.contains(&(listed.release, listed.package.name)))
                && newest.get(listed.package.name).is_some_and(|newest| self.sources.is_newer(newest, listed))
        };
        let used = providers.iter().filter(|listed| is_certain(listed.package.name) || is_requested(listed));
        used.filter(|listed| !is_superseded(listed)).copied().collect()
    }
}
