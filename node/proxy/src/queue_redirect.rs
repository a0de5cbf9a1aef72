//! Keeps dnf waiting for a download that is in the queue of a mirror. The hook makes dnf request more files than
//! it gets connections, because the node can then pipeline small files. Large files wait for dnf's other downloads.
//!
//! dnf gives up after 30 seconds without data, and then downloads the package past the cache. A longer timeout would
//! also apply to a dead node. A redirect restarts dnf's timer, so the node redirects dnf to the same URL. dnf follows
//! six redirects, and therefore waits for up to 140 seconds.

use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::{CACHE_CONTROL, LOCATION, USER_AGENT};
use http::{HeaderValue, Method, StatusCode};
use imirror_base::os::tasks;
use imirror_content::family::package_manager_for_user_agent;
use imirror_content::rules::outcome::Outcome;
use tokio::time::timeout;

use super::{ClientRequest, ProxyResponse};

/// How long a request waits before it is redirected.
const REDIRECT_DELAY: Duration = Duration::from_secs(20);

/// How long a redirected request keeps its place in the queue, for the repeated request to take over.
const PLACE_KEPT_FOR: Duration = Duration::from_secs(5);

/// Returns the `Location` that makes the client repeat this request, or `None` if the client needs no redirect. The
/// location is relative, so that it is right whether the client uses the node as a proxy or as a mirror.
pub(super) fn location_for_dnf(request: &ClientRequest) -> Option<HeaderValue> {
    let package_manager = package_manager_for_user_agent(request.headers.get(USER_AGENT)?.as_bytes())?;
    let can_redirect = package_manager.name == "dnf" && request.method == Method::GET && request.url.query().is_none();
    if !can_redirect {
        return None;
    }
    let file_name = request.url.path().rsplit('/').next()?;
    HeaderValue::from_bytes(format!("./{file_name}").as_bytes()).ok()
}

/// Returns the response from `handling`, or a redirect to `location` if that response takes long while the download is
/// queued. Without a queue, the delay is the mirror's own, and dnf should try its next mirror as usual.
pub(super) async fn redirect_while_queued(
    location: HeaderValue,
    is_queued: impl Fn() -> bool,
    mut handling: BoxFuture<'static, ProxyResponse>,
) -> ProxyResponse {
    match timeout(REDIRECT_DELAY, &mut handling).await {
        Ok(response) => response,
        Err(_) if is_queued() => {
            tasks::spawn("keep a place in the queue", async { drop(timeout(PLACE_KEPT_FOR, handling).await) });
            let mut redirect = ProxyResponse::text(StatusCode::FOUND, "", Outcome::Own);
            redirect.headers.extend([(LOCATION, location), (CACHE_CONTROL, HeaderValue::from_static("no-store"))]);
            redirect
        }
        Err(_) => handling.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_content::Url;
    use imirror_upstream::Requester;
    use tokio::sync::oneshot;
    use tokio::time::sleep;

    #[test]
    fn only_get_requests_from_dnf_without_a_query_can_be_redirected() {
        for (method, agent, path, expected) in [
            (Method::GET, "libdnf (Fedora Linux 43)", "/os/a-1:2-1.x86_64.rpm", Some("./a-1:2-1.x86_64.rpm")),
            (Method::GET, "libdnf", "/os/a.rpm?token=a/b", None),
            (Method::HEAD, "libdnf", "/os/a.rpm", None),
            (Method::GET, "Debian APT-HTTP/1.3", "/os/a.rpm", None),
        ] {
            let url = Url::parse(&format!("http://example.org{path}")).unwrap();
            let headers = [(USER_AGENT, HeaderValue::from_static(agent))].into_iter().collect();
            let request = ClientRequest {
                method,
                key: url.clone(),
                url,
                sources: Vec::new(),
                names_mirror: true,
                headers,
                line: None,
                client: None,
                stated_digest: None,
                stated_mirror: None,
                needs_new_confirmation: false,
                requester: Requester::for_tests(),
            };
            assert_eq!(location_for_dnf(&request).as_ref().map(|it| it.to_str().unwrap()), expected, "{agent} {path}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_response_becomes_a_redirect_only_while_downloads_are_queued() {
        for (seconds, is_queued, expected) in [(19, true, 200), (60, false, 200), (60, true, 302)] {
            let handling = async move {
                sleep(Duration::from_secs(seconds)).await;
                ProxyResponse::text(StatusCode::OK, "", Outcome::Miss)
            };
            let response =
                redirect_while_queued(HeaderValue::from_static("./a"), || is_queued, Box::pin(handling)).await;
            assert_eq!(
                (response.status.as_u16(), response.headers.contains_key(LOCATION)),
                (expected, expected == 302)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn redirected_request_keeps_its_place_only_briefly() {
        let (mut request, place) = oneshot::channel::<ProxyResponse>();
        redirect_while_queued(HeaderValue::from_static("./a"), || true, Box::pin(async { place.await.unwrap() })).await;
        assert!(timeout(PLACE_KEPT_FOR / 2, request.closed()).await.is_err());
        assert!(timeout(PLACE_KEPT_FOR, request.closed()).await.is_ok());
    }
}
