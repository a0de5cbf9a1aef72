//! Checks for problems that can keep a node from working, without changing anything. Each finding states the problem,
//! its effect and the remedy.

mod directories;
pub(super) mod finding;
mod mirrors;
mod network;
mod probes;
mod running;
mod service;
pub(super) mod uplink;

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use imirror_base::config::{Config, LoadedConfig};
use imirror_base::os::clock::Clock;
use imirror_base::os::disk;
use imirror_content::repository::signature;
use imirror_server::front::CentralProxyClient;
use imirror_telemetry::status::SiteStatus;

use super::screen::format_bytes;
use super::service::SYSTEMD_UNIT_PATH;
use super::{apt_cacher_ng, control, detect, readers, site};
use directories::{check_dir_is_writable, check_disk_space, nearest_existing_dir, warn_if_mmap_unsupported};
use finding::{Finding, failure_finding, note_finding, ok_finding, warning_finding};
use probes::{block_on_probe, known_node_addresses, start_upstream};

/// The lowest open file limit that `imirror doctor` accepts without a note. This many descriptors cover the upstream
/// connections and the files being served, with some headroom.
const RECOMMENDED_OPEN_FILES_MIN: u64 = 16 * 1024;

/// Recommended minimum UDP buffer size in bytes. QUIC loses packets with smaller buffers.
const UDP_BUFFER_BYTES_MIN: u64 = 4 << 20;

/// How long `imirror doctor` waits for another node or a name server to respond.
const NETWORK_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const UDP_PROBE_ATTEMPTS: usize = 2;

/// The start of 2026 as a Unix time. A clock that shows an earlier date is wrong.
const PLAUSIBLE_UNIX_TIME_MIN: u64 = 1_767_225_600;

/// Runs all checks if the caller owns this machine's node. For any other user, the checks would describe the wrong
/// directories and take the running node for a program that blocks the port. Such a user gets only the problems that
/// the node reports on its public socket.
pub(super) fn run_checks_as_caller(loaded: &LoadedConfig) -> Vec<Finding> {
    let config = &loaded.config;
    let is_denied = UnixStream::connect(&config.socket).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    let is_running = || detect::node_responds_to_health_check(&detect::local_address(config.listen).to_string());
    let reason = match site::check_caller_owns_node(loaded) {
        Err(error) => error.to_string(),
        Ok(()) if is_denied && is_running() => {
            "the node belongs to another user. Run this command with sudo, or as that user.".to_owned()
        }
        Ok(()) => return run_checks(config),
    };
    let skipped = warning_finding("user", reason, "The checks of this machine were skipped.");
    let of_node = match readers::socket_for_read_only_command(Ok(config.socket.clone()), true) {
        Ok(socket) if UnixStream::connect(&socket).is_ok() => running::check_running_node(&socket).0,
        _ if Path::new(SYSTEMD_UNIT_PATH).exists() && !is_running() => vec![stopped_service_finding()],
        _ => Vec::new(),
    };
    std::iter::once(skipped).chain(of_node).collect()
}

/// Runs all checks of `imirror doctor`. The findings are ordered like the steps of a node's startup, beginning with the
/// directories.
pub(super) fn run_checks(config: &Config) -> Vec<Finding> {
    let is_running = UnixStream::connect(&config.socket).is_ok();
    let servers = parse_name_servers(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    let unresponsive: Vec<String> = servers.iter().filter(|server| !responds_to_dns_query(server)).cloned().collect();
    let is_service =
        Path::new(SYSTEMD_UNIT_PATH).exists() && config.socket == Path::new(control::SERVICE_CONTROL_SOCKET);
    let dir = |subject, path| {
        let service_problem = if is_service { service::service_write_access_problem(subject, path) } else { None };
        service_problem.unwrap_or_else(|| check_dir_is_writable(subject, path))
    };
    let mut findings = vec![
        warn_if_mmap_unsupported(dir("cache directory", &config.cache_dir), &config.cache_dir),
        dir("state directory", &config.state_dir),
        check_disk_space(nearest_existing_dir(&config.cache_dir).and_then(|dir| disk::disk_space(dir).ok())),
        check_listen_port(config, is_running),
        check_open_file_limit(rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum),
        check_system_date(Clock::system().now().unix_seconds()),
        check_ca_certificates(),
        name_servers_finding(config, &servers, &unresponsive),
    ];
    findings.extend(uplink::check_uplink(config, is_service));
    let (of_running_node, site) =
        if is_running { running::check_running_node(&config.socket) } else { Default::default() };
    findings.extend([
        check_udp_buffers(
            std::fs::read_to_string("/proc/sys/net/core/rmem_max").unwrap_or_default().trim().parse().ok(),
        ),
        network::check_multicast(config),
        network::check_firewall(config),
        if config.is_workstation() {
            ok_finding("UDP to nodes", "not checked, because a workstation's peers may all be off")
        } else {
            check_udp_to_nodes(&known_node_addresses(config), site.as_ref())
        },
    ]);
    findings.extend(check_central_proxy(config));
    findings.extend(of_running_node);
    if is_service && !is_running {
        findings.insert(0, stopped_service_finding());
    }
    findings.extend(
        config.repos.iter().filter_map(|(name, repo)| Some(check_repository_keyring(name, repo.keyring.as_deref()?))),
    );
    findings
}

/// Returns the warning that the systemd service is stopped. The service has fewer permissions than root, so it can fail
/// to start even if every check passes for root.
fn stopped_service_finding() -> Finding {
    let advice = "Start the service with `sudo systemctl start imirror`, or run `sudo journalctl -u imirror` to see why it stopped.";
    warning_finding("service", "the imirror service is installed but not running", advice)
}

fn check_repository_keyring(name: &str, path: &Path) -> Finding {
    match signature::check_verification_works(path) {
        Ok(()) => ok_finding("keyring", format!("{} can verify the signatures of {name}", path.display())),
        Err(error) => failure_finding(
            "keyring",
            format!("{name}: {error}"),
            "Correct `keyring` in this repository's [repos.NAME] section, or install gpgv. Until then, the node \
             serves no new metadata for this repository.",
        ),
    }
}

pub(super) fn check_listen_port(config: &Config, is_running: bool) -> Finding {
    let listen = config.client_listen_address();
    if is_running {
        return ok_finding("port", format!("a node is running and listening on {listen}"));
    }
    match TcpListener::bind(listen) {
        Ok(_) => ok_finding("port", format!("{listen} is free")),
        Err(error) if apt_cacher_ng::is_listening(listen) => {
            failure_finding("port", format!("{listen}: {error}"), apt_cacher_ng::SWITCH_ADVICE)
        }
        Err(error) => {
            let advice = "Stop the program that uses this port, which may be another imirror or apt-cacher-ng, or \
                set `listen` to another address.";
            failure_finding("port", format!("{listen}: {error}"), advice)
        }
    }
}

fn check_open_file_limit(limit: Option<u64>) -> Finding {
    match limit {
        Some(limit) if limit < RECOMMENDED_OPEN_FILES_MIN => {
            let advice =
                "Set LimitNOFILE=65536 in the systemd unit, or run `ulimit -n 65536` before starting the node.";
            note_finding(
                "open files",
                format!("the limit of {limit} open files is too low for a large number of clients"),
                advice,
            )
        }
        Some(limit) => ok_finding("open files", format!("at most {limit}")),
        None => ok_finding("open files", "no limit"),
    }
}

fn check_system_date(now_seconds: u64) -> Finding {
    if now_seconds >= PLAUSIBLE_UNIX_TIME_MIN {
        return ok_finding("clock", "the date is plausible");
    }
    failure_finding(
        "clock",
        "the system date is in the past, so TLS certificates appear invalid",
        "Set the clock: `sudo timedatectl set-ntp true`.",
    )
}

fn check_ca_certificates() -> Finding {
    let found = rustls_native_certs::load_native_certs();
    ca_certificates_finding(found.certs.len(), found.errors.first().map(ToString::to_string))
}

fn ca_certificates_finding(count: usize, error: Option<String>) -> Finding {
    match count {
        0 => {
            let advice = "Install the ca-certificates package, or set SSL_CERT_FILE.";
            let detail = error.map(|error| format!(" ({error})")).unwrap_or_default();
            failure_finding("CA certificates", format!("none found{detail}, so HTTPS downloads will fail"), advice)
        }
        count => ok_finding("CA certificates", format!("{count} found")),
    }
}

/// Builds the finding for the name servers in `/etc/resolv.conf`. `unresponsive` lists the name servers that did not
/// respond.
fn name_servers_finding(config: &Config, servers: &[String], unresponsive: &[String]) -> Finding {
    if !config.upstream.uplink {
        return ok_finding("name servers", "not needed because this node has no uplink");
    }
    match (servers, unresponsive, &config.upstream.proxy) {
        ([], _, None) => {
            let advice = "Add a name server to /etc/resolv.conf, or set `[upstream] proxy` so that the parent proxy resolves names.";
            note_finding("name servers", "none in /etc/resolv.conf, so mirror host names may not resolve", advice)
        }
        ([], _, Some(_)) => ok_finding("name servers", "not needed because the parent proxy resolves names"),
        (_, [], _) => ok_finding("name servers", format!("{} configured", servers.len())),
        _ => {
            let advice = "Start the name server, or put a working one in /etc/resolv.conf. Until then, DNS lookups are slow or fail.";
            warning_finding("name servers", format!("no response from {}", unresponsive.join(", ")), advice)
        }
    }
}

/// Returns the first three name servers in `resolv.conf`. The system resolver ignores any others.
fn parse_name_servers(resolv_conf: &str) -> Vec<String> {
    let server = |line: &str| line.trim_start().strip_prefix("nameserver")?.split_whitespace().next().map(Into::into);
    resolv_conf.lines().filter_map(server).take(3).collect()
}

/// Returns whether a name server responds to a query for the root NS records (RFC 1035, section 4.1), which every
/// resolver knows.
fn responds_to_dns_query(server: &str) -> bool {
    const ROOT_NS_QUERY_PACKET: [u8; 17] = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
    let addresses = (server, 53).to_socket_addrs();
    addresses.is_ok_and(|mut addresses| addresses.any(|address| responds_over_udp(address, &ROOT_NS_QUERY_PACKET)))
}

/// Checks that the central proxy (the existing proxy in `[central_proxy] address`) accepts the client requests that
/// this node forwards to it.
fn check_central_proxy(config: &Config) -> Option<Finding> {
    let address = config.central_proxy.address.as_ref()?;
    let result = block_on_probe(async {
        match CentralProxyClient::new(&config.central_proxy, start_upstream(config).connector) {
            Some(central) => central.check_reachable_and_accepts_node().await,
            None => Ok(()),
        }
    });
    Some(match result.and_then(|result| result.map_err(|fault| fault.to_string())) {
        Ok(()) => ok_finding("central proxy", format!("{address} accepts this node")),
        Err(error) => failure_finding(
            "central proxy",
            error,
            "Check `[central_proxy] address` and that proxy's access rules. Until this is \
                fixed, its clients get errors, even for packages unless `login_for_packages` is off.",
        ),
    })
}

fn check_udp_buffers(limit: Option<u64>) -> Finding {
    match limit {
        Some(limit) if limit >= UDP_BUFFER_BYTES_MIN => {
            ok_finding("UDP buffers", format!("up to {}", format_bytes(limit)))
        }
        Some(limit) => {
            let advice = "If the site has several nodes, run `sudo sysctl -w net.core.rmem_max=8388608 net.core.wmem_max=8388608`.";
            note_finding(
                "UDP buffers",
                format!("at most {}, which slows transfers between nodes", format_bytes(limit)),
                advice,
            )
        }
        None => {
            note_finding("UDP buffers", "cannot read the maximum buffer size", "Check `sudo sysctl net.core.rmem_max`.")
        }
    }
}

/// Checks that other nodes respond over UDP. Nodes communicate over QUIC, so a firewall that allows only TCP lets
/// clients through but cuts the nodes off from each other.
///
/// `site` supplies the names of the nodes. A node that is down there is skipped, because it has its own finding.
fn check_udp_to_nodes(known: &[SocketAddr], site: Option<&SiteStatus>) -> Finding {
    let (running, down) = site.map_or((&[][..], &[][..]), |site| (&site.nodes, &site.down));
    let others = Vec::from_iter(known.iter().filter(|other| down.iter().all(|it| it.address != other.to_string())));
    let (responsive, unresponsive): (Vec<&SocketAddr>, Vec<_>) =
        others.iter().partition(|other| responds_over_udp(***other, &quic_probe_packet()));

    let responds_over_tcp = |other: &&SocketAddr| TcpStream::connect_timeout(other, NETWORK_PROBE_TIMEOUT).is_ok();
    match unresponsive.into_iter().find(responds_over_tcp) {
        Some(other) => {
            let name = running.iter().find(|node| node.address == other.to_string());
            let name = name.map(|node| format!("{} at ", node.name)).unwrap_or_default();
            let advice = "Allow UDP to and from that address and port in the firewall. Until then, the nodes \
                may be unable to share their caches.";
            warning_finding("UDP to nodes", format!("{name}{other} responds over TCP but not over UDP"), advice)
        }
        None if others.is_empty() => ok_finding("UDP to nodes", "no other running node known"),
        None if responsive.is_empty() => {
            let advice = "Start the other nodes, and open TCP and UDP in their firewalls. If they no longer exist, \
                correct `[site] seeds`, or delete the file `peers` in the state directory.";
            warning_finding("UDP to nodes", format!("none of {} known node addresses responds", others.len()), advice)
        }
        None => ok_finding("UDP to nodes", format!("{} of {} known addresses respond", responsive.len(), others.len())),
    }
}

/// Builds a QUIC Initial packet (RFC 9000, section 17.2.2) whose connection ID is too short (section 7.2). A node
/// responds to the packet with an immediate rejection, and does not treat it as an attempt to join the site. A packet
/// with an unknown QUIC version would not work as a probe, because nodes ignore such packets.
fn quic_probe_packet() -> [u8; 1200] {
    // The QUIC long header consists of the packet type, version 1, connection IDs of four and eight bytes, an empty
    // token, and the payload length.
    let mut packet = [0; 1200];
    packet[..6].copy_from_slice(&[0xc0, 0, 0, 0, 1, 4]);
    packet[10] = 8;
    packet[20..22].copy_from_slice(&[0x44, 0x9a]);
    packet
}

fn responds_over_udp(other: SocketAddr, packet: &[u8]) -> bool {
    let probe = || -> std::io::Result<bool> {
        let any: SocketAddr = if other.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
        let socket = UdpSocket::bind(any)?;
        socket.connect(other)?;
        socket.set_read_timeout(Some(NETWORK_PROBE_TIMEOUT))?;
        for _ in 0..UDP_PROBE_ATTEMPTS {
            socket.send(packet)?;
            if socket.recv(&mut [0; 1500]).is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    };
    probe().unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::finding::{Verdict, format_findings, has_no_failed_check};
    use super::*;
    use imirror_base::config::{self, CommandLineOverrides, ProcessEnvironment};
    use imirror_base::os::disk::DiskSpace;

    fn test_config(settings: &[(&str, &str)]) -> Config {
        let environment =
            ProcessEnvironment { variables: Default::default(), is_root: false, host: "h".into(), root: "/x".into() };
        let settings = settings.iter().map(|(key, value)| ("--set".into(), (*key).into(), (*value).into())).collect();
        config::load(&CommandLineOverrides { settings, ..CommandLineOverrides::default() }, &environment)
            .unwrap()
            .config
    }

    #[test]
    fn directory_check_creates_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("a/b");
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert_eq!(check_dir_is_writable("x", dir.path()).verdict, Verdict::Ok);
        assert!(check_dir_is_writable("x", &dir.path().join("a")).found.ends_with("a will be created"));
        let unmounted = check_dir_is_writable("x", &missing);
        assert!(unmounted.found.ends_with("a/b is missing") && unmounted.advice.contains("mounted?"), "{unmounted:?}");
        assert!(!dir.path().join("a").exists());
        assert_eq!(check_dir_is_writable("x", &file).verdict, Verdict::Fail);
    }

    #[test]
    fn every_warning_and_failure_has_advice() {
        let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
        let listen = occupied.local_addr().unwrap().to_string();
        let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let config = test_config(&[("listen", &listen), ("upstream.proxy", &format!("http://{closed}"))]);
        let direct = test_config(&[]);
        let failures = [
            check_listen_port(&config, false),
            uplink::check_uplink(&config, false).remove(0),
            check_disk_space(Some(DiskSpace { total: 100 << 30, free: 1 << 20 })),
            check_disk_space(None),
            check_system_date(0),
            ca_certificates_finding(0, None),
        ];
        for finding in &failures {
            assert!(finding.verdict == Verdict::Fail && !finding.advice.is_empty(), "{finding:?}");
        }
        let unresponsive = [occupied.local_addr().unwrap()];
        let servers =
            parse_name_servers("# nameserver 192.0.2.1\nsearch x\nnameserver 192.0.2.2\nnameserver  ::1 # x\n");
        assert_eq!(servers, ["192.0.2.2", "::1"]);
        let notes = [
            check_open_file_limit(Some(1024)),
            name_servers_finding(&direct, &[], &[]),
            check_udp_buffers(Some(212_992)),
            check_udp_buffers(None),
        ];
        assert!(notes.iter().all(|note| note.verdict == Verdict::Note && !note.advice.is_empty()), "{notes:?}");
        let warnings = [
            name_servers_finding(&direct, &servers, &servers[1..]),
            check_udp_to_nodes(&unresponsive, None),
            check_udp_to_nodes(&[closed], None),
            stopped_service_finding(),
        ];
        for finding in &warnings {
            assert!(finding.verdict == Verdict::Warn && !finding.advice.is_empty(), "{finding:?}");
        }
        assert!(!has_no_failed_check(&failures) && has_no_failed_check(&warnings));
        let passed = [
            check_listen_port(&config, true),
            check_disk_space(Some(DiskSpace { total: 100 << 30, free: 50 << 30 })),
            check_system_date(PLAUSIBLE_UNIX_TIME_MIN),
            check_open_file_limit(Some(65_536)),
            name_servers_finding(&config, &[], &[]),
            name_servers_finding(&direct, &servers, &[]),
            check_udp_buffers(Some(8 << 20)),
            check_udp_to_nodes(&[], None),
        ];
        for finding in &passed {
            assert!(finding.verdict == Verdict::Ok && finding.advice.is_empty(), "{finding:?}");
        }
    }

    #[test]
    fn findings_are_formatted_with_verdict_and_advice() {
        let findings =
            [ok_finding("clock", "the date is plausible"), ca_certificates_finding(0, Some("cannot be read".into()))];
        insta::assert_snapshot!(format_findings(&findings), @r##"
ok    clock           the date is plausible
FAIL  CA certificates none found (cannot be read), so HTTPS downloads will fail
                      Install the ca-certificates package, or set SSL_CERT_FILE.
"##);
    }

    #[test]
    fn json_keeps_the_released_spelling_of_subjects() {
        let findings = ["cache directory", "state directory", "disk space", "port"].map(|it| ok_finding(it, ""));
        let subjects = findings.map(|finding| serde_json::to_value(finding).unwrap()["what"].clone());
        assert_eq!(subjects, ["cache folder", "state folder", "room", "port"]);
    }

    #[test]
    fn new_relative_directory_is_created_in_the_working_directory() {
        assert_eq!(nearest_existing_dir(Path::new("new cache")), Some(Path::new(".")));
    }
}
