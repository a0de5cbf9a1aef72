//! The files of a small apt repository, in two versions and as a forgery.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use imirror_base::os::simulation;
use imirror_common::hashing::sha256_hex;
use parking_lot::Mutex;

/// A package is several times as large as the tail that a node withholds until it has verified the digest.
const PACKAGE_BYTES: usize = 400_000;

/// Some rules for downloads apply only above 1 MiB.
const LARGE_PACKAGE_BYTES: usize = 1_500_000;

pub(super) const PACKAGE_COUNT: u8 = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum File {
    Release,
    Index,
    Package(u8),
    Large(u8),
    /// A package that the index does not list, so its digest is unknown. It differs between the versions.
    Unlisted,
    /// A package that is neither listed nor on the mirrors.
    Missing,
    /// A package that is listed, but not on the mirrors.
    Deleted,
}

impl File {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        [Self::Release, Self::Index, Self::Unlisted, Self::Missing].into_iter().chain(Self::listed_packages())
    }

    fn listed_packages() -> impl Iterator<Item = Self> {
        (0..PACKAGE_COUNT).flat_map(|number| [Self::Package(number), Self::Large(number)]).chain([Self::Deleted])
    }

    pub(super) fn has_digest(self) -> bool {
        !matches!(self, Self::Release | Self::Unlisted | Self::Missing)
    }

    /// Returns the path relative to the repository.
    pub(super) fn path(self) -> String {
        match self {
            Self::Release => "dists/stable/Release".into(),
            Self::Index => "dists/stable/main/binary-amd64/Packages".into(),
            _ => format!("pool/main/{}_1_all.deb", self.name()),
        }
    }

    fn name(self) -> String {
        format!("{self:?}").to_lowercase().replace(['(', ')'], "")
    }
}

/// All versions of a file have the same length, so that the length cannot reveal a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    Old,
    New,
    Forged,
}

impl Version {
    pub(super) fn date(self) -> String {
        let hours = if self == Self::New { 1 } else { 24 };
        httpdate::fmt_http_date(simulation::START.earlier_by(Duration::from_hours(hours)).to_system_time())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Repository {
    /// Whether the metadata is large enough to stall or to trickle. Small metadata saves CPU time.
    pub(super) has_large_metadata: bool,
}

impl Repository {
    /// Returns the content of `file`, or `None` if the mirrors lack the file.
    pub(super) fn content(self, file: File, version: Version) -> Option<Bytes> {
        static GENERATED: Mutex<BTreeMap<(Repository, File, Version), Bytes>> = Mutex::new(BTreeMap::new());
        if let Some(content) = GENERATED.lock().get(&(self, file, version)) {
            return Some(content.clone());
        }

        let content: Bytes = match file {
            File::Missing | File::Deleted => return None,
            File::Release => self.release(version).into(),
            _ if file.has_digest() && version == Version::New => self.content(file, Version::Old)?,
            File::Index => self.index(version).into(),
            _ => package(file, version).into(),
        };
        GENERATED.lock().insert((self, file, version), content.clone());
        Some(content)
    }

    fn release(self, version: Version) -> String {
        let index = self.content(File::Index, Version::Old).unwrap();
        format!(
            "Suite: stable\nDate: {}\n{}SHA256:\n {} {} main/binary-amd64/Packages\n",
            version.date(),
            self.description(version, 200),
            sha256_hex(&index),
            index.len()
        )
    }

    fn index(self, version: Version) -> String {
        let paragraph = |file: File| {
            let content = package(file, Version::Old);
            format!(
                "Package: {}\nVersion: 1\nArchitecture: all\nFilename: {}\nSize: {}\nSHA256: {}\n{}\n",
                file.name(),
                file.path(),
                content.len(),
                sha256_hex(&content),
                self.description(version, 20)
            )
        };
        File::listed_packages().map(paragraph).collect()
    }

    /// Returns a field that pads large metadata by `kilobytes`, and whose every line depends on the version.
    fn description(self, version: Version, kilobytes: usize) -> String {
        let digit = (version as u8).to_string();
        let lines = if self.has_large_metadata { kilobytes } else { 0 };
        format!("Description: {digit}\n{}", format!(" {}\n", digit.repeat(998)).repeat(lines))
    }
}

fn package(file: File, version: Version) -> Vec<u8> {
    let mut content = vec![0; if matches!(file, File::Large(_)) { LARGE_PACKAGE_BYTES } else { PACKAGE_BYTES }];
    blake3::Hasher::new().update(format!("{file:?} {version:?}").as_bytes()).finalize_xof().fill(&mut content);
    // A node checks that a package begins like one.
    content[..8].copy_from_slice(b"!<arch>\n");
    content
}
