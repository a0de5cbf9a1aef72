//! Tells the hook of release 0.14.0 or earlier whether the node's copy of a repository's metadata is current. Later hooks
//! use `hook_urls.rs` instead.

use std::net::IpAddr;
use std::time::Duration;

use http::header::LOCATION;
use http::{HeaderMap, Method, StatusCode};

use super::admission::NamedFile;
use super::client::ClientService;
use crate::family::{ContentClass, Family, classify_url};
use crate::fault::Fault;
use crate::proxy::target::ParsedTarget;
use crate::proxy::{ClientRequest, ProxyResponse};
use crate::repository::ResolvedUrl;
use crate::rules::access::Route;
use crate::telemetry::Outcome;
use crate::upstream::UnadmittedRequester;

/// Metadata that upstream has confirmed within this time is not revalidated again. A hook's query usually follows
/// its download immediately, and should not cost a second round trip.
const JUST_REVALIDATED_WINDOW: Duration = Duration::from_millis(500);

/// The header that states when upstream last confirmed a stale copy, in milliseconds since 1970. If all mirrors of a
/// repository fail, a hook chooses the most recent copy.
const REVALIDATED_AT_HEADER: &str = "imirror-revalidated-at";

impl ClientService {
    /// Revalidates the cached metadata that the node serves at `target`. Responds with 502 and `stale` if that fails,
    /// and with `current` otherwise. A file that is not cached cannot be stale, and is
    /// not fetched. `Location` names the other server to which upstream has last redirected the file.
    pub(super) async fn report_freshness(
        &self,
        target: Option<ParsedTarget>,
        headers: &HeaderMap,
        client: IpAddr,
    ) -> Result<ProxyResponse, Fault> {
        let file = match target {
            Some(ParsedTarget::Resource(url)) => {
                NamedFile { route: Route::MirrorUrl, resolved: self.repos.resolve(&url), named: url }
            }
            Some(ParsedTarget::Repo { name, rest }) => {
                NamedFile::in_named_repository(self.repos.resolve_path(&name, &rest)?)
            }
            Some(ParsedTarget::MirrorList { list, rest }) => {
                self.admit_lookup(client, Route::MirrorList, &list)?;
                let resolved = self.mirror_lists.repository_for_mirror_list(&list).await?.resolve_path(&rest)?;
                NamedFile { route: Route::MirrorList, named: list, resolved }
            }
            _ => return Err(Fault::bad_request("the path does not end with the path of a repository's metadata")),
        };
        let requester = UnadmittedRequester::for_node().admitted_as(self.admit(client, &Method::HEAD, &file)?);
        let url = file.upstream_url();
        let names_mirror = file.names_mirror();
        let ResolvedUrl { key, sources } = file.resolved;
        let classification = classify_url(&key);
        // The other hooks still get stale metadata from the ordinary URLs.
        if matches!(classification.family, Some(Family::Rpm | Family::Arch)) && file.route != Route::MirrorList {
            self.telemetry.record_hook(self.clock.now(), client, true);
        }
        let cached = self.copies.find_cached_entry(&key, &classification.expected_content()).await;
        let may_be_stale = classification.class == ContentClass::MutableMetadata
            && cached.as_ref().is_some_and(|it| self.clock.now().since(it.revalidated_at()) > JUST_REVALIDATED_WINDOW);
        let request = ClientRequest {
            method: Method::HEAD,
            url,
            key: key.clone(),
            sources,
            names_mirror,
            headers: headers.clone(),
            line: None,
            client: None,
            stated_digest: None,
            needs_new_confirmation: false,
            requester,
        };
        let outcome = if may_be_stale { self.proxy.handle(request, None).await.outcome } else { Outcome::Hit };
        let (status, text) = match outcome {
            // Respond with 502 rather than 504, because wget retries a 504 for several minutes.
            Outcome::Stale => (StatusCode::BAD_GATEWAY, "stale\n"),
            _ => (StatusCode::OK, "current\n"),
        };
        let mut response = ProxyResponse::text(status, text, Outcome::Own);
        let target = self.upstreams.release_redirects().target_of(&key);
        response.headers.extend(target.and_then(|url| url.as_str().parse().ok()).map(|url| (LOCATION, url)));
        if let Some(entry) = cached.filter(|_| outcome == Outcome::Stale) {
            response.headers.insert(REVALIDATED_AT_HEADER, entry.revalidated_at().0.into());
        }
        Ok(response)
    }
}
