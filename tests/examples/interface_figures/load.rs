//! A fast mirror, and the clients that request its files.

use std::ops::Range;
use std::process::{Command, Stdio};

use imirror_tests::nginx::Nginx;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::{pseudo_random_bytes, run_command};
use tempfile::{NamedTempFile, TempDir};

use crate::measure::Unit;

const SECONDS_OF_HITS: u32 = 3;
const LINE_BYTES: usize = 1024;

/// This mirror has no package index, so a node would revalidate each hit unless packages count as immutable. The access
/// log is off, as it is for nginx.
pub(crate) const NODE_SETTINGS: &str = "[freshness]\npackage = \"immutable\"\n[log]\naccess = \"off\"\n";

/// Packages of one size, of which the mirror has any number.
#[derive(Clone, Copy)]
pub(crate) struct Packages {
    pub(crate) directory: &'static str,
    pub(crate) bytes: usize,
    pub(crate) label: &'static str,
    pub(crate) unit: Unit,
}

pub(crate) const TINY: Packages = Packages { directory: "tiny", bytes: 2 << 10, label: "2 KiB", unit: Unit::Files };
pub(crate) const SMALL: Packages = Packages { directory: "small", bytes: 20 << 10, label: "20 KiB", unit: Unit::Files };
pub(crate) const LARGE: Packages =
    Packages { directory: "large", bytes: 256 << 20, label: "256 MiB", unit: Unit::Bytes };

impl Packages {
    pub(crate) fn amount(self, files: f64) -> f64 {
        if matches!(self.unit, Unit::Bytes) { files * self.bytes as f64 } else { files }
    }
}

pub(crate) struct Mirror {
    pub(crate) server: Nginx,
    _files: TempDir,
}

impl Mirror {
    pub(crate) fn start() -> Self {
        let files = TempDir::new().unwrap();
        std::fs::write(files.path().join("large"), pseudo_random_bytes(1, LARGE.bytes)).unwrap();
        // A node stores equal files only once, so each small one begins with its path.
        let generated = [TINY, SMALL].map(|Packages { directory, bytes, .. }| {
            format!("if ($uri ~ ^/{directory}/) {{ return 200 $uri{}; }}", "$line".repeat(bytes / LINE_BYTES))
        });
        let location = format!(
            "set $line {}; {} root {}; rewrite ^ /large break;",
            "x".repeat(LINE_BYTES),
            generated.concat(),
            files.path().display()
        );
        Self { server: Nginx::start_origin(&location), _files: files }
    }

    pub(crate) fn address(&self) -> String {
        self.server.address().to_string()
    }
}

/// Starts a node with room for every part of the benchmark.
pub(crate) fn start_node(node: Node) -> Node {
    let mut node = node.with_env_var("IMIRROR_CACHE_SIZE", "16GiB");
    node.run();
    node
}

pub(crate) fn start_single_node(more_settings: &str) -> Node {
    start_node(Node::new(reserve_loopback_port(), &["127.0.0.1"], &format!("{NODE_SETTINGS}{more_settings}")))
}

/// The base URL and proxy with which a client requests the mirror's files.
#[derive(Clone)]
pub(crate) struct Route {
    /// The URL to which a file's path is appended.
    pub(crate) base: String,
    pub(crate) proxy: Option<String>,
    pub(crate) is_tunnel: bool,
}

impl Route {
    pub(crate) fn to(base: String) -> Self {
        Self { base, proxy: None, is_tunnel: false }
    }

    pub(crate) fn through_proxy(proxy: &str, mirror: &Mirror) -> Self {
        Self { proxy: Some(proxy.into()), ..Self::to(format!("http://{}", mirror.address())) }
    }

    /// Downloads the packages with these `numbers` with curl, and returns their amount.
    pub(crate) fn download(&self, packages: Packages, numbers: Range<usize>, connections: usize) -> f64 {
        let mut curl = Command::new("curl");
        curl.args(["-fksS", "--http1.1", "--fail-early", "--no-progress-meter", "--noproxy", "", "--parallel"]);
        curl.args(["--parallel-immediate", "--parallel-max", &connections.to_string()]);
        curl.args(["--proxy", self.proxy.as_deref().unwrap_or("")]).args(self.is_tunnel.then_some("--proxytunnel"));
        curl.arg(format!(
            "{}/{}/p[{}-{}]-1-1.x86_64.rpm",
            self.base,
            packages.directory,
            numbers.start,
            numbers.end - 1
        ));
        assert!(curl.stdout(Stdio::null()).status().expect("curl is installed").success(), "{curl:?}");
        packages.amount(numbers.len() as f64)
    }

    /// Lets wrk request the first `count` packages again and again, and returns the amount that it has received.
    pub(crate) fn repeat_requests(&self, packages: Packages, count: usize, connections: usize) -> f64 {
        let (scheme, rest) = self.base.split_once("://").unwrap();
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (server, target) = self.proxy.as_deref().map_or((host, path), |proxy| (proxy, &self.base));
        let directory = packages.directory;
        let script = NamedTempFile::new().unwrap();
        let text = format!(
            r#"local requests, sent = {{}}, 0
            function init()
              for n = 0, {count} - 1 do
                requests[n] = wrk.format("GET", "{target}/{directory}/p" .. n .. "-1-1.x86_64.rpm", {{Host = "{host}"}})
              end
            end
            function request() sent = sent + 1; return requests[sent % {count}] end
            function done(summary) print(summary.bytes .. " " .. summary.errors.status) end"#
        );
        std::fs::write(script.path(), text).unwrap();

        let mut wrk = Command::new("wrk");
        wrk.args(["-t1", &format!("-c{connections}"), &format!("-d{SECONDS_OF_HITS}"), "-s"]).arg(script.path());
        let output = run_command(wrk.arg(format!("{scheme}://{server}")));
        let (bytes, errors) = output.lines().last().and_then(|line| line.split_once(' ')).expect("the script's output");
        assert_eq!(errors, "0", "{output}");
        // Files are counted by their bytes, so that unfinished downloads count in part.
        packages.amount(bytes.parse::<f64>().unwrap() / packages.bytes as f64)
    }
}
