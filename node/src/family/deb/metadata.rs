//! Metadata rules for Debian repositories, whose top-level metadata is `InRelease` or `Release`.

use std::cmp::Ordering;
use std::io::{self, BufRead};

use super::{Deb, packages, relation, release, version};
use crate::family::listing::{Below, Listing, numbered, stem};
use crate::family::relation::{Comparison, Need, Relation};
use crate::family::{Metadata, Package, Signed};
use crate::os::clock::Timestamp;

impl Metadata for Deb {
    fn letter(&self) -> u8 {
        b'd'
    }

    /// Package paths are relative to the parent of `dists`, or in a flat repository to the directory of `Release`.
    fn root<'u>(&self, folder: &'u str, name: &str) -> Option<Below<'u>> {
        let packages = folder.rfind("/dists/").map(|at| &folder[..at]);
        // `dists/SUITE/main/binary-amd64/Release` is not top-level metadata. It only describes the index next to it.
        let is_part = packages.is_some()
            && folder.rsplit('/').next().is_some_and(|it| it.starts_with("binary-") || it == "source");
        (matches!(name, "InRelease" | "Release") && !is_part)
            .then_some(Below { files: folder, packages: packages.unwrap_or(folder) })
    }

    /// With `deb URL binary/`, a flat repository's index lists the file `a.deb` in its own directory as `binary/a.deb`.
    fn may_name_from_above(&self) -> bool {
        true
    }

    fn root_reader(&self) -> Option<fn(&[u8]) -> io::Result<Listing>> {
        Some(release::read)
    }

    fn signature(&self, root: &str) -> Signed {
        if root == "InRelease" { Signed::Within } else { Signed::Beside(".gpg") }
    }

    /// apt requests `InRelease` first and falls back to `Release`, for which `Release.gpg` may be missing too.
    fn read_without(&self, name: &str) -> Option<&'static str> {
        matches!(name, "InRelease" | "Release.gpg").then_some("Release")
    }

    fn read(&self, list: &mut dyn BufRead, each: &mut dyn FnMut(Package) -> io::Result<()>) -> io::Result<()> {
        packages::read(list, each)
    }

    fn order(&self, a: &str, b: &str) -> Ordering {
        version::order(a, b)
    }

    fn is_within(&self, version: Option<&str>, comparison: Comparison, bound: &str) -> bool {
        version.is_some_and(|version| comparison.fits(version::order(version, bound)))
    }

    fn needs<'t>(&self, text: &'t str) -> Vec<Need<'t>> {
        relation::needs(text)
    }

    fn provided<'t>(&self, text: &'t str) -> Vec<Relation<'t>> {
        relation::provided(text)
    }

    fn is_for_all(&self, arch: &str) -> bool {
        matches!(arch, "all" | "")
    }

    fn is_source(&self, arch: &str) -> bool {
        arch == "source"
    }

    fn machine(&self, arch: &'static str) -> &'static str {
        match arch {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            "x86" => "i386",
            other => other,
        }
    }

    fn usual_roots(&self) -> &'static [&'static [&'static str]] {
        &[&["InRelease", "Release"]]
    }

    fn usual_places(&self) -> &'static [&'static [&'static str]] {
        &[
            &[
                "dists/stable/InRelease",
                "dists/stable/Release",
                "debian/dists/stable/InRelease",
                "debian/dists/stable/Release",
                "dists/*/InRelease",
            ],
            &["ubuntu/dists/*/InRelease"],
        ]
    }

    /// Ubuntu's release names are in alphabetical order. A suite such as `noble-updates` is part of a release and does
    /// not count.
    fn is_release(&self, folder: &str) -> bool {
        folder.bytes().all(|b| b.is_ascii_lowercase())
            && !matches!(folder, "devel" | "experimental" | "sid" | "testing" | "unstable")
    }

    fn likely_releases(&self, _: &str, _: Timestamp) -> Vec<String> {
        Vec::new()
    }

    fn is_read_by(&self, machine: &str, path: &str) -> bool {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let is_anothers = folder.rsplit_once("/binary-").is_some_and(|(_, of)| of != machine && of != "all");
        !is_anothers && !name.starts_with("Sources") && !folder.contains("/debian-installer/")
    }

    /// Returns the suite name up to the first hyphen, such as `bookworm` for `dists/bookworm-updates`.
    fn release(&self, folders: &[&str]) -> Option<String> {
        match folders.iter().position(|folder| *folder == "dists") {
            Some(at) => folders.get(at + 1).map(|suite| stem(suite)),
            None => numbered(folders),
        }
    }

    /// In its own cache, apt includes the epoch in the file name and escapes the colon: `vlc_1%3a3.0.21-1_amd64.deb`.
    fn name_in_cache(&self, package: &Package) -> Option<String> {
        let (name, _) = package.path.rsplit('/').next()?.split_once('_')?;
        let version = package.version.contains(':').then(|| package.version.replace(':', "%3a"))?;
        Some(format!("{name}_{version}_{}.deb", package.arch))
    }
}
