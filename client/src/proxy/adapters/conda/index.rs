//! Parses a conda channel's `repodata.json.zst`, its list of shards (CEP 16), or one shard, within fixed memory limits.
//! Any local user can name a channel, and a small compressed index can list millions of packages.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Read};

use imirror_common::digest::{Algorithm, Digest};
use imirror_common::url::KeyHash;
use serde::Deserialize;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};

use crate::proxy::memory::MemoryReservation;

const DECOMPRESSED_INDEX_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The base-2 logarithm of the largest zstd window, which is 64 MiB.
const ZSTD_WINDOW_LOG_MAX: u32 = 26;

/// The maximum number of packages or shards in one index.
const INDEX_ENTRIES_MAX: usize = if cfg!(test) { 100 } else { 500_000 };

/// The maximum size of one package's record, or of any other value in the index. The parsers buffer whole strings, so
/// this limits their memory.
const VALUE_BYTES_MAX: usize = 16 * 1024 * 1024;

const MESSAGE_PACK_DEPTH_MAX: usize = 32;
const SHARDS_BASE_URL_BYTES_MAX: usize = 4096;

/// The digests in an index: of the packages by file name, or of the shards by package name.
pub(super) struct Index {
    /// Sorted by the hash of the name.
    entries: Vec<(KeyHash, Record)>,
    /// In a list of shards, the URL of the directory that contains them.
    pub(super) shards_base_url: String,
    memory: MemoryReservation,
}

#[derive(Deserialize)]
struct Record {
    sha256: Option<Sha256>,
    size: Option<u64>,
}

#[derive(Deserialize)]
struct IndexInfo {
    shards_base_url: Option<String>,
}

/// A SHA-256 digest, which is hexadecimal in JSON and binary in MessagePack.
struct Sha256([u8; 32]);

impl Index {
    /// Parses zstd-compressed JSON or MessagePack. The result counts against `memory` until it is dropped.
    pub(super) fn parse(compressed: &[u8], is_json: bool, memory: MemoryReservation) -> io::Result<Self> {
        let mut decoder = zstd::Decoder::with_buffer(compressed)?;
        decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
        let allowance = &Cell::new(VALUE_BYTES_MAX);
        let reader = BufReader::new(LimitedReader { inner: decoder, total: 0, allowance });
        let mut index = Self { entries: Vec::new(), shards_base_url: String::new(), memory };
        let visitor = MapVisitor { index: &mut index, allowance, level: Level::Top };
        if is_json {
            visitor.deserialize(&mut serde_json::Deserializer::from_reader(reader))?;
        } else {
            let mut deserializer = rmp_serde::Deserializer::new(reader);
            deserializer.set_max_depth(MESSAGE_PACK_DEPTH_MAX);
            visitor.deserialize(&mut deserializer).map_err(io::Error::other)?;
        }
        index.entries.shrink_to_fit();
        index.entries.sort_unstable_by_key(|(name, _)| name.0);
        Ok(index)
    }

    /// Returns the digest and, if the index lists it, the size in bytes of a package or shard.
    pub(super) fn get(&self, name: &str) -> Option<(Digest, Option<u64>)> {
        let position = self.entries.binary_search_by_key(&KeyHash::of(name.as_bytes()).0, |(name, _)| name.0).ok()?;
        let Record { sha256, size } = &self.entries[position].1;
        Some((Digest::new(Algorithm::Sha256, &sha256.as_ref()?.0)?, *size))
    }

    fn add<E: de::Error>(&mut self, name: &str, record: Record) -> Result<(), E> {
        if self.entries.len() >= INDEX_ENTRIES_MAX {
            return Err(E::custom(format!("the index has more than {INDEX_ENTRIES_MAX} entries")));
        }
        self.memory.grow(size_of::<(KeyHash, Record)>()).map_err(E::custom)?;
        self.entries.push((KeyHash::of(name.as_bytes()), record));
        Ok(())
    }
}

/// A reader that fails once `allowance` is used up, or the whole index is too large. The parser renews the allowance
/// after each value.
struct LimitedReader<'a, R> {
    inner: R,
    total: usize,
    allowance: &'a Cell<usize>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.total += count;
        if self.total > DECOMPRESSED_INDEX_BYTES_MAX {
            return Err(io::Error::other(format!(
                "the decompressed index exceeds {DECOMPRESSED_INDEX_BYTES_MAX} bytes"
            )));
        }
        let rest = self.allowance.get().checked_sub(count);
        self.allowance.set(rest.ok_or_else(|| io::Error::other(format!("a value exceeds {VALUE_BYTES_MAX} bytes")))?);
        Ok(count)
    }
}

/// The map of the index that is being read.
#[derive(Clone, Copy)]
enum Level {
    Top,
    Packages,
    Shards,
}

struct MapVisitor<'a> {
    index: &'a mut Index,
    allowance: &'a Cell<usize>,
    level: Level,
}

impl<'de> DeserializeSeed<'de> for MapVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for MapVisitor<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Self { index, allowance, level } = self;
        while let Some(key) = map.next_key::<String>()? {
            match (level, key.as_str()) {
                (Level::Packages, file) => index.add(file, map.next_value()?)?,
                (Level::Shards, name) => index.add(name, Record { sha256: Some(map.next_value()?), size: None })?,
                (Level::Top, "packages" | "packages.conda") => {
                    map.next_value_seed(MapVisitor { index, allowance, level: Level::Packages })?;
                }
                (Level::Top, "shards") => map.next_value_seed(MapVisitor { index, allowance, level: Level::Shards })?,
                (Level::Top, "info") => {
                    let url = map.next_value::<Option<IndexInfo>>()?.and_then(|info| info.shards_base_url);
                    index.shards_base_url = url.unwrap_or_default();
                    if index.shards_base_url.len() > SHARDS_BASE_URL_BYTES_MAX {
                        return Err(de::Error::custom(format!(
                            "shards_base_url exceeds {SHARDS_BASE_URL_BYTES_MAX} bytes"
                        )));
                    }
                }
                (Level::Top, _) => drop(map.next_value::<IgnoredAny>()?),
            }
            allowance.set(VALUE_BYTES_MAX);
        }
        Ok(())
    }
}

impl<'de> Deserialize<'de> for Sha256 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Sha256Visitor)
    }
}

struct Sha256Visitor;

impl Visitor<'_> for Sha256Visitor {
    type Value = Sha256;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a SHA-256 digest")
    }

    fn visit_str<E: de::Error>(self, hex: &str) -> Result<Sha256, E> {
        let digest = Digest::from_hex(Algorithm::Sha256, hex).ok_or_else(|| E::invalid_length(hex.len(), &self))?;
        self.visit_bytes(digest.bytes())
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Sha256, E> {
        bytes.try_into().map(Sha256).map_err(|_| E::invalid_length(bytes.len(), &self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::memory::MemoryBudget;

    #[test]
    fn index_above_a_memory_limit_is_rejected_with_the_reason() {
        let packages = |count| format!("{{\"packages\": {{{}}}}}", vec!["\"a\": {}"; count].join(","));
        let parse = |text: &str, budget| {
            let compressed = zstd::encode_all(text.as_bytes(), 1).unwrap();
            let index = Index::parse(&compressed, true, MemoryBudget::new(budget).empty_reservation());
            index.err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(parse(&packages(INDEX_ENTRIES_MAX), 10_000), "");
        assert!(parse(&packages(INDEX_ENTRIES_MAX + 1), 10_000).contains("more than 100 entries"));
        assert!(parse(&packages(INDEX_ENTRIES_MAX), 1000).contains("memory limit of 1000 bytes"));
        assert!(parse(&format!("{{\"{}\": 1}}", "a".repeat(VALUE_BYTES_MAX)), 1000).contains("a value exceeds"));
        let allowance = &Cell::new(1);
        let mut full = LimitedReader { inner: io::repeat(0), total: DECOMPRESSED_INDEX_BYTES_MAX, allowance };
        assert!(full.read(&mut [0]).unwrap_err().to_string().contains("index exceeds"));
    }
}
