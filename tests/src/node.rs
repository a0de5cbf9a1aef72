//! Runs the real `imirror` binary as a node with its own temporary directories.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use imirror_base::config::PROXY_VARIABLES;
use rustix::net::{AddressFamily, SocketType, sockopt};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

pub use crate::binary::imirror_binary;
use crate::cleanup::keep_until_test_ends;
use crate::http::{Connection, Response, request_on_connection};
use crate::namespace::Namespace;
use crate::netns::Host;
use crate::pseudo_random_bytes;
use crate::tls::CertificateAuthority;
use crate::wait::{DEFAULT_TIMEOUT, poll_for, poll_until};

/// How long test nodes wait for a peer to grant a lease. After the normal 50 to 200 ms, a node goes upstream itself, so
/// a test that counts upstream requests would fail on a busy machine. Benchmarks keep the normal timeouts, because
/// only debug builds read the variable.
const LEASE_TIMEOUT_MS: &str = "2000";
const LEASE_TIMEOUT_VARIABLE: &str = "TEST_LEASE_TIMEOUT_MS";

/// The file in a node's directory that replaces the machine's trust store, which would take a quarter of the node's
/// startup time to read.
const TRUST_STORE_NAME: &str = "trust-store.pem";

/// A node process. Dropping it kills the process and removes its directories.
pub struct Node {
    dir: TempDir,
    address: SocketAddr,
    process: Option<Child>,
    /// Extra environment variables for the node and its subcommands.
    environment: Vec<(&'static str, String)>,
    namespace: Option<Namespace>,
    host: Option<Host>,
    /// A wrapper command with its arguments, such as `env`, that runs the `imirror` binary.
    wrapper: Vec<String>,
    binary: PathBuf,
    /// Whether every client sees the details in the web UI and the API, whatever the configuration file contains.
    shows_details_to_all: bool,
}

impl Node {
    /// Starts a node that may connect to the addresses in `allow`. `extra_config` is appended to its configuration and
    /// must consist of TOML tables.
    pub fn start(allow: &[&str], extra_config: &str) -> Self {
        Self::start_at(reserve_loopback_port(), allow, extra_config)
    }

    pub fn start_at(address: SocketAddr, allow: &[&str], extra_config: &str) -> Self {
        let mut node = Self::new(address, allow, extra_config);
        node.run();
        node
    }

    /// Configures a node without starting it.
    pub fn new(address: SocketAddr, allow: &[&str], extra_config: &str) -> Self {
        Self::with_generated_config(address, |dirs| {
            format!(
                "name = \"lab1\"\nlisten = \"{address}\"\n{dirs}[site]\nmdns = false\n\
                 [upstream]\nallow = {allow:?}\n{extra_config}"
            )
        })
    }

    /// Configures a node on a host of a [`crate::netns::Lan`] without starting it. The node can reach the whole
    /// LAN, and its other network settings keep their defaults. `extra_config` is appended to the configuration and must consist of TOML tables.
    pub fn on_host(host: &Host, name: &str, extra_config: &str) -> Self {
        let mut node = Self::with_generated_config(SocketAddr::new(host.address(), 3142), |dirs| {
            format!("name = \"{name}\"\n{dirs}{extra_config}")
        });
        node.host = Some(host.clone());
        // The mock servers on a LAN have private addresses, and also serve tunnels and web pages.
        node.with_env_var("IMIRROR_UPSTREAM_ALLOW", "10.0.0.0/8,fc00::/7")
    }

    fn with_generated_config(address: SocketAddr, config: impl FnOnce(&str) -> String) -> Self {
        let dir = std::env::var_os("TEST_NODE_DIRECTORY").map_or_else(tempfile::tempdir, tempfile::tempdir_in).unwrap();
        let path = dir.path().display();
        let dirs = format!("state_dir = \"{path}/state\"\ncache_dir = \"{path}/cache\"\ncache_size = \"1GiB\"\n");
        std::fs::write(dir.path().join("imirror.toml"), config(&dirs)).unwrap();
        std::fs::write(dir.path().join(TRUST_STORE_NAME), CertificateAuthority::default().pem()).unwrap();
        Self {
            dir,
            address,
            process: None,
            environment: Vec::new(),
            namespace: None,
            host: None,
            wrapper: Vec::new(),
            binary: imirror_binary(),
            shows_details_to_all: true,
        }
    }

    pub fn with_env_var(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.environment.push((name, value.into()));
        self
    }

    /// Leaves `[clients] web_ui` to the configuration file, so that clients are visitors by default.
    pub fn with_visitors(mut self) -> Self {
        self.shows_details_to_all = false;
        self
    }

    /// Uses the lease timeouts of a release. The test must tolerate that two nodes download the same file.
    pub fn with_shipped_lease_timeout(self) -> Self {
        self.with_env_var(LEASE_TIMEOUT_VARIABLE, "0")
    }

    /// Runs the node and its subcommands in a private mount namespace.
    pub fn in_mount_namespace(mut self, namespace: Namespace) -> Self {
        self.namespace = Some(namespace);
        self
    }

    /// Runs the binary under a wrapper command, such as `env`.
    pub fn wrapped_in(mut self, wrapper: &[&str]) -> Self {
        self.wrapper = wrapper.iter().map(ToString::to_string).collect();
        self
    }

    /// Gives the node the file `hosts` in place of /etc/hosts.
    pub fn with_hosts_file(self, hosts: &Path) -> Self {
        let script = format!("mount --bind {} /etc/hosts; exec \"$@\"", hosts.display());
        self.wrapped_in(&["unshare", "--mount", "sh", "-ec", &script, "sh"])
    }

    /// Replaces the binary for later starts and subcommands, as an upgrade does.
    pub fn set_binary(&mut self, binary: &Path) {
        self.binary = binary.into();
    }

    pub fn namespace(&self) -> &Namespace {
        self.namespace.as_ref().expect("a namespace")
    }

    /// Starts or restarts the node's process, and waits until it responds to requests.
    pub fn run(&mut self) {
        let log = OpenOptions::new().create(true).append(true).open(self.dir.path().join("node.log")).unwrap();
        let child = self.command(&["run"]).stdout(Stdio::null()).stderr(log).spawn().expect("imirror is built");
        self.process = Some(child);
        let has_exited = |node: &mut Self| node.process.as_mut().is_some_and(|it| it.try_wait().unwrap().is_some());
        let is_listening = poll_for(DEFAULT_TIMEOUT, || match self.connect() {
            Ok(_) => Some(true),
            Err(_) => has_exited(self).then_some(false),
        });
        assert_eq!(is_listening, Some(true), "the node did not start: {}", self.log());
        // The kernel accepts connections before the node is ready, so wait for a response. Any status will do,
        // including 403.
        self.request("GET", "/-/health", &self.address(), &[]);
    }

    /// Returns a command that runs an `imirror` subcommand with this node's configuration.
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.command_with_wrapper(&[], arguments)
    }

    fn command_with_wrapper(&self, wrapper: &[&str], arguments: &[&str]) -> Command {
        let wrapper = self.wrapper.iter().map(OsString::from).chain(wrapper.iter().map(OsString::from));
        let mut command_line = wrapper.chain([self.binary.clone().into_os_string()]);
        let program = command_line.next().unwrap();
        let mut command = match (&self.namespace, &self.host) {
            (Some(namespace), Some(host)) => {
                let on_host = host.command(program);
                let mut command = namespace.command(on_host.get_program());
                command.args(on_host.get_args());
                command
            }
            (Some(namespace), None) => namespace.command(program),
            (None, Some(host)) => host.command(program),
            (None, None) => Command::new(program),
        };
        command.args(command_line);
        command.args(arguments).arg("--config").arg(self.dir.path().join("imirror.toml"));
        for name in PROXY_VARIABLES.into_iter().chain(["no_proxy", "NO_PROXY", "SSL_CERT_DIR"]) {
            command.env_remove(name);
        }
        command.env("SSL_CERT_FILE", self.dir.path().join(TRUST_STORE_NAME));
        command.env("TZ", time_zone_at_noon()).env(LEASE_TIMEOUT_VARIABLE, LEASE_TIMEOUT_MS);
        if self.shows_details_to_all {
            command.env("IMIRROR_CLIENTS_WEB_UI", "0.0.0.0/0,::/0");
        }
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Runs `imirror doctor` in an empty network namespace, because it would otherwise query the machine's name
    /// servers.
    pub fn doctor(&self) -> Output {
        self.doctor_with_arguments(&[])
    }

    pub fn doctor_with_arguments(&self, options: &[&str]) -> Output {
        self.command_with_wrapper(&["unshare", "--map-root-user", "--net"], &[&["doctor"], options].concat())
            .output()
            .unwrap()
    }

    /// Updates the node's address after its host has been given a new one.
    pub fn set_ip_address(&mut self, ip: std::net::IpAddr) {
        self.address.set_ip(ip);
    }

    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Returns the setup command that the node has printed at its start.
    pub fn setup_command(&self) -> String {
        self.wait_for_log("/-/setup");
        let log = self.log();
        log.lines().rev().find_map(|line| line.split_once("run this on it: ")).unwrap().1.to_owned()
    }

    /// Returns `text` with the placeholder `sha256//PIN` of the manual replaced by this node's pin.
    pub fn insert_pin(&self, text: &str) -> String {
        insert_pin(text, &self.setup_command())
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    /// Returns [`memory_mib`] for the node's process.
    pub fn memory_mib(&self, name: &str) -> u64 {
        memory_mib(self.pid(), name)
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("node.log")).unwrap_or_default()
    }

    /// Sends a GET request for `url` through the node.
    pub fn get(&self, url: &str) -> Response {
        self.get_with_headers(url, &[])
    }

    pub fn get_with_headers(&self, url: &str, headers: &[&str]) -> Response {
        let host = url.split('/').nth(2).unwrap();
        self.request("GET", url, host, headers)
    }

    /// Sends a request to the node from its own host.
    pub fn request(&self, method: &str, target: &str, host: &str, headers: &[&str]) -> Response {
        let stream = self.connect().expect("the node accepts connections");
        request_on_connection(Connection::from_stream(stream), method, target, host, headers)
    }

    fn connect(&self) -> std::io::Result<TcpStream> {
        match &self.host {
            Some(host) => host.connect(self.address),
            None => TcpStream::connect(self.address),
        }
    }

    /// Kills the node with SIGKILL to simulate a crash.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Stops the node with SIGTERM and asserts that it exits successfully.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            send_signal(&process, "-TERM");
            assert!(process.wait().unwrap().success(), "{}", self.log());
        }
    }

    /// Returns the parsed output of `status --json`.
    pub fn status(&self) -> serde_json::Value {
        let output = self.command(&["status", "--json"]).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }

    /// Waits until the cache holds exactly this many objects.
    #[track_caller]
    pub fn wait_for_objects(&self, objects: u64) {
        self.wait_for(|| self.status()["cache"]["objects"] == objects);
    }

    /// Waits until the node's log contains `text`.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        self.wait_for(|| self.log().contains(text));
    }

    /// Waits until `condition` returns true. Panics after 30 seconds.
    #[track_caller]
    pub fn wait_for(&self, condition: impl Fn() -> bool) {
        assert!(poll_until(DEFAULT_TIMEOUT, condition), "timed out: {}", self.log());
    }

    /// Sends a signal, such as `-TERM`, to the node without waiting for its effect.
    pub fn signal(&self, signal: &str) {
        send_signal(self.process.as_ref().unwrap(), signal);
    }

    /// Waits for the process to exit and returns its exit code.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        self.process.take().unwrap().wait().unwrap().code()
    }

    /// Returns the paths of the cached objects' content files.
    pub fn cached_object_paths(&self) -> Vec<PathBuf> {
        let mut found = Vec::new();
        let dir = self.dir.path().join("cache/objects");
        let dir = self.namespace.as_ref().map_or(dir.clone(), |namespace| namespace.path(&dir));
        for dir in std::fs::read_dir(dir).unwrap() {
            for file in std::fs::read_dir(dir.unwrap().path()).unwrap() {
                let path = file.unwrap().path();
                if path.extension().is_none() {
                    found.push(path);
                }
            }
        }
        found
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- the node's log ---\n{}", self.log());
        }
    }
}

/// Sends a signal that is named as for kill(1). That program is not installed on every machine.
pub(crate) fn send_signal(process: &Child, name: &str) {
    let signal = match name {
        "-CONT" => Signal::CONT,
        "-HUP" => Signal::HUP,
        "-INT" => Signal::INT,
        "-KILL" => Signal::KILL,
        "-STOP" => Signal::STOP,
        "-TERM" => Signal::TERM,
        _ => panic!("unknown signal: {name}"),
    };
    kill_process(Pid::from_child(process), signal).unwrap();
}

/// Returns a time zone in which it was between 12:00 and 13:00 when this process first called the function. Every node
/// runs in this zone, so that no test depends on the time of day or sees the daily statistics being reset at midnight.
fn time_zone_at_noon() -> &'static str {
    static ZONE: LazyLock<String> = LazyLock::new(|| {
        let utc_hour = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / 3600 % 24;
        // A POSIX time zone consists of a name and the number of hours by which the zone is behind UTC.
        format!("NOON{}", i64::try_from(utc_hour).unwrap() - 12)
    });
    &ZONE
}

/// Returns the CPU time of a process with 10 ms resolution (`utime` plus `stime` in `/proc/PID/stat`, see proc(5)).
pub fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    // Skip past the process name, which is in parentheses and may contain any character.
    let ticks = stat.rsplit(')').next().into_iter().flat_map(str::split_whitespace).skip(11).take(2);
    Duration::from_millis(10 * ticks.map(|ticks| ticks.parse::<u64>().expect("a number")).sum::<u64>())
}

/// Returns a wrapper command that makes a program subject to file permissions, even if the tests run as root.
pub fn without_capabilities() -> &'static [&'static str] {
    if rustix::process::getuid().is_root() { &["setpriv", "--bounding-set=-all", "--inh-caps=-all"] } else { &["env"] }
}

/// Returns the version that nodes and clients must report, with the commit that `imirror --version` prints.
pub fn built_version() -> String {
    let output = String::from_utf8(Command::new(imirror_binary()).arg("--version").output().unwrap().stdout).unwrap();
    output.trim().trim_start_matches("imirror ").trim_end_matches(')').replace(" (", "+")
}

/// The ports that tests reserve. They are below the range from which the kernel assigns ports, so no unrelated socket
/// takes the UDP port of the same number, which a node also needs.
const RESERVABLE_PORTS: Range<u16> = 20_000..32_000;

/// Reserves a loopback port until the current test ends.
///
/// A bound socket that does not listen holds the port, so connections are refused. The socket is bound without
/// `SO_REUSEADDR`, which fails if another test has reserved the port. The option is set afterwards, so that a server can
/// still bind the port (see socket(7)).
pub fn reserve_loopback_port() -> SocketAddr {
    let flags = rustix::net::SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None).unwrap();
    // Start at a random port, so that a test rarely gets the port of a node that an earlier test has just stopped.
    let first = RandomState::new().hash_one(()) as usize % RESERVABLE_PORTS.len();
    let ports = RESERVABLE_PORTS.cycle().skip(first).take(RESERVABLE_PORTS.len());
    let mut addresses =
        ports.filter(|port| !is_udp_port_in_use(*port)).map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let address = addresses.find(|address| rustix::net::bind(&socket, address).is_ok()).expect("a free port");
    sockopt::set_socket_reuseaddr(&socket, true).unwrap();
    keep_until_test_ends(socket);
    address
}

/// Reads the kernel's tables, because another test's child process could inherit a probing socket and keep the port.
fn is_udp_port_in_use(port: u16) -> bool {
    let tables = ["udp", "udp6"].map(|name| std::fs::read_to_string(format!("/proc/thread-self/net/{name}")));
    tables.iter().flatten().any(|table| table.contains(&format!(":{port:04X} ")))
}

/// Changes a byte of a file in place, as a failing disk would.
pub fn flip_byte(path: &Path, offset: u64) {
    use std::os::unix::fs::FileExt;
    let file: File = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

/// Returns the memory field `name`, such as `VmRSS`, from `/proc/PID/status`, in MiB.
pub fn memory_mib(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).expect(name);
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") >> 10
}

/// Sends a request for `url` without reading the response.
pub fn send_get_without_reading(node: &Node, url: &str) -> Connection {
    let mut connection = Connection::open(&node.address());
    let host = url.split('/').nth(2).unwrap();
    connection.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    connection
}

/// Returns `text` with the placeholder `sha256//PIN` replaced by the pin in `output`, which has a setup command.
pub fn insert_pin(text: &str, output: &str) -> String {
    text.replace("sha256//PIN", output.split(' ').find(|word| word.starts_with("sha256//")).unwrap())
}

pub fn is_healthy(node: &Node) -> bool {
    node.request("GET", "/-/health", &node.address(), &[]).body == b"ok\n"
}

pub fn run_prefetch_command(node: &Node, arguments: &[&str]) -> (i32, String) {
    let output = node.command(&[&["prefetch"], arguments].concat()).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap() + &String::from_utf8_lossy(&output.stderr),
    )
}

const PAGE_BYTES: usize = 4096;

/// Damages a file by overwriting the start of some of its 4 KiB pages that contain package names. `seed` selects the
/// pages.
pub fn corrupt_pages(path: &Path, seed: u64, pages: usize) {
    let bytes = std::fs::read(path).unwrap();
    let has_package_name = |page: &[u8]| page.windows(6).any(|text| text == b"_1.deb");
    let used: Vec<usize> =
        (0..bytes.len() / PAGE_BYTES).filter(|i| has_package_name(&bytes[i * PAGE_BYTES..][..PAGE_BYTES])).collect();
    let file = File::options().write(true).open(path).unwrap();
    for random in pseudo_random_bytes(seed, 4 * pages).chunks(4) {
        let [page, len] =
            [&random[..2], &random[2..]].map(|pair| usize::from(u16::from_le_bytes(pair.try_into().unwrap())));
        let junk = pseudo_random_bytes(seed + 1, len % PAGE_BYTES + 1);
        file.write_all_at(&junk, (used[page % used.len()] * PAGE_BYTES) as u64).unwrap();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn reserved_port_refuses_connections_but_can_be_bound() {
        let address = reserve_loopback_port();
        assert_eq!(TcpStream::connect(address).unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
        for _ in 0..2 {
            drop(TcpListener::bind(address).unwrap());
        }
        assert_ne!(reserve_loopback_port(), address);
    }
}
