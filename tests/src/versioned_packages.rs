//! Publishes a Debian repository like that of [`crate::metadata`], whose packages have versions and dependencies.

use crate::metadata::{PACKAGES_PATH, RELEASE_PATH};
use crate::origin::{Origin, Page};
use crate::{pseudo_random_bytes, sha256_hex};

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
    let paragraph = |Package { name, version, depends, body }: &Package| {
        let path = &pool_path(name, *version)[3..];
        let size = body.len();
        let sha = sha256_hex(body);
        format!(
            "Package: {name}\nVersion: {version}\nArchitecture: amd64\nDepends: {depends}\nFilename: {path}\nSize: {size}\nSHA256: {sha}\n\n"
        )
    };
    let list: String = packages.iter().map(paragraph).collect();
    let date = format!("{}, {day:02} Nov 2025 10:11:12", ["Sat", "Sun", "Mon", "Tue", "Wed"][usize::from(day - 1)]);
    let sha = sha256_hex(list.as_bytes());
    let len = list.len();
    let release = format!("Suite: stable\nDate: {date} UTC\nSHA256:\n {sha} {len} main/binary-amd64/Packages\n");
    let page = |body: Vec<u8>| Page::new(body).with_last_modified(&format!("{date} GMT"));
    for Package { name, version, body, .. } in packages {
        origin.put(&pool_path(name, *version), page(body.clone()));
    }
    origin.put(PACKAGES_PATH, page(list.into_bytes()));
    origin.put(RELEASE_PATH, page(release.into_bytes()));
}
