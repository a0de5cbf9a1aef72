//! Resolves dependencies by selecting the newest version of each requested package and then, recursively, a package for
//! each dependency. The result depends only on the package indexes.
//!
//! A real package manager also considers what is installed, so this only predicts what it would most likely download.
//! Conflicts are ignored, because two machines may need different versions of the same package.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::ops::Range;

use super::name_index::PackageNameIndex;
use crate::family::relation::{Dependency, ProvidedName, Requirement};
use crate::family::{MetadataFormat, matches_wildcard_pattern};

/// Maximum number of packages that dependency resolution selects. A full desktop with recommended packages has about
/// four thousand.
const SELECTED_PACKAGES_MAX: usize = 20_000;

/// Maximum number of unsatisfied dependencies that are reported.
const REPORTED_MISSING_DEPENDENCIES_MAX: usize = 1_000;

/// Maximum number of candidate packages that the dependency resolver examines. This limits the running time.
const EXAMINED_CANDIDATES_MAX: usize = 1_000_000;

/// A package with its dependencies and the names that it provides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Package<'p> {
    pub name: &'p str,
    pub version: &'p str,
    pub arch: &'p str,
    /// The names that the package provides in addition to its own.
    pub provides: Vec<ProvidedName<'p>>,
    pub needs: Vec<Dependency<'p>>,
}

impl Package<'_> {
    fn satisfies_requirement(&self, metadata_format: &dyn MetadataFormat, relation: &Requirement<'_>) -> bool {
        let own = ProvidedName { name: self.name, version: Some(self.version) };
        relation.is_satisfied_by(metadata_format, self.provides.iter().cloned().chain([own]))
    }
}

/// The packages from which the dependency resolver can select, all of the same format, such as deb or RPM. Packages
/// from preferred package indexes come first.
pub trait PackageSet {
    fn count(&self) -> usize;

    /// Returns the package at `index`, or `None` if its record is damaged.
    fn package(&self, index: usize) -> Option<Package<'_>>;
}

/// The result of dependency resolution.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DependencyResolution {
    /// The indices of the selected packages in breadth-first order, starting with the requested ones.
    pub packages: Vec<usize>,
    /// Maps the index of each package that was selected as a dependency to the name of the first package that needs it.
    pub needed_by: BTreeMap<usize, String>,
    /// The dependencies that no package satisfies.
    pub missing: Vec<MissingDependency>,
    /// Whether the resolver reached one of its size or work limits, in which case some of the needed packages may be
    /// absent from the result.
    pub is_truncated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingDependency {
    pub dependency: String,
    pub needed_by: Option<String>,
}

/// Resolves `requested` and its dependencies. Each entry is a package name with an optional `:ARCH`, a provided name,
/// or a pattern with `*` and `?`.
///
/// Packages for the architecture `arch` are preferred. `arch` defaults to the most common architecture among the
/// packages.
pub fn resolve_dependencies(
    packages: &impl PackageSet,
    metadata_format: &dyn MetadataFormat,
    arch: Option<&str>,
    requested: &[&str],
) -> DependencyResolution {
    let (index, common_arch) = index_provided_names(packages, metadata_format);
    resolve_with_index(packages, metadata_format, &index, arch.unwrap_or(&common_arch), requested, 0..0)
}

/// Like [`resolve_dependencies`], for clients that each use only some of the `sources`, which are ranges of positions in
/// `packages`. The result also has each source's own version of every selected package, with its dependencies.
pub fn resolve_for_each_source(
    packages: &impl PackageSet,
    metadata_format: &dyn MetadataFormat,
    arch: Option<&str>,
    requested: &[&str],
    sources: &[Range<usize>],
) -> DependencyResolution {
    let (index, common_arch) = index_provided_names(packages, metadata_format);
    let arch = arch.unwrap_or(&common_arch);
    let mut all = resolve_with_index(packages, metadata_format, &index, arch, requested, 0..0);
    let mut selected: HashSet<usize> = all.packages.iter().copied().collect();
    let mut names = BTreeSet::new();
    loop {
        let selected_names = all.packages.iter().filter_map(|position| Some(packages.package(*position)?.name));
        let new_names = Vec::from_iter(selected_names.filter(|name| names.insert(*name)));
        if new_names.is_empty() || all.is_truncated {
            return all;
        }
        let requested = [requested, &new_names].concat();
        for source in sources {
            let own = resolve_with_index(packages, metadata_format, &index, arch, &requested, source.clone());
            all.packages.extend(own.packages.into_iter().filter(|position| selected.insert(*position)));
            all.is_truncated |= own.is_truncated || all.packages.len() >= SELECTED_PACKAGES_MAX;
        }
    }
}

fn resolve_with_index(
    packages: &impl PackageSet,
    metadata_format: &dyn MetadataFormat,
    index: &PackageNameIndex,
    arch: &str,
    requested: &[&str],
    preferred: Range<usize>,
) -> DependencyResolution {
    let mut resolver = DependencyResolver {
        packages,
        metadata_format,
        index,
        arch,
        preferred,
        remaining_candidates: EXAMINED_CANDIDATES_MAX,
        selected: HashSet::new(),
        resolution: DependencyResolution::default(),
    };
    let mut queue: VecDeque<(usize, &str)> = VecDeque::new();
    for name in resolver.expand_name_patterns(requested) {
        if resolver.has_reached_work_limit() {
            resolver.resolution.is_truncated = true;
            return resolver.resolution;
        }
        let relation = Requirement { name: &name, bounds: Vec::new() };
        match resolver.best_package_for(&relation, arch).or_else(|| resolver.package_with_architecture(&name)) {
            Some(found) => queue.extend(resolver.select_package(found, arch)),
            None => resolver.record_missing_dependency(name.clone(), None),
        }
    }
    // Many packages share dependencies, so resolve each dependency only once per architecture.
    let mut seen: HashSet<(Dependency<'_>, &str)> = HashSet::new();
    while let Some((index, arch)) = queue.pop_front() {
        let Some(package) = packages.package(index) else { continue };
        for dependency in package.needs {
            if resolver.has_reached_work_limit() {
                resolver.resolution.is_truncated = true;
                return resolver.resolution;
            }
            if !seen.insert((dependency.clone(), arch)) || resolver.is_satisfied_by_selection(&dependency) {
                continue;
            }
            match dependency.any_of.iter().find_map(|relation| resolver.best_package_for(relation, arch)) {
                Some(found) => {
                    resolver.resolution.needed_by.insert(found, package.name.to_owned());
                    queue.extend(resolver.select_package(found, arch));
                }
                None if dependency.is_optional => {}
                None => resolver.record_missing_dependency(dependency.to_string(), Some(package.name.to_owned())),
            }
        }
    }
    resolver.resolution
}

/// Indexes the names that the binary packages have or provide. Also returns their most common architecture.
fn index_provided_names(
    packages: &impl PackageSet,
    metadata_format: &dyn MetadataFormat,
) -> (PackageNameIndex, String) {
    let mut arches: BTreeMap<&str, usize> = BTreeMap::new();
    let all = (0..packages.count()).filter_map(|index| Some((index, packages.package(index)?)));
    let names = all.filter(|(_, package)| !metadata_format.is_source(package.arch)).flat_map(|(index, package)| {
        if !metadata_format.is_arch_independent(package.arch) {
            *arches.entry(package.arch).or_default() += 1;
        }
        let provided = package.provides.into_iter().map(|provided| provided.name);
        provided.chain([package.name]).map(move |name| (name, index))
    });
    let names = names.collect();
    let common = arches.into_iter().max_by_key(|(arch, count)| (*count, Reverse(*arch)));
    (names, common.map(|(arch, _)| arch.to_owned()).unwrap_or_default())
}

struct DependencyResolver<'r, P> {
    packages: &'r P,
    metadata_format: &'r dyn MetadataFormat,
    index: &'r PackageNameIndex,
    arch: &'r str,
    /// The positions of the packages that win over newer ones.
    preferred: Range<usize>,
    /// How many more candidate packages may be examined.
    remaining_candidates: usize,
    selected: HashSet<usize>,
    resolution: DependencyResolution,
}

impl<'r, P: PackageSet> DependencyResolver<'r, P> {
    /// Expands the wildcards in `patterns` to package names and removes duplicates.
    fn expand_name_patterns(&mut self, patterns: &[&str]) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let mut names = Vec::new();
        for pattern in patterns {
            if !pattern.contains(['*', '?']) {
                names.extend(seen.insert((*pattern).to_owned()).then(|| (*pattern).to_owned()));
                continue;
            }
            let all = (0..self.packages.count()).filter_map(|index| self.packages.package(index));
            let matching = all.filter(|package| {
                !self.metadata_format.is_source(package.arch) && matches_wildcard_pattern(pattern, package.name)
            });
            let matching: BTreeSet<String> = matching.map(|package| package.name.to_owned()).collect();
            if matching.is_empty() {
                self.record_missing_dependency((*pattern).to_owned(), None);
            }
            names.extend(matching.into_iter().filter(|name| seen.insert(name.clone())));
        }
        names
    }

    fn has_reached_work_limit(&self) -> bool {
        self.remaining_candidates == 0 || self.resolution.packages.len() >= SELECTED_PACKAGES_MAX
    }

    fn load_package(&mut self, index: usize) -> Option<Package<'r>> {
        self.remaining_candidates = self.remaining_candidates.checked_sub(1)?;
        self.packages.package(index)
    }

    /// Returns whether an already selected package satisfies `dependency`.
    fn is_satisfied_by_selection(&mut self, dependency: &Dependency<'_>) -> bool {
        let index = self.index;
        let metadata_format = self.metadata_format;
        dependency.any_of.iter().any(|relation| {
            index.positions_for(relation.name).any(|index| {
                self.selected.contains(&index)
                    && self
                        .load_package(index)
                        .is_some_and(|package| package.satisfies_requirement(metadata_format, relation))
            })
        })
    }

    /// Returns the best package that satisfies `relation` for a package of the architecture `arch` that depends on it.
    fn best_package_for(&mut self, relation: &Requirement<'_>, arch: &str) -> Option<usize> {
        let mut best: Option<(usize, Package<'r>)> = None;
        for index in self.index.positions_for(relation.name) {
            let Some(package) = self
                .load_package(index)
                .filter(|package| package.satisfies_requirement(self.metadata_format, relation))
            else {
                continue;
            };
            let is_preferred = |index: &usize, package: &Package<'_>| {
                self.preferred.contains(index)
                    && (package.arch == arch || self.metadata_format.is_arch_independent(package.arch))
            };
            let is_better = |(best_index, best): &(usize, Package<'_>)| match (
                is_preferred(&index, &package),
                is_preferred(best_index, best),
            ) {
                (own, other) if own != other => own,
                _ => self.is_better_candidate(&package, best, relation.name, arch),
            };
            if best.as_ref().is_none_or(is_better) {
                best = Some((index, package));
            }
        }
        best.map(|(index, _)| index)
    }

    /// Returns the best package for a name of the form `NAME:ARCH`, in which imirror prints packages.
    fn package_with_architecture(&mut self, name: &str) -> Option<usize> {
        let (name, arch) = name.rsplit_once(':')?;
        let arch = self.metadata_format.base_arch(arch);
        let found = self.best_package_for(&Requirement { name, bounds: Vec::new() }, arch)?;
        (self.load_package(found)?.arch == arch).then_some(found)
    }

    /// Returns whether `package` is a better candidate than `current_best`. The criteria, in order, are: it runs on
    /// `arch`; it has the requested name itself; its name is shorter, or else first alphabetically (arbitrary
    /// tie-breakers); its version is newer; it is architecture-specific. On a tie, `current_best` is kept.
    fn is_better_candidate(&self, package: &Package<'_>, current_best: &Package<'_>, name: &str, arch: &str) -> bool {
        let arch_rank = |package: &Package<'_>| match package.arch {
            own if own == arch || self.metadata_format.is_arch_independent(own) => 0,
            own if own == self.arch => 1,
            _ => 2,
        };
        let key = |package: &Package<'_>| (arch_rank(package), package.name != name, package.name.len());
        let newer = || self.metadata_format.compare_versions(current_best.version, package.version);
        let order =
            key(package).cmp(&key(current_best)).then_with(|| package.name.cmp(current_best.name)).then_with(newer);
        order
            .then_with(|| {
                self.metadata_format
                    .is_arch_independent(package.arch)
                    .cmp(&self.metadata_format.is_arch_independent(current_best.arch))
            })
            .is_lt()
    }

    /// Adds a package to the result, and returns its position with the architecture to use for its dependencies.
    /// Returns `None` if the package was already selected.
    fn select_package(&mut self, index: usize, arch: &'r str) -> Option<(usize, &'r str)> {
        if !self.selected.insert(index) {
            return None;
        }
        self.resolution.packages.push(index);
        let own = self.packages.package(index)?.arch;
        Some((index, if self.metadata_format.is_arch_independent(own) { arch } else { own }))
    }

    fn record_missing_dependency(&mut self, dependency: String, needed_by: Option<String>) {
        if self.resolution.missing.len() < REPORTED_MISSING_DEPENDENCIES_MAX {
            self.resolution.missing.push(MissingDependency { dependency, needed_by })
        } else {
            self.resolution.is_truncated = true;
        }
    }
}

#[cfg(test)]
mod tests;
