//! The Squid subcommands, which generate and update Squid's configuration and act as its helper programs. If no node is
//! available, the helpers leave requests unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use imirror_base::config::{ClientAddressForwarding, Config, units};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_content::Url;
use imirror_daemon::squid::lines::{self, HelperResponse, LineSplitter, ParsedHelperRequest, SplitLine};
use imirror_daemon::squid::rewrite::{ProxiedClients, RewriteTarget, RewriteTargets};
use imirror_daemon::squid::snippet::{NodeRoleInSquid, RequestMatchMode, Snippet, SnippetOptions, generate_snippet};
use imirror_daemon::squid::watch::{SnippetUpdateAction, SquidReloadScheduler};
use imirror_telemetry::Status;
use imirror_telemetry::status::SiteMembers;
use imirror_web::endpoint::{Endpoint, MEMBERS_QUERY};
use imirror_web::queries::percent_encode;
use parking_lot::RwLock;

use super::control;
use super::output::OutputFormat;
use super::session::{ConnectionLivenessProbe, NodeConnection};
use super::usage::UsageError;

/// The timeout for requests to a node. A node that takes longer is treated as down.
const NODE_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The default address of the local node. The Squid helper programs cannot look up the configured address, because
/// Squid's user can neither read the node's configuration nor open its control socket.
const DEFAULT_NODE_ADDRESS: &str = "localhost:3142";

/// The port on which nodes are assumed to receive ICP queries if neither a flag nor the configuration sets one.
const DEFAULT_ICP_PORT: u16 = 3130;
/// The Squid port to which nodes forward requests when they run in front of Squid (`--kind front`), unless a flag or
/// the configuration sets another port.
const DEFAULT_CENTRAL_PROXY_PORT: u16 = 3129;

/// The interval at which the Squid subcommands poll the nodes' status. A node that exits is noticed at once because its
/// connection closes, but a node that hangs or becomes unreachable is detected only by polling.
const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time after startup by which a node is expected to have discovered its peers.
const PEER_DISCOVERY_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The maximum size, in bytes, of one HTTP request that asks a node for the Squid store IDs of several URLs. A node
/// accepts request lines of up to 64 KiB.
const STORE_ID_QUERY_BYTES_MAX: usize = 48 * 1024;

#[derive(Debug, Args)]
pub(super) struct SquidConfigArgs {
    /// How Squid uses the nodes.
    #[arg(long, value_enum, default_value = "carp")]
    kind: NodeRoleInSquid,
    /// Which requests Squid sends to the nodes.
    #[arg(long = "match", value_enum, default_value = "forms", value_name = "WHAT")]
    by: RequestMatchMode,
    /// The ICP port of the nodes (default: the port in this node's `[icp] listen`, or 3130).
    #[arg(long, value_name = "PORT")]
    icp_port: Option<u16>,
    /// The port from which Squid sends ICP queries.
    #[arg(long, value_name = "PORT", default_value_t = 3130)]
    squid_icp_port: u16,
    /// The Squid port that the nodes connect to (default: the port in this node's `[central_proxy] address`, or 3129).
    #[arg(long, value_name = "PORT")]
    front_port: Option<u16>,
    /// How nodes pass client addresses to Squid: proxy-protocol or x-forwarded-for (default: this node's setting).
    #[arg(long, value_name = "HOW", value_parser = parse_client_address_flag)]
    client_address: Option<ClientAddressForwarding>,
    /// Keep running, and update this file whenever the list of nodes changes.
    #[arg(long, value_name = "FILE")]
    watch: Option<PathBuf>,
    /// Run this command after the file has changed.
    #[arg(long, value_name = "COMMAND", default_value = "squid -k reconfigure", requires = "watch")]
    reconfigure: String,
    /// Wait until the list of nodes has been stable for this long before reconfiguring Squid.
    #[arg(long, value_name = "DURATION", default_value = "60s", requires = "watch")]
    every: String,
    #[command(flatten)]
    pub(super) output: OutputFormat,
}

#[derive(Debug, Args)]
pub(super) struct SquidRewriteArgs {
    /// Redirect clients to the node with a 302 response. Clients must be able to reach the node. A client that uses
    /// Squid as its proxy follows the redirect through Squid.
    #[arg(long)]
    redirect: bool,
    /// Use every node of the site that is up, not only those given with --node.
    #[arg(long)]
    all: bool,
    /// Send requests to this node. Repeat the option to use several nodes.
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_NODE_ADDRESS)]
    node: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct SquidStoreIdArgs {
    /// Query this node for store IDs.
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_NODE_ADDRESS)]
    node: String,
}

impl SquidConfigArgs {
    /// Generates the Squid configuration, assuming that all nodes of the site are configured like this one.
    pub(super) fn generate_squid_config(&self, status: &Status, config: &Config) -> anyhow::Result<Snippet> {
        let icp = config.icp.listen;
        let central = &config.central_proxy;
        let options = SnippetOptions {
            kind: self.kind,
            match_mode: self.by,
            icp_port: self.icp_port.or(icp.map(|address| address.port())).unwrap_or(DEFAULT_ICP_PORT),
            squid_icp_port: self.squid_icp_port,
            front_port: self
                .front_port
                .or(central.address.as_ref().map(|address| address.port))
                .unwrap_or(DEFAULT_CENTRAL_PROXY_PORT),
            client_address: self.client_address.unwrap_or(central.client_address),
        };
        let updated_status = wait_for_peer_discovery(status);
        generate_snippet(updated_status.as_ref().unwrap_or(status), options).map_err(anyhow::Error::msg)
    }

    /// Returns the IDs of the options that have no effect with this `--kind` and `--watch`.
    pub(super) fn unused_options(&self) -> Vec<&'static str> {
        let mut unused = match self.kind {
            NodeRoleInSquid::Front => vec!["by", "icp_port", "squid_icp_port"],
            NodeRoleInSquid::Carp => vec!["front_port", "client_address", "icp_port", "squid_icp_port"],
            _ => vec!["front_port", "client_address"],
        };
        unused.extend(self.watch.is_some().then_some("json"));
        unused
    }

    pub(super) fn file_to_keep_updated(&self) -> Option<&Path> {
        self.watch.as_deref()
    }
}

/// Gives a node that has just started time to discover its peers, and returns its updated status. Returns `None` if no
/// wait was needed or the node stopped responding.
fn wait_for_peer_discovery(status: &Status) -> Option<Status> {
    let clock = Clock::system();
    let is_new = |status: &Status| {
        clock.now().since(status.node.started) < PEER_DISCOVERY_GRACE_PERIOD && status.site.nodes.len() < 2
    };
    let mut last = None;
    // Count the attempts too, because a clock that has been set back makes the node look new indefinitely.
    for _ in 0..PEER_DISCOVERY_GRACE_PERIOD.as_millis() / NODE_REQUEST_TIMEOUT.as_millis() {
        if !is_new(last.as_ref().unwrap_or(status)) {
            break;
        }
        std::thread::sleep(NODE_REQUEST_TIMEOUT);
        let response = NodeConnection::open(&status.node.address, NODE_REQUEST_TIMEOUT)
            .and_then(|mut node| node.get(Endpoint::Status.path()));
        last = Some(serde_json::from_value(response.ok()?).ok()?);
    }
    last
}

fn parse_client_address_flag(text: &str) -> Result<ClientAddressForwarding, &'static str> {
    units::parse_client_address_forwarding(text).ok_or("expected proxy-protocol or x-forwarded-for")
}

/// Keeps the Squid configuration in `file` up to date until the process is stopped.
///
/// # Errors
/// Fails if `--every` is invalid or the file cannot be written.
pub(super) fn keep_squid_config_updated(file: &Path, args: &SquidConfigArgs, config: &Config) -> anyhow::Result<()> {
    let interval = units::parse_duration(&args.every)
        .ok_or_else(|| UsageError(format!("--every {}: expected a duration such as \"60s\" or \"5m\"", args.every)))?;
    let clock = Clock::system();
    let mut scheduler = SquidReloadScheduler::new(interval, fs::read_to_string(file).ok());
    let mut last_logged = String::new();
    loop {
        let generated = control::request_node_api::<Status>(&config.socket, "GET", Endpoint::Status.path());
        let generated = generated.and_then(|status| args.generate_squid_config(&status, config));
        let problem = generated.as_ref().err().map(|error| format!("{error:#}; {} was left unchanged", file.display()));
        log_if_changed(&mut last_logged, problem.unwrap_or_default());
        match scheduler.next_action(clock.now(), generated.ok().map(|snippet| snippet.text)) {
            SnippetUpdateAction::Nothing => {}
            SnippetUpdateAction::Write(text) => {
                write_config_file(file, &text)?;
                scheduler.record_snippet_written(text);
                scheduler.record_reconfigure_attempt(clock.now(), reconfigure_squid(&args.reconfigure));
            }
            SnippetUpdateAction::Reconfigure => {
                scheduler.record_reconfigure_attempt(clock.now(), reconfigure_squid(&args.reconfigure))
            }
        }
        std::thread::sleep((interval / 4).clamp(Duration::from_millis(50), NODE_POLL_INTERVAL));
    }
}

fn log_if_changed(last_logged: &mut String, message: String) {
    if *last_logged != message && !message.is_empty() {
        log_to_stderr(&message);
    }
    *last_logged = message;
}

fn log_to_stderr(message: &str) {
    let _ = writeln!(io::stderr(), "imirror: {message}");
}

/// Replaces a file atomically, so that Squid never reads a partial configuration.
fn write_config_file(file: &Path, text: &str) -> anyhow::Result<()> {
    replace_file(file, text.as_bytes(), FileMode::Default, Durability::Synced)
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Runs the command that reconfigures Squid, and returns whether it succeeded.
fn reconfigure_squid(command: &str) -> bool {
    let exit_status = Command::new("sh").args(["-c", command]).status();
    let problem = match exit_status {
        Ok(status) if status.success() => return true,
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    log_to_stderr(&format!("`{command}` failed ({problem}); it will be retried"));
    false
}

/// Runs as Squid's `url_rewrite_program` until Squid closes standard input.
pub(super) fn run_rewrite_helper(args: &SquidRewriteArgs) -> anyhow::Result<()> {
    let live = LiveNodes::default();
    let monitored_nodes = live.clone();
    let proxied_clients = args.redirect.then(ProxiedClients::default);
    // Poll the nodes once before serving Squid, so that the first URL can already be rewritten to a running node.
    let mut monitor = NodeMonitor::new(args);
    monitor.poll_nodes(&live);
    std::thread::spawn(move || {
        loop {
            monitor.wait_and_poll_nodes(&monitored_nodes);
        }
    });
    serve_helper_requests(|requests, out| {
        let nodes = live.nodes();
        for line in requests {
            let request = line.parse_line();
            let url = request.and_then(|request| nodes.rewrite_url(&request));
            // Do not redirect a client that uses Squid as its proxy, because the redirected request would pass through
            // Squid again. Rewrite its URLs instead. Such a client is recognised when it requests a node's URL through
            // Squid, so check even the requests whose URL stays unchanged.
            let can_redirect = request
                .zip(proxied_clients.as_ref())
                .is_some_and(|(request, clients)| !clients.detect_proxied_client(&request, &nodes));
            let response = match &url {
                Some(url) if can_redirect => HelperResponse::Redirect(url),
                Some(url) => HelperResponse::Rewrite(url),
                None => HelperResponse::Unchanged,
            };
            lines::write_response(out, line.channel_id(), response);
        }
    })
}

/// The nodes that are currently known to be up. The monitoring thread writes this list, and the thread that responds to
/// Squid reads it.
#[derive(Clone, Default)]
struct LiveNodes(Arc<RwLock<LiveNodesState>>);

#[derive(Default)]
struct LiveNodesState {
    nodes: Arc<RewriteTargets>,
    /// Handles to the connections over which the list in `nodes` was obtained. If one of these connections closes, a
    /// node has stopped and the list is out of date.
    probes: Vec<ConnectionLivenessProbe>,
}

impl LiveNodes {
    /// Returns the nodes that are up. If the connection to any monitored node has closed, the list is empty until the
    /// monitoring thread has polled again. This keeps Squid from being sent to a node that has just stopped.
    fn nodes(&self) -> Arc<RewriteTargets> {
        let state = self.0.read();
        if state.probes.iter().all(ConnectionLivenessProbe::is_open) { state.nodes.clone() } else { Arc::default() }
    }

    fn replace_nodes(&self, nodes: Vec<RewriteTarget>, probes: Vec<ConnectionLivenessProbe>) {
        let state = LiveNodesState { nodes: Arc::new(RewriteTargets::new(nodes)), probes };
        *self.0.write() = state;
    }
}

/// Polls the status of the nodes given with `--node`, to find out which nodes are up.
struct NodeMonitor {
    all: bool,
    /// The nodes to query, each with its connection. A connection closes as soon as its node exits.
    nodes: Vec<(String, Option<NodeConnection>)>,
}

impl NodeMonitor {
    fn new(args: &SquidRewriteArgs) -> Self {
        Self { all: args.all, nodes: args.node.iter().map(|node| (node.clone(), None)).collect() }
    }

    fn poll_nodes(&mut self, live: &LiveNodes) {
        let mut running_nodes = BTreeMap::new();
        for (node, connection) in &mut self.nodes {
            let opened = connection.take().map_or_else(|| NodeConnection::open(node, NODE_REQUEST_TIMEOUT), Ok);
            let status = opened.and_then(|mut open| {
                let status: SiteMembers =
                    serde_json::from_value(open.get(&Endpoint::Status.with_query(MEMBERS_QUERY))?)?;
                *connection = Some(open);
                Ok(status)
            });
            if let Ok(status) = status {
                running_nodes
                    .extend(select_rewrite_targets(&status, node, self.all).map(|node| (node.id.clone(), node)));
            }
        }
        let probes =
            self.nodes.iter().filter_map(|(_, connection)| connection.as_ref()?.liveness_probe().ok()).collect();
        live.replace_nodes(running_nodes.into_values().collect(), probes);
    }

    fn wait_and_poll_nodes(&mut self, live: &LiveNodes) {
        let wait = NODE_POLL_INTERVAL / u32::try_from(self.nodes.len()).unwrap_or(1).max(1);
        for (_, connection) in &mut self.nodes {
            match connection {
                Some(open) => {
                    if open.stays_connected_for(wait) {
                        continue;
                    }
                    *connection = None;
                    // A node's connection has closed, so the list of running nodes is out of date. Clear the list until
                    // the next poll, so that no URL is rewritten to a stopped node.
                    live.replace_nodes(Vec::new(), Vec::new());
                }
                None => std::thread::sleep(wait),
            }
        }
        self.poll_nodes(live);
    }
}

/// Returns the nodes to which URLs can be rewritten. `status` is the response of the node at `queried_address`. If
/// `all` is set, the result has every running node of that node's site, and otherwise only that node itself.
fn select_rewrite_targets<'s>(
    status: &'s SiteMembers,
    queried_address: &'s str,
    all: bool,
) -> impl Iterator<Item = RewriteTarget> + 's {
    let running_nodes = status.site.nodes.iter().filter(|node| node.state == "alive" && !node.address.is_empty());
    let is_own = |id: &str| id == status.node.id;
    let selected = running_nodes.filter(move |node| all || is_own(&node.id));
    // If the node was queried at a loopback address, which clients cannot reach, rewrite URLs to the address
    // that the node reports in its status instead.
    let is_loopback = queried_address.starts_with("localhost:")
        || queried_address.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback());
    selected.map(move |node| {
        let address = if is_own(&node.id) && !is_loopback { queried_address } else { &node.address };
        RewriteTarget { id: node.id.clone(), address: address.to_owned() }
    })
}

/// Runs as Squid's `store_id_program` until Squid closes standard input.
pub(super) fn run_store_id_helper(args: SquidStoreIdArgs) -> anyhow::Result<()> {
    let mut client = StoreIdClient { node: args.node, connection: None, retry_after: None, clock: Clock::system() };
    serve_helper_requests(|requests, out| {
        // A URL that is too long for the node to accept cannot be a package URL.
        let fits = |line: &ParsedHelperRequest<'_>| line.url.len() <= Url::LEN_MAX;
        let urls: Vec<&str> =
            requests.iter().map(|line| line.parse_line().filter(fits).map_or("", |line| line.url)).collect();
        let ids = client.store_ids(&urls);
        for (line, id) in requests.iter().zip(&ids) {
            let response = id.as_deref().map_or(HelperResponse::Unchanged, HelperResponse::StoreId);
            lines::write_response(out, line.channel_id(), response);
        }
    })
}

/// Queries the node for the Squid store IDs of URLs. After a failed query, the node is not queried for
/// `NODE_POLL_INTERVAL`, and URLs get no store ID during that time.
struct StoreIdClient {
    node: String,
    connection: Option<NodeConnection>,
    retry_after: Option<Timestamp>,
    clock: Clock,
}

impl StoreIdClient {
    fn store_ids(&mut self, urls: &[&str]) -> Vec<Option<String>> {
        let mut ids = Vec::with_capacity(urls.len());
        let mut query = String::new();
        let mut batch_len = 0;
        for url in urls {
            let url = percent_encode(url);
            if batch_len > 0 && query.len() + url.len() >= STORE_ID_QUERY_BYTES_MAX {
                ids.extend(self.query_store_id_batch(&std::mem::take(&mut query), std::mem::take(&mut batch_len)));
            }
            query.push(if batch_len == 0 { '?' } else { '&' });
            query.push_str(&url);
            batch_len += 1;
        }
        ids.extend(self.query_store_id_batch(&query, batch_len));
        ids
    }

    fn query_store_id_batch(&mut self, query: &str, count: usize) -> Vec<Option<String>> {
        let nothing = || vec![None; count];
        if count == 0 || self.retry_after.is_some_and(|then| self.clock.now() < then) {
            return nothing();
        }
        let path = format!("{}{query}", Endpoint::StoreIds.path());
        // The saved connection may have closed since its last use, so retry once on a new connection.
        let reused = self.connection.take().and_then(|mut connection| Some((connection.get(&path).ok()?, connection)));
        let result = match reused {
            Some(success) => Ok(success),
            None => NodeConnection::open(&self.node, NODE_REQUEST_TIMEOUT).and_then(|mut it| Ok((it.get(&path)?, it))),
        };
        let ids = result.ok().and_then(|(response, connection)| {
            let ids: Vec<Option<String>> = serde_json::from_value(response).ok()?;
            self.connection = Some(connection);
            (ids.len() == count).then_some(ids)
        });
        self.retry_after = ids.is_none().then(|| self.clock.now() + NODE_POLL_INTERVAL);
        ids.unwrap_or_else(nothing)
    }
}

/// A request line from Squid, without its newline.
struct HelperRequest {
    line: Vec<u8>,
    is_complete: bool,
}

impl HelperRequest {
    fn parse_line(&self) -> Option<ParsedHelperRequest<'_>> {
        if !self.is_complete {
            return None;
        }
        ParsedHelperRequest::parse(&self.line)
    }

    fn channel_id(&self) -> Option<&str> {
        lines::channel_id(&self.line)
    }
}

/// Writes one response line for each line on standard input, until end of file. Lines that arrive together are handled
/// as one batch.
fn serve_helper_requests(mut respond: impl FnMut(&[HelperRequest], &mut Vec<u8>)) -> anyhow::Result<()> {
    let mut input = io::stdin().lock();
    let mut output = io::stdout().lock();
    let mut buffer = vec![0; 64 * 1024];
    let mut splitter = LineSplitter::default();
    loop {
        let read = match input.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error.into()),
        };
        let mut requests = Vec::new();
        splitter.push(&buffer[..read], |split_line| {
            let (line, is_complete) = match split_line {
                SplitLine::Whole(line) => (line, true),
                SplitLine::TooLong(line) => (line, false),
            };
            requests.push(HelperRequest { line: line.to_vec(), is_complete });
        });
        if !requests.is_empty() {
            let mut out = Vec::new();
            respond(&requests, &mut out);
            output.write_all(&out)?;
            output.flush()?;
        }
    }
}
