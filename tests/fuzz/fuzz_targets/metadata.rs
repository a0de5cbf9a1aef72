//! Checks the parsers for repository metadata. The first byte of the input selects the format. Python's metadata has
//! its own target, `index_page`.
#![cfg_attr(fuzzing, no_main)]

use std::io::{BufRead, BufReader, Read};

use imirror_common::hashing::DigestHasher;
use imirror_common::registry::manifest_media_type;
use imirror_content::family::relation::{parse_dependencies, parse_provides};
use imirror_content::family::{Family, MetadataFormat, Package};
use imirror_content::repository::metalink::{MIRRORS_PER_LIST_MAX, parse_mirror_list};
use imirror_content::repository::root::{TopLevelMetadataKind, parse_top_level_metadata};
use imirror_content::{Algorithm, Url};
#[cfg(not(fuzzing))]
use imirror_fuzz::main;
use imirror_fuzz::{SplitReader, piece_size, tar_archive};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let Some((selector, bytes)) = input.split_first() else { return };
    match selector {
        b'D' => check_top_level_metadata(TopLevelMetadataKind::Packages(Family::Deb), bytes),
        b'R' => check_top_level_metadata(TopLevelMetadataKind::Packages(Family::Rpm), bytes),
        b'T' => check_top_level_metadata(TopLevelMetadataKind::InstallationTree, bytes),
        b'S' => check_top_level_metadata(TopLevelMetadataKind::ChecksumFile, bytes),
        b'd' => check_package_index(Family::Deb, bytes),
        b'r' => check_package_index(Family::Rpm, bytes),
        b'a' => check_package_index(Family::Arch, &tar_archive("a-1/desc", bytes)),
        b'p' => check_package_index(Family::Alpine, &tar_archive("APKINDEX", bytes)),
        b'm' => check_mirror_list(bytes),
        b'c' => drop(manifest_media_type(bytes)),
        b'o' => check_unpacking_hasher(Algorithm::OstreeFile, bytes),
        b'g' => check_unpacking_hasher(Algorithm::GoModule, bytes),
        b'k' => check_unpacking_hasher(Algorithm::ApkIdentity, bytes),
        _ => {}
    }
});

fn check_top_level_metadata(kind: TopLevelMetadataKind, bytes: &[u8]) {
    let Ok(listing) = parse_top_level_metadata(kind, bytes) else { return };
    listing.files.keys().for_each(|path| assert_safe_path(path));
    assert!(listing.package_indexes.iter().chain(listing.parts.values()).all(|path| listing.files.contains_key(path)));
}

fn check_package_index(family: Family, bytes: &[u8]) {
    let format = family.metadata_format().unwrap();
    let packages = read_packages(format, bytes);
    // quick-xml recognises a byte order mark only within the first read.
    let (start, rest) = bytes.split_at(bytes.len().min(4));
    assert_eq!(read_packages(format, BufReader::new(start.chain(SplitReader::new(rest)))), packages);

    let mut versions = Vec::new();
    for Package { path, version, relations, .. } in packages.iter().flatten() {
        assert_safe_path(if family == Family::Rpm { path.trim_start_matches("../") } else { path });
        versions.push(version.as_str());
        let provided = parse_provides(format, &relations.provides);
        for dependency in
            [&relations.needs, &relations.recommends].into_iter().flat_map(|text| parse_dependencies(format, text))
        {
            assert!(!dependency.any_of.is_empty());
            for requirement in dependency.any_of {
                assert!(!requirement.name.is_empty());
                requirement.is_satisfied_by(format, provided.iter().cloned());
                versions.extend(requirement.bounds.iter().map(|(_, version)| *version));
            }
        }
    }
    // The check of the order takes quadratic time.
    versions.truncate(8);
    assert_total_order(format, versions);
}

fn read_packages(format: &dyn MetadataFormat, mut index: impl BufRead) -> Option<Vec<Package>> {
    let mut packages = Vec::new();
    let result = format.read_packages(&mut index, &mut |package| {
        packages.push(package);
        Ok(())
    });
    result.is_ok().then_some(packages)
}

fn assert_safe_path(path: &str) {
    assert!(path.split('/').all(|part| !matches!(part, "" | "." | "..")), "{path:?}");
    assert!(!path.bytes().any(|byte| byte.is_ascii_control()), "{path:?}");
}

fn assert_total_order(format: &dyn MetadataFormat, mut versions: Vec<&str>) {
    versions.sort_by(|a, b| format.compare_versions(a, b));
    for (index, older) in versions.iter().enumerate() {
        for newer in &versions[index..] {
            let order = format.compare_versions(older, newer);
            assert!(order.is_le() && format.compare_versions(newer, older) == order.reverse(), "{older:?} {newer:?}");
        }
    }
}

fn check_mirror_list(bytes: &[u8]) {
    let Ok(list) = parse_mirror_list(bytes) else { return };
    assert!((1..=MIRRORS_PER_LIST_MAX).contains(&list.mirrors.len()));
    for mirror in list.mirrors {
        assert_eq!(Url::parse(mirror.as_str()), Ok(mirror));
    }
}

/// Checks an algorithm that has to parse a file, because its digest covers the unpacked content.
fn check_unpacking_hasher(algorithm: Algorithm, bytes: &[u8]) {
    let digest = |piece_size| {
        let mut hasher = DigestHasher::new(algorithm);
        bytes.chunks(piece_size).for_each(|piece| hasher.update(piece));
        hasher.finish()
    };
    assert_eq!(digest(piece_size(bytes)), digest(usize::MAX));
}
