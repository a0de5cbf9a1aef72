//! Requests with which the setup and administrators check the proxy.
//!
//! `/-/health` identifies the proxy. `/-/check/PATH` reports whether the node serves `/PATH`, without passing it on.

use std::sync::Arc;

use http::{HeaderValue, StatusCode};
use imirror_common::privacy::is_private;

use super::{Adapter, Port, is_download, origin_url, path_and_query};
use crate::proxy::deliver::{forwarded_headers, request_from_node};
use crate::proxy::failure::Failure;
use crate::proxy::response::{self, ERROR, Response, SOURCE, header_text};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: Adapter = Adapter {
    port: Port::Main,
    claims: |request| {
        let path = request.uri().path();
        is_download(request) && (path == "/-/health" || path.starts_with("/-/check/"))
    },
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let Some(path) = path_and_query(&request).strip_prefix("/-/check") else {
        let text = concat!("imirror local proxy ", env!("CARGO_PKG_VERSION"), "\n");
        return response::document(HeaderValue::from_static("text/plain"), text.into());
    };
    let result = match path == "/v2/" || origin_url(path).is_some_and(|url| !is_private(url.as_str())) {
        true => request_from_node(&proxy, None, path, forwarded_headers(request.headers())).await,
        false => Err(Failure::declined("this URL is never sent to a node")),
    };
    let (status, header, text) = match result {
        Ok((node, _)) => (StatusCode::OK, SOURCE, format!("node {}", node.address())),
        Err(failure) => (StatusCode::BAD_GATEWAY, ERROR, failure.to_string()),
    };
    let mut response = response::empty(status);
    response.headers_mut().insert(header, header_text(&text));
    response
}
