//! Forwards a request or a tunnel for a server that cannot reach upstream. Nothing is cached here. This node's own
//! rules apply as well as the peer's, so no client gains access by using a node with fewer restrictions.

use std::convert::Infallible;

use bytes::Bytes;
use http::header::HOST;
use http::{HeaderMap, Method, Response, Version};
use http_body::Body;
use http_body_util::{BodyExt, Either, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};

use super::repositories_only::looks_like_repository_file;
use crate::cluster::links::PeerStream;
use crate::cluster::site::{DetourPurpose, DetourRequest};
use crate::config::{Clients, HostPort};
use crate::content::Url;
use crate::fault::{Cause, Fault};
use crate::fetch::SharedComponents;
use crate::upstream::{Request, RequestBody, UpstreamBody, UpstreamClient, UpstreamResponse};
use crate::web::response::text_response;

/// Serves one detour. Returns `None` if this node declines it, or if it is interrupted.
pub(crate) async fn serve_detour(components: &SharedComponents, rules: &Clients, mut stream: PeerStream) -> Option<()> {
    let DetourRequest { host, port, purpose, repositories_only } = stream.read_detour_request().await?;
    let root = Url::from_parts(purpose == DetourPurpose::Https, &HostPort { host, port }.to_string(), "/").ok()?;
    let (upstreams, hops) = (&components.upstreams, components.hops.loop_detection_headers(&HeaderMap::new()));
    if upstreams.detour_server(root.host(), port).is_some() {
        return None;
    }
    if purpose == DetourPurpose::Tunnel {
        if !rules.connect_ports.contains(&port) || !rules.permits_tunnel_to(root.host()) {
            return None;
        }
        let (mut tunnel, _) =
            stream.accept_detour_after(upstreams.open_tunnel_for_peer(root.host(), port, &hops)).await?;
        tokio::io::copy_bidirectional(&mut stream, &mut tunnel).await.ok()?;
    } else {
        stream.accept_detour_after(upstreams.connect_for_peer(&root, &hops)).await?;
        let exchange = &ForwardedExchange { upstreams, rules, root, is_checked_by_peer: repositories_only };
        let service =
            service_fn(|request| async move { Ok::<_, Infallible>(into_response(exchange.send(request).await)) });
        let mut server = http1::Builder::new();
        server.keep_alive(false).auto_date_header(false).timer(TokioTimer::new());
        server.serve_connection(TokioIo::new(&mut stream), service).await.ok()?;
    }
    stream.wait_until_sent().await;
    Some(())
}

struct ForwardedExchange<'a> {
    upstreams: &'a UpstreamClient,
    rules: &'a Clients,
    /// The root URL of the only server that the detour leads to.
    root: Url,
    /// Whether the peer serves only repositories. Only the peer can know that a URL is the target of a package's
    /// redirect, or a registry's token service.
    is_checked_by_peer: bool,
}

impl ForwardedExchange<'_> {
    async fn send(&self, request: http::Request<Incoming>) -> Result<UpstreamResponse, Fault> {
        let (mut head, body) = request.into_parts();
        let url = self.root.with_path_and_query(head.uri.path_and_query().map_or("/", |path| path.as_str()))?;
        let is_download = matches!(head.method, Method::GET | Method::HEAD);
        if self.rules.repositories_only
            && !(is_download && (self.is_checked_by_peer || looks_like_repository_file(&url)))
        {
            let detail = "the node with the uplink serves only repositories (see `[clients] repositories_only`)".into();
            return Err(Fault::new(Cause::DestinationForbidden { detail }));
        }
        head.headers.remove(HOST);
        let body = (!body.is_end_stream()).then(|| into_request_body(body));
        self.upstreams.send_for_peer(Request { body, ..Request::new(head.method, url, head.headers) }).await
    }
}

fn into_request_body(body: Incoming) -> RequestBody {
    body.map_err(Into::into).boxed_unsync()
}

fn into_response(result: Result<UpstreamResponse, Fault>) -> Response<Either<UpstreamBody, Full<Bytes>>> {
    match result {
        Ok(UpstreamResponse { status, headers, body, .. }) => {
            // A last chunk would vouch for a body whose end nobody knows, and HTTP/1.0 has no chunks.
            let version = if body.has_body_framing() { Version::HTTP_11 } else { Version::HTTP_10 };
            let mut response = Response::new(Either::Left(body));
            (*response.status_mut(), *response.headers_mut(), *response.version_mut()) = (status, headers, version);
            response
        }
        Err(fault) => text_response(fault.http_status(), "text/plain", format!("{fault}\n"))
            .map(|text| Either::Right(text.into())),
    }
}
