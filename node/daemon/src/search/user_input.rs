//! Converts the URLs that people type into upstream URLs.

use std::net::SocketAddr;

use http::{HeaderMap, Method, Uri};
use imirror_base::fault::Fault;
use imirror_base::os::net;
use imirror_common::privacy::redact_login;
use imirror_content::{BadUrl, Url};
use imirror_proxy::target::{ParsedTarget, parse_target, unknown_path_error};
use imirror_telemetry::text::quote_for_shell;

use super::FileSearch;

impl FileSearch {
    /// Parses a URL that an administrator entered, and returns the upstream URL that it refers to. For example,
    /// `http://NODE:3142/HOST/PATH` becomes `http://HOST/PATH` if `NODE` is a node of this site.
    pub(crate) async fn upstream_url_from_user_input(&self, text: &str) -> Result<Url, Fault> {
        let shown = redact_login(text);
        let bad_request = |reason: String| Fault::bad_request(format!("{shown}: {reason}"));
        if !text.contains("://") {
            return Err(bad_request(format!(
                "a URL must start with http:// or https://. To search by name, run `imirror why {}`.",
                quote_for_shell(&shown)
            )));
        }
        Url::parse(text).map_err(|e| bad_request(e.to_string()))?;
        // A password with a slash can look like a port and a path.
        if shown != text {
            return Err(bad_request(BadUrl::UserInfo.to_string()));
        }
        let is_repo = |name: &str| self.repos.has_configured_repository(name);
        let to_upstream_url = |uri: &str| {
            let uri: Uri = uri.parse().map_err(|e: http::uri::InvalidUri| bad_request(e.to_string()))?;
            match parse_target(&Method::GET, &uri, &HeaderMap::new(), is_repo, |_| false, None)? {
                ParsedTarget::Resource(url) | ParsedTarget::ByDigest(url) => Ok(url),
                ParsedTarget::Repo { name, rest } => Ok(self.repos.resolve_path(&name, &rest)?.key),
                ParsedTarget::MirrorList { list, rest } => {
                    Ok(self.repos.find_or_register_mirror_list(&list, self.clock.now())?.resolve_path(&rest)?.key)
                }
                ParsedTarget::AboveRepo(path) => Err(unknown_path_error(&path)),
                _ => Err(bad_request("this URL refers to the node itself, not to a cached file".into())),
            }
        };
        let url = to_upstream_url(text)?;
        if self.url_points_at_site_node(&url).await { to_upstream_url(url.path_and_query()) } else { Ok(url) }
    }

    async fn url_points_at_site_node(&self, url: &Url) -> bool {
        let listen = self.listen;
        let port = url.port();
        let peer_addresses: Vec<_> =
            self.site.nodes_for_mirror_list(0).into_iter().filter_map(|(_, address)| address).collect();
        // If no node of the site listens on the URL's port, the URL cannot point at a node, so its host name need not
        // be resolved.
        if port != listen.port() && peer_addresses.iter().all(|other| other.port() != port) {
            return false;
        }
        if port == listen.port() && url.host().eq_ignore_ascii_case(&self.name) {
            return true;
        }
        let Ok(mut addresses) = tokio::net::lookup_host((url.host(), port)).await else { return false };
        addresses.any(|address| {
            net::reaches_listener(address, listen)
                || peer_addresses.contains(&SocketAddr::new(address.ip().to_canonical(), port))
        })
    }
}
