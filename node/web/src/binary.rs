//! Serves the running imirror binary, the binaries for other targets, and the install script to clients and new nodes.
//! The running version is served even if an upgrade has replaced the file on disk. Published releases use the same
//! install script.

mod compressed;
mod other_machines;
mod target;

use std::fs::File;
use std::io;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http::{Response, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::mapping::FileMapping;
use imirror_base::os::tasks;
use imirror_common::hashing::sha256_hex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OnceCell, oneshot};

use super::endpoint::Endpoint;
use super::response::text_response;
use compressed::CompressedBinaries;
use other_machines::BinaryDirectory;
pub use other_machines::binary_paths_by_architecture;
use target::own_target;

const INSTALL_SCRIPT_NAME: &str = "install";

/// The prefix of a binary's file name. The rest is the binary's [`target`].
const BINARY_NAME_PREFIX: &str = "imirror-";

/// The suffix of the file name under which a binary is served compressed.
const COMPRESSED_SUFFIX: &str = ".gz";

/// The directory in which the packages and `imirror install` put the binaries for other architectures.
pub const OTHER_ARCHITECTURES_DIR: &str = "/usr/lib/imirror";

static OTHER_ARCHITECTURE_BINARIES: LazyLock<BinaryDirectory> =
    LazyLock::new(|| BinaryDirectory::new(OTHER_ARCHITECTURES_DIR.into()));

static COMPRESSED_BINARIES: LazyLock<CompressedBinaries> = LazyLock::new(CompressedBinaries::default);

/// The details that another machine needs to download and verify a binary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BinaryInfo {
    /// The URL path at which the node serves the binary.
    pub path: String,
    /// The target for which the binary was built: its CPU architecture, followed by `_musl` if it uses musl.
    pub machine: String,
    /// The SHA-256 of the binary in hexadecimal.
    pub sha256: String,
    /// The binaries for other architectures that the node serves too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<BinaryInfo>,
}

impl BinaryInfo {
    /// Describes the binary for one target.
    pub fn new(machine: &str, sha256: &str) -> Self {
        let path = format!("{}{BINARY_NAME_PREFIX}{machine}", Endpoint::Binaries.path());
        Self { path, machine: machine.into(), sha256: sha256.into(), others: Vec::new() }
    }

    /// Returns one line for each binary, with its SHA-256 and its target. The setup and install scripts verify their
    /// download against these lines. The last line has no newline.
    pub(crate) fn checksum_lines(&self) -> String {
        self.all().map(|binary| format!("{} {}", binary.sha256, binary.machine)).collect::<Vec<_>>().join("\n")
    }

    fn all(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.others)
    }
}

/// Returns the shell script that downloads the imirror binary from `node`, which is a `HOST:PORT`, and installs it.
pub fn install_script(binaries: &BinaryInfo, node: &str) -> String {
    let base_url = format!("http://{node}{}", Endpoint::Binaries.path().trim_end_matches('/'));
    let script = include_str!("../../../deploy/install.sh");
    script.replace("@FROM@", &base_url).replace("@PROGRAMS@", &binaries.checksum_lines())
}

/// Returns the URL of the install script at the node with this `HOST:PORT`.
pub fn install_script_url(node: &str) -> String {
    format!("http://{node}{}{INSTALL_SCRIPT_NAME}", Endpoint::Binaries.path())
}

/// Serves the binary or the install script called `file_name`. `node` is the `HOST:PORT` by which the client reached
/// this node.
pub async fn serve_binary_or_install_script(file_name: &str, node: &str) -> Response<Bytes> {
    let response = match file_name {
        INSTALL_SCRIPT_NAME => describe_served_binaries().await.map(|binaries| {
            text_response(StatusCode::OK, "text/x-shellscript; charset=utf-8", install_script(&binaries, node))
        }),
        file_name => serve_binary(file_name).await,
    };
    response
        .unwrap_or_else(|fault| text_response(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", format!("{fault}\n")))
}

async fn serve_binary(file_name: &str) -> Result<Response<Bytes>, Fault> {
    let name = file_name.strip_prefix(BINARY_NAME_PREFIX).unwrap_or_default();
    let (name, is_compressed) = name.strip_suffix(COMPRESSED_SUFFIX).map_or((name, false), |name| (name, true));
    let binaries = describe_served_binaries().await?;
    let Some(binary) = binaries.all().find(|binary| binary.machine == name) else {
        let paths: Vec<&str> = binaries.all().map(|binary| &*binary.path).collect();
        let message = format!(
            "This node serves only these binaries: {}. To add another architecture, copy its binary from the release \
             to {OTHER_ARCHITECTURES_DIR}/ on the node.\n",
            paths.join(", ")
        );
        return Ok(text_response(StatusCode::NOT_FOUND, "text/plain", message));
    };
    let target = binary.machine.clone();
    let read = move || {
        if target == own_target() {
            read_running_binary()
        } else {
            OTHER_ARCHITECTURE_BINARIES.read_binary(&target)?.ok_or(io::ErrorKind::NotFound.into())
        }
    };
    if is_compressed {
        let content = COMPRESSED_BINARIES.get(binary.sha256.clone(), read).await;
        let content = content.map_err(|error| unreadable_binary_fault(&error))?;
        return Ok(text_response(StatusCode::OK, "application/gzip", content));
    }
    Ok(text_response(StatusCode::OK, "application/octet-stream", read_on_blocking_thread(read).await?))
}

/// Returns the URL paths and checksums of the running binary and of the binaries for other architectures. Each file is
/// read once to compute its SHA-256.
pub(crate) async fn describe_served_binaries() -> Result<BinaryInfo, Fault> {
    static RUNNING_BINARY_SHA256: OnceCell<String> = OnceCell::const_new();
    let sha256 = hash_once(&RUNNING_BINARY_SHA256, read_running_binary).await?;
    let mut running_binary = BinaryInfo::new(&own_target(), sha256);
    let others = read_on_blocking_thread(|| Ok(OTHER_ARCHITECTURE_BINARIES.describe_binaries())).await?;
    running_binary.others = others.into_iter().filter(|other| other.machine != running_binary.machine).collect();
    Ok(running_binary)
}

/// Returns the SHA-256 in `cell`, after computing it if necessary. The computation outlives a cancelled caller, because
/// on a busy node it can take longer than any one client waits.
async fn hash_once(cell: &'static OnceCell<String>, read: fn() -> io::Result<Bytes>) -> Result<&'static String, Fault> {
    let (sender, receiver) = oneshot::channel();
    tasks::run_to_completion("hash the binary", async move {
        let hash = || read_on_blocking_thread(move || read().map(|content| sha256_hex(&content)));
        let _ = sender.send(cell.get_or_try_init(hash).await);
    })
    .await;
    receiver.await.map_err(|_| Fault::internal("cannot compute the checksum of the imirror binary"))?
}

async fn read_on_blocking_thread<T: Send + 'static>(
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Fault> {
    let result = tasks::run_blocking("read a binary", read).await;
    result
        .map_err(|_| Fault::internal("cannot read the imirror binary"))?
        .map_err(|error| unreadable_binary_fault(&error))
}

/// Maps the running binary into memory. The mapped bytes cannot change, because the kernel forbids writes to a running
/// executable.
fn read_running_binary() -> io::Result<Bytes> {
    let file = File::open("/proc/self/exe")?;
    let len = file.metadata()?.len();
    let mapping: Arc<FileMapping> = FileMapping::new(file, len)?;
    Ok(mapping.bytes(0..len))
}

fn unreadable_binary_fault(error: &io::Error) -> Fault {
    Fault::from_disk_error("the imirror binary", error)
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn checksum_is_kept_when_the_first_request_is_cancelled() {
        static CELL: OnceCell<String> = OnceCell::const_new();
        static CANCELLED: Barrier = Barrier::new(2);
        let first = hash_once(&CELL, || {
            CANCELLED.wait();
            Ok(Bytes::from_static(b"first"))
        });
        assert!(first.now_or_never().is_none());
        CANCELLED.wait();
        assert_eq!(*hash_once(&CELL, || Ok(Bytes::new())).await.unwrap(), sha256_hex(b"first"));
    }

    #[tokio::test]
    async fn served_binary_matches_running_executable() {
        let binary_info = describe_served_binaries().await.unwrap();
        let served = serve_binary_or_install_script(binary_info.path.strip_prefix("/-/program/").unwrap(), "").await;
        assert_eq!(served.status(), StatusCode::OK);
        assert!(served.body()[..] == std::fs::read(std::env::current_exe().unwrap()).unwrap());
        assert_eq!(binary_info.sha256, sha256_hex(served.body()));
    }

    #[tokio::test]
    async fn install_script_contains_url_and_checksum() {
        let script = serve_binary_or_install_script("install", "192.0.2.1:3142").await;
        let text = String::from_utf8_lossy(script.body()).into_owned();
        let BinaryInfo { machine, sha256, .. } = describe_served_binaries().await.unwrap();
        assert!(text.contains("FROM='http://192.0.2.1:3142/-/program'") && !text.contains("@FROM@"), "{text}");
        assert!(text.contains(&format!("PROGRAMS='{sha256} {machine}")), "{text}");
    }

    #[tokio::test]
    async fn request_for_unavailable_architecture_gets_404_that_lists_the_available_binaries() {
        let other = serve_binary_or_install_script("imirror-vax", "").await;
        assert_eq!(other.status(), StatusCode::NOT_FOUND);
        assert!(String::from_utf8_lossy(other.body()).contains(&own_target()));
    }
}
