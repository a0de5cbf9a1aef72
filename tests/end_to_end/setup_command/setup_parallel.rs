//! Tests that a client that has been set up sends more concurrent requests to a node, but never more to a mirror than
//! it did before the setup.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::time::Duration;

use imirror_tests::client_machine::{APT_SETTINGS, ClientDistribution, ClientMachine};
use imirror_tests::machine::LOCAL_BINARY;
use imirror_tests::node::Node;
use imirror_tests::run_command;
use tempfile::TempDir;

/// Counts the package requests that have not received a response yet, whether they are pipelined or on separate
/// connections.
#[derive(Default)]
struct OutstandingRequests {
    /// The server holds back its responses until this many requests have been outstanding at once. If the number is
    /// zero, every package request fails.
    expected: usize,
    pending: usize,
    peak: usize,
    total: usize,
}

/// Serves the files of a directory by their names. It acts as a mirror or as a node.
#[derive(Clone)]
struct ConcurrencyCountingServer {
    address: String,
    directory: PathBuf,
    load: Arc<(Mutex<OutstandingRequests>, Condvar)>,
}

impl ConcurrencyCountingServer {
    fn start(directory: &Path) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Self { address, directory: directory.to_owned(), load: Arc::default() };
        let shared = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = shared.clone();
                std::thread::spawn(move || server.serve(&stream));
            }
        });
        server
    }

    fn serve(&self, mut stream: &TcpStream) {
        let (load, changed) = &*self.load;
        let (queue, requests) = mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                for line in BufReader::new(stream).lines().map_while(Result::ok) {
                    let Some(target) = line.strip_prefix("GET ").and_then(|rest| rest.split([' ', '?']).next()) else {
                        continue;
                    };
                    let name = target.rsplit('/').next().unwrap().to_owned();
                    let number = name.starts_with("package").then(|| {
                        let mut load = load.lock().unwrap();
                        load.pending += 1;
                        load.total += 1;
                        load.peak = load.peak.max(load.pending);
                        changed.notify_all();
                        load.total
                    });
                    queue.send((name, number)).unwrap();
                }
            });
            for (name, number) in requests {
                let mut body = match name.as_str() {
                    // The empty name ends `/-/live/`.
                    "proxy.pac" | "" => Some(b"FindProxyForURL".to_vec()),
                    _ => std::fs::read(self.directory.join(name)).ok(),
                };
                if let Some(number) = number {
                    // apt starts to pipeline after the first response.
                    let is_held = |load: &mut OutstandingRequests| number > 1 && load.peak < load.expected;
                    let (mut load, wait) =
                        changed.wait_timeout_while(load.lock().unwrap(), Duration::from_secs(30), is_held).unwrap();
                    if wait.timed_out() {
                        load.expected = 1;
                    }
                    load.pending -= 1;
                    body = body.filter(|_| load.expected > 0);
                }
                let status = if body.is_some() { "200 OK" } else { "404 Not Found" };
                let body = body.unwrap_or_default();
                let header = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", body.len());
                let _ = stream.write_all(&[header.as_bytes(), &body].concat());
            }
        });
    }

    fn expect_peak_concurrency(&self, expected: usize) {
        *self.load.0.lock().unwrap() = OutstandingRequests { expected, ..OutstandingRequests::default() };
    }

    fn peak_concurrency(&self) -> usize {
        self.load.0.lock().unwrap().peak
    }
}

/// A mirror with 40 packages, a client that has been set up, and the server that the client takes for its node.
struct ConcurrencyFixture {
    mirror: ConcurrencyCountingServer,
    node: ConcurrencyCountingServer,
    client: ClientMachine,
    download: &'static str,
    _directory: TempDir,
}

impl ConcurrencyFixture {
    /// Creates a repository with the shell script `build`, serves it from a mirror and a fake node, and sets up a
    /// client. `files` are the client's configuration files, in which `MIRROR` stands for the mirror's address.
    /// `download` is the script that downloads all packages.
    fn new(
        system: ClientDistribution,
        family: &str,
        build: &str,
        files: &[(&str, &str)],
        download: &'static str,
    ) -> Self {
        let directory = TempDir::new().unwrap();
        run_command(Command::new("sh").args(["-ec", build]).current_dir(directory.path()));
        let mirror = ConcurrencyCountingServer::start(directory.path());
        let node = ConcurrencyCountingServer::start(directory.path());
        let files: Vec<_> = files.iter().map(|(path, text)| (*path, text.replace("MIRROR", &mirror.address))).collect();
        let client = ClientMachine::with_distribution(system, &files);
        let real_node = Node::start(&[&mirror.address], "");
        client.sh(&format!(
            "curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY} --family {family}
             cd /usr/local/lib/imirror; rm -f site; echo {} >nodes",
            real_node.address(),
            node.address
        ));
        Self { mirror, node, client, download, _directory: directory }
    }

    /// Runs the shell command `change` on the client and downloads all packages. Asserts that the highest number of
    /// simultaneous requests was `node` at the node and `mirror` at the mirror.
    fn assert_peak_concurrency(&self, change: &str, node: usize, mirror: usize) {
        self.node.expect_peak_concurrency(node);
        self.mirror.expect_peak_concurrency(mirror);
        let output = self.client.sh(&format!("{change}\n{}", self.download));
        assert_eq!(self.mirror.peak_concurrency(), mirror, "{change}: {output}");
        // A node that is expected to fail receives an unpredictable number of requests.
        assert!(
            node == 0 || self.node.peak_concurrency() == node,
            "{change}: {} at the node: {output}",
            self.node.peak_concurrency()
        );
    }
}

const REMOVE_ALL_NODES_SCRIPT: &str = "rm -f /usr/local/lib/imirror/site; : >/usr/local/lib/imirror/nodes";

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn stable_apt_raises_its_pipeline_depth_for_the_node_but_not_for_mirrors() {
    check_pipeline_depths_of_apt(ClientDistribution::Stable);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn today_apt_raises_its_pipeline_depth_for_the_node_but_not_for_mirrors() {
    check_pipeline_depths_of_apt(ClientDistribution::Today);
}

/// Each distribution has its own test, because these checks take more than a minute.
fn check_pipeline_depths_of_apt(system: ClientDistribution) {
    const BUILD_REPOSITORY_SCRIPT: &str = r"for n in $(seq 40); do
        echo $n >package$n.deb
        printf 'Package: package%s\nVersion: 1\nArchitecture: all\nFilename: package%s.deb\nSize: %s\nSHA256: %s\n\n' \
          $n $n $(wc -c <package$n.deb) $(sha256sum <package$n.deb | cut -c 1-64)
        done >Packages";
    const DOWNLOAD_PACKAGES_SCRIPT: &str = "rm -f /var/cache/apt/archives/*.deb; apt-get -q update
        apt-get -qy --download-only install $(seq -f package%g 40)";
    let set = |setting: &str| format!("echo 'Acquire::{setting};' >/etc/apt/apt.conf.d/01local");
    let files = [APT_SETTINGS, ("/etc/apt/sources.list", "deb [trusted=yes] http://MIRROR/debian ./\n")];
    let lab = ConcurrencyFixture::new(system, "apt", BUILD_REPOSITORY_SCRIPT, &files, DOWNLOAD_PACKAGES_SCRIPT);
    lab.assert_peak_concurrency("", 32, 0);
    for setting in ["http::Pipeline-Depth 0", "http::127.0.0.1::Pipeline-Depth 0", "Max-Pipeline-Depth 1"] {
        lab.assert_peak_concurrency(&set(setting), 1, 0);
    }
    lab.assert_peak_concurrency(&set("http::example.org::Pipeline-Depth 0"), 32, 0);
    lab.assert_peak_concurrency(REMOVE_ALL_NODES_SCRIPT, 0, 10);
    lab.assert_peak_concurrency(&set("http::Pipeline-Depth 50"), 0, 10);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_raises_parallel_downloads_for_the_node_but_not_for_mirrors() {
    const BUILD_REPOSITORY_SCRIPT: &str = r#"{
        printf 'Name: all\nVersion: 1\nRelease: 1\nSummary: test\nLicense: MIT\nBuildArch: noarch\n%%description\ntest\n'
        for n in $(seq 40); do printf '%%package -n package%s\nSummary: test\n%%description -n package%s\ntest\n%%files -n package%s\n' $n $n $n; done
        } >all.spec
        rpmbuild -bb --quiet --define "_topdir $PWD/build" all.spec; mv build/RPMS/*/* .; createrepo_c -q .; cp repodata/* ."#;
    const DOWNLOAD_PACKAGES_SCRIPT: &str = "rm -rf ${delete:-/var/cache/dnf /var/cache/libdnf5}
        dnf -y --releasever=1 $options install --downloadonly 'package*'";
    for system in ClientDistribution::BOTH {
        let files = [("/etc/yum.repos.d/lab.repo", "[lab]\nname=lab\ngpgcheck=0\nbaseurl=http://MIRROR/rpm\n")];
        let lab = ConcurrencyFixture::new(system, "dnf", BUILD_REPOSITORY_SCRIPT, &files, DOWNLOAD_PACKAGES_SCRIPT);
        lab.assert_peak_concurrency("", 15, 0);
        // With cached metadata, the hook maps the repositories only after dnf has added its internal ones.
        lab.assert_peak_concurrency("delete='/var/cache/*dnf*/*/packages'", 15, 0);
        lab.assert_peak_concurrency("options=--setopt=max_parallel_downloads=1", 1, 0);
        // The node fails during the run.
        lab.assert_peak_concurrency("", 0, 3);
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_parallel_downloads_are_not_raised_if_that_could_increase_the_load_on_a_mirror() {
    let files = [("/etc/yum.repos.d/lab.repo", "")];
    let lab = ConcurrencyFixture::new(ClientDistribution::Stable, "dnf", "echo '<repomd' >repomd.xml", &files, "");
    let plan = |second: &str| {
        let section = |id| format!("[{id}]\nmax_parallel_downloads=3\n");
        lab.client.sh(&format!(
            "/usr/local/lib/imirror/dnf-repositories <<'END'\n{}baseurl=http://a.example.org/a\n{}{second}\nEND\n",
            section("a"),
            section("b")
        ))
    };
    for (second, raised) in [
        ("baseurl=http://b.example.org/b", 2),
        ("baseurl=file:///srv/b", 1),
        ("baseurl=http://b.example.org/b\nenabled=0", 1),
        ("baseurl=http://a.example.org/b", 0),
        ("baseurl=http://b.example.org/b\nusername=me", 0),
        ("baseurl=http://b.example.org/b\nmax_downloads_per_mirror=1", 0),
        ("baseurl=http://b.example.org/b\nthrottle=1000", 0),
    ] {
        let plan = plan(second);
        assert_eq!(plan.matches("max_parallel_downloads 15").count(), raised, "{second}: {plan}");
        for part in ["user_agent libdnf imirror-run/", " imirror-parallel/3\n"] {
            assert_eq!(plan.matches(part).count(), raised, "{second}: {plan}");
        }
        assert!(raised == 0 || plan.matches(",http://a.example.org/").count() == 1, "{second}: {plan}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_keeps_its_parallel_downloads_for_the_node_and_for_mirrors() {
    const BUILD_REPOSITORY_SCRIPT: &str = r"for n in $(seq 40); do
        file=package$n-1-1-any.pkg.tar.gz; echo $n >$file; mkdir package$n-1-1
        printf '%%FILENAME%%\n%s\n\n%%NAME%%\npackage%s\n\n%%VERSION%%\n1-1\n\n%%CSIZE%%\n%s\n\n%%ARCH%%\nany\n\n' \
          $file $n $(wc -c <$file) >package$n-1-1/desc
        done; bsdtar -czf lab.db package*-1-1; tar -czf private.db -T /dev/null";
    const DOWNLOAD_PACKAGES_SCRIPT: &str =
        "rm -f /var/cache/pacman/pkg/*; pacman -Syw --noconfirm $(seq -f package%g 40)";
    const PACMAN_CONFIG: &str =
        "[options]\nArchitecture = auto\nSigLevel = Never\nParallelDownloads = 5\n[lab]\nServer = http://MIRROR/arch\n";
    for system in ClientDistribution::BOTH {
        let lab = ConcurrencyFixture::new(
            system,
            "pacman",
            BUILD_REPOSITORY_SCRIPT,
            &[("/etc/pacman.conf", PACMAN_CONFIG)],
            DOWNLOAD_PACKAGES_SCRIPT,
        );
        lab.assert_peak_concurrency("", 5, 0);
        // The node fails during the run.
        lab.assert_peak_concurrency("", 0, 5);
        lab.assert_peak_concurrency(REMOVE_ALL_NODES_SCRIPT, 0, 5);
    }
}
