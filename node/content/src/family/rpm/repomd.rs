//! Parses `repomd.xml`, the top-level metadata of an RPM repository.

use std::io;

use quick_xml::Reader;
use quick_xml::events::Event;

use crate::Digest;
use crate::family::listing::MetadataListing;
use crate::family::package::{ExpectedChecksum, invalid_data_error, normalise_safe_path, parse_digest_algorithm};
use crate::family::xml::attribute_value;

/// A `data` element of `repomd.xml`.
#[derive(Default)]
struct DataElement {
    kind: String,
    path: Option<String>,
    digest: Option<Digest>,
    size: Option<u64>,
    timestamp: Option<u64>,
}

pub(super) fn parse_repomd(bytes: &[u8]) -> io::Result<MetadataListing> {
    let mut reader = Reader::from_reader(bytes);
    let mut listing = MetadataListing::default();
    let (mut data, mut text, mut depth, mut has_root_element): (Option<DataElement>, Option<String>, usize, bool) =
        Default::default();
    let mut digest_algorithm = None;
    loop {
        let offset = reader.buffer_position();
        let event = reader.read_event().map_err(|e| invalid_data_error(format!("at byte {offset}: {e}")))?;
        let is_empty = matches!(event, Event::Empty(_));
        match event {
            Event::Start(element) | Event::Empty(element) => {
                depth += usize::from(!is_empty);
                text = (!is_empty).then(String::new);
                match (element.local_name().as_ref(), &mut data) {
                    ("repomd", _) => has_root_element = true,
                    ("data", None) if !is_empty => {
                        let kind = attribute_value(&element, "type")?.unwrap_or_default();
                        data = Some(DataElement { kind, ..DataElement::default() });
                    }
                    ("location", Some(data)) => {
                        let is_external = attribute_value(&element, "xml:base")?.is_some_and(|base| !base.is_empty());
                        let href = attribute_value(&element, "href")?;
                        data.path = if is_external { None } else { href };
                    }
                    ("checksum", Some(_)) => {
                        digest_algorithm = attribute_value(&element, "type")?.and_then(|t| parse_digest_algorithm(&t))
                    }
                    _ => {}
                }
            }
            Event::Text(part) => {
                if let Some(text) = &mut text {
                    text.push_str(&part);
                }
            }
            Event::End(element) => {
                depth = depth
                    .checked_sub(1)
                    .ok_or_else(|| invalid_data_error("repomd.xml has an unmatched closing tag"))?;
                let value = text.take().unwrap_or_default();
                let value = value.trim();
                match (element.local_name().as_ref(), &mut data) {
                    ("checksum", Some(data)) => {
                        data.digest = digest_algorithm.take().and_then(|algorithm| Digest::from_hex(algorithm, value));
                    }
                    ("size", Some(data)) => data.size = value.parse().ok(),
                    // Some repositories write timestamps with fractional seconds, so ignore everything after the
                    // decimal point.
                    ("timestamp", Some(data)) => {
                        data.timestamp = value.split('.').next().and_then(|seconds| seconds.parse().ok());
                    }
                    ("data", Some(_)) => data.take().unwrap_or_default().add_to_listing(&mut listing)?,
                    _ => {}
                }
            }
            Event::Eof if depth == 0 && has_root_element => return Ok(listing),
            Event::Eof => return Err(invalid_data_error("repomd.xml is incomplete or invalid")),
            _ => {}
        }
    }
}

impl DataElement {
    fn add_to_listing(self, listing: &mut MetadataListing) -> io::Result<()> {
        listing.published = listing.published.max(self.timestamp);
        // Skip files outside the repository or with an unsupported digest. The size is optional, because old
        // repositories omit it.
        let (Some(path), Some(digest)) = (self.path.and_then(|path| normalise_safe_path(&path).ok()), self.digest)
        else {
            return Ok(());
        };
        let is_package_index = matches!(&*self.kind, "primary" | "primary_zck");
        listing.parts.insert(self.kind, path.clone());
        listing.add_file(path, ExpectedChecksum { digest, size: self.size }, is_package_index)
    }
}
