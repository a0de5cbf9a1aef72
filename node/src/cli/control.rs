//! A blocking client for the running node's control socket. Each call makes one HTTP/1.1 request.

use std::fs;
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use imirror_base::config::{Config, LoadedConfig};
use imirror_telemetry::status::Status;
use imirror_web::endpoint::Endpoint;
use rustix::net::UCred;
use rustix::net::sockopt::socket_peercred;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::http_client;
use super::machine::{User, invoking_user};
use super::service::{SERVICE_AND_USER_DIR_PAIRS, SYSTEMD_UNIT_PATH};

/// The Unix socket on which the node that runs as the systemd service accepts administrative commands.
pub(super) const SERVICE_CONTROL_SOCKET: &str = "/run/imirror/control.sock";

/// The error when no node is listening on the control socket, or this user is not allowed to connect to the socket.
#[derive(Debug, thiserror::Error)]
#[error(
    "{}",
    self.message(Path::new(SERVICE_CONTROL_SOCKET).exists(), Path::new(SYSTEMD_UNIT_PATH).exists(), node_owner_if_caller_is_root())
)]
pub(super) struct NodeConnectionError {
    socket: String,
    error: io::Error,
}

impl NodeConnectionError {
    /// Explains why the control socket could not be reached, and what to do. `user` names the owner of the running node
    /// if the caller is root and the node belongs to another user.
    fn message(&self, is_service_running: bool, has_service: bool, user: Option<String>) -> String {
        let Self { socket, error } = self;
        if error.kind() == ErrorKind::PermissionDenied {
            return format!(
                "this user has no access to the control socket {socket} ({error}). Run this command as root or as \
                 the user that runs the node."
            );
        }
        if let Some(user) = user {
            return format!("the node is running as user {user}. Run this command as {user}, without sudo.");
        }
        if is_service_running && socket != SERVICE_CONTROL_SOCKET {
            return format!(
                "imirror is installed as a system service. Run this command with sudo. No node is running under \
                 your own account ({socket}: {error})."
            );
        }
        if has_service {
            return format!(
                "no node is running on this machine ({socket}: {error}). Start the service with `sudo systemctl start \
                 imirror`, or run `sudo journalctl -u imirror` to see why it stopped."
            );
        }
        format!(
            "no node is running on this machine ({socket}: {error}). Start one with `imirror run`, or select \
             another node with --config FILE or IMIRROR_SOCKET."
        )
    }
}

/// If this command runs as root while an unprivileged user runs a node on this machine, returns that user's name.
pub(super) fn node_owner_if_caller_is_root() -> Option<String> {
    if rustix::process::geteuid().is_root() { unprivileged_node_owner() } else { None }
}

/// Returns the name of an unprivileged user whose node is running on this machine, if there is one.
pub(super) fn unprivileged_node_owner() -> Option<String> {
    let sessions = fs::read_dir("/run/user").into_iter().flatten().flatten();
    let users = sessions.filter_map(|session| User::look_up(session.file_name().to_str()?));
    // Besides the logged-in users in /run/user, check the user who ran sudo or doas. That user is missing from
    // /run/user if there is no login session, as happens after `su`.
    users
        .chain(invoking_user())
        .filter(|user| user.id != 0)
        .find(|user| node_process_of_user(user).is_some())
        .map(|user| user.name)
}

/// Returns the process ID and user ID of the node that `user` started manually, taken from the peer credentials of the
/// node's control socket.
pub(super) fn node_process_of_user(user: &User) -> Option<UCred> {
    let sockets =
        [PathBuf::from(format!("/run/user/{}/imirror", user.id)), user.home.join(SERVICE_AND_USER_DIR_PAIRS[0].1)];
    let peers = sockets.into_iter().filter_map(|dir| socket_peer_credentials(&dir.join("control.sock")));
    peers.into_iter().find(|peer| peer.uid.as_raw() == user.id)
}

pub(super) fn socket_peer_credentials(socket: &Path) -> Option<UCred> {
    socket_peercred(UnixStream::connect(socket).ok()?).ok()
}

/// Sends an HTTP request without a body to the node's control socket, and returns the JSON response. There is no
/// timeout.
pub(super) fn request_without_timeout(socket: &Path, method: &str, path: &str) -> anyhow::Result<Value> {
    request_with_timeout(socket, method, path, None)
}

/// Sends an HTTP request without a body to the node's control socket, and returns the JSON response. Fails if a read or
/// a write takes longer than `timeout`.
pub(super) fn request_with_timeout(
    socket: &Path,
    method: &str,
    path: &str,
    timeout: Option<Duration>,
) -> anyhow::Result<Value> {
    let stream = connect(socket)?;
    stream.set_read_timeout(timeout).context("cannot set a timeout on the control socket")?;
    stream.set_write_timeout(timeout).context("cannot set a timeout on the control socket")?;
    let response =
        http_client::send_request(&mut BufReader::new(stream), method, path, "localhost").map_err(request_error)?;
    parse_json_response(&response)
}

/// Sends a PUT request whose body `write_body` writes to the node's control socket, and returns the JSON response.
/// There is no timeout.
pub(super) fn upload(
    socket: &Path,
    path: &str,
    write_body: impl FnOnce(&mut dyn io::Write) -> io::Result<()>,
) -> anyhow::Result<Value> {
    let response =
        http_client::send_upload(&mut BufReader::new(connect(socket)?), path, write_body).map_err(request_error)?;
    parse_json_response(&response)
}

fn connect(socket: &Path) -> Result<UnixStream, NodeConnectionError> {
    UnixStream::connect(socket).map_err(|error| NodeConnectionError { socket: socket.display().to_string(), error })
}

fn parse_json_response(response: &http_client::NodeResponse) -> anyhow::Result<Value> {
    if response.status != 200 {
        bail!("the node reported an error: {}", String::from_utf8_lossy(&response.body).trim());
    }
    serde_json::from_slice(&response.body).context("the node sent an invalid response")
}

fn request_error(error: io::Error) -> anyhow::Error {
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => anyhow!("the node sent an invalid response"),
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            anyhow!("the node is running but does not respond on its control socket")
        }
        _ => anyhow!("the node closed the connection to its control socket: {error}"),
    }
}

pub(super) fn request_node_api<T: DeserializeOwned>(socket: &Path, method: &str, path: &str) -> anyhow::Result<T> {
    parse_node_response(request_without_timeout(socket, method, path)?)
}

pub(super) fn parse_node_response<T: DeserializeOwned>(response: Value) -> anyhow::Result<T> {
    serde_json::from_value(response)
        .context("cannot parse the node's response; check that the node runs the same version as this command")
}

/// Returns the address of the running node, or a guess based on the configuration if no node is running.
pub(super) fn local_node_address(loaded: &LoadedConfig) -> String {
    let running = request_without_timeout(&loaded.config.socket, "GET", Endpoint::Status.path()).ok();
    let address = running.and_then(|status| Some(status["node"]["address"].as_str()?.to_owned()));
    address.unwrap_or_else(|| match loaded.config.listen {
        listen if listen.ip().is_unspecified() => format!("localhost:{}", listen.port()),
        listen => listen.to_string(),
    })
}

pub(super) fn running_node_status(config: &Config) -> Option<Status> {
    request_node_api(&config.socket, "GET", Endpoint::Status.path()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_error_advice_depends_on_permissions_and_service_state() {
        let text = |socket: &str, kind: ErrorKind, is_service_running, has_service| {
            NodeConnectionError { socket: socket.into(), error: kind.into() }.message(
                is_service_running,
                has_service,
                None,
            )
        };
        let denied = text(SERVICE_CONTROL_SOCKET, ErrorKind::PermissionDenied, true, true);
        assert!(denied.contains("as root") && !denied.contains("no node is running"), "{denied}");
        let another = text("/tmp/control.sock", ErrorKind::NotFound, true, true);
        assert!(another.contains("with sudo") && !another.contains("imirror run`"), "{another}");
        let stopped = text(SERVICE_CONTROL_SOCKET, ErrorKind::NotFound, false, true);
        assert!(stopped.contains("systemctl start") && !stopped.contains("imirror run"), "{stopped}");
        let none = text("/tmp/control.sock", ErrorKind::NotFound, false, false);
        assert!(none.contains("imirror run") && !none.contains("systemctl"), "{none}");
    }
}
