//! The Unix control socket. It serves the same endpoints as `/-/` over TCP, and also accepts administrative commands.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use http::Request;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::UnixListener;
use tokio::sync::watch;

use super::Components;
use crate::os::{net, tasks};
use crate::server::pages::{self, Audience};

pub(super) fn bind_control_socket(path: &Path) -> anyhow::Result<UnixListener> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).with_context(|| {
            format!("cannot create {}. Choose another path with --socket or IMIRROR_SOCKET", dir.display())
        })?;
    }
    // Another node can be using this socket even if it has different state and cache directories.
    anyhow::ensure!(
        std::os::unix::net::UnixStream::connect(path).is_err(),
        "another imirror is using the control socket {}. Choose another path with --socket or IMIRROR_SOCKET",
        path.display()
    );
    let _ = std::fs::remove_file(path);
    net::listen_unix(path).with_context(|| {
        format!(
            "cannot create the control socket {}. Choose another path with --socket or IMIRROR_SOCKET",
            path.display()
        )
    })
}

pub(super) async fn serve(listener: UnixListener, components: Arc<Components>, mut stopping: watch::Receiver<bool>) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stopping.wait_for(|stop| *stop) => return,
        };
        let Ok((stream, _)) = accepted else { continue };
        let (components, mut stopping) = (components.clone(), stopping.clone());
        tasks::spawn("control connection", async move {
            let service = service_fn(move |request: Request<Incoming>| {
                let components = components.clone();
                async move {
                    let path = request.uri().path_and_query().map_or("/", |p| p.as_str());
                    let response = pages::respond(&*components, request.method(), path, Audience::Operator).await;
                    Ok::<_, std::convert::Infallible>(response.map(Full::new))
                }
            });
            let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            let mut connection = std::pin::pin!(connection);
            tokio::select! {
                _ = connection.as_mut() => return,
                _ = stopping.wait_for(|stop| *stop) => {}
            }
            // Close the connection on shutdown. That is how a client that waits here learns that the node has stopped.
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        });
    }
}
