use std::fs;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;

use super::parsing::INDEX_PARSE_WAIT_MAX;
use super::*;
use crate::family::classify_url;
use crate::family::fixtures::build_tar_archive;
use crate::rules::listed_versions::ListedVersions;
use crate::{Algorithm, Digest};
use futures_util::FutureExt;
use sha2::Digest as _;

fn parse_url(text: &str) -> Url {
    Url::parse(text).unwrap()
}

fn sha256(bytes: &[u8]) -> Digest {
    Digest::new(Algorithm::Sha256, &sha2::Sha256::digest(bytes)).unwrap()
}

fn build_packages_index(names: &[(&str, u64)]) -> String {
    let paragraph = |(name, number): &(&str, u64)| {
        format!("Package: {name}\nVersion: 1\nFilename: pool/{name}_1.deb\nSize: {number}\nSHA256: {number:064x}\n\n")
    };
    names.iter().map(paragraph).collect()
}

fn build_release_file(day: u8, packages: &str) -> String {
    let digest = sha256(packages.as_bytes()).hex();
    format!(
        "Suite: s\nDate: Sat, {day:02} Nov 2025 10:11:12 UTC\nSHA256:\n {digest} {} main/binary-amd64/Packages\n",
        packages.len()
    )
}

/// Simulates the download and parsing of a `Release` file and its `Packages` index.
fn parse_release_and_index(generations: &Arc<MetadataGenerations>, top_level: &str, release: &str, packages: &str) {
    let object = *blake3::hash(release.as_bytes()).as_bytes();
    let job = generations.parse_job_for_cached_metadata(&parse_url(top_level), object, None).unwrap();
    let listed = job.run(release.as_bytes(), Timestamp(1)).unwrap();
    let package_index = listed[0].url.clone();
    if let Some(job) =
        generations.parse_job_for_cached_metadata(&package_index, [0; 32], Some(&sha256(packages.as_bytes())))
    {
        job.run(packages.as_bytes(), Timestamp(1)).unwrap();
    }
}

fn listed_versions(generations: &MetadataGenerations, url: &str) -> ListedVersions {
    generations.listed_versions(&parse_url(url), &classify_url(&parse_url(url)))
}

async fn checksum_after_parsing(generations: &MetadataGenerations, url: &Url) -> Option<ExpectedChecksum> {
    generations.listed_versions_after_parsing(url, &classify_url(url)).await.current
}

fn size_listed_in_metadata(generations: &MetadataGenerations, url: &str) -> Option<u64> {
    listed_versions(generations, url).current?.size
}

const RELEASE_URL: &str = "http://a.example.org/d/dists/s/InRelease";

#[test]
fn version_that_was_cached_last_is_current_whichever_is_parsed_last() {
    let url = parse_url("http://a.example.org/v3/main/x86_64/APKINDEX.tar.gz");
    for order in [[0, 1], [1, 0]] {
        let dir = tempfile::tempdir().unwrap();
        let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
        let mut jobs = [0, 1].map(|version| generations.parse_job_for_cached_metadata(&url, [version; 32], None));
        for version in order {
            let entry = format!("C:Q1{}=\nP:a\nV:1-r0\nS:{}\n\n", "A".repeat(27), 100 + version);
            let index = build_tar_archive(&[("APKINDEX", &entry)]);
            jobs[version].take().unwrap().run(&index[..], Timestamp(1)).unwrap();
        }
        let package = "http://a.example.org/v3/main/x86_64/a-1-r0.apk";
        assert_eq!(size_listed_in_metadata(&generations, package), Some(101), "{order:?}");
    }
}

#[test]
fn new_generation_provides_checksums_and_older_ones_are_retained() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let first = build_packages_index(&[("a+b", 1), ("old", 2)]);
    let second = build_packages_index(&[("a+b", 3)]);
    let old = "http://a.example.org/d/pool/old_1.deb";
    let url = "http://a.example.org/d/pool/a%2Bb_1.deb";
    assert_eq!(size_listed_in_metadata(&generations, url), None);
    parse_release_and_index(&generations, RELEASE_URL, &build_release_file(1, &first), &first);
    assert_eq!(
        (size_listed_in_metadata(&generations, url), size_listed_in_metadata(&generations, old)),
        (Some(1), Some(2))
    );
    assert_eq!(size_listed_in_metadata(&generations, "http://a.example.org/d/pool/a+b_1.deb?x"), None);
    assert_eq!(size_listed_in_metadata(&generations, "http://a.example.org/pool/a+b_1.deb"), None);
    let package_index = "http://a.example.org/d/dists/s/main/binary-amd64/Packages";
    assert_eq!(size_listed_in_metadata(&generations, package_index), Some(first.len() as u64));

    // The new `InRelease` has arrived but its package index has not, so packages have no expected checksum yet.
    let epoch = generations.checksum_change_count();
    let next = build_release_file(2, &second);
    let object = *blake3::hash(next.as_bytes()).as_bytes();
    let job = generations.parse_job_for_cached_metadata(&parse_url(RELEASE_URL), object, None).unwrap();
    assert!(
        generations.wait_limit_for_parsing(&parse_url(url)).is_some()
            && generations.wait_limit_for_parsing(&parse_url("http://b.example.org/d/x")).is_none()
    );
    job.run(next.as_bytes(), Timestamp(2)).unwrap();
    assert!(
        generations.wait_limit_for_parsing(&parse_url(url)).is_none() && generations.checksum_change_count() > epoch
    );
    assert_eq!(
        (size_listed_in_metadata(&generations, url), size_listed_in_metadata(&generations, package_index)),
        (None, Some(second.len() as u64))
    );
    assert!(
        generations.parse_job_for_cached_metadata(&parse_url(RELEASE_URL), object, None).is_none(),
        "this version was already parsed"
    );
    parse_release_and_index(&generations, "http://a.example.org/d/dists/s/Release", &next, &second);
    assert_eq!(
        (size_listed_in_metadata(&generations, url), size_listed_in_metadata(&generations, old)),
        (Some(3), None)
    );
    let served_top_level = *blake3::hash(build_release_file(1, &first).as_bytes()).as_bytes();
    let list_url = parse_url(package_index);
    let client_checksum = generations.checksum_in_version(&list_url, &classify_url(&list_url), served_top_level);
    assert_eq!(
        client_checksum.and_then(|checksum| checksum.size),
        Some(first.len() as u64),
        "the first generation still lists its index"
    );
    assert!(
        generations.is_listed_in_retained_metadata(&parse_url(old))
            && !generations.is_listed_in_retained_metadata(&parse_url("http://a.example.org/d/pool/x.deb"))
    );
    assert!(
        listed_versions(&generations, url).has_several_builds()
            && !listed_versions(&generations, old).has_several_builds()
    );

    // The parsed repository metadata survives a restart.
    let on_disk: u64 = fs::read_dir(dir.path()).unwrap().flatten().map(|file| file.metadata().unwrap().len()).sum();
    let index: u64 = ["roots", "roots.log"].iter().map(|name| fs::metadata(dir.path().join(name)).unwrap().len()).sum();
    assert_eq!(generations.disk_usage_bytes() + index, on_disk);
    let status = generations.repository_statuses();
    let reopened = MetadataGenerations::open(dir.path()).unwrap();
    assert_eq!(
        (size_listed_in_metadata(&reopened, url), reopened.is_listed_in_retained_metadata(&parse_url(old))),
        (Some(3), true)
    );
    assert_eq!(reopened.repository_statuses(), status);
    assert_eq!((status.len(), status[0].1.packages, status[0].1.earlier), (2, 1, 1));
}

#[test]
fn corrupt_state_is_rebuilt_from_cached_metadata() {
    let dir = tempfile::tempdir().unwrap();
    let package_index = build_packages_index(&[("a", 7)]);
    let text = build_release_file(1, &package_index);
    let top_level = parse_url(RELEASE_URL);
    let object = *blake3::hash(text.as_bytes()).as_bytes();
    let url = "http://a.example.org/d/pool/a_1.deb";
    parse_release_and_index(
        &Arc::new(MetadataGenerations::open(dir.path()).unwrap()),
        RELEASE_URL,
        &text,
        &package_index,
    );
    let files = |part: &str| {
        let all = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap());
        all.filter(|file| file.file_name().to_string_lossy().contains(part)).map(|file| file.path()).collect::<Vec<_>>()
    };
    for damaged in [".list", ".root", "roots"] {
        for path in files(damaged) {
            let mut bytes = fs::read(&path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle..].fill(0xff);
            fs::write(&path, bytes).unwrap();
        }
        let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
        assert_eq!(size_listed_in_metadata(&generations, url), None, "{damaged}");
        if damaged == ".list" {
            assert!(
                generations.reparse_job_if_parsed_form_lost(&top_level, [9; 32]).is_none(),
                "a different version is current"
            );
        }
        let job = generations.reparse_job_if_parsed_form_lost(&top_level, object).unwrap();
        assert!(
            generations.reparse_job_if_parsed_form_lost(&top_level, object).is_none(),
            "a parse is already running"
        );
        let listed = job.run(text.as_bytes(), Timestamp(2)).unwrap();
        let digest = Some(&listed[0].checksum.digest);
        if let Some(job) = generations.parse_job_for_cached_metadata(&listed[0].url, [0; 32], digest) {
            job.run(package_index.as_bytes(), Timestamp(2)).unwrap();
        }
        assert_eq!(size_listed_in_metadata(&generations, url), Some(7), "{damaged}");
        assert!(
            generations.reparse_job_if_parsed_form_lost(&top_level, object).is_none(),
            "the metadata has been repaired"
        );
    }
    // The parsed package index is damaged while in use, and the original index is not available to parse again. The
    // node must attempt only one rebuild.
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    fs::File::options().write(true).open(&files(".list")[0]).unwrap().set_len(0).unwrap();
    assert_eq!(size_listed_in_metadata(&generations, url), None);
    generations
        .reparse_job_if_parsed_form_lost(&top_level, object)
        .unwrap()
        .run(text.as_bytes(), Timestamp(3))
        .unwrap();
    assert!(generations.reparse_job_if_parsed_form_lost(&top_level, object).is_none() && files(".list").is_empty());
    let invalid_url = parse_url("http://b.example.org/x.db");
    assert!(
        generations
            .reparse_job_if_parsed_form_lost(&invalid_url, [1; 32])
            .unwrap()
            .run(&b"something else"[..], Timestamp(1))
            .is_err()
    );
    assert!(
        generations.reparse_job_if_parsed_form_lost(&invalid_url, [1; 32]).is_none(),
        "an invalid file is not parsed again"
    );
}

#[test]
fn arch_and_alpine_metadata_is_parsed_as_package_index() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let desc = |size: u32| {
        format!("%FILENAME%\na-1.pkg.tar.zst\n\n%NAME%\na\n\n%CSIZE%\n{size}\n\n%SHA256SUM%\n{size:064x}\n")
    };
    let index = "P:b\nV:1\nS:1\n".to_owned();
    let database = parse_url("http://a.example.org/core/os/core.db");
    let url = "http://a.example.org/core/os/a-1.pkg.tar.zst";
    let apkindex = parse_url("http://a.example.org/v3/main/APKINDEX.tar.gz");
    let apk = parse_url("http://a.example.org/v3/main/b-1.apk");
    let object = |archive: &[u8]| *blake3::hash(archive).as_bytes();
    for (top_level, name, text) in
        [(&database, "a-1/desc", desc(7)), (&apkindex, "APKINDEX", index), (&database, "a-1/desc", desc(8))]
    {
        let archive = build_tar_archive(&[(name, &text)]);
        let job = generations.parse_job_for_cached_metadata(top_level, object(&archive), None).unwrap();
        assert_eq!(job.run(&archive[..], Timestamp(1)).unwrap(), []);
        assert!(
            generations.parse_job_for_cached_metadata(top_level, object(&archive), None).is_none(),
            "this version was already parsed"
        );
    }
    let reopened = MetadataGenerations::open(dir.path()).unwrap();
    for generations in [&*generations, &reopened] {
        assert_eq!(
            (size_listed_in_metadata(generations, url), size_listed_in_metadata(generations, database.as_str())),
            (Some(8), None)
        );
        assert_eq!(
            (size_listed_in_metadata(generations, apk.as_str()), generations.is_listed_in_retained_metadata(&apk)),
            (None, true)
        );
    }
    let job =
        generations.parse_job_for_cached_metadata(&parse_url("http://b.example.org/x.db"), [1; 32], None).unwrap();
    assert!(job.run(&b"something else"[..], Timestamp(1)).is_err());
    assert_eq!(generations.repository_statuses().len(), 2);
}

#[test]
fn mirrors_with_the_same_index_are_alternative_sources() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let same = build_packages_index(&[("p+p", 1)]);
    let other = build_packages_index(&[("p+p", 2)]);
    parse_release_and_index(&generations, RELEASE_URL, &build_release_file(1, &same), &same);
    parse_release_and_index(
        &generations,
        "https://b.example.org/x/y/dists/t/InRelease",
        &build_release_file(2, &same),
        &same,
    );
    parse_release_and_index(
        &generations,
        "http://c.example.org/dists/s/InRelease",
        &build_release_file(3, &other),
        &other,
    );
    let url = parse_url("http://a.example.org/d/pool/p%2Bp_1.deb");
    assert_eq!(generations.urls_on_other_mirrors(&url), [parse_url("https://b.example.org/x/y/pool/p%2Bp_1.deb")]);
    assert_eq!(generations.urls_on_other_mirrors(&parse_url("http://a.example.org/d/pool/none.deb")), []);
    let package_indexes =
        fs::read_dir(dir.path()).unwrap().flatten().filter(|f| f.path().extension().is_some_and(|e| e == "list"));
    assert_eq!(package_indexes.count(), 2, "a shared index is stored once");
}

#[test]
fn damaged_catalogue_is_closed_in_every_repository_that_lists_it() {
    const MIRROR_RELEASE_URL: &str = "http://b.example.org/d/dists/s/InRelease";
    let dir = tempfile::tempdir().unwrap();
    let package_index = build_packages_index(&[("a", 7)]);
    let release = build_release_file(1, &package_index);
    let object = *blake3::hash(release.as_bytes()).as_bytes();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    for url in [RELEASE_URL, MIRROR_RELEASE_URL] {
        parse_release_and_index(&generations, url, &release, &package_index);
    }
    drop(generations);
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let catalogue = Arc::downgrade(&generations.repository_views()[0].catalogues[0]);
    let mut files = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
    let path = files.find(|path| path.extension().is_some_and(|extension| extension == "list")).unwrap();
    fs::File::options().write(true).open(path).unwrap().set_len(0).unwrap();
    assert_eq!(size_listed_in_metadata(&generations, "http://a.example.org/d/pool/a_1.deb"), None);

    let job = generations.reparse_job_if_parsed_form_lost(&parse_url(RELEASE_URL), object).unwrap();
    job.run(release.as_bytes(), Timestamp(2)).unwrap();
    assert!(catalogue.upgrade().is_none(), "the deleted file is closed");
    assert!(generations.reparse_job_if_parsed_form_lost(&parse_url(MIRROR_RELEASE_URL), object).is_some());
}

#[test]
fn checksums_dropped_for_malformed_metadata_do_not_return_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let package_index = build_packages_index(&[("a", 1)]);
    parse_release_and_index(&generations, RELEASE_URL, &build_release_file(1, &package_index), &package_index);
    let job = generations.parse_job_for_cached_metadata(&parse_url(RELEASE_URL), [1; 32], None).unwrap();
    assert!(job.run(&b"<html>"[..], Timestamp(2)).is_err());
    drop(generations);
    let restarted = MetadataGenerations::open(dir.path()).unwrap();
    assert_eq!(size_listed_in_metadata(&restarted, "http://a.example.org/d/pool/a_1.deb"), None);
}

#[test]
fn malformed_metadata_provides_no_checksums() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let job = generations.parse_job_for_cached_metadata(&parse_url(RELEASE_URL), [1; 32], None).unwrap();
    assert!(job.run(&b"<html>"[..], Timestamp(1)).is_err());
    let package_index = build_packages_index(&[("a", 1)]);
    parse_release_and_index(&generations, RELEASE_URL, &build_release_file(1, &package_index), &package_index);
    let next = build_release_file(2, "torn");
    let object = *blake3::hash(next.as_bytes()).as_bytes();
    let listed = generations
        .parse_job_for_cached_metadata(&parse_url(RELEASE_URL), object, None)
        .unwrap()
        .run(next.as_bytes(), Timestamp(1))
        .unwrap();
    let job = generations.parse_job_for_cached_metadata(&listed[0].url, [0; 32], Some(&sha256(b"torn"))).unwrap();
    assert!(job.run(&b"torn"[..], Timestamp(1)).is_err());
    assert_eq!(size_listed_in_metadata(&generations, "http://a.example.org/d/pool/a_1.deb"), None);
    assert!(generations.wait_limit_for_parsing(&parse_url("http://a.example.org/d/pool/a_1.deb")).is_none());
}

#[tokio::test]
async fn top_level_metadata_requests_do_not_wait_for_parsing() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let package_index = build_packages_index(&[("a", 1)]);
    let text = build_release_file(1, &package_index);
    let top_level = generations
        .parse_job_for_cached_metadata(&parse_url(RELEASE_URL), *blake3::hash(text.as_bytes()).as_bytes(), None)
        .unwrap();
    let listed = top_level.run(text.as_bytes(), Timestamp(1)).unwrap();
    let _job = generations
        .parse_job_for_cached_metadata(&listed[0].url, [0; 32], Some(&sha256(package_index.as_bytes())))
        .unwrap();
    let dists = "http://a.example.org/d/dists/s";
    let now = |url: &str| checksum_after_parsing(&generations, &parse_url(url)).now_or_never();
    for name in ["InRelease", "Release", "Release.gpg"] {
        assert_eq!(now(&format!("{dists}/{name}")), Some(None), "{name}");
    }
    assert_eq!(now("http://a.example.org/d/pool/a_1.deb"), None, "the unparsed index may list this file");
}

#[test]
fn parsing_an_index_does_not_block_other_repositories() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let index = build_tar_archive(&[("APKINDEX", "P:b\nV:1\nS:1\n")]);
    let top_level = parse_url("http://a.example.org/v3/main/APKINDEX.tar.gz");
    let job = generations.parse_job_for_cached_metadata(&top_level, *blake3::hash(&index).as_bytes(), None).unwrap();
    // Hold the write lock as if another repository were being added. The slow parsing must proceed without that lock.
    let other = generations.write_lock.lock();
    std::thread::scope(|scope| {
        let parse = scope.spawn(|| job.run(&index[..], Timestamp(1)));
        let is_done = (0..10_000).any(|_| {
            std::thread::sleep(Duration::from_millis(1));
            fs::read_dir(dir.path()).unwrap().any(|file| file.unwrap().metadata().unwrap().len() > 48)
        });
        drop(other);
        assert!(is_done);
        parse.join().unwrap().unwrap();
    });
    assert!(generations.is_listed_in_retained_metadata(&parse_url("http://a.example.org/v3/main/b-1.apk")));
}

#[tokio::test(start_paused = true)]
async fn requests_wait_briefly_for_index_being_parsed() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let package_index = build_packages_index(&[("a", 7)]);
    let first = build_packages_index(&[("b", 1)]);
    parse_release_and_index(&generations, RELEASE_URL, &build_release_file(1, &first), &first);
    let text = build_release_file(2, &package_index);
    let top_level = generations
        .parse_job_for_cached_metadata(&parse_url(RELEASE_URL), *blake3::hash(text.as_bytes()).as_bytes(), None)
        .unwrap();
    let listed = top_level.run(text.as_bytes(), Timestamp(1)).unwrap();
    let job = generations
        .parse_job_for_cached_metadata(&listed[0].url, [0; 32], Some(&sha256(package_index.as_bytes())))
        .unwrap();
    let url = parse_url("http://a.example.org/d/pool/a_1.deb");
    assert_eq!(checksum_after_parsing(&generations, &url).await, None, "waiting for the parse times out");
    let waiting = checksum_after_parsing(&generations, &url);
    let parse = async { job.run(package_index.as_bytes(), Timestamp(1)).unwrap() };
    let (checksum, _) = futures_util::future::join(waiting, parse).await;
    assert_eq!(checksum.unwrap().size, Some(7));
}

#[tokio::test(start_paused = true)]
async fn requests_wait_for_an_index_that_came_from_another_mirror() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let index = build_packages_index(&[("a", 7)]);
    let text = build_release_file(1, &index);
    let [listed, _] = [RELEASE_URL, "http://b.example.org/d/dists/s/InRelease"].map(|url| {
        let job = generations
            .parse_job_for_cached_metadata(&parse_url(url), *blake3::hash(text.as_bytes()).as_bytes(), None)
            .unwrap();
        job.run(text.as_bytes(), Timestamp(1)).unwrap()
    });
    let job =
        generations.parse_job_for_cached_metadata(&listed[0].url, [0; 32], Some(&sha256(index.as_bytes()))).unwrap();
    let at_other_mirror = parse_url("http://b.example.org/d/pool/a_1.deb");
    let waiting = checksum_after_parsing(&generations, &at_other_mirror);
    let parse = async { job.run(index.as_bytes(), Timestamp(1)).unwrap() };
    let (checksum, _) = futures_util::future::join(waiting, parse).await;
    assert_eq!(checksum.unwrap().size, Some(7));
}

#[tokio::test(start_paused = true)]
async fn requests_wait_longer_for_top_level_metadata_being_parsed() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let first = build_packages_index(&[("a", 1)]);
    let second = build_packages_index(&[("a", 2), ("b", 3)]);
    parse_release_and_index(&generations, RELEASE_URL, &build_release_file(1, &first), &first);
    let text = build_release_file(2, &second);
    let object = *blake3::hash(text.as_bytes()).as_bytes();
    let job = generations.parse_job_for_cached_metadata(&parse_url(RELEASE_URL), object, None).unwrap();
    let package_index = parse_url("http://a.example.org/d/dists/s/main/binary-amd64/Packages");
    let classification = classify_url(&package_index);
    let client_checksum =
        generations.listed_versions_after_parsing(&package_index, &classification).map(|listed| listed.current);
    let parse = async {
        tokio::time::sleep(2 * INDEX_PARSE_WAIT_MAX).await;
        job.run(text.as_bytes(), Timestamp(2)).unwrap()
    };
    let (checksum, _) = futures_util::future::join(client_checksum, parse).await;
    assert_eq!(checksum.unwrap().size, Some(second.len() as u64), "a client of the second generation gets its index");
}

#[test]
fn mirror_is_recognised_by_its_package_index() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let package_index = build_packages_index(&[("a", 7)]);
    parse_release_and_index(&generations, RELEASE_URL, &build_release_file(1, &package_index), &package_index);
    let digest = sha256(package_index.as_bytes());
    let url = "http://b.example.org/x/pool/a_1.deb";
    let needs_parsing =
        |from: &str| generations.parse_job_for_cached_metadata(&parse_url(from), [0; 32], Some(&digest)).is_some();
    // An index at a different path than the one in `InRelease` does not identify a mirror.
    assert!(!needs_parsing("http://b.example.org/x/Packages") && size_listed_in_metadata(&generations, url).is_none());
    assert!(
        !needs_parsing("http://b.example.org/x/dists/s/main/binary-amd64/Packages"),
        "the index was already parsed"
    );
    assert_eq!(
        (size_listed_in_metadata(&generations, url), generations.top_level_url_for_file(&parse_url(url))),
        (Some(7), Some(parse_url(RELEASE_URL)))
    );
    let first = parse_url("http://a.example.org/d/pool/a_1.deb");
    assert_eq!(
        (generations.urls_on_other_mirrors(&first), generations.urls_on_other_mirrors(&parse_url(url))),
        (vec![parse_url(url)], vec![first])
    );
    assert_eq!(
        size_listed_in_metadata(&MetadataGenerations::open(dir.path()).unwrap(), url),
        Some(7),
        "the mirror is still known after a restart"
    );
    generations.remove_top_level_metadata(&parse_url(RELEASE_URL));
    assert_eq!(size_listed_in_metadata(&generations, url), None);
}

#[test]
fn too_many_repositories_evict_the_least_used_and_their_files() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let url = |n: usize| parse_url(&format!("http://example.org/{n}/InRelease"));
    let text = |n: usize| format!("Suite: {n}\nSHA256:\n {n:064x} 5 Packages\n");
    for n in 0..=TRACKED_REPOSITORIES_MAX {
        let bytes = text(n);
        let object = *blake3::hash(bytes.as_bytes()).as_bytes();
        generations
            .parse_job_for_cached_metadata(&url(n), object, None)
            .unwrap()
            .run(bytes.as_bytes(), Timestamp(n as u64))
            .unwrap();
        // Keep the first repository in use so that it is not evicted.
        generations.record_metadata_request(&url(0), Timestamp(n as u64));
    }
    let known = |generations: &MetadataGenerations| {
        [0, 1, TRACKED_REPOSITORIES_MAX / 2, TRACKED_REPOSITORIES_MAX]
            .map(|n| generations.has_top_level_metadata(&url(n)))
    };
    assert_eq!(known(&generations), [true, false, true, true]);
    let top_levels = fs::read_dir(dir.path())
        .unwrap()
        .filter(|file| file.as_ref().unwrap().path().extension().is_some_and(|it| it == "root"));
    assert_eq!(top_levels.count(), generations.repository_statuses().len());
    assert_eq!(known(&MetadataGenerations::open(dir.path()).unwrap()), [true, false, true, true]);
}

/// Publishes version `day` of a package in a suite that also has indexes which no client uses. Returns the index.
fn publish_version(generations: &Arc<MetadataGenerations>, day: u8) -> String {
    let packages = format!(
        "Package: a\nVersion: {day}\nArchitecture: amd64\nFilename: pool/main/a_{day}_amd64.deb\nSize: 1\nSHA256: {day:064x}\n\n"
    );
    let mut release = build_release_file(day, &packages);
    for unused in [
        "main/binary-arm64/Packages",
        "main/binary-all/Packages",
        "contrib/binary-amd64/Packages",
        "main/source/Sources",
    ] {
        release += &format!(" {} 9 {unused}\n", sha256(unused.as_bytes()).hex());
    }
    parse_release_and_index(generations, RELEASE_URL, &release, &packages);
    packages
}

#[test]
fn package_is_replaced_only_if_later_metadata_lacks_it_and_no_unparsed_index_can_list_it() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    publish_version(&generations, 2);
    let standing = |path: &str, used_at| {
        let url = parse_url(&format!("http://a.example.org/d/pool/{path}.deb"));
        generations.standing_of_package(&url, true, Timestamp(used_at))
    };
    let imported = parse_url("http://imported.invalid/pool/a_2_amd64.deb");
    assert_eq!(generations.standing_of_package(&imported, false, Timestamp(0)), Standing::Listed);
    assert_eq!(standing("main/a_2_amd64", 0), Standing::Listed);
    assert_eq!(standing("main/a_1_amd64", 0), Standing::Replaced);
    for (path, used_at) in [("main/a_3_amd64", 2), ("main/a_1_arm64", 0), ("contrib/b_1_amd64", 0), ("b_1_amd64", 0)] {
        assert_eq!(standing(path, used_at), Standing::Unknown, "{path}");
    }

    for (suite, unparsed_index, expected) in
        [("empty", "", Standing::Replaced), ("next", "a", Standing::ProbablyReplaced)]
    {
        let url = parse_url(&format!("http://a.example.org/d/dists/{suite}/InRelease"));
        let release = build_release_file(1, unparsed_index);
        let job = generations.parse_job_for_cached_metadata(&url, *blake3::hash(release.as_bytes()).as_bytes(), None);
        job.unwrap().run(release.as_bytes(), Timestamp(1)).unwrap();
        assert_eq!(standing("main/a_1_amd64", 0), expected, "{suite}");
    }
}

#[test]
fn package_of_an_architecture_variant_is_replaced_by_the_index_of_that_variant() {
    let packages = format!(
        "Package: a\nVersion: 2\nArchitecture: amd64\nFilename: pool/main/a_2_amd64v3.deb\nSize: 1\nSHA256: {:064x}\n\n",
        2
    );
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let plain_index = format!(" {} 9 main/binary-amd64/Packages\n", sha256(b"unused").hex());
    let release = build_release_file(1, &packages).replace("binary-amd64", "binary-amd64v3") + &plain_index;
    for (path, text) in [("InRelease", &release), ("main/binary-amd64v3/Packages", &packages)] {
        let url = parse_url(&RELEASE_URL.replace("InRelease", path));
        let digest = sha256(text.as_bytes());
        let object = *blake3::hash(text.as_bytes()).as_bytes();
        let job = generations.parse_job_for_cached_metadata(&url, object, Some(&digest));
        job.unwrap().run(text.as_bytes(), Timestamp(1)).unwrap();
    }
    for (file, expected) in
        [("a_2_amd64v3", Standing::Listed), ("a_1_amd64v3", Standing::Replaced), ("a_1_amd64", Standing::Unknown)]
    {
        let url = parse_url(&format!("http://a.example.org/d/pool/main/{file}.deb"));
        assert_eq!(generations.standing_of_package(&url, true, Timestamp(0)), expected, "{file}");
    }
}

#[test]
fn index_is_replaced_once_no_retained_generation_lists_it() {
    let dir = tempfile::tempdir().unwrap();
    let generations = Arc::new(MetadataGenerations::open(dir.path()).unwrap());
    let [old, retained, ..] = [1, 2, 3, 4].map(|day| sha256(publish_version(&generations, day).as_bytes()));
    for (suite, digest, stored_at, expected) in [
        ("s", &old, 0, Standing::Replaced),
        ("s", &retained, 0, Standing::Listed),
        ("s", &old, 2, Standing::Unknown),
        ("other", &old, 0, Standing::Unknown),
    ] {
        for name in ["Packages".to_owned(), format!("by-hash/SHA256/{}", digest.hex())] {
            let url = parse_url(&format!("http://a.example.org/d/dists/{suite}/main/binary-amd64/{name}"));
            assert_eq!(generations.standing_of_index(&url, Some(digest), 1, Timestamp(stored_at)), expected, "{url}");
        }
    }
}
