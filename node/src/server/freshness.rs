//! Tells a package manager hook whether the node's copy of a repository's metadata is current. A hook that learns of a
//! stale copy tries upstream itself. Other clients have no such fallback, and are served the stale copy.

use std::time::Duration;

use http::header::LOCATION;
use http::{HeaderMap, Method, StatusCode};

use super::client::ClientService;
use crate::family::{ContentClass, classify_url};
use crate::fault::Fault;
use crate::proxy::target::ParsedTarget;
use crate::proxy::{ClientRequest, ProxyResponse};
use crate::repository::ResolvedUrl;
use crate::telemetry::Outcome;

/// Metadata that upstream has confirmed within this time is not revalidated again. A hook's query usually follows its
/// download immediately, and should not cost a second round trip to upstream.
const JUST_REVALIDATED_WINDOW: Duration = Duration::from_millis(500);

impl ClientService {
    /// Revalidates the cached metadata that the node serves at `target`. Responds with 502 and `stale` if that fails,
    /// with `updated` if upstream has a new version, and with `current` otherwise. A file that is not cached cannot be
    /// stale, and is not fetched. `Location` names the other server to which upstream has last redirected the file.
    pub(super) async fn report_freshness(
        &self,
        target: Option<ParsedTarget>,
        headers: &HeaderMap,
    ) -> Result<ProxyResponse, Fault> {
        let ResolvedUrl { key, sources } = match target {
            Some(ParsedTarget::Resource(url)) => self.repos.resolve(&url),
            Some(ParsedTarget::Repo { name, rest }) => self.repos.resolve_path(&name, &rest)?,
            Some(ParsedTarget::MirrorList { list, rest }) => {
                self.mirror_lists.repository_for_mirror_list(&list).await?.resolve_path(&rest)?
            }
            _ => return Err(Fault::bad_request("the path does not end with the path of a repository's metadata")),
        };
        let classification = classify_url(&key);
        let cached = self.proxy.components().find_cached_entry(&key, &classification.expected_content()).await;
        let may_be_stale = classification.class == ContentClass::MutableMetadata
            && cached.is_some_and(|entry| self.clock.now().since(entry.revalidated_at()) > JUST_REVALIDATED_WINDOW);
        let (method, url, headers) = (Method::HEAD, sources[0].clone(), headers.clone());
        let request = ClientRequest { method, url, key: key.clone(), sources, headers, line: None, client: None };
        let outcome = if may_be_stale { self.proxy.handle(request, None).await.outcome } else { Outcome::Hit };
        let (status, text) = match outcome {
            // Respond with 502 rather than 504, because wget retries a 504 for several minutes.
            Outcome::Stale => (StatusCode::BAD_GATEWAY, "stale\n"),
            Outcome::RefreshModified | Outcome::Collapsed => (StatusCode::OK, "updated\n"),
            _ => (StatusCode::OK, "current\n"),
        };
        let mut response = ProxyResponse::text(status, text, Outcome::Own);
        let target = self.proxy.components().upstreams.release_redirect(&key);
        response.headers.extend(target.and_then(|url| url.as_str().parse().ok()).map(|url| (LOCATION, url)));
        Ok(response)
    }
}
