//! OSTree repositories, which Flatpak and systems such as Silverblue use for updates. They consist of small files, most
//! of which are named after their SHA-256. The signed files that describe the current state are not cached, so that a
//! summary always matches its signature.

mod filez;

use super::classify::{PathMatch, strip_ending};
use super::url_path::UrlPath;
use super::{Class, Distribution, FamilyRules, MagicNumber};
use crate::content::{Algorithm, Digest};

pub(crate) use filez::FilezHasher;

#[derive(Debug)]
pub(super) struct Ostree;

impl FamilyRules for Ostree {
    fn classify(&self, place: &UrlPath<'_>) -> PathMatch {
        if place.parameters().next().is_some() {
            return None;
        }
        match &*place.grandparent {
            "objects" => classify_object(&place.parent, &place.name),
            // Match a static delta part, `deltas/XX/REST/0`. The server can regenerate it under the same name.
            _ => {
                let dirs: Vec<&str> = place.dirs().collect();
                let is_delta = matches!(dirs[..], [.., "deltas", first, _] if first.len() == 2);
                (is_delta && is_number(&place.name)).then_some((Class::Package, None))
            }
        }
    }

    fn has_reliable_digests_in_names(&self) -> bool {
        true
    }

    /// A delta part is named only by a number, which does not identify its version.
    fn has_version(&self, file: &str) -> Option<bool> {
        is_number(file).then_some(false)
    }

    fn magic_numbers(&self) -> &'static [MagicNumber] {
        &[]
    }

    fn distribution(&self) -> Option<&'static dyn Distribution> {
        None
    }
}

/// Classifies `objects/XX/REST.KIND`. The name is the SHA-256 of the file, or of the decompressed content for `.filez`.
fn classify_object(first: &str, name: &str) -> PathMatch {
    let digest =
        |algorithm, rest: &str| Digest::from_hex(algorithm, &format!("{first}{rest}")).filter(|_| first.len() == 2);
    if let Some(rest) = strip_ending(name, ".filez") {
        return Some((Class::Package, Some(digest(Algorithm::OstreeFile, rest)?)));
    }
    let rest = [".commit", ".dirtree", ".dirmeta"].iter().find_map(|kind| strip_ending(name, kind))?;
    Some((Class::ImmutableMetadata, Some(digest(Algorithm::Sha256, rest)?)))
}

fn is_number(name: &str) -> bool {
    !name.is_empty() && name.len() <= 5 && name.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether the `User-Agent` value belongs to libostree, which tries its other servers only after a request is
/// refused.
pub fn is_libostree(agent: &[u8]) -> bool {
    agent.starts_with(b"libostree/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::Url;
    use crate::family::{Family, classify};

    #[test]
    fn only_objects_and_delta_parts_are_cacheable() {
        let rest = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcd";
        let classified = |path: &str| {
            let url = Url::parse(&format!("https://example.org/repo/{}", path.replace("REST", rest))).unwrap();
            let classified = classify(&url);
            assert_eq!(classified.family, classified.class.is_repository_content().then_some(Family::Ostree), "{path}");
            (classified.class, classified.digest.map(|digest| digest.to_string()))
        };
        let named = |algorithm: &str| Some(format!("{algorithm}:ef{rest}"));
        assert_eq!(classified("objects/ef/REST.filez"), (Class::Package, named("ostree-file")));
        for kind in ["commit", "dirtree", "dirmeta"] {
            assert_eq!(classified(&format!("objects/ef/REST.{kind}")), (Class::ImmutableMetadata, named("sha256")));
        }
        assert_eq!(classified("deltas/Ab/c_d-eF/12"), (Class::Package, None));
        for other in [
            "summary",
            "summary.idx.sig",
            "summaries/ef/REST.gz",
            "config",
            "refs/heads/stable",
            "objects/ef/REST.commitmeta",
            "objects/ef/REST.file",
            "objects/ef/0REST.filez",
            "objects/e/fREST.filez",
            "objects/ef/REST.filez?x",
            "deltas/Ab/c_d/superblock",
            "deltas/1/2",
            "delta-indexes/Ab/cd.index",
        ] {
            assert_eq!(classified(other), (Class::Other, None), "{other}");
        }
    }
}
