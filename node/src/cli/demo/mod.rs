//! Implements `imirror demo`, which compares an upgrade of several clients with and without a site of three nodes.

mod mirror;
mod nodes;
mod requests;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::select_all;
use imirror_base::config::LoadedConfig;
use imirror_base::os::tasks;
use imirror_cluster::identity;
use imirror_common::node_list::{HOST_NAME_HEADER, MACHINE_PATH};
use imirror_protocol::token::Token;
use imirror_telemetry::text::quote_for_shell;
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::http_client::NodeResponse;
use super::output::write_stdout;
use super::progress::ProgressDisplay;
use super::screen::format_bytes;
use mirror::{Mirror, MirrorFile, UPLINK_MBIT_PER_SECOND};
use nodes::{DemoNode, NODE_NAMES};
use requests::{connect, get};

const CLIENT_COUNT: usize = 6;

/// The comparison normally takes about ten seconds.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(55);

/// Runs the demo. Its nodes and files are removed on return, also after a signal.
pub(super) fn run() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let mut signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?];
        let mut interrupted = select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv())));
        let dir = tempfile::Builder::new().prefix("imirror-demo-").permissions(PermissionsExt::from_mode(0o700)).tempdir();
        let dir = dir.context("cannot create a temporary directory. Set TMPDIR to a writable directory")?;
        let token = identity::generate_site_token()?;
        let token_text = token.to_text();
        let nodes = tokio::select! {
            nodes = timeout(COMPARISON_TIMEOUT, compare(dir.path(), &token_text)) => nodes.context("the demo did not finish in time")??,
            _ = &mut interrupted => bail!("the demo was interrupted"),
        };
        if io::stdout().is_terminal() {
            write_stdout(&invitation(&nodes[0], dir.path(), &token))?;
            interrupted.await;
        }
        Ok(())
    });
    runtime.shutdown_background();
    result
}

/// Explains how to look at the running site through its `first` node.
fn invitation(first: &DemoNode, dir: &Path, token: &Token) -> String {
    let binary = std::env::current_exe().unwrap_or("imirror".into());
    let [binary, socket] =
        [binary, dir.join(NODE_NAMES[0]).with_extension("sock")].map(|it| quote_for_shell(&it.to_string_lossy()));
    format!(
        "\nAll nodes are running again. Web UI:\n{}\nIn another terminal, try `top`, `status` or `list`:\n  \
         {binary} --socket {socket} top\nPress Ctrl-C to stop the nodes and delete their files.\n",
        super::site::web_ui_link(token, &first.address.to_string())
    )
}

/// Runs one of the demo's nodes, which must not outlive a demo that is killed.
pub(super) fn run_node(config: LoadedConfig) -> anyhow::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    super::log::init_logging(None)?;
    imirror_daemon::run(config)
}

/// Runs the three upgrades, prints their results, and returns the nodes after restarting the stopped one.
async fn compare(dir: &Path, token: &str) -> anyhow::Result<Vec<DemoNode>> {
    let mirror = Mirror::start().context("cannot start the mirror on 127.0.0.1")?;
    let size: u64 = mirror.packages.iter().map(|package| package.content.len() as u64).sum();
    write_stdout(&format!(
        "{CLIENT_COUNT} clients upgrade at once. Each needs {} from a mirror behind a\n\
         {UPLINK_MBIT_PER_SECOND} Mbit/s uplink. Everything runs on this machine.\n\n1. The clients upgrade without a node.\n",
        format_bytes(size)
    ))?;
    let direct = upgrade(&mirror, &[mirror.address]).await?;

    write_stdout(&format!("\n2. They use three empty nodes ({}). Each file comes from:\n", NODE_NAMES.join(", ")))?;
    let mut nodes = Vec::new();
    nodes::start_missing_nodes(dir, mirror.address, token, &mut nodes).await?;
    let addresses: Vec<_> = nodes.iter().map(|node| node.address).collect();
    let cold = upgrade(&mirror, &addresses).await?;

    write_stdout(&format!(
        "{}\n3. Node {} stops, and the clients upgrade again:\n",
        cold.format_sources(),
        NODE_NAMES[2]
    ))?;
    nodes::stop_last_node(&mut nodes).await?;
    let warm = upgrade(&mirror, &addresses).await?;

    write_stdout(&format!("{}\n{:30}{:>8}{:>12}\n", warm.format_sources(), "", "TIME", "UPLINK"))?;
    for (title, result) in
        [("Without a node", &direct), ("With three empty nodes", &cold), ("Again, with one node stopped", &warm)]
    {
        write_stdout(&format!(
            "{title:30}{:>6.2} s{:>12}\n",
            result.time.as_secs_f64(),
            format_bytes(result.uplink_bytes)
        ))?;
    }
    ensure!(
        cold.uplink_bytes + warm.uplink_bytes < 2 * size,
        "the nodes did not share their downloads. If the temporary directory is nearly full, set TMPDIR"
    );
    write_stdout("\nEvery download was verified against the mirror's file.\n")?;
    if cfg!(debug_assertions) {
        write_stdout("This binary is not optimised. Nodes are faster with `cargo run --release -- demo`.\n")?;
    }
    nodes::start_missing_nodes(dir, mirror.address, token, &mut nodes).await?;
    let addresses: Vec<_> = nodes.iter().map(|node| node.address).collect();
    tasks::run_blocking("name the demo's clients", move || addresses.into_iter().try_for_each(identify_clients))
        .await??;
    Ok(nodes)
}

/// The measurements of one upgrade of all clients.
struct UpgradeResult {
    time: Duration,
    uplink_bytes: u64,
    /// Where each client got each package from, by package name.
    sources: BTreeMap<&'static str, [String; CLIENT_COUNT]>,
}

impl UpgradeResult {
    fn format_sources(&self) -> String {
        let headings = std::array::from_fn(|client| format!("pc{}", client + 1));
        let row = |(name, cells): (&&str, &[String; CLIENT_COUNT])| {
            format!("   {name:12}{}\n", cells.each_ref().map(|cell| format!("{cell:9}")).concat().trim_end())
        };
        std::iter::once((&"", &headings)).chain(&self.sources).map(row).collect()
    }
}

/// Lets all clients download all packages at once. The clients are spread over `servers`, and skip one that is down.
async fn upgrade(mirror: &Arc<Mirror>, servers: &[SocketAddr]) -> anyhow::Result<UpgradeResult> {
    let started = Instant::now();
    let (sender, mut finished) = mpsc::channel(CLIENT_COUNT);
    for client in 0..CLIENT_COUNT {
        let (mirror, sender, mut servers, first) =
            (mirror.clone(), sender.clone(), servers.to_vec(), client % servers.len());
        servers.rotate_left(first);
        tasks::run_blocking("demo client", move || {
            let packages = mirror.packages.iter().cycle().skip(client).take(mirror.packages.len());
            let mut files = mirror.metadata.iter().chain(packages);
            files.all(|file| {
                sender.blocking_send((client, file.name, download(client, &servers, mirror.address, file))).is_ok()
            })
        });
    }
    drop(sender);
    let mut sources: BTreeMap<_, [String; CLIENT_COUNT]> =
        mirror.packages.iter().map(|it| (it.name, Default::default())).collect();
    let mut progress = ProgressDisplay::new();
    let mut done = 0;
    let total = (CLIENT_COUNT * sources.len()) as u64;
    while let Some((client, name, source)) = finished.recv().await {
        let source = source.with_context(|| format!("pc{} cannot download {name}", client + 1))?;
        let Some(row) = sources.get_mut(name) else { continue };
        (row[client], done) = (source, done + 1);
        if io::stderr().is_terminal() {
            progress.show(done, total, &format!("   {done} of {total} packages"));
        }
    }
    progress.erase_line();
    Ok(UpgradeResult {
        time: started.elapsed(),
        uplink_bytes: std::mem::take(&mut *mirror.uplink_bytes.lock()),
        sources,
    })
}

/// Downloads and verifies a file, and returns the name of the node that supplied it, or `MIRROR`.
fn download(client: usize, servers: &[SocketAddr], mirror: SocketAddr, file: &MirrorFile) -> anyhow::Result<String> {
    let NodeResponse { status, cache_status, body } =
        get(client, servers, mirror, &format!("http://{mirror}/debian/{}", file.path))?;
    ensure!(status == 200, "status {status}: {}", String::from_utf8_lossy(&body).trim_end());
    ensure!(body == file.content, "the content differs from the mirror's file");
    // The first entry of `Cache-Status` is that of the cache nearest to the mirror (RFC 9211).
    let first = cache_status.split(',').next().and_then(|entry| entry.split_once(';'));
    let node = first.filter(|(_, how)| ["hit", "collapsed", "fwd-status=304"].iter().any(|word| how.contains(word)));
    Ok(node.map_or("MIRROR", |(name, _)| name).to_owned())
}

/// Tells `node` the host names of all clients, as the client program does.
fn identify_clients(node: SocketAddr) -> io::Result<()> {
    (0..CLIENT_COUNT).try_for_each(|client| {
        let mut stream = connect(client, node)?;
        let name = format!("pc{}", client + 1);
        write!(stream, "GET {MACHINE_PATH}?{name} HTTP/1.0\r\nHost: {node}\r\n{HOST_NAME_HEADER}: {name}\r\n\r\n")?;
        io::copy(&mut stream, &mut io::sink()).map(drop)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn download_with_wrong_content_fails() {
        let mirror = Mirror::start().unwrap();
        let servers = [mirror.address];
        let file = &mirror.metadata[0];
        assert_eq!(download(0, &servers, mirror.address, file).unwrap(), "MIRROR");
        let other = MirrorFile { name: file.name, path: file.path.clone(), content: vec![0; file.content.len()] };
        assert!(download(0, &servers, mirror.address, &other).is_err());
    }
}
