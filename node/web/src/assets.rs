//! Static files for the web UI. They are embedded in the binary, so nothing is loaded from other servers.

use bytes::Bytes;
use http::header::{CACHE_CONTROL, ETAG, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue, Response, StatusCode};

use super::response::text_response;

const JAVASCRIPT_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
const CSS_CONTENT_TYPE: &str = "text/css; charset=utf-8";

/// The name under `/-/assets/`, the content type and the content of each file.
const WEB_UI_ASSETS: [(&str, &str, &str); 3] = [
    ("page.css", CSS_CONTENT_TYPE, include_str!("assets/page.css")),
    ("page.js", JAVASCRIPT_CONTENT_TYPE, include_str!("assets/page.js")),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];

/// Serves the asset `name`, with 304 if the client's `ETag` matches. Returns `None` if there is no such asset.
pub fn serve_web_ui_asset(name: &str, headers: &HeaderMap) -> Option<Response<Bytes>> {
    let (_, content_type, content) = WEB_UI_ASSETS.into_iter().find(|(asset_name, ..)| *asset_name == name)?;
    let tag = format!("\"{}\"", blake3::hash(content.as_bytes()).to_hex().get(..16)?);
    let client_etags = headers.get(IF_NONE_MATCH).and_then(|tags| tags.to_str().ok());
    let mut response = if client_etags.is_some_and(|tags| tags.split(',').any(|etag| etag.trim() == tag)) {
        text_response(StatusCode::NOT_MODIFIED, content_type, Bytes::new())
    } else {
        text_response(StatusCode::OK, content_type, Bytes::from_static(content.as_bytes()))
    };
    let headers = response.headers_mut();
    // An upgrade can change the assets, so browsers must revalidate them on every use.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(ETAG, HeaderValue::try_from(tag).ok()?);
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matching_etag_returns_304() {
        let mut headers = HeaderMap::new();
        let first = serve_web_ui_asset("page.css", &headers).unwrap();
        assert!(first.status() == StatusCode::OK && first.body().len() > 1000);
        for (tags, status) in [("\"other\"", 200), ("\"other\", TAG", 304)] {
            let tags = tags.replace("TAG", first.headers()[ETAG].to_str().unwrap());
            headers.insert(IF_NONE_MATCH, HeaderValue::try_from(tags).unwrap());
            let revalidated = serve_web_ui_asset("page.css", &headers).unwrap();
            assert_eq!((revalidated.status().as_u16(), revalidated.body().is_empty()), (status, status == 304));
        }
        assert!(serve_web_ui_asset("../secret", &headers).is_none());
    }

    #[test]
    fn assets_use_no_external_urls_or_dynamic_code() {
        for (name, _, content) in WEB_UI_ASSETS.iter().filter(|(name, ..)| name.starts_with("page.")) {
            for forbidden in ["http:", "https:", "@import", "eval(", "new Function", "document.write"] {
                assert!(!content.contains(forbidden), "{name} has {forbidden}");
            }
        }
    }
}
