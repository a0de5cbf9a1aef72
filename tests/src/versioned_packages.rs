//! Publishes a Debian repository like that of [`crate::metadata`], whose packages have versions and dependencies.

use crate::metadata::publish_deb_files;
use crate::origin::Origin;
use crate::pseudo_random_bytes;

/// A package in the test repository.
pub struct Package {
    name: &'static str,
    version: u8,
    depends: &'static str,
    pub body: Vec<u8>,
}

pub fn package(name: &'static str, version: u8, depends: &'static str, bytes: usize) -> Package {
    let seed = name.bytes().map(u64::from).sum::<u64>() * 256 + u64::from(version);
    Package { name, version, depends, body: pseudo_random_bytes(seed, bytes) }
}

pub fn pool_path(name: &str, version: u8) -> String {
    format!("/d/pool/{name}_{version}_amd64.deb")
}

/// Publishes a repository of `packages`, dated `day` November 2025.
pub fn publish_repository(origin: &Origin, day: u8, packages: &[Package]) {
    let files =
        packages.iter().map(|it| (pool_path(it.name, it.version), &it.body[..], format!("Depends: {}\n", it.depends)));
    publish_deb_files(origin, day, files);
}
