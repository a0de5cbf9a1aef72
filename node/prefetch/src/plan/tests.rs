mod upgrades;

use imirror_content::family::Family;
use imirror_content::repository::ListedFile;
use imirror_content::{Algorithm, Digest};

use super::*;
use std::sync::Arc;

const DAY_MILLIS: u64 = 24 * 3600 * 1000;

fn parse_package_index(family: Family, text: &str) -> Arc<PackageCatalogue> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("list");
    PackageCatalogue::write(family, text.as_bytes(), &path).unwrap();
    Arc::new(PackageCatalogue::open(&path).unwrap())
}

/// Builds a parsed Debian package index from lines of the form `NAME VERSION ARCH SIZE [DEPENDENCIES]`.
fn debian_package_index(lines: &str) -> Arc<PackageCatalogue> {
    let paragraph = |line: &str| {
        let mut words = line.splitn(5, ' ');
        let mut word = || words.next().unwrap_or_default();
        let name = word();
        let version = word();
        let arch = word();
        let size = word();
        let depends = word();
        let sha = blake3::hash(line.as_bytes()).to_hex();
        let base_arch = arch.trim_end_matches("v3");
        format!(
            "Package: {name}\nVersion: {version}\nArchitecture: {base_arch}\nFilename: pool/{name}_{version}_{arch}.deb\nSize: {size}\nSHA256: {sha}\nDepends: {depends}\n\n"
        )
    };
    parse_package_index(Family::Deb, &lines.lines().map(paragraph).collect::<String>())
}

fn repository_view(
    url: &str,
    package_indexes: &[&Arc<PackageCatalogue>],
    earlier: &[&Arc<PackageCatalogue>],
) -> RepositoryView {
    let url = Url::parse(url).unwrap();
    let base = url.as_str().split("dists").next().unwrap().to_owned();
    let all = |package_indexes: &[&Arc<PackageCatalogue>]| {
        package_indexes.iter().map(|catalogue| Arc::clone(catalogue)).collect()
    };
    RepositoryView {
        base,
        requested_at: Timestamp(100 * DAY_MILLIS),
        is_opt_in: false,
        origin: None,
        current_since: Timestamp(2),
        earlier_since: (!earlier.is_empty()).then_some(Timestamp(1)),
        catalogues: all(package_indexes),
        earlier: all(earlier),
        missing: vec![],
        images: vec![],
        url,
    }
}

fn plan_on_day(views: &[RepositoryView], popular: &[(&str, f64)], listed: &[&str], day: u64) -> PrefetchPlan {
    let requests = popular.iter().map(|(name, demand)| ((*name).to_owned(), *demand)).collect();
    let listed: Vec<_> = listed.iter().map(|name| (*name).to_owned()).collect();
    let options =
        PlanOptions { requests: &requests, popular_max: 100, listed: &listed, is_for_outage: false, bytes_max: 1000 };
    plan_prefetch(views, options, Timestamp(day * DAY_MILLIS))
}

fn planned_file_names(plan: &PrefetchPlan) -> Vec<&str> {
    plan.files.iter().map(|file| file.url.as_str().rsplit('/').next().unwrap()).collect()
}

#[test]
fn new_versions_of_popular_packages_are_planned_most_requested_first() {
    let old = debian_package_index("vlc 1 amd64 10\nmc 1 amd64 5\nrare 1 amd64 5\nvlc 1 arm64 9");
    let new = debian_package_index(
        "vlc 2 amd64 11\nvlc 10 amd64 12\nmc 2 amd64 6\nrare 2 amd64 5\nvlc 1 arm64 9\nnew 1 amd64 1",
    );
    let top_level = "http://a.example.org/d/dists/s/InRelease";
    let demand = [("vlc:amd64", 2.0), ("mc:amd64", 3.0), ("vlc:arm64", 9.0), ("new:amd64", 1.5), ("rare:amd64", 1.0)];
    let views = [repository_view(top_level, &[&new], &[&old])];
    let planned = plan_on_day(&views, &demand, &[], 100);
    assert_eq!(planned_file_names(&planned), ["mc_2_amd64.deb", "vlc_10_amd64.deb", "new_1_amd64.deb"]);
    let vlc = &planned.files[1];
    assert_eq!(vlc.url.as_str(), "http://a.example.org/d/pool/vlc_10_amd64.deb");
    assert_eq!((vlc.size, vlc.checksum.as_ref().and_then(|checksum| checksum.size)), (12, Some(12)));
    assert_eq!((vlc.reason, &*vlc.name, &*vlc.version), (PrefetchReason::Popular(2.0), "vlc:amd64", "10"));
    assert_eq!(
        planned_file_names(&plan_on_day(&views, &demand, &[], 131)),
        [""; 0],
        "the repository is no longer in use"
    );
    assert_eq!(
        planned_file_names(&plan_on_day(&[repository_view(top_level, &[&new], &[])], &demand, &[], 100)),
        [""; 0],
        "no package has a new version"
    );
}

#[test]
fn prepopulate_packages_are_planned_with_dependencies_for_each_release() {
    let main = debian_package_index("vlc 1 amd64 10 libc, libx | liby, gone\nlibc 1 amd64 10\nvlc 1 all 1");
    let updates = debian_package_index("libc 2 amd64 10\nlibx 1 all 10");
    let next =
        debian_package_index("vlc 5 amd64 10 libc\nlibc 5 amd64 10\ngstreamer-a 1 amd64 10\ngstreamer-b 1 amd64 10");
    let extra = debian_package_index("liby 1 amd64 10\ncodecs 1 amd64 10");
    let views = [
        repository_view("http://a.example.org/dists/s/InRelease", &[&main], &[]),
        repository_view("http://a.example.org/dists/s-updates/InRelease", &[&updates], &[]),
        repository_view("http://a.example.org/dists/t/InRelease", &[&next], &[]),
        repository_view("http://b.example.org/InRelease", &[&extra], &[]),
    ];
    let planned = plan_on_day(&views, &[], &["vlc", "gstreamer*", "codecs", "nothing"], 100);
    let expected = [
        "vlc_1_amd64.deb",
        "codecs_1_amd64.deb",
        "libc_2_amd64.deb",
        "libx_1_all.deb",
        "vlc_5_amd64.deb",
        "gstreamer-a_1_amd64.deb",
        "gstreamer-b_1_amd64.deb",
        "libc_5_amd64.deb",
    ];
    assert_eq!(planned_file_names(&planned), expected);
    let reasons: Vec<PrefetchReason> = planned.files.iter().take(3).map(|file| file.reason).collect();
    assert_eq!(reasons, [PrefetchReason::Listed, PrefetchReason::Listed, PrefetchReason::Dependency]);
    assert_eq!((&planned.files[0].needed_by, planned.files[2].needed_by.as_deref()), (&None, Some("vlc")));
    assert_eq!(planned.missing, ["nothing", "gone (needed by vlc, s amd64)"]);
    assert_eq!(plan_on_day(&[], &[], &["vlc"], 100).missing, ["vlc"]);

    let planned = plan_on_day(&views, &[], &["libx:all", "codecs:amd64", "vlc:i386"], 100);
    assert_eq!(planned_file_names(&planned), ["libx_1_all.deb", "codecs_1_amd64.deb"]);
    assert!(planned.files.iter().all(|file| file.reason == PrefetchReason::Listed));
    assert_eq!(planned.missing, ["vlc:i386"]);
}

/// Builds the indexes for `amd64` and `amd64v3` from lines in which `ARCH` stands for either.
fn indexes_of_both_variants(lines: &str) -> [Arc<PackageCatalogue>; 2] {
    ["amd64", "amd64v3"].map(|arch| debian_package_index(&lines.replace("ARCH", arch)))
}

#[test]
fn new_dependencies_are_planned_for_the_architecture_variants_that_need_them() {
    let old = indexes_of_both_variants("vlc 1 ARCH 1\nmc 1 ARCH 1\ntool 1 all 1");
    let new = indexes_of_both_variants(
        "vlc 2 ARCH 1 lib, plain\nlib 1 ARCH 1\nplain 1 amd64 1\nmc 1 ARCH 1\ntool 2 all 1 lib",
    );
    let views = [repository_view("http://a.example.org/dists/s/InRelease", &new.each_ref(), &old.each_ref())];
    for (popular, expected) in [
        ("vlc:amd64", "vlc_2_amd64 lib_1_amd64 plain_1_amd64"),
        ("vlc:amd64v3", "vlc_2_amd64v3 lib_1_amd64v3 plain_1_amd64"),
        ("vlc:amd64 vlc:amd64v3", "vlc_2_amd64 lib_1_amd64 plain_1_amd64 vlc_2_amd64v3 lib_1_amd64v3"),
        ("tool:all mc:amd64v3", "tool_2_all lib_1_amd64v3"),
    ] {
        let demand: Vec<_> = popular.split(' ').map(|name| (name, 2.0)).collect();
        let planned = plan_on_day(&views, &demand, &[], 100);
        assert_eq!(planned_file_names(&planned).join(" ").replace(".deb", ""), expected, "{popular}");
    }
}

#[test]
fn prepopulate_packages_are_planned_for_each_architecture_variant_in_use() {
    let [plain, variant] = indexes_of_both_variants("lib 1 ARCH 1");
    let vendor = debian_package_index("app 1 amd64 1 lib");
    for (indexes, expected) in [
        (&[&variant][..], &["app_1_amd64.deb", "lib_1_amd64v3.deb"][..]),
        (&[&variant, &plain], &["app_1_amd64.deb", "lib_1_amd64.deb", "lib_1_amd64v3.deb"]),
    ] {
        let views = [
            repository_view("http://a.example.org/dists/s/InRelease", indexes, &[]),
            repository_view("http://b.example.org/dists/s/InRelease", &[&vendor], &[]),
        ];
        let planned = plan_on_day(&views, &[], &["app"], 100);
        assert_eq!(planned_file_names(&planned), expected);
        assert_eq!(planned.missing, [""; 0]);
    }
}

#[test]
fn outage_gets_each_repositorys_version_with_its_own_dependencies() {
    let main = debian_package_index("vlc 1 amd64 10 libold\nlibold 1 amd64 10\nother 1 amd64 10");
    let security = debian_package_index("libold 2 amd64 10\nother 2 amd64 10");
    let backports = debian_package_index("vlc 3 amd64 10 libnew\nlibnew 1 amd64 10\nother 3 amd64 10");
    let views = [
        repository_view("http://a.example.org/dists/s/InRelease", &[&main], &[]),
        repository_view("http://a.example.org/dists/s-security/InRelease", &[&security], &[]),
        RepositoryView {
            is_opt_in: true,
            ..repository_view("http://a.example.org/dists/s-backports/InRelease", &[&backports], &[])
        },
    ];
    let listed = ["vlc".to_owned()];
    let options = PlanOptions {
        requests: &RequestCounts::new(),
        popular_max: 0,
        listed: &listed,
        is_for_outage: true,
        bytes_max: 1000,
    };
    let plan = plan_prefetch(&views, options, Timestamp(100 * DAY_MILLIS));
    let mut names = planned_file_names(&plan);
    names.sort_unstable();
    assert_eq!(
        names.join(" "),
        "libnew_1_amd64.deb libold_1_amd64.deb libold_2_amd64.deb vlc_1_amd64.deb vlc_3_amd64.deb"
    );
}

#[test]
fn installer_images_named_in_prepopulate_are_planned() {
    let digest = |path: &str| Digest::new(Algorithm::Sha256, blake3::hash(path.as_bytes()).as_bytes()).unwrap();
    let image = |path: &str| ListedFile {
        url: Url::parse(&format!("http://a.example.org/os/images/{path}")).unwrap(),
        checksum: ExpectedChecksum { digest: digest(path), size: None },
    };
    let mut tree = repository_view("http://a.example.org/os/.treeinfo", &[], &[]);
    tree.images = ["boot.iso", "install.img", "pxeboot/vmlinuz"].map(image).to_vec();
    let options = ["vmlinuz", "install.*", "vlc"].map(str::to_owned);
    let plan_with_limit = |bytes_max| {
        plan_prefetch(
            &[tree.clone()],
            PlanOptions {
                requests: &RequestCounts::new(),
                popular_max: 0,
                listed: &options,
                is_for_outage: false,
                bytes_max,
            },
            Timestamp(100 * DAY_MILLIS),
        )
    };
    assert_eq!(
        (
            planned_file_names(&plan_with_limit(2 * ASSUMED_INSTALLER_IMAGE_BYTES)),
            plan_with_limit(2 * ASSUMED_INSTALLER_IMAGE_BYTES).missing
        ),
        (vec!["install.img", "vmlinuz"], vec!["vlc".to_owned()])
    );
    assert_eq!(
        (
            planned_file_names(&plan_with_limit(ASSUMED_INSTALLER_IMAGE_BYTES)),
            plan_with_limit(ASSUMED_INSTALLER_IMAGE_BYTES).is_truncated
        ),
        (vec!["install.img"], true)
    );
}

#[test]
fn files_beyond_the_size_limit_are_left_out() {
    let main = debian_package_index("a 1 amd64 600\nb 1 amd64 500\nc 1 amd64 300\nd+e~f:g#h 1 amd64 1");
    let views = [repository_view("http://a.example.org/dists/s/InRelease", &[&main], &[])];
    let planned = plan_on_day(&views, &[], &["a", "b", "c", "a", "d*"], 100);
    assert_eq!(planned_file_names(&planned), ["a_1_amd64.deb", "c_1_amd64.deb", "d+e~f:g%23h_1_amd64.deb"]);
    assert!(planned.is_truncated);
}

#[test]
fn release_is_derived_from_the_metadata_url() {
    for (url, expected) in [
        ("http://a.example.org/debian/dists/bookworm-updates/InRelease", Some("bookworm")),
        ("http://a.example.org/debian-security/dists/bookworm-security/InRelease", Some("bookworm")),
        ("http://a.example.org/fedora/linux/releases/41/Everything/x86_64/os/repodata/repomd.xml", Some("41")),
        ("http://a.example.org/free/fedora/updates/41/x86_64/repodata/repomd.xml", Some("41")),
        ("http://a.example.org/9-stream/BaseOS/x86_64/os/repodata/repomd.xml", Some("9")),
        ("http://a.example.org/alpine/v3.20/main/x86_64/APKINDEX.tar.gz", Some("v3.20")),
        ("http://a.example.org/core/os/x86_64/core.db", None),
    ] {
        assert_eq!(release_from_metadata_url(&Url::parse(url).unwrap()).as_deref(), expected, "{url}");
    }
}
