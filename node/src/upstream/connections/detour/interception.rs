//! Repeats a download through further servers if one server's route leads to a login page. Mirrors also redirect, and label
//! files as HTML, so only the first bytes after all redirects show that.

use imirror_protocol::NodeId;

use super::failover::FURTHER_SERVERS_MAX;
use crate::content::Url;
use crate::family::{classify_url, is_html};
use crate::fault::Fault;
use crate::rules::packages::has_html_content_type;
use crate::upstream::redirect::is_followed_redirect;
use crate::upstream::request::{Request, UpstreamResponse};
use crate::upstream::routes::Routes;

/// Returns `result`, whose first response has come through `server`, or else the result of a further server.
/// `fetch` sends a request, follows its redirects, and also returns the server of the first response.
pub(in crate::upstream) async fn repeat_if_intercepted<F>(
    routes: &Routes,
    mut request: Request,
    mut server: NodeId,
    mut result: Result<UpstreamResponse, Fault>,
    fetch: impl Fn(Request) -> F,
) -> Result<UpstreamResponse, Fault>
where
    F: Future<Output = (Result<UpstreamResponse, Fault>, Option<NodeId>)>,
{
    let Some(site) = routes.detour_site() else { return result };
    if !classify_url(&request.url).class.is_repository_content() {
        return result;
    }

    while may_be_intercepted(&request.url, &mut result).await {
        let avoided = &mut request.avoided_servers;
        let have_others_declined = avoided.contains(&server);
        avoided.push(server);
        if have_others_declined || avoided.len() > FURTHER_SERVERS_MAX || !site.has_servers_besides(avoided) {
            return result;
        }
        tracing::debug!(url = %request.url, %server, "a detour has not led to the file; trying another server");
        // An unread response would keep its place among the connections to the host.
        drop(result);
        let next;
        (result, next) = fetch(request.clone_without_body()).await;
        let Some(next) = next else { return result };
        server = next;
    }

    if result.as_ref().is_ok_and(|response| response.status.is_success()) {
        routes.prefer_server(request.url.host(), request.url.port(), server);
    }
    result
}

/// Returns whether the request for the file at `url` has ended at a web page, or at a redirect whose target has failed.
async fn may_be_intercepted(url: &Url, result: &mut Result<UpstreamResponse, Fault>) -> bool {
    if url.is_https() {
        return false;
    }
    let Ok(response) = result else { return true };
    let has_target_failed = response.url != *url && response.status.is_server_error();
    if has_target_failed || is_followed_redirect(response.status) {
        return true;
    }
    response.status.is_success()
        && has_html_content_type(&response.headers)
        // The response to a HEAD request has no bytes that could contradict its type.
        && response.body.peek_first_chunk().await.is_ok_and(|first| first.is_empty() || is_html(&first))
}
