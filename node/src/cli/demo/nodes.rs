//! Starts and stops the demo's nodes, which are ordinary nodes in child processes.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use imirror_base::os::tasks;
use imirror_telemetry::status::Status;
use imirror_web::endpoint::Endpoint;
use rustix::process::{Pid, Signal, kill_process};

pub(super) const NODE_NAMES: [&str; 3] = ["alpha", "beta", "gamma"];

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A node that is killed when this value is dropped.
pub(super) struct DemoNode {
    pub(super) address: SocketAddr,
    process: Child,
    log: PathBuf,
}

/// Starts the nodes that are not running, with their files under `dir`, and waits until they have formed a site.
pub(super) async fn start_missing_nodes(
    dir: &Path,
    mirror: SocketAddr,
    token: &str,
    nodes: &mut Vec<DemoNode>,
) -> anyhow::Result<()> {
    for name in NODE_NAMES.into_iter().skip(nodes.len()) {
        let address = free_address()?;
        let log = dir.join(format!("{name}.log"));
        let seeds: Vec<String> = nodes.iter().map(|node| node.address.to_string()).collect();
        // The user's configuration and proxy must not apply. The socket's path is relative, because its length is limited.
        let process = Command::new(std::env::current_exe()?)
            .args(["demo", "--node", "--config", "/dev/null", "--socket", &format!("./{name}.sock")])
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| name == "LD_LIBRARY_PATH" || name == "TZ"))
            .envs([
                ("IMIRROR_STATE_DIR", dir.join(name).join("state")),
                ("IMIRROR_CACHE_DIR", dir.join(name).join("cache")),
            ])
            .envs([("IMIRROR_NAME", name), ("IMIRROR_LISTEN", &address.to_string()), ("IMIRROR_CACHE_SIZE", "256MiB")])
            .envs([("IMIRROR_SITE_TOKEN", token), ("IMIRROR_SITE_SEEDS", &seeds.join(","))])
            .envs([("IMIRROR_SITE_MDNS", "false"), ("IMIRROR_SITE_ZONE", "demo")])
            .env("IMIRROR_UPSTREAM_ALLOW", mirror.to_string())
            .current_dir(dir)
            // Ctrl-C must reach only the demo, which then stops the nodes.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn()
            .context("cannot start a node")?;
        nodes.push(DemoNode { address, process, log });
        wait_until_connected(nodes).await?;
    }
    Ok(())
}

/// Stops the last node as systemd would, and waits until the others have noticed.
pub(super) async fn stop_last_node(nodes: &mut Vec<DemoNode>) -> anyhow::Result<()> {
    let Some(mut node) = nodes.pop() else { return Ok(()) };
    kill_process(Pid::from_child(&node.process), Signal::TERM)?;
    // Dropping the node would kill it before it has saved its hits.
    while node.process.try_wait()?.is_none() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    wait_until_connected(nodes).await
}

/// Waits until each of `nodes` reports exactly that many running nodes.
async fn wait_until_connected(nodes: &mut [DemoNode]) -> anyhow::Result<()> {
    let expected = Some(nodes.len());
    loop {
        let mut is_connected = true;
        for node in &mut *nodes {
            if let Some(status) = node.process.try_wait()? {
                bail!("a node has failed ({status}):\n{}", fs::read_to_string(&node.log)?.trim_end());
            }
            let address = node.address;
            is_connected &=
                tasks::run_blocking("query a demo node", move || running_node_count(address)).await? == expected;
        }
        if is_connected {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn running_node_count(node: SocketAddr) -> Option<usize> {
    let response = super::requests::get(0, &[node], node, Endpoint::Status.path()).ok()?;
    Some(serde_json::from_slice::<Status>(&response.body).ok()?.site.running_node_count())
}

/// Returns a loopback address whose port is free for both TCP and UDP.
fn free_address() -> anyhow::Result<SocketAddr> {
    let attempt = |_| {
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).ok()?.local_addr().ok()?;
        UdpSocket::bind(address).ok().map(|_| address)
    };
    (0..20).find_map(attempt).context("no port on 127.0.0.1 is free for both TCP and UDP")
}

impl Drop for DemoNode {
    fn drop(&mut self) {
        // This fails only if the node has already exited.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}
