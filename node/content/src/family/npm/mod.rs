//! The tarballs of npm registries. A package's metadata cannot be recognised by its path, so it is cached only in a
//! named repository with `keep_fresh`.

use super::classify::PathClassification;
use super::naming::begins_with_digit;
use super::url_path::UrlPath;
use super::{ContentClass, DistributionRules, FamilyRules, MagicNumber};

#[derive(Debug)]
pub(super) struct NpmRules;

/// The parts of the path `REGISTRY/NAME/-/NAME-VERSION.tgz`. A scope comes before the first `NAME`, and in some registries
/// before both.
#[derive(Debug)]
pub struct NpmTarball<'a> {
    /// The path of the registry, without a trailing slash.
    pub registry_path: &'a str,
    /// The package's name, with its scope.
    pub(super) package: &'a str,
    pub(super) version: &'a str,
}

impl<'a> NpmTarball<'a> {
    pub fn parse(path: &'a str) -> Option<Self> {
        let (directory, stem) = path.strip_suffix(".tgz")?.rsplit_once("/-/")?;
        let (parent, name) = directory.rsplit_once('/')?;
        let registry_path = match parent.rsplit_once('/') {
            Some((registry_path, scope)) if scope.starts_with('@') => registry_path,
            _ => parent,
        };
        let package = directory.strip_prefix(registry_path)?.strip_prefix('/')?;
        // Some registries encode the slash after the scope.
        let name = name.split_once("%2f").or(name.split_once("%2F")).map_or(name, |(_, name)| name);
        let version = stem.strip_prefix(package).or(stem.strip_prefix(name))?.strip_prefix('-')?;
        let is_valid = !name.is_empty() && begins_with_digit(version) && !version.contains('/');
        is_valid.then_some(Self { registry_path, package, version })
    }
}

impl FamilyRules for NpmRules {
    fn classify(&self, url_path: &UrlPath<'_>) -> PathClassification {
        let is_tarball = url_path.name.ends_with(".tgz") && NpmTarball::parse(&url_path.path()).is_some();
        (is_tarball && !url_path.has_query()).then_some((ContentClass::Package, None))
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    fn file_name_has_version(&self, _file: &str) -> Option<bool> {
        None
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[(&[".tgz"], &[b"\x1f\x8b"])]
    }

    fn distribution_rules(&self) -> Option<&'static dyn DistributionRules> {
        None
    }
}
