//! Parses the top-level metadata of a Debian repository: `Release`, or `InRelease`, which has an inline signature.

use std::io;

use super::packages::for_each_paragraph;
use crate::family::listing::{MetadataListing, strip_inline_signature};
use crate::family::package::{ExpectedChecksum, invalid_data_error, normalise_path, normalise_safe_path};
use crate::{Algorithm, Digest};

pub(super) fn parse_release(bytes: &[u8]) -> io::Result<MetadataListing> {
    const DIGEST_FIELDS: [(&str, Algorithm); 4] = [
        ("sha256", Algorithm::Sha256),
        ("sha512", Algorithm::Sha512),
        ("sha1", Algorithm::Sha1),
        ("md5sum", Algorithm::Md5),
    ];
    let mut listing = MetadataListing::default();
    let mut paragraph_count = 0;
    for_each_paragraph(
        strip_inline_signature(bytes)?,
        &["date", "acquire-by-hash", "notautomatic", "origin", "sha256", "sha512", "sha1", "md5sum"],
        |fields| {
            paragraph_count += 1;
            listing.published = listing.published.or_else(|| parse_date(fields.get("date")?));
            let is_set = |name| fields.get(name).is_some_and(|value| value.eq_ignore_ascii_case("yes"));
            listing.by_hash |= is_set("acquire-by-hash");
            listing.is_opt_in |= is_set("notautomatic");
            listing.origin = fields.get("origin").map(str::to_owned);
            let Some((files, algorithm)) =
                DIGEST_FIELDS.iter().find_map(|(name, algorithm)| Some((fields.get(name)?, *algorithm)))
            else {
                return Ok(());
            };
            for line in files.lines().filter(|line| !line.trim().is_empty()) {
                let mut words = line.split_ascii_whitespace();
                let checksum = words.next().zip(words.next()).and_then(|(digest, size)| {
                    Some(ExpectedChecksum {
                        digest: Digest::from_hex(algorithm, digest)?,
                        size: Some(size.parse().ok()?),
                    })
                });
                let (Some(checksum), Some(path)) = (checksum, words.next()) else {
                    return Err(invalid_data_error(format!(
                        "the line {line:?} in Release is not of the form DIGEST SIZE PATH"
                    )));
                };
                let Ok(path) = normalise_safe_path(path) else { continue };
                // Skip the installer's `SHA256SUMS`, which clients request without reading `Release` first. Also skip
                // an entry in which `Release` lists itself. `apt-ftparchive release . > Release` creates such an entry,
                // with the digest of the half-written file.
                if path.ends_with("SUMS") || matches!(&*path, "Release" | "InRelease" | "Release.gpg") {
                    continue;
                }
                let is_index = is_package_index(&path);
                listing.add_file(path, checksum, is_index)?;
            }
            // Clients can request a package index by any of its digests, so also record the digests that `Release`
            // lists for the index under the other hash algorithms.
            for (name, algorithm) in DIGEST_FIELDS.iter().filter(|(_, other)| *other != algorithm) {
                for line in fields.get(name).unwrap_or_default().lines() {
                    let words: Vec<&str> = line.split_ascii_whitespace().collect();
                    if let [digest, _, path] = words[..]
                        && is_package_index(path)
                        && let Some(digest) = Digest::from_hex(*algorithm, digest)
                        && let Some(checksum) = listing.files.get(&normalise_path(path))
                    {
                        listing.digest_aliases.insert(digest, checksum.digest.clone());
                    }
                }
            }
            Ok(())
        },
    )?;
    match (paragraph_count, listing.files.is_empty()) {
        (1, false) => Ok(listing),
        _ => Err(invalid_data_error("not a valid Release file")),
    }
}

/// Returns whether `path`, relative to the directory of `Release`, is a package index.
fn is_package_index(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    let stem = [".gz", ".xz", ".zst", ".bz2"].iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name);
    matches!(stem, "Packages" | "Sources")
}

/// Parses a date such as `Sat, 09 Nov 2024 10:11:12 UTC` into seconds since the Unix epoch. Some repositories pad
/// numbers with spaces or use a numeric time zone.
fn parse_date(text: &str) -> Option<u64> {
    let words: Vec<&str> = text.split_ascii_whitespace().collect();
    let [weekday, day, month, year, time, "UTC" | "GMT" | "Z" | "+0000" | "-0000"] = words[..] else { return None };
    let at = httpdate::parse_http_date(&format!("{weekday} {day:0>2} {month} {year} {time:0>8} GMT")).ok()?;
    Some(at.duration_since(std::time::UNIX_EPOCH).ok()?.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_with_only_sha512_provides_index_digests() {
        let text = format!("Suite: s\nSHA512:\n {} 5 main/binary-amd64/Packages.bz2\n", "b".repeat(128));
        let listing = parse_release(text.as_bytes()).unwrap();
        let algorithms: Vec<_> =
            listing.package_indexes.iter().map(|path| listing.files[path].digest.algorithm()).collect();
        assert_eq!(algorithms, [Algorithm::Sha512]);
    }

    #[test]
    fn entry_with_an_unsafe_path_is_skipped() {
        let paths = ["../other/Packages", "main/../../Packages", "./", "a\0b", "./main/Packages"];
        let lines = paths.map(|path| format!(" {} 5 {path}\n", "b".repeat(64))).concat();
        let listing = parse_release(format!("SHA256:\n{lines}").as_bytes()).unwrap();
        assert_eq!(listing.files.keys().collect::<Vec<_>>(), ["main/Packages"]);
    }

    #[test]
    fn utc_dates_are_parsed_in_all_common_spellings() {
        for text in [
            "Sat, 09 Nov 2024 09:11:12 UTC",
            "Sat, 09 Nov 2024 09:11:12 GMT",
            "Sat, 09 Nov 2024 09:11:12 +0000",
            "Sat,  9 Nov 2024  9:11:12 UTC",
        ] {
            assert_eq!(parse_date(text), Some(1_731_143_472), "{text}");
        }
        for text in ["", "Sat, 09 Nov 2024 09:11:12", "Sat, 09 Nov 2024 09:11:12 +0100", "yesterday UTC"] {
            assert_eq!(parse_date(text), None, "{text}");
        }
    }
}
