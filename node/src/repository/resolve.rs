//! Resolves dependencies by selecting the newest version of each requested package and then, recursively, a package for
//! each dependency. The result depends only on the package indexes.
//!
//! A real package manager also considers what is installed, so this only predicts what it would most likely download.
//! Conflicts are ignored, because two machines may need different versions of the same package.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::family::MetadataFormat;
use crate::family::relation::{Dependency, ProvidedName, Requirement};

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
    fn satisfies_requirement(&self, family: &dyn MetadataFormat, relation: &Requirement<'_>) -> bool {
        let own = ProvidedName { name: self.name, version: Some(self.version) };
        relation.is_satisfied_by(family, self.provides.iter().cloned().chain([own]))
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

/// Resolves `wanted` and its dependencies. Each entry is a package name, a provided name, or a pattern with `*` and
/// `?`.
///
/// Packages for the architecture `arch` are preferred. `arch` defaults to the most common architecture among the
/// packages.
pub fn resolve_dependencies(
    packages: &impl PackageSet,
    family: &dyn MetadataFormat,
    arch: Option<&str>,
    wanted: &[&str],
) -> DependencyResolution {
    let index = PackagesByProvidedName::build(packages, family);
    let arch = arch.unwrap_or(&index.common_arch);
    let mut resolver = DependencyResolver {
        packages,
        family,
        index: &index,
        arch,
        looks: EXAMINED_CANDIDATES_MAX,
        chosen: HashSet::new(),
        out: DependencyResolution::default(),
    };
    let mut open: VecDeque<(usize, &str)> = VecDeque::new();
    for name in resolver.expand_name_patterns(wanted) {
        if resolver.has_reached_work_limit() {
            resolver.out.is_truncated = true;
            return resolver.out;
        }
        let relation = Requirement { name: &name, bounds: Vec::new() };
        match resolver.best_package_for(&relation, arch) {
            Some(found) => open.extend(resolver.select_package(found, arch)),
            None => resolver.record_missing_dependency(name.clone(), None),
        }
    }
    // Many packages share dependencies, so resolve each dependency only once per architecture.
    let mut seen: HashSet<(Dependency<'_>, &str)> = HashSet::new();
    while let Some((index, arch)) = open.pop_front() {
        let Some(package) = packages.package(index) else { continue };
        for need in package.needs {
            if resolver.has_reached_work_limit() {
                resolver.out.is_truncated = true;
                return resolver.out;
            }
            if !seen.insert((need.clone(), arch)) || resolver.is_satisfied_by_selection(&need) {
                continue;
            }
            match need.any_of.iter().find_map(|relation| resolver.best_package_for(relation, arch)) {
                Some(found) => open.extend(resolver.select_package(found, arch)),
                None if need.is_optional => {}
                None => resolver.record_missing_dependency(need.to_string(), Some(package.name.to_owned())),
            }
        }
    }
    resolver.out
}

/// Maps each package name and each provided name, such as a virtual package, to the packages that have or provide that
/// name, using 8 bytes per entry.
struct PackagesByProvidedName {
    /// Pairs of a name's hash and a package's position, in ascending order.
    names: Vec<(u32, u32)>,
    common_arch: String,
}

impl PackagesByProvidedName {
    fn build(packages: &impl PackageSet, family: &dyn MetadataFormat) -> Self {
        let mut names = Vec::new();
        let mut arches: BTreeMap<String, usize> = BTreeMap::new();
        for (index, package) in (0..packages.count()).filter_map(|index| Some((index, packages.package(index)?))) {
            let Ok(index) = u32::try_from(index) else { break };
            if family.is_source(package.arch) {
                continue;
            }
            if !family.is_arch_independent(package.arch) {
                match arches.get_mut(package.arch) {
                    Some(count) => *count += 1,
                    None => drop(arches.insert(package.arch.to_owned(), 1)),
                }
            }
            names.push((name_hash(package.name), index));
            names.extend(package.provides.iter().map(|provided| (name_hash(provided.name), index)));
        }
        names.sort_unstable();
        names.dedup();
        let common = arches.into_iter().max_by_key(|(arch, count)| (*count, Reverse(arch.clone())));
        Self { names, common_arch: common.map(|(arch, _)| arch).unwrap_or_default() }
    }

    /// Returns, in order, the packages that may have or provide `name`. Hash collisions can cause false positives.
    fn packages_providing(&self, name: &str) -> impl Iterator<Item = usize> {
        let wanted = name_hash(name);
        let from = self.names.partition_point(|(hash, _)| *hash < wanted);
        self.names[from..].iter().take_while(move |(hash, _)| *hash == wanted).map(|(_, index)| *index as usize)
    }
}

fn name_hash(name: &str) -> u32 {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    (hasher.finish() >> 32) as u32
}

struct DependencyResolver<'r, P> {
    packages: &'r P,
    family: &'r dyn MetadataFormat,
    index: &'r PackagesByProvidedName,
    arch: &'r str,
    /// How many more candidate packages may be examined.
    looks: usize,
    chosen: HashSet<usize>,
    out: DependencyResolution,
}

impl<'r, P: PackageSet> DependencyResolver<'r, P> {
    /// Expands the patterns in `wanted` to package names and removes duplicates.
    fn expand_name_patterns(&mut self, wanted: &[&str]) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let mut names = Vec::new();
        for wanted in wanted {
            if !wanted.contains(['*', '?']) {
                names.extend(seen.insert((*wanted).to_owned()).then(|| (*wanted).to_owned()));
                continue;
            }
            let all = (0..self.packages.count()).filter_map(|index| self.packages.package(index));
            let fitting = all.filter(|package| {
                !self.family.is_source(package.arch) && matches_wildcard_pattern(wanted, package.name)
            });
            let fitting: BTreeSet<String> = fitting.map(|package| package.name.to_owned()).collect();
            if fitting.is_empty() {
                self.record_missing_dependency((*wanted).to_owned(), None);
            }
            names.extend(fitting.into_iter().filter(|name| seen.insert(name.clone())));
        }
        names
    }

    fn has_reached_work_limit(&self) -> bool {
        self.looks == 0 || self.out.packages.len() >= SELECTED_PACKAGES_MAX
    }

    fn load_package(&mut self, index: usize) -> Option<Package<'r>> {
        self.looks = self.looks.checked_sub(1)?;
        self.packages.package(index)
    }

    /// Returns whether an already selected package satisfies `need`.
    fn is_satisfied_by_selection(&mut self, need: &Dependency<'_>) -> bool {
        let (index, family) = (self.index, self.family);
        need.any_of.iter().any(|relation| {
            index.packages_providing(relation.name).any(|index| {
                self.chosen.contains(&index)
                    && self.load_package(index).is_some_and(|package| package.satisfies_requirement(family, relation))
            })
        })
    }

    /// Returns the best package that satisfies `relation` for a package of the architecture `arch` that depends on it.
    fn best_package_for(&mut self, relation: &Requirement<'_>, arch: &str) -> Option<usize> {
        let mut best: Option<(usize, Package<'r>)> = None;
        for index in self.index.packages_providing(relation.name) {
            let Some(package) =
                self.load_package(index).filter(|package| package.satisfies_requirement(self.family, relation))
            else {
                continue;
            };
            if best.as_ref().is_none_or(|(_, best)| self.is_better_candidate(&package, best, relation.name, arch)) {
                best = Some((index, package));
            }
        }
        best.map(|(index, _)| index)
    }

    /// Returns whether `package` is a better candidate than `than`. The criteria, in order, are: it runs on `arch`; it
    /// has the requested name itself; its name is shorter, or else first alphabetically (arbitrary tie-breakers); its
    /// version is newer; it is architecture-specific. On a tie, `than` is kept.
    fn is_better_candidate(&self, package: &Package<'_>, than: &Package<'_>, name: &str, arch: &str) -> bool {
        let runs = |package: &Package<'_>| match package.arch {
            own if own == arch || self.family.is_arch_independent(own) => 0,
            own if own == self.arch => 1,
            _ => 2,
        };
        let key = |package: &Package<'_>| (runs(package), package.name != name, package.name.len());
        let newer = || self.family.compare_versions(than.version, package.version);
        let order = key(package).cmp(&key(than)).then_with(|| package.name.cmp(than.name)).then_with(newer);
        order
            .then_with(|| {
                self.family.is_arch_independent(package.arch).cmp(&self.family.is_arch_independent(than.arch))
            })
            .is_lt()
    }

    /// Adds a package to the result, and returns its position with the architecture to use for its dependencies.
    /// Returns `None` if the package was already selected.
    fn select_package(&mut self, index: usize, arch: &'r str) -> Option<(usize, &'r str)> {
        if !self.chosen.insert(index) {
            return None;
        }
        self.out.packages.push(index);
        let own = self.packages.package(index)?.arch;
        Some((index, if self.family.is_arch_independent(own) { arch } else { own }))
    }

    fn record_missing_dependency(&mut self, dependency: String, needed_by: Option<String>) {
        match self.out.missing.len() < REPORTED_MISSING_DEPENDENCIES_MAX {
            true => self.out.missing.push(MissingDependency { dependency, needed_by }),
            false => self.out.is_truncated = true,
        }
    }
}

/// Returns whether `name` matches `pattern`, in which `*` matches any text and `?` matches any single byte.
pub fn matches_wildcard_pattern(pattern: &str, name: &str) -> bool {
    let (pattern, name) = (pattern.as_bytes(), name.as_bytes());
    let (mut p, mut n) = (0, 0);
    // For backtracking, remember the position of the last `*` and where its match currently ends in `name`.
    let mut star: Option<(usize, usize)> = None;
    while n < name.len() {
        match pattern.get(p) {
            Some(b'*') => {
                star = Some((p, n));
                p += 1;
            }
            Some(c) if *c == b'?' || *c == name[n] => (p, n) = (p + 1, n + 1),
            _ => match star {
                Some((at, taken)) => {
                    star = Some((at, taken + 1));
                    (p, n) = (at + 1, taken + 1);
                }
                None => return false,
            },
        }
    }
    pattern[p..].iter().all(|c| *c == b'*')
}

#[cfg(test)]
mod tests;
