//! Serves the running binary and its install script, so that another machine can become a node. The running version is
//! served even if an upgrade has replaced the file on disk. Releases use the same install script.

use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::OnceCell;

use super::pages::text_response;
use crate::fault::Fault;
use crate::os::mapping::Mapping;
use crate::os::tasks;

const DIR: &str = "/-/program/";
const SCRIPT: &str = "install";

/// The details that another machine needs to download and verify the binary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BinaryInfo {
    /// The URL path at which the node serves the binary.
    pub path: String,
    /// The CPU architecture, as printed by `uname -m`.
    pub machine: String,
    pub sha256: String,
}

/// Returns the script that installs the binary from the node at this `HOST:PORT`.
pub fn script(BinaryInfo { machine, sha256, .. }: &BinaryInfo, node: &str) -> String {
    let from = format!("http://{node}{}", DIR.trim_end_matches('/'));
    let script = include_str!("../../../deploy/install.sh");
    script.replace("@FROM@", &from).replace("@PROGRAMS@", &format!("{sha256} {machine}"))
}

/// Returns the URL of the script at the node with this `HOST:PORT`.
pub fn script_url(node: &str) -> String {
    format!("http://{node}{DIR}{SCRIPT}")
}

/// Serves the binary or the install script. `node` is the `HOST:PORT` by which the client reached this node.
pub(super) async fn respond(path: &str, node: &str) -> Option<Response<Bytes>> {
    let file_name = path.strip_prefix(DIR)?;
    if file_name == SCRIPT {
        return Some(match describe().await {
            Ok(program) => text_response(StatusCode::OK, "text/x-shellscript; charset=utf-8", script(&program, node)),
            Err(fault) => text_response(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", format!("{fault}\n")),
        });
    }
    let machine = machine();
    if file_name != name(&machine) {
        let there = format!(
            "this node runs on {machine} and serves the binary only for that architecture: {DIR}{}\n",
            name(&machine)
        );
        return Some(text_response(StatusCode::NOT_FOUND, "text/plain", there));
    }
    Some(match running() {
        Ok(program) => text_response(StatusCode::OK, "application/octet-stream", program.bytes(0..program.len())),
        Err(error) => {
            text_response(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", format!("{}\n", unreadable(&error)))
        }
    })
}

/// Describes the running binary. The first call reads the whole file to compute its SHA-256.
pub(super) async fn describe() -> Result<BinaryInfo, Fault> {
    static DIGEST: OnceCell<String> = OnceCell::const_new();
    let digest = || async {
        let read = tasks::run_blocking("digest of the program", || {
            running().map(|program| Sha256::digest(program.bytes(0..program.len())))
        });
        let digest = read.await.map_err(|_| Fault::internal("cannot read the imirror binary"))?;
        let digest = digest.map_err(|error| unreadable(&error))?;
        Ok::<_, Fault>(digest.iter().map(|byte| format!("{byte:02x}")).collect())
    };
    let sha256 = DIGEST.get_or_try_init(digest).await?.clone();
    let machine = machine();
    Ok(BinaryInfo { path: format!("{DIR}{}", name(&machine)), machine, sha256 })
}

/// Maps the running binary. The mapping is stable because the kernel forbids writes to a running executable.
fn running() -> io::Result<Arc<Mapping>> {
    let file = File::open("/proc/self/exe")?;
    let len = file.metadata()?.len();
    Mapping::new(file, len)
}

fn unreadable(error: &io::Error) -> Fault {
    Fault::disk("the imirror binary", error)
}

fn name(machine: &str) -> String {
    format!("imirror-{machine}")
}

fn machine() -> String {
    rustix::system::uname().machine().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn served_binary_matches_running_executable() {
        let program = describe().await.unwrap();
        let served = respond(&program.path, "").await.unwrap();
        assert_eq!(served.status(), StatusCode::OK);
        assert!(served.body()[..] == std::fs::read(std::env::current_exe().unwrap()).unwrap());
        assert_eq!(program.sha256, format!("{:x}", Sha256::digest(served.body())));
    }

    #[tokio::test]
    async fn install_script_contains_url_and_checksum() {
        let script = respond("/-/program/install", "192.0.2.1:3142").await.unwrap();
        let text = String::from_utf8_lossy(script.body()).into_owned();
        let BinaryInfo { machine, sha256, .. } = describe().await.unwrap();
        assert!(text.contains("FROM='http://192.0.2.1:3142/-/program'") && !text.contains("@FROM@"), "{text}");
        assert!(text.contains(&format!("PROGRAMS='{sha256} {machine}'")), "{text}");
    }

    #[tokio::test]
    async fn other_architecture_gets_404_naming_available_binary() {
        let other = respond("/-/program/imirror-vax", "").await.unwrap();
        assert_eq!(other.status(), StatusCode::NOT_FOUND);
        assert!(String::from_utf8_lossy(other.body()).contains(&machine()));
        assert!(respond("/-/programs", "").await.is_none());
    }
}
