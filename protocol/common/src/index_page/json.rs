//! Finds the links on a JSON index page (PEP 691), without building the document in memory.

use std::ops::Range;

use super::{JSON_DEPTH_MAX, Link, PIP_HASH_ALGORITHMS, PageRewriteError};
use crate::digest::{Algorithm, Digest};

/// The values read so far from one element of the `files` array on a JSON index page (PEP 691).
#[derive(Default)]
struct FileEntry {
    url: Option<(Range<usize>, String)>,
    /// The file's hexadecimal digest for each hash algorithm that pip checks, in the order of `PIP_HASH_ALGORITHMS`.
    hashes: [Option<String>; PIP_HASH_ALGORITHMS.len()],
    metadata_digest: Option<Digest>,
}

impl FileEntry {
    /// Stores the JSON string `value` if it is the file's URL or one of its digests. `keys` is the path of JSON keys
    /// that leads to the value within the file's entry, and `range` is the value's byte range in the page.
    fn record_json_string(&mut self, keys: &[String], range: Range<usize>, value: String) {
        match keys {
            [key] if key == "url" => self.url = Some((range, value)),
            [key, algorithm] if key == "hashes" => {
                if let Some(index) = PIP_HASH_ALGORITHMS.iter().position(|known| known == algorithm) {
                    self.hashes[index] = Some(value);
                }
            }
            [key, algorithm] if algorithm == "sha256" && (key == "core-metadata" || key == "dist-info-metadata") => {
                self.metadata_digest = Digest::from_hex(Algorithm::Sha256, &value);
            }
            _ => {}
        }
    }

    fn into_link(self) -> Option<Link<'static>> {
        let (range, target) = self.url?;
        let mut hashes = PIP_HASH_ALGORITHMS.iter().zip(self.hashes);
        let hash = hashes.find_map(|(algorithm, hex)| Some(format!("{algorithm}={}", hex?)));
        let encode = |link: &str| serde_json::Value::from(link).to_string();
        Some(Link { range, target: target.into(), hash, metadata_digest: self.metadata_digest, is_base: false, encode })
    }
}

/// Calls `visit` for the `url` of each element of the `files` array on a JSON index page, in order.
pub(super) fn visit_links(
    text: &[u8],
    mut visit: impl FnMut(Link<'_>) -> Result<(), PageRewriteError>,
) -> Result<(), PageRewriteError> {
    // This stack holds the most recent key of each open object or array.
    let mut keys: Vec<String> = Vec::new();
    let mut at = 0;
    let mut file = FileEntry::default();
    while let Some(byte) = text.get(at) {
        at += 1;
        match byte {
            b'{' | b'[' if keys.len() == JSON_DEPTH_MAX => return Err(PageRewriteError::Depth),
            b'{' | b'[' => keys.push(String::new()),
            b'}' | b']' => {
                if key_path_in_file_entry(&keys).len() == 1 {
                    std::mem::take(&mut file).into_link().map_or(Ok(()), &mut visit)?;
                }
                keys.pop();
            }
            b'"' => {
                let range = at - 1..end_of_string(text, at);
                at = range.end;
                let Ok(value) = serde_json::from_slice::<String>(&text[range.clone()]) else { continue };
                if !text[at..].trim_ascii_start().starts_with(b":") {
                    file.record_json_string(key_path_in_file_entry(&keys), range, value);
                } else if let Some(key) = keys.last_mut() {
                    *key = value;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Takes the path of JSON keys that leads to the parser's position, and returns the part that lies inside an element of
/// the `files` array. The result is empty outside such an element.
fn key_path_in_file_entry(keys: &[String]) -> &[String] {
    match keys {
        [first, _, within @ ..] if first == "files" => within,
        _ => &[],
    }
}

/// Returns the offset just past the closing quote of a JSON string.
fn end_of_string(text: &[u8], mut at: usize) -> usize {
    while let Some(byte) = text.get(at) {
        at += match byte {
            b'"' => return at + 1,
            b'\\' => 2,
            _ => 1,
        };
    }
    text.len()
}
