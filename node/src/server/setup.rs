//! The script that sets a client up, as the node hands it out and as `imirror client-config` runs it: a frame, and the
//! part of each package manager, which stands in the folder of its family.

use std::sync::LazyLock;

use bytes::Bytes;
use http::{Response, StatusCode};
use sha2::{Digest, Sha256};

use super::pages::text;
use crate::family::{Client, clients};

/// The script, the same from every node that runs the same binary. Its last line is the only one that does anything, and cut off anywhere it is no command.
pub fn script() -> &'static str {
    static SCRIPT: LazyLock<String> = LazyLock::new(|| {
        let frame = [
            include_str!("setup/frame.sh"),
            &programs(),
            include_str!("setup/files.sh"),
            include_str!("setup/earlier.sh"),
            include_str!("setup/path.sh"),
            include_str!("setup/services.sh"),
        ]
        .concat();
        let parts = clients().map(|client| client.script).chain([include_str!("setup/tools/tools.sh")]);
        [&*frame].into_iter().chain(parts).chain(["\n{ main \"$@\"; }\n"]).collect()
    });
    &SCRIPT
}

/// Programs that get onto clients and belong to no package manager. The first is the head of all in sh, and has functions for the script, too.
const PROGRAMS: [(&str, &str); 3] = [
    ("client.sh", include_str!("setup/client.sh")),
    ("nearest.py", include_str!("setup/tools/nearest.py")),
    ("keys.py", include_str!("setup/tools/keys.py")),
];

/// A function of the script that prints them.
fn programs() -> String {
    let all = PROGRAMS.iter().chain(clients().flat_map(|client| client.programs));
    let each =
        all.map(|(name, text)| format!("    {name}) cat <<'END_OF_PROGRAM' ;;\n{}\nEND_OF_PROGRAM\n", text.trim_end()));
    format!(
        "\n# === The programs that get onto the client, as they are\n\nprogram() {{ # NAME: its text\n  case $1 in\n{}  esac\n}}\n\neval \"$(program client.sh)\"\n",
        each.collect::<String>()
    )
}

/// Lines to copy for a package manager, with where they belong: what a proxy can do. The script does more.
pub fn by_hand(client: &Client, node: &str) -> String {
    format!(
        "{}# Better, for repositories over https too, and so that this machine goes on without the node:\n# {}\n",
        client.by_hand.replace("{node}", node),
        command(node)
    )
}

/// Returns the line to type on a client, for the node at this `HOST:PORT`.
pub fn command(node: &str) -> String {
    format!("curl -fsS --connect-timeout 5 http://{node}/-/setup | sudo sh")
}

/// The same where somebody on the network might change the script on its way: it is compared with this program's before it runs.
pub fn checked_command(node: &str) -> String {
    format!(
        "curl -fsS --connect-timeout 5 http://{node}/-/setup.sh -o setup.sh && echo '{}  setup.sh' | sha256sum -c && sudo sh setup.sh --node {node}",
        sha256()
    )
}

/// Of the script, in hexadecimal digits.
pub fn sha256() -> String {
    Sha256::digest(script()).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The script of this path; `nodes` says the `HOST:PORT` of each that the client is to ask, in order.
pub(super) fn answer(path: &str, nodes: impl FnOnce() -> Vec<String>) -> Option<Response<Bytes>> {
    let answer = match path.split('?').next()? {
        "/-/setup.sh" => Bytes::from_static(script().as_bytes()),
        "/-/setup" => {
            let nodes = nodes().join(" ");
            // Nothing else of the request gets in, and nothing that a shell would understand.
            if !is_plain(&nodes) {
                return Some(text(StatusCode::BAD_REQUEST, "text/plain", "this is no name of a host\n"));
            }
            format!("IMIRROR_SITE='{nodes}'\n{}", script()).into()
        }
        _ => return None,
    };
    Some(text(StatusCode::OK, "text/x-shellscript; charset=utf-8", answer))
}

/// A script that says why there is no other, and fails. A script on the client looks for the first line.
pub(super) fn refusal(why: &str) -> String {
    let line = why.trim_end().replace('\n', " ");
    format!("# Refused: {line}\ncat >&2 <<'END'\n{}\nEND\nexit 1\n", why.trim_end())
}

fn is_plain(nodes: &str) -> bool {
    nodes.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[] ".contains(&byte))
}

#[cfg(test)]
mod tests;
