//! Finds the links on a JSON index page (PEP 691), without building the document in memory.

use std::ops::Range;

use super::{FRAGMENT_ALGORITHMS, JSON_DEPTH_MAX, Link, PageError};
use crate::digest::{Algorithm, Digest};

/// The values read so far from one element of `files`.
#[derive(Default)]
struct FileEntry {
    url: Option<(Range<usize>, String)>,
    /// The hexadecimal digest for each of `FRAGMENT_ALGORITHMS`.
    hashes: [Option<String>; FRAGMENT_ALGORITHMS.len()],
    metadata_digest: Option<Digest>,
}

impl FileEntry {
    /// Records the string `value`, which is at `place` in the text and under `keys` in the element.
    fn record(&mut self, keys: &[String], place: Range<usize>, value: String) {
        match keys {
            [key] if key == "url" => self.url = Some((place, value)),
            [key, algorithm] if key == "hashes" => {
                if let Some(index) = FRAGMENT_ALGORITHMS.iter().position(|known| known == algorithm) {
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
        let (place, target) = self.url?;
        let mut hashes = FRAGMENT_ALGORITHMS.iter().zip(self.hashes);
        let hash = hashes.find_map(|(algorithm, hex)| Some(format!("{algorithm}={}", hex?)));
        let encode = |link: &str| serde_json::Value::from(link).to_string();
        Some(Link { place, target: target.into(), hash, metadata_digest: self.metadata_digest, is_base: false, encode })
    }
}

/// Calls `visit` for the `url` of each element of `files`, in order.
pub(super) fn visit_links(
    text: &[u8],
    mut visit: impl FnMut(Link<'_>) -> Result<(), PageError>,
) -> Result<(), PageError> {
    // This stack holds the most recent key of each open object or array.
    let mut keys: Vec<String> = Vec::new();
    let (mut at, mut file) = (0, FileEntry::default());
    while let Some(byte) = text.get(at) {
        at += 1;
        match byte {
            b'{' | b'[' if keys.len() == JSON_DEPTH_MAX => return Err(PageError::Depth),
            b'{' | b'[' => keys.push(String::new()),
            b'}' | b']' => {
                if keys_within_file(&keys).len() == 1 {
                    std::mem::take(&mut file).into_link().map_or(Ok(()), &mut visit)?;
                }
                keys.pop();
            }
            b'"' => {
                let place = at - 1..end_of_string(text, at);
                at = place.end;
                let Ok(value) = serde_json::from_slice::<String>(&text[place.clone()]) else { continue };
                if !text[at..].trim_ascii_start().starts_with(b":") {
                    file.record(keys_within_file(&keys), place, value);
                } else if let Some(key) = keys.last_mut() {
                    *key = value;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the keys that are open inside an element of the `files` array, or none outside such an element.
fn keys_within_file(keys: &[String]) -> &[String] {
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
