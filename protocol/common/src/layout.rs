//! Recognises the paths in which OSTree repositories and Python indexes name a file after its digest. Each function
//! takes the directories of a path, outermost first.

use crate::digest::{Algorithm, Digest};

/// Returns the digest in the path of an OSTree object, `objects/XX/REST.KIND`. It is the SHA-256 of the file, or of the
/// decompressed content for `.filez`.
pub fn ostree_object_digest(directories: &[&str], name: &str) -> Option<Digest> {
    let [.., "objects", first] = directories else { return None };
    let (rest, algorithm) = match name.split_once('.')? {
        (rest, "filez") => (rest, Algorithm::OstreeFile),
        (rest, "commit" | "dirtree" | "dirmeta") => (rest, Algorithm::Sha256),
        _ => return None,
    };
    if first.len() != 2 {
        return None;
    }
    Digest::from_hex(algorithm, &format!("{first}{rest}"))
}

/// Recognises a part of an OSTree static delta, `deltas/XX/REST/0`. The server can regenerate it under the same name.
pub fn is_ostree_delta_part(directories: &[&str], name: &str) -> bool {
    matches!(directories, [.., "deltas", first, _] if first.len() == 2) && is_delta_part_number(name)
}

/// Returns whether `name` can be the file name of a part of a static delta.
pub fn is_delta_part_number(name: &str) -> bool {
    !name.is_empty() && name.len() <= 5 && name.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the width in bytes of an offset in a GVariant value, the format of OSTree metadata, of length `len`.
pub fn gvariant_offset_width(len: usize) -> usize {
    match len {
        0..=0xff => 1,
        0x100..=0xffff => 2,
        _ => 4,
    }
}

/// Returns the BLAKE2b-256 digest under which PyPI stores a distribution file, `packages/AA/BB/REST/FILE`. The file's
/// `.metadata` shares that directory, but the digest does not apply to it.
pub fn digest_in_pypi_path(directories: &[&str]) -> Option<Digest> {
    let [.., "packages", first, second, rest] = *directories else { return None };
    let is_split = first.len() == 2 && second.len() == 2;
    if !is_split {
        return None;
    }
    Digest::from_hex(Algorithm::Blake2b256, &[first, second, rest].concat())
}
