//! Metadata rules for Alpine repositories, where `APKINDEX.tar.gz` is both the top-level metadata and the package
//! index.

use std::cmp::Ordering;
use std::io::{self, BufRead};

use super::{Alpine, apkindex, version};
use crate::family::listing::{Below, Listing, numbered};
use crate::family::relation::{Comparison, Need, Relation, joined_relation};
use crate::family::{Metadata, Package, Signed};
use crate::os::clock::Timestamp;

impl Metadata for Alpine {
    fn letter(&self) -> u8 {
        b'p'
    }

    fn root<'u>(&self, folder: &'u str, name: &str) -> Option<Below<'u>> {
        (name == "APKINDEX.tar.gz").then(|| Below::all(folder))
    }

    fn may_name_from_above(&self) -> bool {
        false
    }

    fn root_reader(&self) -> Option<fn(&[u8]) -> io::Result<Listing>> {
        None
    }

    fn signature(&self, _: &str) -> Signed {
        Signed::ByClients
    }

    fn read_without(&self, _: &str) -> Option<&'static str> {
        None
    }

    fn read(&self, list: &mut dyn BufRead, each: &mut dyn FnMut(Package) -> io::Result<()>) -> io::Result<()> {
        apkindex::read(list, each)
    }

    fn order(&self, a: &str, b: &str) -> Ordering {
        version::order(a, b)
    }

    fn is_within(&self, version: Option<&str>, comparison: Comparison, bound: &str) -> bool {
        version::is_within(version, comparison, bound)
    }

    /// Parses space-separated dependencies such as `a>=1 so:libc.musl-x86_64.so.1 !b`. Conflicts, marked `!`, are
    /// skipped.
    fn needs<'t>(&self, text: &'t str) -> Vec<Need<'t>> {
        let wanted = text.split_ascii_whitespace().filter(|word| !word.starts_with('!'));
        wanted.filter_map(joined_relation).map(Need::from).collect()
    }

    fn provided<'t>(&self, text: &'t str) -> Vec<Relation<'t>> {
        text.split_ascii_whitespace().filter_map(joined_relation).collect()
    }

    fn is_for_all(&self, arch: &str) -> bool {
        matches!(arch, "noarch" | "")
    }

    fn is_source(&self, _: &str) -> bool {
        false
    }

    fn machine(&self, arch: &'static str) -> &'static str {
        arch
    }

    fn usual_roots(&self) -> &'static [&'static [&'static str]] {
        &[&["APKINDEX.tar.gz"]]
    }

    fn usual_places(&self) -> &'static [&'static [&'static str]] {
        &[
            &["latest-stable/main/ARCH/APKINDEX.tar.gz", "alpine/latest-stable/main/ARCH/APKINDEX.tar.gz"],
            &["latest-stable/community/ARCH/APKINDEX.tar.gz", "alpine/latest-stable/community/ARCH/APKINDEX.tar.gz"],
        ]
    }

    fn is_release(&self, _: &str) -> bool {
        false
    }

    fn likely_releases(&self, _: &str, _: Timestamp) -> Vec<String> {
        Vec::new()
    }

    fn is_read_by(&self, _: &str, _: &str) -> bool {
        true
    }

    fn release(&self, folders: &[&str]) -> Option<String> {
        numbered(folders)
    }

    fn name_in_cache(&self, _: &Package) -> Option<String> {
        None
    }
}
