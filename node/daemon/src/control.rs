//! The Unix sockets for the command line. There are two, and both serve the HTTP API that clients reach under `/-/` on
//! the node's TCP port. The control socket also accepts administrative commands, and the public socket lets every local
//! user run the read-only subcommands.

use std::fs::Permissions;
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use http::{Method, Request};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use imirror_base::os::{net, tasks};
use imirror_telemetry::redaction::RedactSecrets;
use imirror_web::api::{self, RequestSender};
use imirror_web::endpoint::Endpoint;
use imirror_web::response::json_response;
use tokio::net::UnixListener;
use tokio::sync::{Semaphore, watch};

use super::Components;

/// The maximum number of connections to the control socket, and separately to the public socket. The limit keeps local
/// users from using up the node's file descriptors.
const CONNECTIONS_PER_SOCKET_MAX: usize = 128;

/// Which of the two Unix sockets a listener is.
#[derive(Debug, Clone, Copy)]
pub(super) enum SocketKind {
    Control,
    Public,
}

pub(super) fn bind_control_socket(path: &Path) -> anyhow::Result<UnixListener> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).with_context(|| {
            format!("cannot create {}. Choose another path with --socket or IMIRROR_SOCKET", dir.display())
        })?;
    }
    // The lock on the state directory does not protect the control socket: a node with different directories can be
    // configured with the same socket path.
    anyhow::ensure!(
        std::os::unix::net::UnixStream::connect(path).is_err(),
        "another imirror is using the control socket {}. Choose another path with --socket or IMIRROR_SOCKET",
        path.display()
    );
    remove_socket(path);
    net::listen_unix(path).with_context(|| {
        format!(
            "cannot create the control socket {}. Choose another path with --socket or IMIRROR_SOCKET",
            path.display()
        )
    })
}

/// Deletes the socket at `path`. Any other kind of file is not the node's, and remains.
pub(super) fn remove_socket(path: &Path) {
    if std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
        let _ = std::fs::remove_file(path);
    }
}

/// Creates the public socket, on which every local user can run read-only subcommands. No socket is created if
/// `[clients] allow` denies this machine access to the web UI, which shows the same data. The node works without the
/// public socket, so a failure is only logged.
pub(super) fn bind_public_socket(components: &Components) -> Option<UnixListener> {
    let path = &components.config.public_socket;
    let clients = &components.config.clients;
    if !clients.permits(Ipv4Addr::LOCALHOST.into()) && !clients.permits(components.own_address()) {
        return None;
    }
    let bind = || {
        let listener = bind_control_socket(path)?;
        std::fs::set_permissions(path, Permissions::from_mode(0o666))?;
        anyhow::Ok(listener)
    };
    bind()
        .inspect_err(|error| {
            tracing::warn!(
                "cannot open the public socket, so `imirror status` and other \
        read-only subcommands will need root: {error:#}"
            )
        })
        .ok()
}

pub(super) async fn serve(
    listener: UnixListener,
    kind: SocketKind,
    components: Arc<Components>,
    mut stopping: watch::Receiver<bool>,
) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_PER_SOCKET_MAX));
    loop {
        let accept = async { (slots.clone().acquire_owned().await, listener.accept().await) };
        let (slot, accepted) = tokio::select! {
            accepted = accept => accepted,
            _ = stopping.wait_for(|stop| *stop) => return,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                net::back_off_after_accept_error("a Unix socket", &error).await;
                continue;
            }
        };
        let components = components.clone();
        let mut stopping = stopping.clone();
        tasks::spawn("control connection", async move {
            let _slot = slot;
            let service = service_fn(move |request: Request<Incoming>| {
                let components = components.clone();
                async move {
                    let path = request.uri().path_and_query().map_or("/", |p| p.as_str());
                    // This is the only request with a body, which the rest of the API does not see.
                    if matches!(kind, SocketKind::Control)
                        && request.method() == Method::PUT
                        && path == Endpoint::Import.path()
                    {
                        let result = components.import.import_request_body(request.into_body()).await;
                        return Ok(json_response(&result.hidden()).map(Full::new));
                    }
                    let sender = match kind {
                        SocketKind::Control => RequestSender::Operator(&*components),
                        SocketKind::Public => RequestSender::LocalUser,
                    };
                    let response = api::serve_page_or_api(&*components, request.method(), path, sender).await;
                    Ok::<_, std::convert::Infallible>(response.map(Full::new))
                }
            });
            let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            let mut connection = std::pin::pin!(connection);
            tokio::select! {
                _ = connection.as_mut() => return,
                _ = stopping.wait_for(|stop| *stop) => {}
            }
            // Close the connection on shutdown, so that a program that keeps it open notices that the node has stopped.
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        });
    }
}
