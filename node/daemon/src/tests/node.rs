//! Starts a node from a configuration file, with the daemon's own components.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use imirror_base::config::{self, CommandLineOverrides, LoadedConfig, ProcessEnvironment};
use imirror_base::os::{net, tasks};
use imirror_cluster::identity::save_key_from_seed;
use imirror_protocol::token::Token;
use imirror_server::client::ClientService;
use tempfile::TempDir;
use tokio::io::{DuplexStream, duplex};
use tracing::{Instrument, Span};

use super::mirror::SOCKET_BUFFER_BYTES;
use super::scenario::{Role, Route, Scenario};
use crate::{Components, join_site};

pub(super) struct Node {
    components: Arc<Components>,
    service: Arc<ClientService>,
    span: Span,
    _root: TempDir,
}

impl Node {
    pub(super) async fn start(scenario: &Scenario, number: usize) -> Self {
        let root = temporary_directory();
        let loaded = configure(scenario, number, root.path());
        // The nodes' keys determine the coordinators and the tracker, which must be the same in every run.
        fs::create_dir_all(&loaded.config.state_dir).unwrap();
        save_key_from_seed(&loaded.config.state_dir, [number as u8; 32]).unwrap();

        let span = tracing::debug_span!("node", node = number);
        let assembling = Components::assemble(loaded, node_address(number), net::raise_open_file_limit());
        let components = assembling.instrument(span.clone()).await.unwrap();
        span.in_scope(|| join_site(&components));
        Self { service: components.client_service(), components, span, _root: root }
    }

    pub(super) fn connected_peer_count(&self) -> usize {
        self.components.site.status().members.iter().filter(|member| member.connected).count()
    }

    /// Opens a connection for the client with this number.
    pub(super) fn connect(&self, client: usize) -> DuplexStream {
        let config = &self.components.config;
        let address =
            if config.is_workstation() { Ipv4Addr::LOCALHOST } else { Ipv4Addr::new(10, 0, 1, 1 + client as u8) };
        let (near, far) = duplex(SOCKET_BUFFER_BYTES);
        let serving = self.service.clone().serve_in_memory(far, IpAddr::V4(address), config.client_listen_address());
        let _entered = self.span.enter();
        tasks::spawn("client", serving);
        near
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.components.store.close();
    }
}

pub(super) fn node_address(number: usize) -> SocketAddr {
    SocketAddr::from(([198, 51, 100, 1 + number as u8], 3142))
}

fn configure(scenario: &Scenario, number: usize, root: &Path) -> LoadedConfig {
    let role = if scenario.nodes[number] == Role::Workstation { "workstation" } else { "server" };
    let listen = node_address(number);
    let seeds: Vec<String> = (0..number).map(|peer| node_address(peer).to_string()).collect();
    let mut text = format!(
        "role = '{role}'\nlisten = '{listen}'\nlog.access = 'off'\nsite.mdns = false\nsite.seeds = {seeds:?}\n"
    );
    // The nodes would otherwise take the rounded latency of the simulated LAN for a link between zones.
    text += "site.zone = 'lan'\n";
    if matches!(scenario.route, Route::Member | Route::Name) {
        let upstreams = scenario.upstreams.map(|mirror| format!("http://{}/debian", mirror.host()));
        text += &format!("repos.example.upstreams = {upstreams:?}\n");
    }
    let file = root.join("imirror.toml");
    fs::write(&file, text).unwrap();

    let host = format!("node{number}");
    let environment = ProcessEnvironment { variables: Default::default(), is_root: true, host, root: root.into() };
    let overrides = CommandLineOverrides { file: Some(file), ..Default::default() };
    let mut loaded = config::load(&overrides, &environment).unwrap();
    loaded.config.site.token = Some(Token::from_entropy([1; 20]));
    loaded
}

/// Prefers a tmpfs with ample space, because creating and syncing hundreds of caches on a disk is slow.
fn temporary_directory() -> TempDir {
    let has_space = rustix::fs::statvfs("/dev/shm").is_ok_and(|it| it.f_bavail * it.f_frsize > 4 << 30);
    if has_space && let Ok(directory) = tempfile::tempdir_in("/dev/shm") {
        return directory;
    }
    tempfile::tempdir().unwrap()
}
