//! Passes requests for `/-/private/HOST/PATH` to the logins, and keeps their paths out of every record.

use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_base::fault::{Cause, Fault};
use imirror_content::rules::access::PRIVATE_PATH;
use imirror_content::rules::outcome::{Outcome, RequestedContentKind};
use imirror_content::{Digest, Url};
use imirror_proxy::ProxyResponse;
use imirror_upstream::UnadmittedRequester;

use super::client::{ClientConnectionState, ClientService};
use super::meter::{RequestTarget, ResponseRecorder};

const SUBJECT: &str = "a private file";

impl ClientService {
    /// Serves a GET or HEAD request for `path`, which follows [`PRIVATE_PATH`].
    pub(super) async fn serve_private_file(
        &self,
        path: &str,
        method: &Method,
        headers: &HeaderMap,
        requester: UnadmittedRequester,
        client: &ClientConnectionState,
        recorder: &mut ResponseRecorder,
    ) -> ProxyResponse {
        recorder.presence = Some(requester.presence());
        let serve = async {
            let (expected, path) = split_expected_digest(path);
            let url = Url::from_https_request_path(path)?;
            let target = RequestTarget::Text(format!("{PRIVATE_PATH}{}/", url.authority()));
            recorder.set_request_target(target, RequestedContentKind::Other);
            self.logins.serve(client.address, &requester, method, url, expected, headers).await
        };

        let mut response = match serve.await {
            Ok(response) => response,
            Err(fault @ Fault { cause: Cause::Status { .. }, .. }) => {
                // Package managers probe for optional files, so a missing file is not a failure.
                return ProxyResponse {
                    outcome: Outcome::Pass,
                    ..ProxyResponse::from_fault(&fault, SUBJECT, &self.name)
                };
            }
            Err(fault) => {
                self.telemetry.count_and_record_failure(self.clock.now(), SUBJECT, &fault);
                return ProxyResponse::from_fault(&fault, SUBJECT, &self.name);
            }
        };
        response.headers.insert("cache-status", self.hops.cache_status(response.outcome));
        response
    }
}

/// Splits `sha256:HEX/HOST/PATH`, with which apt's hook lets the node recognise a damaged copy.
fn split_expected_digest(path: &str) -> (Option<Digest>, &str) {
    let split = path.split_once('/').and_then(|(digest, rest)| Some((Some(Digest::parse(digest)?), rest)));
    split.unwrap_or((None, path))
}

/// Responds to `/-/live/`. Shell hooks read the body, and the apt transport reads the header.
pub(super) fn respond_to_live_url_check(may_use_login: bool) -> ProxyResponse {
    if may_use_login {
        with_logins_header(ProxyResponse::text(StatusCode::OK, "logins\n", Outcome::Own))
    } else {
        ProxyResponse::text(StatusCode::OK, "", Outcome::Own)
    }
}

/// Announces that the client may use a login, in a response that hooks request anyway.
pub(super) fn with_logins_header(mut response: ProxyResponse) -> ProxyResponse {
    response.headers.insert("imirror-logins", HeaderValue::from_static("1"));
    response
}
