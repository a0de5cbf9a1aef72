//! Measures the binary's startup time and memory use with an empty cache, with a full cache, after a crash, and without
//! an index.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::{fill, percentile, pseudo_random_numbers, url};

/// The number of requests for randomly chosen objects.
const HIT_COUNT: usize = 5000;

pub(super) fn measure_binary(dir: &Path, objects: u64) {
    println!("-- an empty node");
    let empty = dir.join("empty");
    let mut node = Node::start(&empty);
    node.wait_for_http_status("200 OK", "/-/health");
    node.print_memory("idle");
    node.stop();
    std::fs::remove_dir_all(empty).unwrap();

    println!("-- {objects} objects, after a clean shutdown");
    let mut node = Node::start(dir);
    node.measure_time_to_first_hit();
    node.print_memory("idle");
    node.measure_status();
    node.measure_hits("random hits", objects);
    node.measure_list_and_why_commands();
    node.print_memory("after the hits and listings");
    node.measure_verify_command();
    node.print_memory("after `imirror verify`");
    node.stop();

    println!("-- {objects} objects, after a crash");
    let mut node = Node::start(dir);
    node.measure_time_to_first_hit();
    node.kill();
    let mut node = Node::start(dir);
    node.measure_time_to_first_hit();
    node.measure_hits("random hits during the scan", objects);
    node.wait_for_cache_scan();
    node.print_memory("after the scan");
    node.stop();
}

pub(super) fn measure_lost_index(dir: &Path, objects: u64) {
    println!("-- {objects} objects, after losing the cache index");
    std::fs::remove_file(dir.join("cache/index.redb")).unwrap();
    let mut node = Node::start(dir);
    node.wait_for_http_status("200 OK", "/-/health");
    node.measure_status();
    node.wait_for_cache_scan();
    node.print_memory("after the scan");
    node.measure_hits("random hits", objects);
    node.stop();
}

/// Returns the value of `name` in `/proc/PID/status`, in KiB.
pub(super) fn process_memory(process: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

struct Node {
    process: Child,
    address: SocketAddr,
    started: Instant,
    config: PathBuf,
    log: PathBuf,
}

impl Node {
    fn start(dir: &Path) -> Self {
        std::fs::create_dir_all(dir).unwrap();
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let config = dir.join("imirror.toml");
        let log = dir.join("node.log");
        let path = dir.display();
        let text = format!(
            "name = \"lab1\"\nlisten = \"{address}\"\nstate_dir = \"{path}/state\"\ncache_dir = \"{path}/cache\"\n\
             cache_size = \"1TiB\"\n[site]\nmdns = false\n"
        );
        std::fs::write(&config, text).unwrap();
        let started = Instant::now();
        let process = Command::new(env!("CARGO_BIN_EXE_imirror"))
            .args(["run", "--config"])
            .arg(&config)
            .env_remove("http_proxy")
            .stdout(Stdio::null())
            .stderr(File::create(&log).unwrap())
            .spawn()
            .unwrap();
        Self { process, address, started, config, log }
    }

    /// Measures the time from process start to the last byte of the first cache hit.
    fn measure_time_to_first_hit(&self) {
        let response = self.wait_for_http_status("200 OK", &url(1));
        assert!(response.ends_with(&fill::content(1)), "the response must be the stored object");
        println!("start to first hit: {:?}", self.started.elapsed());
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_imirror"));
        command.args(arguments).arg("--config").arg(&self.config);
        command
    }

    fn measure_status(&self) {
        let mut durations: Vec<_> = (0..20)
            .map(|_| {
                let started = Instant::now();
                assert!(self.get("/-/api/status").is_some_and(|response| response.starts_with(b"HTTP/1.1 200")));
                started.elapsed()
            })
            .collect();
        let api_median = percentile(&mut durations, 50);
        let started = Instant::now();
        assert!(self.command(&["status"]).output().unwrap().status.success());
        println!("status: HTTP API {api_median:?}, `imirror status` {:?}", started.elapsed());
    }

    fn measure_list_and_why_commands(&self) {
        for arguments in
            [&["list"][..], &["list", "--sort", "size"], &["list", "package-4711"], &["why", "package-4711"]]
        {
            let started = Instant::now();
            let output = self.command(arguments).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            println!("imirror {}: {:?}", arguments.join(" "), started.elapsed());
        }
    }

    fn measure_hits(&self, label: &str, objects: u64) {
        let mut durations: Vec<_> = (pseudo_random_numbers(objects).take(HIT_COUNT))
            .map(|number| {
                let started = Instant::now();
                let response = self.get(&url(number)).unwrap();
                assert!(response.ends_with(&fill::content(number)), "object {number}");
                started.elapsed()
            })
            .collect();
        let [p50, p99, max] = [50, 99, 100].map(|percent| percentile(&mut durations, percent));
        println!("{HIT_COUNT} {label}, each on its own connection: p50 {p50:?}, p99 {p99:?}, max {max:?}");
    }

    fn measure_verify_command(&self) {
        let started = Instant::now();
        let verified = self.command(&["verify", "--json"]).output().unwrap();
        assert!(verified.status.success(), "{verified:?}");
        println!("verify: {:?}: {}", started.elapsed(), String::from_utf8_lossy(&verified.stdout).trim());
    }

    fn wait_for_cache_scan(&self) {
        while !std::fs::read_to_string(&self.log).unwrap().contains("scanned the cache directory") {
            std::thread::sleep(Duration::from_millis(100));
        }
        let log = std::fs::read_to_string(&self.log).unwrap();
        println!("scan: {}", log.lines().find(|line| line.contains("scanned the cache directory")).unwrap());
    }

    fn print_memory(&self, when: &str) {
        // Wait until the memory that is needed only during startup has been released.
        std::thread::sleep(Duration::from_secs(3));
        let mib = |name| process_memory(self.process.id(), name) >> 10;
        let [resident, anonymous, peak] = ["VmRSS", "RssAnon", "VmHWM"].map(mib);
        println!("memory {when}: {resident} MiB resident ({anonymous} MiB anonymous), peak {peak} MiB");
    }

    /// Repeats a request until the node responds with `status`.
    fn wait_for_http_status(&self, status: &str, target: &str) -> Vec<u8> {
        loop {
            if let Some(response) = self.get(target).filter(|response| response.starts_with(b"HTTP/1.1")) {
                let head = String::from_utf8_lossy(&response[..response.len().min(300)]).into_owned();
                assert!(head.contains(status), "{head}");
                return response;
            }
            assert!(self.started.elapsed() < Duration::from_secs(60), "the node did not start");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn get(&self, target: &str) -> Option<Vec<u8>> {
        let mut stream = TcpStream::connect(self.address).ok()?;
        let host = target
            .split('/')
            .nth(2)
            .filter(|_| target.starts_with("http"))
            .map_or_else(|| self.address.to_string(), str::to_owned);
        write!(stream, "GET {target} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").ok()?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).ok()?;
        Some(response)
    }

    fn stop(&mut self) {
        let started = Instant::now();
        assert!(Command::new("kill").arg(self.process.id().to_string()).status().unwrap().success());
        assert!(self.process.wait().unwrap().success());
        println!("stop: {:?}", started.elapsed());
    }

    fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
