//! Metadata rules for Arch repositories, where `NAME.db` is both the top-level metadata and the package index.

use std::cmp::Ordering;
use std::io::{self, BufRead};

use super::{Arch, database, version};
use crate::family::listing::{Below, Listing, numbered};
use crate::family::relation::{Comparison, Need, Relation, joined_relation};
use crate::family::{Metadata, Package, Signed};
use crate::os::clock::Timestamp;

impl Metadata for Arch {
    fn letter(&self) -> u8 {
        b'a'
    }

    fn root<'u>(&self, folder: &'u str, name: &str) -> Option<Below<'u>> {
        name.strip_suffix(".db").is_some_and(|name| !name.is_empty()).then(|| Below::all(folder))
    }

    fn may_name_from_above(&self) -> bool {
        false
    }

    fn root_reader(&self) -> Option<fn(&[u8]) -> io::Result<Listing>> {
        None
    }

    fn signature(&self, _: &str) -> Signed {
        Signed::Beside(".sig")
    }

    fn read_without(&self, _: &str) -> Option<&'static str> {
        None
    }

    fn read(&self, list: &mut dyn BufRead, each: &mut dyn FnMut(Package) -> io::Result<()>) -> io::Result<()> {
        database::read(list, each)
    }

    fn order(&self, a: &str, b: &str) -> Ordering {
        version::order(a, b)
    }

    fn is_within(&self, version: Option<&str>, comparison: Comparison, bound: &str) -> bool {
        version::is_within(version, comparison, bound)
    }

    /// Parses one dependency per line, such as `a>=1`.
    fn needs<'t>(&self, text: &'t str) -> Vec<Need<'t>> {
        text.lines().filter_map(joined_relation).map(Need::from).collect()
    }

    fn provided<'t>(&self, text: &'t str) -> Vec<Relation<'t>> {
        text.lines().filter_map(joined_relation).collect()
    }

    fn is_for_all(&self, arch: &str) -> bool {
        matches!(arch, "any" | "")
    }

    fn is_source(&self, _: &str) -> bool {
        false
    }

    fn machine(&self, arch: &'static str) -> &'static str {
        arch
    }

    fn usual_roots(&self) -> &'static [&'static [&'static str]] {
        &[&["core.db", "extra.db"]]
    }

    fn usual_places(&self) -> &'static [&'static [&'static str]] {
        &[
            &["core/os/ARCH/core.db", "archlinux/core/os/ARCH/core.db"],
            &["extra/os/ARCH/extra.db", "archlinux/extra/os/ARCH/extra.db"],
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
