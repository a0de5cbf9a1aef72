//! Records which mirror supplied a version of top-level metadata.
//!
//! If the supplier later serves an older version, the publisher may have withdrawn the update. If another mirror does,
//! that mirror is lagging. The record is a header of the cached response, so it survives a restart and reaches the peers.

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::Url;

/// The header that holds a hash of the file's URL on the supplier. It is not sent to clients.
pub const SUPPLIER_HEADER: HeaderName = HeaderName::from_static("imirror-supplier");

/// Records that `mirror` sent the response with these `headers`. A server that has redirected to another host
/// (`final_url`) is not a supplier, because it can choose a lagging mirror the next time.
pub fn record_supplier(headers: &mut HeaderMap, mirror: &Url, final_url: &Url) {
    headers.remove(SUPPLIER_HEADER);
    if mirror.authority() == final_url.authority() {
        headers.extend(header_value(mirror).map(|value| (SUPPLIER_HEADER, value)));
    }
}

/// Returns the one of `mirrors` that supplied the cached response with these `headers`.
pub fn find_supplier<'a>(headers: &HeaderMap, mirrors: &'a [Url]) -> Option<&'a Url> {
    let recorded = headers.get(SUPPLIER_HEADER)?;
    mirrors.iter().find(|mirror| header_value(mirror).as_ref() == Some(recorded))
}

fn header_value(mirror: &Url) -> Option<HeaderValue> {
    HeaderValue::from_str(&blake3::hash(mirror.as_str().as_bytes()).to_hex()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirector_is_not_a_supplier() {
        let mirrors = ["http://a.example.org/x", "http://b.example.org/x"].map(|url| Url::parse(url).unwrap());
        let mut headers = HeaderMap::new();
        record_supplier(&mut headers, &mirrors[1], &mirrors[1]);
        assert_eq!(find_supplier(&headers, &mirrors), Some(&mirrors[1]));
        record_supplier(&mut headers, &mirrors[1], &mirrors[0]);
        assert_eq!(find_supplier(&headers, &mirrors), None);
    }
}
