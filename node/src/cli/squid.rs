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
use parking_lot::RwLock;

use super::session::{Probe, Session};
use super::{Output, WrongUsage};
use crate::config::{ClientAddress, Config, units};
use crate::content::Url;
use crate::os::clock::{Clock, Timestamp};
use crate::server::pages::encoded;
use crate::squid::lines::{self, Cut, Line, Reply, Splitter};
use crate::squid::rewrite::{Node, Nodes, Returned};
use crate::squid::snippet::{Kind, Match, Snippet, Wish, snippet};
use crate::squid::watch::{Act, Watch};
use crate::telemetry::Status;

/// The timeout for requests to a node. A node that takes longer is treated as down.
const PATIENCE: Duration = Duration::from_millis(500);

/// The default address of the local node. The helpers cannot look up the real one, because Squid's user can neither
/// read the node's configuration nor open its control socket.
const HERE: &str = "localhost:3142";

/// The default ports for ICP and for the central proxy, used if the configuration does not set them.
const ICP_PORT: u16 = 3130;
const FRONT_PORT: u16 = 3129;

/// The polling interval for the state of the nodes. It catches the failures that do not close a connection.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The time after startup by which a node is expected to have discovered its peers.
const SETTLE: Duration = Duration::from_secs(5);

/// The maximum size of one batched query, in bytes. A node accepts request lines of up to 64 KiB.
const BATCH_BYTES: usize = 48 * 1024;

#[derive(Debug, Args)]
pub(super) struct Configuring {
    /// How Squid uses the nodes.
    #[arg(long, value_enum, default_value = "carp")]
    kind: Kind,
    /// Which requests Squid sends to the nodes.
    #[arg(long = "match", value_enum, default_value = "forms", value_name = "WHAT")]
    by: Match,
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
    #[arg(long, value_name = "HOW", value_parser = client_address)]
    client_address: Option<ClientAddress>,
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
    pub(super) output: Output,
}

#[derive(Debug, Args)]
pub(super) struct Rewriting {
    /// Redirect clients to the node with a 302 response. Clients must be able to reach the node. A client that uses
    /// Squid as its proxy follows the redirect through Squid.
    #[arg(long)]
    redirect: bool,
    /// Use every node of the site that is up, not only those given with --node.
    #[arg(long)]
    all: bool,
    /// Send requests to this node. Repeat the option to use several nodes.
    #[arg(long, value_name = "HOST:PORT", default_value = HERE)]
    node: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct Naming {
    /// Query this node for store IDs.
    #[arg(long, value_name = "HOST:PORT", default_value = HERE)]
    node: String,
}

impl Configuring {
    /// Generates the Squid configuration, assuming that all nodes of the site are configured like this one.
    pub(super) fn snippet(&self, status: &Status, config: &Config) -> anyhow::Result<Snippet> {
        let (icp, central) = (config.icp.listen, &config.central_proxy);
        let wish = Wish {
            kind: self.kind,
            by: self.by,
            icp_port: self.icp_port.or(icp.map(|address| address.port())).unwrap_or(ICP_PORT),
            squid_icp_port: self.squid_icp_port,
            front_port: self.front_port.or(central.address.as_ref().map(|address| address.port)).unwrap_or(FRONT_PORT),
            client_address: self.client_address.unwrap_or(central.client_address),
        };
        let settled = settled(status);
        snippet(settled.as_ref().unwrap_or(status), wish).map_err(anyhow::Error::msg)
    }

    pub(super) fn watched(&self) -> Option<&Path> {
        self.watch.as_deref()
    }
}

/// Gives a node that has just started time to discover its peers, and returns its updated status. Returns `None` if no
/// wait was needed or the node stopped responding.
fn settled(status: &Status) -> Option<Status> {
    let clock = Clock::system();
    let is_new = |status: &Status| clock.now().since(status.node.started) < SETTLE && status.site.nodes.len() < 2;
    let mut last = None;
    while is_new(last.as_ref().unwrap_or(status)) {
        std::thread::sleep(PATIENCE);
        let asked = Session::open(&status.node.address, PATIENCE).and_then(|mut node| node.get("/-/api/status"));
        last = Some(serde_json::from_value(asked.ok()?).ok()?);
    }
    last
}

fn client_address(text: &str) -> Result<ClientAddress, &'static str> {
    units::client_address(text).ok_or("expected proxy-protocol or x-forwarded-for")
}

/// Keeps the Squid configuration in `file` up to date until the process is stopped.
///
/// # Errors
/// Fails if `--every` is invalid or the file cannot be written.
pub(super) fn keep(file: &Path, wanted: &Configuring, config: &Config) -> anyhow::Result<()> {
    let every = units::duration(&wanted.every).ok_or_else(|| {
        WrongUsage(format!("--every {}: expected a duration such as \"60s\" or \"5m\"", wanted.every))
    })?;
    let clock = Clock::system();
    let mut watch = Watch::new(every, fs::read_to_string(file).ok());
    let mut said = String::new();
    loop {
        let made = super::ask::<Status>(&config.socket, "GET", "/-/api/status");
        let made = made.and_then(|status| wanted.snippet(&status, config));
        let trouble = made.as_ref().err().map(|error| format!("{error:#}; {} was left unchanged", file.display()));
        say_once(&mut said, trouble.unwrap_or_default());
        match watch.looked(clock.now(), made.ok().map(|snippet| snippet.text)) {
            Act::Nothing => {}
            Act::Write(text) => {
                replace(file, &text)?;
                watch.wrote(text);
                watch.reconfigured(clock.now(), reconfigured(&wanted.reconfigure));
            }
            Act::Reconfigure => watch.reconfigured(clock.now(), reconfigured(&wanted.reconfigure)),
        }
        std::thread::sleep((every / 4).clamp(Duration::from_millis(50), LOOK_EVERY));
    }
}

fn say_once(said: &mut String, words: String) {
    if *said != words && !words.is_empty() {
        tell(&words);
    }
    *said = words;
}

fn tell(words: &str) {
    let _ = writeln!(io::stderr(), "imirror: {words}");
}

/// Replaces a file atomically, so that Squid never reads a partial configuration.
fn replace(file: &Path, text: &str) -> anyhow::Result<()> {
    let mut new = file.as_os_str().to_owned();
    new.push(".new");
    let written = || {
        let mut out = fs::File::create(&new)?;
        out.write_all(text.as_bytes())?;
        out.sync_all()?;
        fs::rename(&new, file)
    };
    written().with_context(|| format!("cannot write {}", file.display()))
}

/// Runs the command that reconfigures Squid, and returns whether it succeeded.
fn reconfigured(command: &str) -> bool {
    let ran = Command::new("sh").args(["-c", command]).status();
    let trouble = match ran {
        Ok(status) if status.success() => return true,
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    tell(&format!("`{command}` failed ({trouble}); it will be retried"));
    false
}

/// Runs as Squid's `url_rewrite_program` until Squid closes standard input.
pub(super) fn rewrite(wanted: &Rewriting) -> anyhow::Result<()> {
    let live = Live::default();
    let looked = live.clone();
    let returned = wanted.redirect.then(Returned::default);
    // Poll the nodes once before serving, so that the first response already uses those that are up.
    let mut look = Look::new(wanted);
    look.once(&live);
    std::thread::spawn(move || {
        loop {
            look.again(&looked);
        }
    });
    serve(|asked, out| {
        let nodes = live.nodes();
        for line in asked {
            let asked = line.borrowed();
            let url = asked.and_then(|asked| nodes.rewritten(&asked));
            // Check every request, even one that is not rewritten, because any of them can reveal a redirected client
            // that came back through Squid.
            let leaves = asked.zip(returned.as_ref()).is_some_and(|(asked, known)| !known.includes(&asked, &nodes));
            let reply = match &url {
                Some(url) if leaves => Reply::Redirect(url),
                Some(url) => Reply::Rewrite(url),
                None => Reply::Unchanged,
            };
            lines::write(out, line.channel(), reply);
        }
    })
}

/// The nodes that are currently known to be up, shared with the thread that monitors them.
#[derive(Clone, Default)]
struct Live(Arc<RwLock<Known>>);

#[derive(Default)]
struct Known {
    nodes: Arc<Nodes>,
    /// The connections to the nodes that supplied the list.
    by: Vec<Probe>,
}

impl Live {
    /// Returns the nodes that are up. The list is empty if any monitored connection has closed, so that Squid is not
    /// sent to a stopped node before the monitoring thread has noticed.
    fn nodes(&self) -> Arc<Nodes> {
        let known = self.0.read();
        if known.by.iter().all(Probe::is_open) { known.nodes.clone() } else { Arc::default() }
    }

    fn are(&self, nodes: Vec<Node>, by: Vec<Probe>) {
        let known = Known { nodes: Arc::new(Nodes::new(nodes)), by };
        *self.0.write() = known;
    }
}

/// Monitors which nodes are up.
struct Look {
    all: bool,
    /// The nodes to query, each with its connection. A connection closes as soon as its node exits.
    asked: Vec<(String, Option<Session>)>,
}

impl Look {
    fn new(wanted: &Rewriting) -> Self {
        Self { all: wanted.all, asked: wanted.node.iter().map(|node| (node.clone(), None)).collect() }
    }

    fn once(&mut self, live: &Live) {
        let mut living = BTreeMap::new();
        for (node, session) in &mut self.asked {
            let opened = session.take().map_or_else(|| Session::open(node, PATIENCE), Ok);
            let status = opened.and_then(|mut open| {
                let status: Status = serde_json::from_value(open.get("/-/api/status")?)?;
                *session = Some(open);
                Ok(status)
            });
            if let Ok(status) = status {
                living.extend(chosen(&status, node, self.all).map(|node| (node.id.clone(), node)));
            }
        }
        let by = self.asked.iter().filter_map(|(_, session)| session.as_ref()?.probe().ok()).collect();
        live.are(living.into_values().collect(), by);
    }

    fn again(&mut self, live: &Live) {
        let wait = LOOK_EVERY / u32::try_from(self.asked.len()).unwrap_or(1).max(1);
        for (_, session) in &mut self.asked {
            match session {
                Some(open) => {
                    if open.lives(wait) {
                        continue;
                    }
                    *session = None;
                    // Treat all nodes as down until the remaining ones have been queried again.
                    live.are(Vec::new(), Vec::new());
                }
                None => std::thread::sleep(wait),
            }
        }
        self.once(live);
    }
}

/// Selects nodes from the status of the node at `at`: only that node, or with `all` every node that is up.
fn chosen<'s>(status: &'s Status, at: &'s str, all: bool) -> impl Iterator<Item = Node> + 's {
    let living = status.site.nodes.iter().filter(|node| node.state == "alive" && !node.address.is_empty());
    let is_own = |id: &str| id == status.node.id;
    let wanted = living.filter(move |node| all || is_own(&node.id));
    // Clients cannot use a loopback address, so in that case use the address that the node reports for itself.
    let is_here = at.starts_with("localhost:") || at.parse().is_ok_and(|at: SocketAddr| at.ip().is_loopback());
    wanted.map(move |node| {
        let address = if is_own(&node.id) && !is_here { at } else { &node.address };
        Node { id: node.id.clone(), address: address.to_owned() }
    })
}

/// Runs as Squid's `store_id_program` until Squid closes standard input.
pub(super) fn store_id(wanted: Naming) -> anyhow::Result<()> {
    let mut names = Names { node: wanted.node, session: None, silent_until: None, clock: Clock::system() };
    serve(|asked, out| {
        // A URL that is too long for the node to accept cannot be a package URL.
        let fits = |line: &Line<'_>| line.url.len() <= Url::LEN_MAX;
        let urls: Vec<&str> =
            asked.iter().map(|line| line.borrowed().filter(fits).map_or("", |line| line.url)).collect();
        let ids = names.of(&urls);
        for (line, id) in asked.iter().zip(&ids) {
            let reply = id.as_deref().map_or(Reply::Unchanged, Reply::StoreId);
            lines::write(out, line.channel(), reply);
        }
    })
}

/// Queries the node for the store IDs of URLs. After a failure, queries pause briefly and URLs are left unchanged.
struct Names {
    node: String,
    session: Option<Session>,
    silent_until: Option<Timestamp>,
    clock: Clock,
}

impl Names {
    fn of(&mut self, urls: &[&str]) -> Vec<Option<String>> {
        let mut ids = Vec::with_capacity(urls.len());
        let mut query = String::new();
        let mut asked = 0;
        for url in urls {
            let url = encoded(url);
            if asked > 0 && query.len() + url.len() >= BATCH_BYTES {
                ids.extend(self.ask(&std::mem::take(&mut query), std::mem::take(&mut asked)));
            }
            query.push(if asked == 0 { '?' } else { '&' });
            query.push_str(&url);
            asked += 1;
        }
        ids.extend(self.ask(&query, asked));
        ids
    }

    fn ask(&mut self, query: &str, count: usize) -> Vec<Option<String>> {
        let nothing = || vec![None; count];
        if count == 0 || self.silent_until.is_some_and(|then| self.clock.now() < then) {
            return nothing();
        }
        let path = format!("/-/api/store-ids{query}");
        // The saved connection may have closed since its last use, so retry once on a new connection.
        let again = self.session.take().and_then(|mut session| Some((session.get(&path).ok()?, session)));
        let asked = match again {
            Some(answered) => Ok(answered),
            None => Session::open(&self.node, PATIENCE).and_then(|mut it| Ok((it.get(&path)?, it))),
        };
        let ids = asked.ok().and_then(|(answer, session)| {
            let ids: Vec<Option<String>> = serde_json::from_value(answer).ok()?;
            self.session = Some(session);
            (ids.len() == count).then_some(ids)
        });
        self.silent_until = ids.is_none().then(|| self.clock.now() + LOOK_EVERY);
        ids.unwrap_or_else(nothing)
    }
}

/// A request line from Squid, without its newline.
struct Asked {
    line: Vec<u8>,
    whole: bool,
}

impl Asked {
    fn borrowed(&self) -> Option<Line<'_>> {
        Line::read(&self.line).filter(|_| self.whole)
    }

    fn channel(&self) -> Option<&str> {
        lines::channel(&self.line)
    }
}

/// Writes one response line for each line on standard input, until end of file. Lines that arrive together are handled
/// as one batch.
fn serve(mut answer: impl FnMut(&[Asked], &mut Vec<u8>)) -> anyhow::Result<()> {
    let (mut input, mut output) = (io::stdin().lock(), io::stdout().lock());
    let (mut buffer, mut splitter) = (vec![0; 64 * 1024], Splitter::default());
    loop {
        let read = match input.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error.into()),
        };
        let mut asked = Vec::new();
        splitter.push(&buffer[..read], |cut| {
            let (line, whole) = match cut {
                Cut::Whole(line) => (line, true),
                Cut::TooLong(line) => (line, false),
            };
            asked.push(Asked { line: line.to_vec(), whole });
        });
        if !asked.is_empty() {
            let mut out = Vec::new();
            answer(&asked, &mut out);
            output.write_all(&out)?;
            output.flush()?;
        }
    }
}
