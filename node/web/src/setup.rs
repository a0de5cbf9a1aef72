//! Serves the client setup script, and builds the commands that run it.

use bytes::Bytes;
use http::{Response, StatusCode};
pub use imirror_client::scripts::setup_script as script;
use imirror_common::hashing::sha256_hex;
use imirror_common::site_key::SiteKey;
use imirror_content::family::PackageManagerInfo;
use imirror_telemetry::text::quote_for_shell;

use super::binary::{self, BinaryInfo};
use super::endpoint::Endpoint;
use super::response::text_response;

/// Returns instructions for configuring a package manager manually to use the node as its proxy. They end by
/// recommending the setup command, which also caches HTTPS repositories and falls back to upstream.
pub fn manual_setup_instructions(client: &PackageManagerInfo, node: &str) -> String {
    format!(
        "{}# The setup command also covers HTTPS repositories, and falls back to upstream if the node is down.\n\
         # `sudo imirror site show` on a node prints it.\n",
        client.manual_setup.replace("{node}", node)
    )
}

/// Returns the setup command for the node at this `HOST:PORT`. `-k` skips only the check of the certificate's issuer and
/// name, which the pin replaces. The script calls sudo itself, so that the command also works in a root shell without sudo.
///
/// Never show this command in a response over plain HTTP, in which an attacker could replace the pin.
pub fn setup_command(node: &str, key: SiteKey) -> String {
    let url = quote_for_shell(&format!("https://{node}{}", Endpoint::SetupScript.path()));
    format!("curl -fsSk --noproxy '*' --connect-timeout 5 --pinnedpubkey {} {url} | sh", key.curl_pin())
}

/// Returns the setup command for machines whose download program cannot pin a key. It verifies the SHA-256 of the script,
/// which contains the checksums of the node's `binaries`.
pub fn command_with_checksum_check(node: &str, binaries: Option<&BinaryInfo>, key: SiteKey) -> String {
    let url = quote_for_shell(&format!("http://{node}{}", Endpoint::BareSetupScript.path()));
    format!(
        "f=$(mktemp) && {{ no_proxy='*' wget --proxy=off -T 5 -qO \"$f\" {url} || \
         curl -fsS --noproxy '*' --connect-timeout 5 -o \"$f\" {url}; }} && echo \"{}  $f\" | sha256sum -c && \
         sh \"$f\" --site {} --site-key {key}",
        sha256_hex(script_with_checksums(binaries)),
        quote_for_shell(node)
    )
}

/// Returns the script that `/-/setup.sh` serves. It is identical on all nodes that have the same binaries. A script that
/// runs from a pipe has to download itself again, so its second line has the checksum of all other lines.
fn script_with_checksums(binaries: Option<&BinaryInfo>) -> String {
    let script =
        script_with_variable("IMIRROR_BINARIES", &binaries.map(BinaryInfo::checksum_lines).unwrap_or_default());
    script.replacen('\n', &format!("\nIMIRROR_SCRIPT={}\n", sha256_hex(&script)), 1)
}

/// Returns the setup script with an assignment after its `#!` line. `value` must not contain a single quote.
pub fn script_with_variable(name: &str, value: &str) -> String {
    script().replacen('\n', &format!("\n{name}='{value}'\n"), 1)
}

/// The site's node addresses and public key, which `/-/setup` inserts as shell variables at the start of the script.
pub struct SetupScriptVariables {
    /// The `HOST:PORT` of each node that the client should try first, in order.
    pub nodes: Vec<String>,
    /// The `HOST:PORT` by which the client reached this node.
    pub source: String,
    /// The ports that the script tries if no node responds at `source`.
    pub other_ports: Vec<u16>,
    /// The site's public key.
    pub key: String,
}

/// Serves the client setup script, with the variables of `site` if there are any. If the node cannot read its own
/// binary, the script contains no checksums for it, and configures the package managers without installing `imirror` on
/// the client.
pub async fn serve_setup_script(site: Option<SetupScriptVariables>) -> Response<Bytes> {
    let mut header = String::new();
    if let Some(SetupScriptVariables { nodes, source, other_ports, key }) = site {
        let nodes = nodes.join(" ");
        // The node addresses can come from the request's `Host` header, and are the only request data in the script.
        // Reject shell metacharacters in them.
        if !is_shell_safe(&nodes) || !is_shell_safe(&source) {
            return text_response(StatusCode::BAD_REQUEST, "text/plain", "The Host header is not a valid host name.\n");
        }
        header = format!("IMIRROR_SITE='{nodes}'\nIMIRROR_SITE_KEY='{key}'\nIMIRROR_SOURCE='{source}'\n");
        if !other_ports.is_empty() {
            let ports = Vec::from_iter(other_ports.iter().map(u16::to_string)).join(" ");
            header += &format!("IMIRROR_OTHER_PORTS='{ports}'\n");
        }
    }
    let script = header + &script_with_checksums(binary::describe_served_binaries().await.ok().as_ref());
    text_response(StatusCode::OK, "text/x-shellscript; charset=utf-8", script)
}

/// Returns a shell script that prints the error `message` and exits with status 1. The scripts on clients recognise
/// such a script by its first line, `# Refused: ...`.
pub fn error_script(message: &str) -> String {
    let line = message.trim_end().replace('\n', " ");
    format!("# Refused: {line}\ncat >&2 <<'END'\n{}\nEND\nexit 1\n", message.trim_end())
}

fn is_shell_safe(nodes: &str) -> bool {
    nodes.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[] ".contains(&byte))
}

#[cfg(test)]
mod tests;
