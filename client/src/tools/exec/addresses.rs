//! Finds the local proxy for a command: systemd's service if that fits the user's settings, or else the user's own
//! proxy, which is started if necessary.
//!
//! A command never trusts a port because of its number. It gets the addresses of the user's proxy from an abstract Unix
//! socket, whose owner the kernel reports. Whoever binds that socket first starts the proxy.

use std::fs;
use std::io::{self, Read};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::HeaderMap;
use imirror_common::hashing::sha256_hex;
use rustix::net::sockopt::socket_peercred;
use rustix::process::geteuid;
use socket2::{Domain, SockAddr, Socket, Type};

use super::site::SiteSettings;
use super::user_proxy::{self, ProxyIdentity, certificate_variables};
use crate::PROXY_ADDRESS;
use crate::proxy::{ProxyVariables, fetch_url_blocking, is_listener_of_root};
use crate::tools::huggingface::ENDPOINT_ADDRESS;

/// Timeout for connecting to the socket, whose queue another user could keep full, and for systemd's service.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for the start of the user's proxy.
const START_TIMEOUT: Duration = Duration::from_secs(10);

const GREETING_BYTES_MAX: u64 = 256;

/// Returns the local proxy's main address, and its address for Hugging Face. `is_machine_site` tells whether `site` is
/// the one that the machine is set up for. A verbose command gets a proxy of its own, which logs to its stderr.
pub(super) fn find_proxy(site: &SiteSettings, is_machine_site: bool, is_verbose: bool) -> Result<[String; 2]> {
    let is_held = |address: &str| address.parse().is_ok_and(is_listener_of_root);
    let uses_service = is_machine_site && !is_verbose && is_held(PROXY_ADDRESS) && does_service_fit_user();
    if uses_service && is_held(ENDPOINT_ADDRESS) {
        return Ok([PROXY_ADDRESS, ENDPOINT_ADDRESS].map(String::from));
    }
    let identity = ProxyIdentity::new(site);
    let shared_name = format!("imirror-exec-{:.32}", sha256_hex(format!("{} {}", identity.public, process_scope())));
    let join = |name: &str| {
        if let Ok(listener) = UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?) {
            user_proxy::start(listener, site, is_verbose)?;
        }
        read_addresses(name, &identity)
    };
    // The first attempt can reach a proxy that is just exiting.
    let shared = (0..if is_verbose { 0 } else { 2 }).find_map(|_| join(&shared_name).ok());
    let [main, hub] = match shared {
        Some(addresses) => addresses,
        None => join(&format!("{shared_name}-{}", std::process::id())).context("cannot start the local proxy")?,
    };
    Ok([if uses_service { PROXY_ADDRESS.to_owned() } else { main }, hub])
}

/// Returns whether systemd's service works, and reaches upstream as the user's programs do.
fn does_service_fit_user() -> bool {
    certificate_variables().is_empty()
        && ProxyVariables::of_user() == ProxyVariables::of_service()
        && fetch_url_blocking(&format!("http://{PROXY_ADDRESS}/-/health"), HeaderMap::new(), CONNECT_TIMEOUT)
            .is_ok_and(|response| response.body().starts_with(b"imirror local proxy"))
}

/// Describes the processes that can share a proxy. The proxy must see them and their certificate authorities, and must
/// not be killed with the control group of another job.
fn process_scope() -> String {
    let places = ["/", "/proc/self/ns/pid", "/proc/self/ns/user"];
    let places = places.map(|path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino())));
    format!("{places:?} {}", fs::read_to_string("/proc/self/cgroup").unwrap_or_default())
}

/// Reads the addresses of the proxy at the socket `name`, which then keeps running for this process.
fn read_addresses(name: &str, identity: &ProxyIdentity) -> Result<[String; 2]> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_write_timeout(Some(CONNECT_TIMEOUT))?;
    socket.set_read_timeout(Some(START_TIMEOUT))?;
    socket.connect(&SockAddr::unix(format!("\0{name}"))?)?;
    ensure!(socket_peercred(&socket)?.uid == geteuid(), "another user has opened its socket");
    let greeting = io::read_to_string(socket.take(GREETING_BYTES_MAX))?;
    let addresses = greeting.strip_prefix(&identity.private).and_then(|rest| rest.trim().split_once(' '));
    let (main, hub) = addresses.context("it has exited, or has other settings")?;
    Ok([main, hub].map(String::from))
}
