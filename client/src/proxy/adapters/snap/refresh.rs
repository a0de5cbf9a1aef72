//! Rewrites the download URLs in the Snap Store's response to `/v2/snaps/refresh`, and keeps every other byte. This
//! module does no I/O. snapd defines the format in `store/store_action.go` and `store/details_v2.go`.
//!
//! Each element of a list is parsed separately, so an element in an unexpected form affects no other download.

use imirror_common::digest::{Algorithm, Digest};
use imirror_common::redirect::is_same_origin;
use imirror_common::url::Url;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::PublicFile;

type UnparsedList<'a> = Option<Vec<&'a RawValue>>;

#[derive(Deserialize)]
struct RefreshResponse<'a> {
    #[serde(borrow)]
    results: UnparsedList<'a>,
}

#[derive(Deserialize)]
struct ActionResult<'a> {
    #[serde(borrow)]
    snap: FreeSnap<'a>,
}

/// A paid snap does not parse as this type.
#[derive(Deserialize)]
struct FreeSnap<'a> {
    private: bool,
    #[serde(rename = "prices")]
    _prices: Option<EmptyObject>,
    #[serde(borrow)]
    download: Download<'a>,
    #[serde(borrow)]
    resources: UnparsedList<'a>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EmptyObject {}

#[derive(Deserialize)]
struct Component<'a> {
    #[serde(borrow)]
    download: Download<'a>,
}

#[derive(Deserialize)]
struct Download<'a> {
    #[serde(rename = "sha3-384")]
    digest: String,
    size: u64,
    #[serde(borrow)]
    url: &'a RawValue,
    #[serde(borrow)]
    deltas: UnparsedList<'a>,
}

impl Download<'_> {
    /// Returns `None` if the file cannot be verified, or if its URL is not on the `store` or may contain a token.
    fn to_public_file(&self, store: &Url) -> Option<PublicFile> {
        let url = Url::parse(&serde_json::from_str::<String>(self.url.get()).ok()?).ok()?;
        let digest = Digest::from_hex(Algorithm::Sha3_384, &self.digest)?;
        let size = self.size;
        (size > 0 && is_same_origin(store, &url) && url.query().is_none()).then_some(PublicFile { digest, size, url })
    }
}

/// Returns `body` with the URLs of all public files of `store` pointing at `local_base`, or `None` if `body` is not a
/// response to a refresh.
pub(super) fn rewrite_download_urls(body: &[u8], store: &Url, local_base: &str) -> Option<String> {
    let text = std::str::from_utf8(body).ok()?;
    let mut downloads = downloads_of_public_snaps(serde_json::from_str(text).ok()?);
    // Each URL is a slice of `text`, so its address gives its position.
    let start_of_url = |download: &Download| download.url.get().as_ptr().addr() - text.as_ptr().addr();
    downloads.sort_by_key(start_of_url);
    let mut rewritten = String::new();
    let mut position = 0;
    for download in downloads {
        let Some(file) = download.to_public_file(store) else { continue };
        rewritten += text.get(position..start_of_url(&download))?;
        rewritten += &Value::from(format!("{local_base}{}", file.path_on_proxy())).to_string();
        position = start_of_url(&download) + download.url.get().len();
    }
    Some(rewritten + text.get(position..)?)
}

fn downloads_of_public_snaps(response: RefreshResponse<'_>) -> Vec<Download<'_>> {
    let mut downloads = Vec::new();
    for ActionResult { snap } in valid_elements::<ActionResult>(response.results).filter(|result| !result.snap.private)
    {
        let components = valid_elements::<Component>(snap.resources).map(|component| component.download);
        for mut download in components.chain([snap.download]) {
            downloads.extend(valid_elements::<Download>(download.deltas.take()));
            downloads.push(download);
        }
    }
    downloads
}

fn valid_elements<'a, T: Deserialize<'a>>(list: UnparsedList<'a>) -> impl Iterator<Item = T> {
    list.into_iter().flatten().filter_map(|element| serde_json::from_str(element.get()).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUBLIC_SNAP: &str = r#"{"snap": {"private": false, "prices": {}, "download": {"sha3-384": "HEX", "size": 7, "url": "BASE/a.snap"}}}"#;

    /// Asserts that exactly those URLs in `results` are rewritten that start with `BASE`.
    #[track_caller]
    fn assert_rewrites_marked_urls(results: &str) {
        let response = |base: &str| {
            format!(r#"{{"z": 1.0e400, "results": [{results}] }}"#)
                .replace("BASE", base)
                .replace("HEX", &"a".repeat(96))
        };
        let store = Url::parse("https://example.org/").unwrap();
        for base in ["https://example.org", r"https:\/\/example.org"] {
            let rewritten = rewrite_download_urls(response(base).as_bytes(), &store, "local");
            assert_eq!(rewritten.unwrap(), response("local/-/file/HEX/7"));
        }
    }

    #[test]
    fn only_the_urls_of_snaps_deltas_and_components_change() {
        assert_rewrites_marked_urls(
            r#"{"result": "error", "snap": null}, {"snap": {"private": false, "title": "\u00e9é",
              "download": {"url": "BASE/a.snap", "sha3-384": "HEX", "size": 7,
                "deltas": [null, {"sha3-384": "HEX", "size": 7, "url": "BASE/a.delta"}]},
              "resources": [{"download": {"sha3-384": "HEX", "size": 7, "url": "BASE/a.comp", "deltas": null}}],
              "unknown": {"sha3-384": "HEX", "size": 7, "url": "https://example.org/a.snap"}}}"#,
        );
    }

    #[test]
    fn private_paid_and_unverifiable_snaps_keep_their_urls_beside_a_public_snap() {
        for (from, to) in [
            ("false", "true"),
            ("private", "other"),
            ("{}", r#"{"USD": "9.99"}"#),
            ("sha3-384", "sha512"),
            ("HEX", "abc"),
            ("size", "other"),
            ("7", "0"),
            ("7", "-7"),
            ("BASE", "https://other.example.org"),
            ("BASE", "http://example.org"),
            ("BASE", "https://user:secret@example.org"),
            ("a.snap", "a.snap?token=1"),
        ] {
            let other = PUBLIC_SNAP.replace(from, to).replace("BASE", "https://example.org");
            assert_rewrites_marked_urls(&format!("{other}, {PUBLIC_SNAP}"));
        }
    }
}
