//! Serves the client setup script, and builds the commands that run it.

use bytes::Bytes;
use http::{Response, StatusCode};
pub use imirror_client::scripts::setup_script as script;
use sha2::{Digest, Sha256};

use super::pages::text_response;
use crate::family::ClientTool;

/// Returns the manual proxy settings for a package manager, followed by the setup command, which covers more cases.
pub fn manual_setup(client: &ClientTool, node: &str) -> String {
    format!(
        "{}# Better, for repositories over https too, and so that this machine goes on without the node:\n# {}\n",
        client.manual_setup.replace("{node}", node),
        command(node)
    )
}

/// Returns the setup command for the node at this `HOST:PORT`.
pub fn command(node: &str) -> String {
    format!("curl -fsS --connect-timeout 5 http://{node}/-/setup | sudo sh")
}

/// Returns a setup command for untrusted networks. It verifies the script's SHA-256 before running it.
pub fn checked_command(node: &str) -> String {
    format!(
        "curl -fsS --connect-timeout 5 http://{node}/-/setup.sh -o setup.sh && echo '{}  setup.sh' | sha256sum -c && sudo sh setup.sh --node {node}",
        sha256()
    )
}

/// Returns the SHA-256 of the setup script in hexadecimal.
pub fn sha256() -> String {
    Sha256::digest(script()).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Serves the setup script. `nodes` returns the `HOST:PORT` of each node that the client should use, in order.
pub(super) fn respond(path: &str, nodes: impl FnOnce() -> Vec<String>) -> Option<Response<Bytes>> {
    let response = match path.split('?').next()? {
        "/-/setup.sh" => Bytes::from_static(script().as_bytes()),
        "/-/setup" => {
            let nodes = nodes().join(" ");
            // The node names are the only request data in the script, and must not contain shell metacharacters.
            if !is_plain(&nodes) {
                return Some(text_response(StatusCode::BAD_REQUEST, "text/plain", "this is no name of a host\n"));
            }
            format!("IMIRROR_SITE='{nodes}'\n{}", script()).into()
        }
        _ => return None,
    };
    Some(text_response(StatusCode::OK, "text/x-shellscript; charset=utf-8", response))
}

/// Returns a script that prints `why` and fails. Client scripts match on its first line.
pub(super) fn error_script(why: &str) -> String {
    let line = why.trim_end().replace('\n', " ");
    format!("# Refused: {line}\ncat >&2 <<'END'\n{}\nEND\nexit 1\n", why.trim_end())
}

fn is_plain(nodes: &str) -> bool {
    nodes.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[] ".contains(&byte))
}

#[cfg(test)]
mod tests;
