//! Runs a real Squid in a temporary directory, without affecting any Squid that is installed on the machine.

use std::fs::Permissions;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::http::{Connection, Response, request_on_connection};
use crate::node::{Node, cpu_time, imirror_binary, reserve_loopback_port};
use crate::wait::{DEFAULT_TIMEOUT, poll_for, poll_until};

/// Debian installs Squid here, which is not in every user's `PATH`.
const SQUID_BINARY: &str = "/usr/sbin/squid";

/// A Squid process. Dropping it kills the process and removes its directory.
pub struct Squid {
    dir: TempDir,
    address: String,
    process: Option<Child>,
}

impl Squid {
    /// Starts a Squid that allows all requests with these credentials, which must not need escaping.
    pub fn start(user: &str, password: &str) -> Self {
        Self::start_with_login(user, password, "")
    }

    /// Like [`Self::start`], but `lines` comes before the rule that requires the credentials.
    pub fn start_with_login(user: &str, password: &str, lines: &str) -> Self {
        let mut squid = Self::new();
        let helper = squid.dir().join("passwords");
        let script = format!(
            "#!/bin/sh\nwhile read -r who; do\n[ \"$who\" = '{user} {password}' ] && echo OK || echo ERR\ndone\n"
        );
        std::fs::write(&helper, script).unwrap();
        std::fs::set_permissions(&helper, Permissions::from_mode(0o755)).unwrap();
        squid.configure(&format!(
            "cache deny all\nauth_param basic program {}\nauth_param basic children 2 startup=1\n\
             auth_param basic realm lab\nacl known proxy_auth REQUIRED\n{lines}\nhttp_access allow known\n",
            helper.display()
        ));
        squid.run();
        squid
    }

    /// Starts a Squid that allows all requests from localhost and has `lines` in its configuration.
    pub fn start_with_config(lines: &str) -> Self {
        let mut squid = Self::new();
        squid.configure(&format!("{lines}\nhttp_access allow localhost\n"));
        squid.run();
        squid
    }

    /// Creates the directory and reserves the port for a Squid, without configuring or starting it.
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        // Squid switches to another user when root starts it, so the directory must be world-writable.
        std::fs::set_permissions(dir.path(), Permissions::from_mode(0o777)).unwrap();
        Self { dir, address: reserve_loopback_port().to_string(), process: None }
    }

    /// Writes a configuration that consists of the common settings followed by `lines`.
    pub fn configure(&self, lines: &str) {
        let path = self.dir.path().display();
        let address = &self.address;
        let config = format!(
            "http_port {address}\npid_filename {path}/pid\naccess_log stdio:{path}/access.log squid !manager\n\
             cache_log {path}/cache.log\ncoredump_dir {path}\nmax_filedescriptors 1024\n\
             shutdown_lifetime 0 seconds\npinger_enable off\nvisible_hostname squid.example.org\nnetdb_filename none\n\
             {lines}\nhttp_access deny all\n"
        );
        std::fs::write(self.config_path(), config).unwrap();
    }

    fn config_path(&self) -> PathBuf {
        self.dir.path().join("squid.conf")
    }

    /// Returns a command that runs Squid with this configuration.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(SQUID_BINARY);
        // A unique service name keeps concurrent instances from sharing resources.
        command.args(["-n", &format!("t{}", self.address.rsplit(':').next().unwrap())]);
        command.arg("-f").arg(self.config_path()).args(arguments).stdout(Stdio::null()).stderr(Stdio::null());
        command
    }

    /// Starts or restarts Squid, and waits until it accepts connections and uses the peers in its configuration file.
    pub fn run(&mut self) {
        let squid = self.command(&["-N"]).spawn().expect("squid is installed");
        let squid = self.process.insert(squid);
        let is_listening = poll_for(DEFAULT_TIMEOUT, || match TcpStream::connect(&self.address) {
            Ok(_) => Some(true),
            Err(_) => squid.try_wait().unwrap().map(|_| false),
        });
        assert_eq!(is_listening, Some(true), "Squid did not start: {}", self.read_file("cache.log"));
        if self.read_file("squid.conf").contains("\ncache_peer ") {
            self.wait_for_peers();
        }
    }

    /// Waits until all peers are up. Squid bypasses a newly configured peer until its first probe has connected.
    pub fn wait_for_peers(&self) {
        self.wait_for("the probes of the peers", || {
            let report = String::from_utf8(self.get("cache_object://localhost/server_list").body).unwrap();
            report.contains(": Up\n") && !report.contains(": Down\n")
        });
    }

    /// Connects with retries, because Squid briefly refuses connections while it reloads its configuration.
    fn connect(&self) -> Connection {
        let stream = poll_for(DEFAULT_TIMEOUT, || TcpStream::connect(&self.address).ok());
        Connection::from_stream(stream.expect("Squid accepts connections"))
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("Squid runs").id()
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Sends a GET request for `url` through this Squid.
    pub fn get(&self, url: &str) -> Response {
        let host = url.split('/').nth(2).unwrap();
        request_on_connection(self.connect(), "GET", url, host, &[])
    }

    /// Waits until the access log contains `text`. Squid logs a request only after it has ended.
    pub fn wait_for_log(&self, text: &str) {
        self.wait_for(text, || self.read_file("access.log").contains(text));
    }

    /// Waits until `url` has been logged `times` times, and returns the fields of the last entry. URLs are matched by
    /// suffix, because Squid logs a rewritten URL, which ends with the original one.
    pub fn wait_for_log_entry(&self, url: &str, times: usize) -> Vec<String> {
        let path = url.trim_start_matches("http://");
        let lines = || -> Vec<String> {
            let log = self.read_file("access.log");
            let is_for_url = |line: &&str| line.split_whitespace().nth(6).is_some_and(|logged| logged.ends_with(path));
            log.lines().filter(is_for_url).map(ToOwned::to_owned).collect()
        };
        self.wait_for(url, || lines().len() >= times);
        assert_eq!(lines().len(), times, "{url}\n{}", self.read_file("access.log"));
        lines().pop().unwrap().split_whitespace().map(ToOwned::to_owned).collect()
    }

    pub fn wait_for(&self, description: &str, condition: impl Fn() -> bool) {
        assert!(poll_until(Duration::from_secs(60), condition), "timed out waiting for {description}");
    }

    /// Returns Squid's CPU time in seconds, excluding its helper processes.
    pub fn cpu_seconds(&self) -> f64 {
        cpu_time(self.pid()).as_secs_f64()
    }

    /// Returns the path of a copy of the `imirror` binary that Squid's user can execute.
    pub fn imirror_binary_for_squid(&self) -> String {
        let copy = self.dir.path().join("imirror");
        if !copy.exists() {
            std::fs::copy(imirror_binary(), &copy).expect("imirror is built");
        }
        copy.display().to_string()
    }

    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            process.wait().unwrap();
            // The next Squid would mistake a stale PID file for a running instance.
            let _ = std::fs::remove_file(self.dir.path().join("pid"));
        }
    }

    pub fn read_file(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }
}

impl Default for Squid {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Squid {
    fn drop(&mut self) {
        self.stop();
        if std::thread::panicking() {
            eprintln!("--- what Squid says ---\n{}{}", self.read_file("cache.log"), self.read_file("access.log"));
        }
    }
}

/// Reads a file from `deploy/squid/` and applies `replacements` to it.
pub fn deploy_file(name: &str, replacements: &[(&str, &str)]) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("deploy/squid");
    let text = std::fs::read_to_string(dir.join(name)).unwrap();
    replacements.iter().fold(text, |text, (old, new)| {
        assert!(text.contains(old), "{name} does not contain {old}");
        text.replace(old, new)
    })
}

/// Returns loopback addresses from 127.0.0.2 upwards, which clients do not use, each with a free port.
pub fn free_loopback_addresses(count: u8) -> Vec<SocketAddr> {
    (2..2 + count).map(|last| SocketAddr::from(([127, 0, 0, last], reserve_loopback_port().port()))).collect()
}

/// Returns the output of `imirror squid-config`.
pub fn generated_squid_config(node: &Node, arguments: &[&str]) -> String {
    let output = node.command(&[&["squid-config"], arguments].concat()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
