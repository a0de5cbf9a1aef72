//! Tests which files the plan selects for the next upgrade, in all package formats.

use std::fmt::Write;

use imirror_content::family::fixtures::build_tar_archive;

use super::*;
use crate::baseline::PlannedMetadata;

const MAIN: &str = "http://example.org/debian/dists/s/InRelease";
const SECURITY: &str = "http://example.org/security/dists/s-security/InRelease";

/// Builds a parsed package index from lines of the form `NAME VERSION ARCH; DEPENDENCIES; PROVIDED NAMES`. The lists
/// are optional, and separated by commas. Every package has 10 bytes.
fn index_of(family: Family, lines: &str) -> Arc<PackageCatalogue> {
    let mut text = String::new();
    let mut entries = Vec::new();
    for line in lines.lines() {
        let mut parts = line.split(';').map(str::trim);
        let mut part = || parts.next().unwrap_or_default();
        let id = part();
        let needs = part();
        let provides = part();
        let [name, version, arch] = id.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let sha = blake3::hash(id.as_bytes()).to_hex();
        let list = |items: &str, format: fn(&str) -> String| -> String {
            items.split(", ").filter(|item| !item.is_empty()).map(format).collect()
        };
        match family {
            Family::Deb => write!(
                text,
                "Package: {name}\nVersion: {version}\nArchitecture: {arch}\nFilename: pool/{name}_{version}_{arch}.deb\n\
                 Size: 10\nSHA256: {sha}\nProvides: {provides}\nDepends: {}\n\n",
                needs.replace(" RECOMMENDS ", "\nRecommends: ")
            )
            .unwrap(),
            Family::Rpm => {
                let entries = |items| list(items, |item| format!("<rpm:entry name=\"{item}\"/>"));
                write!(
                    text,
                    "<package><name>{name}</name><arch>{arch}</arch><version ver=\"{version}\" rel=\"1\"/>\
                     <checksum type=\"sha256\">{sha}</checksum><size package=\"10\"/>\
                     <location href=\"{name}-{version}-1.{arch}.rpm\"/><format><rpm:provides>{}</rpm:provides>\
                     <rpm:requires>{}</rpm:requires></format></package>",
                    entries(provides),
                    entries(needs)
                )
                .unwrap();
            }
            Family::Arch => {
                let lines = |items| list(items, |item| format!("{item}\n"));
                let desc = format!(
                    "%FILENAME%\n{name}-{version}-1-{arch}.pkg.tar.zst\n\n%NAME%\n{name}\n\n%VERSION%\n{version}-1\n\n\
                     %CSIZE%\n10\n\n%SHA256SUM%\n{sha}\n\n%ARCH%\n{arch}\n\n%DEPENDS%\n{}\n%PROVIDES%\n{}\n",
                    lines(needs),
                    lines(provides)
                );
                entries.push((format!("{name}-{version}-1/desc"), desc));
            }
            _ => {
                let needs = needs.replace(',', "");
                let provides = provides.replace(',', "");
                write!(text, "P:{name}\nV:{version}-r0\nA:{arch}\nS:10\nD:{needs}\np:{provides}\n\n").unwrap();
            }
        }
    }
    let bytes = match family {
        Family::Deb => text.into_bytes(),
        Family::Rpm => format!("<metadata>{text}</metadata>").into_bytes(),
        Family::Arch => build_tar_archive(&entries.iter().map(|(path, desc)| (&**path, &**desc)).collect::<Vec<_>>()),
        _ => build_tar_archive(&[("APKINDEX", &text)]),
    };
    let dir = tempfile::tempdir().unwrap();
    PackageCatalogue::write(family, &bytes[..], &dir.path().join("list")).unwrap();
    Arc::new(PackageCatalogue::open(&dir.path().join("list")).unwrap())
}

fn changed(family: Family, url: &str, earlier: &str, current: &str) -> RepositoryView {
    let view = repository_view(url, &[&index_of(family, current)], &[&index_of(family, earlier)]);
    RepositoryView { base: root::locate_top_level_metadata(&view.url).unwrap().base, ..view }
}

fn unchanged(url: &str, lines: &str) -> RepositoryView {
    repository_view(url, &[&index_of(Family::Deb, lines)], &[])
}

/// Plans for packages that are named as `NAME:ARCH`, with two requests each, or as `NAME:ARCH=COUNT`. Returns the
/// planned files as `NAME:ARCH VERSION`, followed by `for PACKAGE` if they are dependencies.
fn plan(views: &[RepositoryView], requests: &str) -> Vec<String> {
    let count = |word| str::split_once(word, '=').map_or((word, 2.0), |(name, count)| (name, count.parse().unwrap()));
    let describe = |file: &PlannedFile| {
        assert_eq!(file.needed_by.is_some(), file.reason == PrefetchReason::Dependency);
        let needed_by = file.needed_by.as_ref().map(|name| format!(" for {name}")).unwrap_or_default();
        format!("{} {}{needed_by}", file.name, file.version)
    };
    plan_on_day(views, &requests.split(' ').map(count).collect::<Vec<_>>(), &[], 100)
        .files
        .iter()
        .map(describe)
        .collect()
}

#[test]
fn renamed_kernel_new_dependency_and_updated_library_are_planned_in_order_of_popularity() {
    let same = "libsame 1 amd64\nlibspell 1 amd64\ndictionary 1 all\nkernel-58 1 amd64; libsame";
    let earlier = format!(
        "{same}\nkernel 1 amd64; kernel-58\neditor 1 amd64; libsame\nviewer 1 amd64; libimage\nlibimage 1 amd64\n\
         game 1 amd64; libgame\nlibgame 1 amd64"
    );
    let current = format!(
        "{same}\nkernel 2 amd64; kernel-59\nkernel-59 2 amd64; libsame\n\
         editor 2 amd64; libsame, libspell RECOMMENDS dictionary, absent\nviewer 1 amd64; libimage\nlibimage 2 amd64\n\
         game 2 amd64; libgame\nlibgame 2 amd64"
    );
    assert_eq!(
        plan(
            &[changed(Family::Deb, MAIN, &earlier, &current)],
            "kernel:amd64=9 editor:amd64=3 viewer:amd64 game:amd64=1"
        ),
        [
            "kernel:amd64 2",
            "kernel-59:amd64 2 for kernel",
            "editor:amd64 2",
            "libspell:amd64 1 for editor",
            "dictionary:all 1 for editor",
            "libimage:amd64 2 for viewer"
        ]
    );
}

#[test]
fn library_with_a_new_soname_is_planned_for_rpm_pacman_and_apk() {
    for (family, url, old, new, release) in [
        (Family::Rpm, "41/x86_64/repodata/repomd.xml", "libx.so.1()(64bit)", "libx.so.2()(64bit)", "-1"),
        (Family::Arch, "core/os/x86_64/core.db", "libx.so=1-64", "libx.so=2-64", "-1"),
        (Family::Alpine, "v3.20/main/x86_64/APKINDEX.tar.gz", "so:libx.so.1", "so:libx.so.2", "-r0"),
    ] {
        let same = format!("libx1 1 x86_64; libc; {old}\nlibc 1 x86_64");
        let earlier = format!("{same}\napp 1 x86_64; {old}");
        let current = format!("{same}\napp 2 x86_64; {new}\nlibx2 9 x86_64; libc; {new}\nlibx2 10 x86_64; libc; {new}");
        assert_eq!(
            plan(&[changed(family, &format!("http://example.org/{url}"), &earlier, &current)], "app:x86_64"),
            [format!("app:x86_64 2{release}"), format!("libx2:x86_64 10{release} for app")],
            "{family:?}"
        );
    }
}

#[test]
fn newest_version_is_chosen_by_the_rules_of_the_package_family() {
    for (family, url, prerelease) in [
        (Family::Deb, "dists/s/InRelease", "2~rc1"),
        (Family::Rpm, "repodata/repomd.xml", "2~rc1"),
        (Family::Arch, "core/os/x86_64/core.db", "2rc1"),
        (Family::Alpine, "main/x86_64/APKINDEX.tar.gz", "2_rc1"),
    ] {
        let current = format!("app 1 x86_64; lib\nlib 2 x86_64\nlib {prerelease} x86_64");
        let view = changed(family, &format!("http://example.org/{url}"), "app 1 x86_64; lib\nlib 1 x86_64", &current);
        let planned = plan(&[view], "app:x86_64");
        assert!(matches!(&planned[..], [lib] if !lib.contains("rc")), "{family:?}: {planned:?}");
    }
}

#[test]
fn only_requested_providers_of_alternatives_and_virtual_packages_are_followed() {
    let packages = |version| {
        format!(
            "app 1 amd64; a | b, mail, libgl\na {version} amd64\nb {version} amd64\nexim {version} amd64;; mail\n\
             postfix {version} amd64;; mail\nlibgl {version} amd64\nvendor-gl {version} amd64;; libgl"
        )
    };
    let views = [changed(Family::Deb, MAIN, &packages(1), &packages(2))];
    assert_eq!(plan(&views, "app:amd64"), ["libgl:amd64 2 for app"]);
    assert_eq!(
        plan(&views, "app:amd64 b:amd64=1 postfix:amd64=1 exim:arm64=1"),
        ["b:amd64 2 for app", "postfix:amd64 2 for app", "libgl:amd64 2 for app"]
    );
}

#[test]
fn conditional_rpm_dependency_is_followed_only_if_requested() {
    let packages = |version| format!("app 1 x86_64; (app-selinux if selinux)\napp-selinux {version} noarch");
    let views = [changed(Family::Rpm, "http://example.org/repodata/repomd.xml", &packages(1), &packages(2))];
    assert_eq!(plan(&views, "app:x86_64"), [""; 0]);
    assert_eq!(plan(&views, "app:x86_64 app-selinux:noarch=1"), ["app-selinux:noarch 2-1 for app"]);
}

#[test]
fn cycles_and_dependencies_that_nothing_provides_do_not_stop_the_plan() {
    let current = "a 2 amd64; gone, a, b (>= 9), c\nb 2 amd64\nc 2 amd64; d\nd 2 amd64; a, c";
    let views = [changed(Family::Deb, MAIN, "a 1 amd64; a", current)];
    assert_eq!(plan(&views, "a:amd64 unknown:amd64 malformed"), ["a:amd64 2", "c:amd64 2 for a", "d:amd64 2 for c"]);
}

#[test]
fn security_update_gets_its_dependencies_from_the_main_suite_of_its_own_release() {
    let views = [
        unchanged(MAIN, "app 1 amd64; libc\nlibc 1 amd64\nlibnew 1 amd64\nlibfixed 1 amd64"),
        changed(Family::Deb, SECURITY, "libfixed 2 amd64", "app 2 amd64; libc, libnew, libfixed\nlibfixed 2 amd64"),
        unchanged("http://example.org/debian/dists/t/InRelease", "libnew 7 amd64\nlibc 7 amd64"),
    ];
    assert_eq!(plan(&views, "app:amd64"), ["app:amd64 2", "libnew:amd64 1 for app", "libfixed:amd64 2 for app"]);
}

#[test]
fn vendor_package_gets_its_dependencies_from_the_distribution() {
    let vendor = "http://vendor.example.org/dists/stable/InRelease";
    let views = [
        unchanged(MAIN, "libc 1 amd64\nlibnew 1 amd64; libc"),
        changed(Family::Deb, vendor, "browser 1 amd64; libc", "browser 2 amd64; libc, libnew"),
    ];
    assert_eq!(plan(&views, "browser:amd64"), ["browser:amd64 2", "libnew:amd64 1 for browser"]);
}

#[test]
fn backports_do_not_hide_a_security_update_or_replace_a_dependency() {
    let backports = "http://example.org/debian/dists/s-backports/InRelease";
    let backports = changed(Family::Deb, backports, "kernel 8 amd64\nlibc 8 amd64", "kernel 8 amd64\nlibc 9 amd64");
    let views = [
        unchanged(MAIN, "kernel 1 amd64; libc\nlibc 1 amd64"),
        changed(Family::Deb, SECURITY, "other 1 amd64", "kernel 2 amd64; kernel-2\nkernel-2 2 amd64; libc"),
        RepositoryView { is_opt_in: true, ..backports },
    ];
    assert_eq!(plan(&views, "kernel:amd64"), ["kernel:amd64 2", "kernel-2:amd64 2 for kernel"]);
    let parse = Family::Deb.metadata_format().unwrap().top_level_metadata_parser().unwrap();
    let is_opt_in =
        |field: &str| parse(format!("{field}SHA256:\n {} 1 Packages\n", "0".repeat(64)).as_bytes()).unwrap().is_opt_in;
    assert_eq!([is_opt_in("NotAutomatic: yes\n"), is_opt_in("")], [true, false]);
}

#[test]
fn dependencies_are_planned_only_for_architectures_that_clients_use() {
    let indexes = |version| {
        ["amd64", "arm64", "i386"].map(|arch| {
            let packages =
                format!("app 1 {arch}; lib\nlib {version} {arch}\nscript 1 all; shell\nshell {version} {arch}");
            index_of(Family::Deb, &packages)
        })
    };
    let views = [repository_view(MAIN, &indexes(2).each_ref(), &indexes(1).each_ref())];
    assert_eq!(plan(&views, "app:arm64 script:all"), ["lib:arm64 2 for app", "shell:arm64 2 for script"]);
    assert_eq!(
        plan(&views, "app:amd64 app:arm64 script:all"),
        ["lib:amd64 2 for app", "lib:arm64 2 for app", "shell:amd64 2 for script", "shell:arm64 2 for script"]
    );
    assert_eq!(
        plan(&views, "app:i386 script:all a:amd64 b:amd64 c:amd64 d:amd64 e:amd64"),
        ["lib:i386 2 for app", "shell:amd64 2 for script"]
    );
}

#[test]
fn file_that_two_mirrors_list_is_planned_once() {
    let views = [MAIN, "http://mirror.example.org/dists/s/InRelease"]
        .map(|url| changed(Family::Deb, url, "app 1 amd64", "app 2 amd64; lib\nlib 1 amd64"));
    assert_eq!(plan(&views, "app:amd64"), ["app:amd64 2", "lib:amd64 1 for app"]);
}

#[test]
fn release_upgrade_fills_the_size_limit_with_the_most_popular_packages_and_their_dependencies() {
    let packages = |version| -> String {
        (0..200).map(|n| format!("app{n} {version} amd64; lib{n}-{version}\nlib{n}-{version} 1 amd64\n")).collect()
    };
    let names: Vec<String> = (0..200).map(|n| format!("app{n}:amd64")).collect();
    let requests: Vec<(&str, f64)> = names.iter().zip(2..).map(|(name, count)| (&**name, f64::from(count))).collect();
    let planned = plan_on_day(&[changed(Family::Deb, MAIN, &packages(1), &packages(2))], &requests, &[], 100);
    let expected = (150..200).rev().flat_map(|n| [format!("app{n}_2_amd64.deb"), format!("lib{n}-2_1_amd64.deb")]);
    assert_eq!(planned_file_names(&planned), expected.collect::<Vec<_>>());
    assert!(planned.is_truncated);
}

#[test]
fn update_is_planned_although_all_retained_metadata_versions_list_it() {
    let last_night = RepositoryView { current_since: Timestamp(0), ..unchanged(MAIN, "app 1 amd64") };
    let mut views = [changed(Family::Deb, MAIN, "app 2 amd64", "app 2 amd64\nother 1 amd64")];
    assert_eq!(plan(&views, "app:amd64"), [""; 0]);
    PlannedMetadata::of_views(&[last_night]).extend_history(&mut views);
    assert_eq!(plan(&views, "app:amd64"), ["app:amd64 2"]);
    PlannedMetadata::of_views(&views).extend_history(&mut views);
    assert_eq!(plan(&views, "app:amd64"), ["app:amd64 2"], "newer indexes do not replace the retained ones");
}

#[test]
fn version_that_clients_have_from_another_suite_of_the_same_publisher_is_not_planned() {
    let views = |security_origin: &str| {
        let main = changed(Family::Deb, MAIN, "a 1 amd64\nb 1 amd64", "a 2 amd64; a-2\na-2 2 amd64\nb 2 amd64");
        let security = unchanged(SECURITY, "a 3 amd64\nb 2 amd64");
        [(main, "Debian"), (security, security_origin)]
            .map(|(view, origin)| RepositoryView { origin: Some(origin.into()), ..view })
    };
    assert_eq!(plan(&views("Debian"), "a:amd64 b:amd64"), [""; 0]);
    assert_eq!(plan(&views("Vendor"), "a:amd64 b:amd64"), ["a:amd64 2", "a-2:amd64 2 for a", "b:amd64 2"]);
}
