//! Serves a registry's lists of tags and referrers. They pass through uncached, and their links to further pages are
//! rewritten so that they lead to the same registry through this node.

use http::HeaderValue;
use http::header::{Entry, LINK};
use imirror_base::fault::Fault;
use imirror_common::registry::registry_path_on_node;
use imirror_content::Url;
use imirror_upstream::resolve_reference;

use crate::{ClientRequest, Proxy, ProxyResponse};

/// Returns one page of a registry's list of tags or referrers.
pub(super) async fn serve_tag_or_referrer_list(proxy: &Proxy, request: &ClientRequest) -> Result<ProxyResponse, Fault> {
    let mut response = proxy.forwarder.forward_without_caching(request).await?;
    if let Entry::Occupied(mut links) = response.headers.entry(LINK) {
        for link in links.iter_mut() {
            if let Some(rewritten) = rewrite_link_header(link, &request.url) {
                *link = rewritten;
            }
        }
    }
    Ok(response)
}

/// Rewrites each target in a `Link` header (RFC 8288) that is a URL of a registry.
fn rewrite_link_header(header: &HeaderValue, base: &Url) -> Option<HeaderValue> {
    let rewrite = |part: &str| {
        let (before, target) = part.strip_suffix('>')?.rsplit_once('<')?;
        Some(format!("{before}<{}>", registry_path_on_node(&resolve_reference(base, target)?)?))
    };
    let parts = header.to_str().ok()?.split_inclusive('>');
    parts.map(|part| rewrite(part).unwrap_or_else(|| part.to_owned())).collect::<String>().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewritten_pagination_links_include_the_registry_host() {
        let base = Url::parse("https://example.org/v2/a/tags/list?n=2").unwrap();
        let next = r#"</v2/a/tags/list?last=b&n=2&ns=example.org>; rel="next""#;
        for (header, expected) in [
            (r#"</v2/a/tags/list?last=b&n=2>; rel="next""#, next),
            (r#"<https://example.org/v2/a/tags/list?last=b&n=2>; rel="next""#, next),
            (r#"<?last=b&n=2>; rel="next""#, next),
            ("<https://example.org/help>, <list>", "<https://example.org/help>, </v2/a/tags/list?ns=example.org>"),
            ("> <", "> <"),
        ] {
            assert_eq!(rewrite_link_header(&HeaderValue::from_static(header), &base).unwrap(), expected, "{header}");
        }
    }
}
