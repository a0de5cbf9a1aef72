//! Forwards a request or a tunnel for a server that cannot reach upstream. Nothing is cached here. The request is
//! treated as if the peer's client had sent it to this node, so no client gains access by using another node.

use std::convert::Infallible;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST};
use http::{HeaderMap, Method, Response, Version};
use http_body::Body;
use http_body_util::{BodyExt, Either, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use imirror_base::config::HostPort;
use imirror_base::fault::Fault;
use imirror_cluster::links::PeerStream;
use imirror_cluster::site::{DetourPurpose, DetourRequest, Site};
use imirror_content::Url;
use imirror_content::family::RegistryPath;
use imirror_content::rules::access::{AccessRequest, Admitted, Content, Route, Secret, is_private_address};
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_protocol::NodeId;
use imirror_protocol::transfer::RequestingClient;
use imirror_upstream::{
    HttpTransport, Request, RequestBody, Routes, Timeouts, UnadmittedRequester, UpstreamBody, UpstreamResponse,
};
use imirror_web::response::text_response;

/// Serves one detour. Returns `None` if this node declines it, or if it is interrupted.
pub async fn serve_detour(
    routes: &Routes,
    transport: &HttpTransport,
    site: &Site,
    hops: &NodeHeaderIdentity,
    peer: NodeId,
    stream: PeerStream,
) -> Option<()> {
    let (stream, request) = stream.read_detour_request().await?;
    let server = HostPort { host: request.host.clone(), port: request.port };
    let root = Url::from_parts(request.purpose == DetourPurpose::Https, &server.to_string(), "/").ok()?;
    let hops = hops.loop_detection_headers(&HeaderMap::new());
    if !routes.has_own_route(root.host(), root.port()) {
        return None;
    }
    let access = describe_detour(site, peer, &request, &root);
    let detour = &ForwardedDetour { routes, transport, request: &request, access, root };
    let stream = if request.purpose == DetourPurpose::Tunnel {
        let open = async {
            transport.open_tunnel_for_peer(&detour.admit().await?, detour.root.host(), request.port, &hops).await
        };
        let (mut stream, (mut tunnel, _)) = stream.accept_detour_after(open).await?;
        crate::copying::copy_both_ways(&mut stream, &mut tunnel).await?;
        stream
    } else {
        let connect = async { transport.connect_for_peer(&detour.admit().await?, &detour.root, &hops).await };
        let (mut stream, ()) = stream.accept_detour_after(connect).await?;
        let service =
            service_fn(|request| async move { Ok::<_, Infallible>(into_response(detour.send(request).await)) });
        let mut server = http1::Builder::new();
        server.keep_alive(false).auto_date_header(false).timer(TokioTimer::new());
        server.serve_connection(TokioIo::new(&mut stream), service).await.ok()?;
        stream
    };
    stream.wait_until_sent().await;
    Some(())
}

/// Returns the facts about a detour. Only the peer can know that a URL is the target of a package's redirect, a mirror
/// from a list, or a registry's token service.
fn describe_detour(site: &Site, peer: NodeId, request: &DetourRequest, root: &Url) -> AccessRequest {
    let client = request.access.client.map_or(RequestingClient::Node, RequestingClient::Address);
    let client = site.address_of_forwarded_client(peer, client);
    let for_root = |route, content| AccessRequest::for_server(client, route, root.host(), root.port(), content);
    match (request.purpose, request.access.route) {
        (DetourPurpose::Tunnel, _) => for_root(Route::Tunnel, Content::Other),
        (_, Route::Tunnel) => for_root(Route::Proxy, Content::Repository),
        _ => AccessRequest { client, ..request.access.clone() },
    }
}

struct ForwardedDetour<'a> {
    routes: &'a Routes,
    transport: &'a HttpTransport,
    request: &'a DetourRequest,
    access: AccessRequest,
    /// The root URL of the only server that the detour leads to.
    root: Url,
}

impl ForwardedDetour<'_> {
    async fn admit(&self) -> Result<Admitted, Fault> {
        let admitted = self.routes.admit_for_peer(self.access.clone())?;
        let host = self.root.host();
        if self.request.needs_public_address
            && self.routes.resolved_addresses(host).await.into_iter().any(is_private_address)
        {
            return Err(Fault::forbidden(format!("{host} has a private address, and is not in `[upstream] hosts`")));
        }
        Ok(admitted)
    }

    async fn send(&self, request: http::Request<Incoming>) -> Result<UpstreamResponse, Fault> {
        let (mut head, body) = request.into_parts();
        let url = self.root.with_path_and_query(head.uri.path_and_query().map_or("/", |path| path.as_str()))?;
        let body = (!body.is_end_stream()).then(|| into_request_body(body));
        let access = self.describe_exchange(&head.method, &url, &head.headers, body.is_some());
        let requester = UnadmittedRequester::for_node().admitted_as(self.routes.admit_for_peer(access)?);
        head.headers.remove(HOST);
        // The other server applies its client's timeout, and then closes the detour.
        let timeouts = Timeouts::LONGEST;
        let request = Request { body, timeouts, ..Request::new(head.method, url, head.headers, requester) };
        self.transport.send_for_peer(request).await
    }

    /// Corrects the facts about the detour by what the request itself shows.
    fn describe_exchange(&self, method: &Method, url: &Url, headers: &HeaderMap, has_body: bool) -> AccessRequest {
        let mut access = self.access.clone();
        if has_body || !matches!(*method, Method::GET | Method::HEAD) {
            access.content = Content::Other;
        }
        // A node obtains its own anonymous tokens for container registries.
        let mut headers = headers.clone();
        let is_bearer = headers.get(AUTHORIZATION).is_some_and(|value| value.as_bytes().starts_with(b"Bearer "));
        if is_bearer && RegistryPath::parse(url.path()).is_some() {
            headers.remove(AUTHORIZATION);
        }
        if Secret::of(url, &headers) == Secret::Credentials {
            access.secret = Secret::Credentials;
        }
        access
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
            *response.status_mut() = status;
            *response.headers_mut() = headers;
            *response.version_mut() = version;
            response
        }
        Err(fault) => text_response(fault.http_status(), "text/plain", format!("{fault}\n"))
            .map(|text| Either::Right(text.into())),
    }
}
