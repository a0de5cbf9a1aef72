use proptest::prelude::*;

use super::*;
use crate::family::Family;
use crate::family::relation::{VersionOperator, parse_dependencies, parse_provides};

fn metadata_format_of(family: Family) -> &'static dyn MetadataFormat {
    family.metadata_format().unwrap()
}

/// A package index in a compact notation for tests. Each row has `NAME VERSION ARCH`, the provided names and the
/// dependencies.
struct InlinePackageIndex<'l>(&'static dyn MetadataFormat, &'l [(&'l str, &'l str, &'l str)]);

impl PackageSet for InlinePackageIndex<'_> {
    fn count(&self) -> usize {
        self.1.len()
    }

    fn package(&self, index: usize) -> Option<Package<'_>> {
        let (id, provides, dependencies) = self.1.get(index)?;
        let mut words = id.split(' ');
        let name = words.next()?;
        let version = words.next()?;
        let arch = words.next().unwrap_or("noarch");
        Some(Package {
            name,
            version,
            arch,
            provides: parse_provides(self.0, provides),
            needs: parse_dependencies(self.0, dependencies),
        })
    }
}

impl InlinePackageIndex<'_> {
    /// Resolves `requested` and formats the selected packages, followed by a dash and any missing dependencies.
    fn resolve_to_text(&self, requested: &[&str]) -> String {
        let resolution = resolve_dependencies(self, self.0, None, requested);
        assert!(!resolution.is_truncated);
        let ids = resolution.packages.iter().map(|index| self.1[*index].0.to_owned());
        let missing = resolution.missing.iter().map(|missing| match &missing.needed_by {
            Some(dependent) => format!("{} for {dependent}", missing.dependency),
            None => missing.dependency.clone(),
        });
        let all: Vec<String> = ids.chain(["-".to_owned()]).chain(missing).collect();
        all.join(", ").trim_end_matches(", -").replace("-, ", "- ")
    }
}

#[test]
fn rpm_dependencies_are_resolved() {
    let list = InlinePackageIndex(
        metadata_format_of(Family::Rpm),
        &[
            ("vlc 1:3.0.20-1.fc41 x86_64", "vlc(x86-64) = 1:3.0.20-1.fc41", "libvlc.so.5()(64bit)\n/bin/sh"),
            (
                "vlc 1:3.0.21-1.fc41 x86_64",
                "",
                "libvlc.so.5()(64bit)\n/bin/sh\nvlc-core = 1:3.0.21-1.fc41\nnothing >= 3",
            ),
            ("vlc 1:3.0.21-1.fc41 i686", "", "libvlc.so.5"),
            ("vlc 1:3.0.22-1.fc41 src", "", "gcc"),
            ("vlc-core 1:3.0.20-1.fc41 x86_64", "", ""),
            ("vlc-core 1:3.0.21-1.fc41 x86_64", "", "(font-a or font-b)\n(vlc-selinux if selinux-policy)"),
            ("vlc-libs 1:3.0.21-1.fc41 x86_64", "libvlc.so.5()(64bit)", "(crate(x) >= 1 with crate(x) < 2.0~)"),
            ("vlc-libs-compat 4 x86_64", "libvlc.so.5()(64bit)", ""),
            ("vlc-libs 1:3.0.21-1.fc41 i686", "libvlc.so.5", ""),
            ("bash 5.2-1 x86_64", "/bin/sh", "glibc >= 2.3"),
            ("glibc 2.40-1 x86_64", "", ""),
            ("glibc 2.40~rc1-1 x86_64", "", ""),
            ("font-b 1-1 noarch", "", "fontconfig"),
            ("fontconfig 2-1 i686", "", ""),
            ("fontconfig 2-1 x86_64", "", "(gone if kde)\ngone-too"),
            ("rust-x2 2.0~beta-1 noarch", "crate(x) = 2.0~beta", ""),
            ("rust-x1 1.9-1 noarch", "crate(x) = 1.9", ""),
            ("rust-x3 3.0-1 noarch", "crate(x) = 3.0", ""),
            ("vlc-selinux 1-1 noarch", "", ""),
            ("other 1-1 x86_64", "", ""),
        ],
    );
    assert_eq!(
        list.resolve_to_text(&["vlc", "vlc"]),
        "vlc 1:3.0.21-1.fc41 x86_64, vlc-libs 1:3.0.21-1.fc41 x86_64, bash 5.2-1 x86_64, vlc-core 1:3.0.21-1.fc41 x86_64, \
         rust-x1 1.9-1 noarch, glibc 2.40-1 x86_64, font-b 1-1 noarch, vlc-selinux 1-1 noarch, fontconfig 2-1 x86_64, \
         - nothing >= 3 for vlc, gone-too for fontconfig"
    );
    assert_eq!(
        list.resolve_to_text(&["vlc-core", "rust-?1"]),
        "vlc-core 1:3.0.21-1.fc41 x86_64, rust-x1 1.9-1 noarch, font-b 1-1 noarch, vlc-selinux 1-1 noarch, \
         fontconfig 2-1 x86_64, - gone-too for fontconfig"
    );
    assert_eq!(
        list.resolve_to_text(&["/bin/sh", "none", "no*ne"]),
        "bash 5.2-1 x86_64, glibc 2.40-1 x86_64, - no*ne, none"
    );
    let other = resolve_dependencies(&list, metadata_format_of(Family::Rpm), Some("i686"), &["vlc"]);
    assert_eq!(other.packages, [2, 8]);
}

#[test]
fn deb_dependencies_are_resolved() {
    let list = InlinePackageIndex(
        metadata_format_of(Family::Deb),
        &[
            (
                "mutt 2.2-1 amd64",
                "mail-reader, imap-client",
                "libc6 (>= 2.36), default-mta | mail-transport-agent, awk",
            ),
            (
                "mutt 2.2-1+deb12u1 amd64",
                "mail-reader",
                "libc6 (>= 2.36), default-mta | mail-transport-agent, awk, perl:any",
            ),
            ("libc6 2.36-9 i386", "", ""),
            ("libc6 2.36-9 amd64", "", "libgcc-s1, libcrypt1 (>= 1:4.4.10-10~)"),
            ("libgcc-s1 12.2-14 amd64", "libgcc1 (= 1:12.2-14)", "libc6 (>= 2.35), gcc-12-base (= 12.2-14)"),
            ("gcc-12-base 12.2-14 all", "", ""),
            ("libcrypt1 1:4.4.33-2 amd64", "", ""),
            ("exim4 4.96-15 all", "mail-transport-agent", "debconf (>= 0.5) | debconf-2.0, libgcc1 (>= 1:3)"),
            ("postfix 3.7-1 amd64", "mail-transport-agent", ""),
            ("mawk 1.3-1 amd64", "awk", ""),
            ("original-awk 1-1 amd64", "awk", ""),
            ("cdebconf 0.270 amd64", "debconf-2.0", "gone (<< 3) | gone-too"),
            ("perl 5.36-7 amd64", "", ""),
            ("old 1 amd64", "", "libc6 (<< 2)"),
        ],
    );
    assert_eq!(
        list.resolve_to_text(&["mutt"]),
        "mutt 2.2-1+deb12u1 amd64, libc6 2.36-9 amd64, exim4 4.96-15 all, mawk 1.3-1 amd64, perl 5.36-7 amd64, \
         libgcc-s1 12.2-14 amd64, libcrypt1 1:4.4.33-2 amd64, cdebconf 0.270 amd64, gcc-12-base 12.2-14 all, \
         - gone < 3 | gone-too for cdebconf"
    );
    let selected = "postfix 3.7-1 amd64, mutt 2.2-1+deb12u1 amd64, libc6";
    assert!(list.resolve_to_text(&["postfix", "mutt"]).starts_with(selected), "an already chosen provider is reused");
    assert_eq!(list.resolve_to_text(&["old"]), "old 1 amd64, - libc6 < 2 for old");
}

#[test]
fn arch_dependencies_are_resolved() {
    let list = InlinePackageIndex(
        metadata_format_of(Family::Arch),
        &[
            ("pacman 6.1.0-3 x86_64", "libalpm.so=14-64", "bash\nglibc\nlibcurl.so=4-64\nsh"),
            ("bash 5.2.026-2 x86_64", "sh", "readline>=8\nglibc"),
            ("dash 0.5-1 x86_64", "sh", ""),
            ("readline 8.2-1 x86_64", "libreadline.so=8-64", "glibc<2.30"),
            ("glibc 2.39-1 x86_64", "", ""),
            ("curl 8.8-1 x86_64", "libcurl.so=4-64", ""),
            ("lib32-curl 8.8-1 x86_64", "libcurl.so=4-32", ""),
        ],
    );
    assert_eq!(
        list.resolve_to_text(&["pac*"]),
        "pacman 6.1.0-3 x86_64, bash 5.2.026-2 x86_64, glibc 2.39-1 x86_64, curl 8.8-1 x86_64, readline 8.2-1 x86_64, \
         - glibc < 2.30 for readline"
    );
}

#[test]
fn alpine_dependencies_are_resolved() {
    let list = InlinePackageIndex(
        metadata_format_of(Family::Alpine),
        &[
            (
                "vlc 3.0.20-r1 x86_64",
                "cmd:vlc=3.0.20-r1",
                "so:libc.musl-x86_64.so.1 vlc-libs=3.0.20-r1 pc:x11>=1.7 !gone cmd:sh~1",
            ),
            ("vlc-libs 3.0.20-r0 x86_64", "so:libvlc.so.5=5.6", ""),
            ("vlc-libs 3.0.20-r1 x86_64", "so:libvlc.so.5=5.6", "so:libnone.so.1"),
            ("musl 1.2.5-r0 x86_64", "so:libc.musl-x86_64.so.1=1", ""),
            ("libx11-dev 1.8.9-r1 x86_64", "pc:x11=1.8.9", ""),
            ("busybox 1.36-r2 x86_64", "cmd:sh=1.36-r2", ""),
        ],
    );
    assert_eq!(
        list.resolve_to_text(&["cmd:vlc"]),
        "vlc 3.0.20-r1 x86_64, musl 1.2.5-r0 x86_64, vlc-libs 3.0.20-r1 x86_64, libx11-dev 1.8.9-r1 x86_64, \
         busybox 1.36-r2 x86_64, - so:libnone.so.1 for vlc-libs"
    );
}

#[test]
fn wildcard_patterns_match_package_names() {
    for (pattern, name, expected) in [
        ("gstreamer*", "gstreamer1-plugins", true),
        ("*", "", true),
        ("*-libs", "vlc-libs", true),
        ("*-libs", "vlc-libs-x", false),
        ("a*b*c", "aXbXbXc", true),
        ("a*b*c", "aXbXcX", false),
        ("?lc", "vlc", true),
        ("?lc", "lc", false),
        ("v?*c", "vc", false),
    ] {
        assert_eq!(matches_wildcard_pattern(pattern, name), expected, "{pattern} {name}");
    }
    assert!(!matches_wildcard_pattern(&"*a".repeat(200), &"a".repeat(199)));
}

/// A worst-case index: each package requires `x` with a different version bound, and every package provides `x` in a
/// version that does not satisfy it.
struct WorstCaseIndex(Vec<String>);

impl PackageSet for WorstCaseIndex {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn package(&self, index: usize) -> Option<Package<'_>> {
        let name = &self.0[index];
        let relation = Requirement { name: "x", bounds: vec![(VersionOperator::Less, name)] };
        let needs = vec![Dependency { any_of: vec![relation], is_optional: false }];
        let provides = vec![ProvidedName { name: "x", version: Some("9") }];
        Some(Package { name, version: "1", arch: "x86_64", provides, needs })
    }
}

#[test]
fn worst_case_index_stops_at_resolver_limits() {
    let list = |count: u32| WorstCaseIndex((0..count).map(|i| format!("0.{i}")).collect());
    let many =
        resolve_dependencies(&list(SELECTED_PACKAGES_MAX as u32 + 9), metadata_format_of(Family::Deb), None, &["*"]);
    assert_eq!((many.packages.len(), many.is_truncated), (SELECTED_PACKAGES_MAX, true));
    let expensive = resolve_dependencies(&list(5_000), metadata_format_of(Family::Deb), None, &["*"]);
    assert_eq!(
        (expensive.packages.len(), expensive.missing.len() < REPORTED_MISSING_DEPENDENCIES_MAX, expensive.is_truncated),
        (5_000, true, true)
    );
    let few = resolve_dependencies(&list(500), metadata_format_of(Family::Deb), None, &["*"]);
    assert_eq!((few.packages.len(), few.missing.len(), few.is_truncated), (500, 500, false));
}

/// Converts `NAME`, `NAME=VERSION` or `NAME>=VERSION` to the family's syntax and appends the family's separator.
fn format_relation_for_family(family: Family, word: &str) -> String {
    let at = word.find(['=', '>']).unwrap_or(word.len());
    let (name, bound) = word.split_at(at);
    let version = bound.trim_start_matches(['=', '>']);
    let operator = bound.strip_suffix(version).unwrap_or_default();
    match (family, operator) {
        (Family::Rpm, "") | (Family::Arch, _) => format!("{word}\n"),
        (Family::Rpm, _) => format!("{name} {operator} {version}\n"),
        (Family::Deb, "") => format!("{word},"),
        (Family::Deb, _) => format!("{name} ({operator} {version}),"),
        _ => format!("{word} "),
    }
}

proptest! {
    /// For any index, each dependency of a selected package is satisfied by a selected package or reported as missing.
    #[test]
    fn every_dependency_is_satisfied_or_reported_missing(
        family in prop_oneof![Just(Family::Rpm), Just(Family::Deb), Just(Family::Arch), Just(Family::Alpine)],
        rows in proptest::collection::vec(("[a-e] [0-2] (x|y|any)", "([a-e](=[0-2])? ?){0,2}", "([a-h](>=[0-3])? ?){0,3}"), 1..12),
    ) {
        let text = |text: &str| text.split_whitespace().map(|word| format_relation_for_family(family, word)).collect::<String>();
        let rows: Vec<_> = rows.iter().map(|(id, provides, dependencies)| (id.clone(), text(provides), text(dependencies))).collect();
        let short: Vec<_> = rows.iter().map(|(a, b, c)| (&**a, &**b, &**c)).collect();
        let list = InlinePackageIndex(metadata_format_of(family), &short);
        let resolution = resolve_dependencies(&list, list.0, None, &["a", "b*"]);
        prop_assert_eq!(&resolution, &resolve_dependencies(&list, list.0, None, &["a", "b*"]));
        let missing: HashSet<&str> = resolution.missing.iter().map(|missing| &*missing.dependency).collect();
        let selected: Vec<_> = resolution.packages.iter().filter_map(|index| list.package(*index)).collect();
        for dependency in selected.iter().flat_map(|package| &package.needs) {
            let is_satisfied = selected.iter().any(|package| dependency.any_of.iter().any(|relation| package.satisfies_requirement(list.0, relation)));
            prop_assert!(is_satisfied || missing.contains(&*dependency.to_string()), "{}", dependency);
        }
        let all: HashSet<_> = resolution.packages.iter().collect();
        prop_assert_eq!(all.len(), resolution.packages.len());
    }
}
