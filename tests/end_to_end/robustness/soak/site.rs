//! The nodes, each on a host of its own and with its cache on a small file system.

use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use imirror_tests::namespace::Namespace;
use imirror_tests::netns::{Host, Lan};
use imirror_tests::node::{Node, flip_byte};
use imirror_tests::site::SITE_TOKEN;
use imirror_tests::wait::{poll_until, wait_until};

use super::random::Random;
use super::repository::Upstream;
use super::resources::{Usage, deleted_open_files};

pub(super) struct Machine {
    role: &'static str,
    pub(super) zone: &'static str,
    cache_mib: u64,
}

/// While the only server of the annex is down, the workstations there share their downloads among themselves. The listed
/// packages take about 17 MiB, so the small caches evict them all the time. All caches start full of old versions.
pub(super) const MACHINES: [Machine; 7] = [
    Machine { role: "server", zone: "main", cache_mib: 8 },
    Machine { role: "workstation", zone: "annex", cache_mib: 24 },
    Machine { role: "server", zone: "main", cache_mib: 24 },
    Machine { role: "server", zone: "main", cache_mib: 24 },
    Machine { role: "workstation", zone: "main", cache_mib: 8 },
    Machine { role: "server", zone: "annex", cache_mib: 24 },
    Machine { role: "workstation", zone: "annex", cache_mib: 24 },
];

/// This many of the first nodes keep running after their upgrade, so that a leak adds up in them.
pub(super) const NEVER_KILLED_NODES: usize = 2;

/// The address at which each machine's clients reach its node.
pub(super) const NODE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 3142);

/// How long a node may take to release what it no longer needs. It keeps an unread download for half a minute.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(75);

/// How long the nodes may keep spare threads after the last request.
const BACKGROUND_WORK_TIMEOUT: Duration = Duration::from_secs(150);

/// An idle node has at most this many threads in addition to one for each core.
const IDLE_THREADS_MAX: usize = 10;

pub(super) struct Site {
    pub(super) nodes: Vec<Node>,
    pub(super) lan: Lan,
}

impl Site {
    /// Starts the mirrors, and runs `binary` with a full cache on each of `machines`.
    pub(super) fn start(machines: &[Machine], binary: &Path, random: &mut Random) -> (Self, Upstream) {
        let lan = Lan::new(machines.len());
        let upstream = Upstream::start(lan.internet_host(), random);
        let start = |(index, machine): (usize, &Machine)| {
            let node = Node::on_host(lan.host(index), &format!("node{index}"), "")
                .with_shipped_lease_timeout()
                .with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN)
                .with_env_var("IMIRROR_SITE_ZONE", machine.zone)
                .with_env_var("IMIRROR_ROLE", machine.role)
                .with_env_var("IMIRROR_CACHE_SIZE", format!("{}MiB", machine.cache_mib))
                .with_env_var("IMIRROR_MEMORY_SIZE", "4MiB");
            let namespace = Namespace::new();
            namespace.mount_tmpfs(&node.dir().join("cache"), "size=64m");
            let mut node = node.in_mount_namespace(namespace);
            node.set_ip_address(NODE_ADDRESS.ip());
            node.set_binary(binary);
            node.run();
            node
        };
        let site = Self { nodes: machines.iter().enumerate().map(start).collect(), lan };
        site.settle();
        for (node, machine) in site.nodes.iter().zip(machines) {
            for url in upstream.add_old_versions(machine.cache_mib) {
                assert_eq!(node.get(&url).status, 200);
            }
        }
        site.wait_for_newest_metadata(&upstream);
        (site, upstream)
    }

    pub(super) fn hosts(&self) -> &[Host] {
        self.lan.hosts()
    }

    /// Waits until every node sees all servers, and purges the files that are still being downloaded.
    ///
    /// A download can outlast its clients by half a minute, and can contain bytes from a faulty mirror. The purge keeps
    /// the next round from joining it. An idle workstation does not look for other workstations.
    pub(super) fn settle(&self) {
        for (index, node) in self.nodes.iter().enumerate() {
            let status = || -> serde_json::Value {
                serde_json::from_slice(&node.request("GET", "/-/api/status", &node.address(), &[]).body).unwrap()
            };
            node.wait_for(|| {
                let members = status()["site"]["nodes"].take();
                let alive = || members.as_array().unwrap().iter().filter(|member| member["state"] == "alive");
                let mut servers = (0..self.nodes.len()).filter(|node| MACHINES[*node].role == "server");
                servers.all(|server| alive().any(|member| member["name"] == format!("node{server}")))
            });
            for download in status()["flights"].as_array().unwrap() {
                self.purge(index, &[download["url"].as_str().unwrap()]);
            }
        }
    }

    pub(super) fn serves_newest_metadata(&self, upstream: &Upstream) -> bool {
        let newest = upstream.newest_generation();
        let mut files = upstream.mirrors.iter().flat_map(|mirror| [(mirror, &newest.release), (mirror, &newest.index)]);
        files.all(|(mirror, file)| {
            let get = |node: &Node| node.get_with_headers(&mirror.url(&file.path), &["Cache-Control: max-age=0"]);
            self.nodes.iter().all(|node| get(node).body == *file.page.body)
        })
    }

    pub(super) fn wait_for_newest_metadata(&self, upstream: &Upstream) {
        wait_until(|| self.serves_newest_metadata(upstream));
    }

    fn usage(&self, node: usize) -> Usage {
        Usage::measure(self.nodes[node].pid(), &self.cache_directory(node), MACHINES[node].cache_mib)
    }

    pub(super) fn highest_usage(&self) -> Usage {
        (0..self.nodes.len()).map(|node| self.usage(node)).fold(Usage::default(), Usage::max)
    }

    /// Waits until the nodes' thread pools have shrunk. The allocator keeps about 2 MiB for each thread, and that memory
    /// would hide a leak.
    pub(super) fn wait_for_spare_threads_to_exit(&self) {
        let limit = IDLE_THREADS_MAX + std::thread::available_parallelism().unwrap().get();
        let threads = |node: &Node| std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap().count();
        let are_idle = poll_until(BACKGROUND_WORK_TIMEOUT, || self.nodes.iter().all(|node| threads(node) <= limit));
        let counts: Vec<_> = self.nodes.iter().map(threads).collect();
        assert!(are_idle, "an idle node keeps more than {limit} threads: {counts:?}");
    }

    /// Gives the idle nodes time to return to `level`, and describes the leaks that remain.
    pub(super) fn wait_for_leaks_to_end(&self, level: Usage) -> Vec<String> {
        let leaks_of =
            |node| self.usage(node).leaks_since(level).into_iter().map(move |it| format!("node{node}: {it}"));
        let mut leaks = Vec::new();
        let _ = poll_until(RELEASE_TIMEOUT, || {
            leaks = (0..self.nodes.len()).flat_map(leaks_of).collect();
            leaks.is_empty()
        });
        // A leak can be too rare to reproduce, so its report must identify the file.
        leaks.extend(self.nodes.iter().flat_map(|node| deleted_open_files(node.pid())));
        leaks
    }

    /// Returns the log lines that report a panic or a stack overflow.
    pub(super) fn panics(&self) -> Vec<String> {
        let logs: String = self.nodes.iter().map(Node::log).collect();
        let is_panic = |line: &&str| line.contains("panicked") || line.contains("fatal runtime error");
        logs.lines().filter(is_panic).map(String::from).collect()
    }

    pub(super) fn kill_and_flip_bits(&mut self, node: usize) {
        self.nodes[node].kill();
        for object in self.nodes[node].cached_object_paths().iter().step_by(2) {
            // A kill can leave an empty file behind. The position differs from the one that a mirror damages.
            if let len @ 1.. = object.metadata().unwrap().len() {
                flip_byte(object, len * 2 / 5);
            }
        }
    }

    fn cache_directory(&self, node: usize) -> PathBuf {
        self.nodes[node].namespace().path(&self.nodes[node].dir().join("cache"))
    }

    pub(super) fn fill_disk(&self, node: usize) {
        let mut filler = File::create(self.cache_directory(node).join("filler")).unwrap();
        let error = std::iter::repeat_with(|| filler.write_all(&[0; 1 << 16])).find_map(Result::err).unwrap();
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    }

    pub(super) fn free_disk(&self, node: usize) {
        std::fs::remove_file(self.cache_directory(node).join("filler")).unwrap();
    }

    pub(super) fn purge(&self, node: usize, arguments: &[&str]) {
        // The exit status is not checked: the package may not be cached, and a peer may be down.
        self.nodes[node].command(&["purge"]).args(arguments).output().unwrap();
    }

    /// Drops all packets between the nodes that `is_separated` selects and the other nodes.
    pub(super) fn partition(&self, is_separated: impl Fn(usize) -> bool) {
        let (separated, others): (Vec<_>, Vec<_>) = (0..self.nodes.len()).partition(|node| is_separated(*node));
        self.lan.partition(&separated, &others);
    }
}
