//! Runs nginx as a real mirror for the tests, and as a fast origin and the cache to compare with for the benchmarks.

use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::node::reserve_loopback_port;
use crate::tls::CertificateAuthority;
use crate::wait::wait_until;

/// An nginx in a temporary directory. It ends when it is dropped.
pub struct Nginx {
    dir: TempDir,
    address: SocketAddr,
    process: Child,
}

/// A request in nginx's access log.
#[derive(Debug)]
pub struct LoggedRequest {
    /// The serial number of the request's connection.
    pub connection: u64,
    pub is_http2: bool,
    /// Whether nginx read the request together with the previous one on its HTTP/1.1 connection. That proves pipelining,
    /// but a pipelined request can also be read on its own.
    pub is_pipelined: bool,
    pub status: u16,
    pub path: String,
}

const ONE_PROCESS: &str = "master_process off;";
const WORKER_FOR_EACH_CORE: &str = "worker_processes auto; user root;";

const BENCHMARK_DIRECTIVES: &str = "access_log off; keepalive_requests 1000000;";

/// Enables the access log that [`Nginx::requests`] reads, and defines the zone `visitors` for `limit_conn`.
const MIRROR_DIRECTIVES: &str = "limit_conn_zone $binary_remote_addr zone=visitors:1m;
     log_format requests '$connection $server_protocol $pipe $status $request_uri'; access_log access.log requests;";

impl Nginx {
    /// Starts a mirror that logs its requests, with these directives in its only `location` block.
    pub fn start_mirror(location: &str) -> Self {
        Self::start(ONE_PROCESS, MIRROR_DIRECTIVES, location, None)
    }

    /// Like [`Self::start_mirror`], but the mirror uses HTTPS and offers HTTP/2. `server` has further directives.
    pub fn start_http2_mirror(authority: &CertificateAuthority, server: &str, location: &str) -> Self {
        Self::start(ONE_PROCESS, &format!("{MIRROR_DIRECTIVES} {server}"), location, Some(authority))
    }

    /// Starts a web server with these directives in its only `location` block.
    pub fn start_origin(location: &str) -> Self {
        Self::start(ONE_PROCESS, BENCHMARK_DIRECTIVES, location, None)
    }

    /// Starts a caching proxy for the web server at `origin`. With an `authority`, its clients use TLS.
    pub fn start_cache(origin: SocketAddr, authority: Option<&CertificateAuthority>) -> Self {
        Self::start_cache_for("http", origin, authority)
    }

    /// Starts a caching proxy for another one that uses TLS.
    pub fn start_child_of_cache(parent: SocketAddr) -> Self {
        Self::start_cache_for("https", parent, None)
    }

    fn start_cache_for(scheme: &str, origin: SocketAddr, authority: Option<&CertificateAuthority>) -> Self {
        Self::start(
            WORKER_FOR_EACH_CORE,
            &format!("{BENCHMARK_DIRECTIVES} upstream origin {{ server {origin}; keepalive 16; }}"),
            &format!(
                "proxy_pass {scheme}://origin; proxy_http_version 1.1; proxy_set_header Connection '';
                 proxy_cache packages; proxy_cache_valid 30d;"
            ),
            authority,
        )
    }

    fn start(processes: &str, http_directives: &str, location: &str, authority: Option<&CertificateAuthority>) -> Self {
        let address = reserve_loopback_port();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().display();
        let tls = authority.map_or(String::new(), |authority| {
            std::fs::write(dir.path().join("server.pem"), authority.server_pem("127.0.0.1")).unwrap();
            format!("ssl http2; ssl_certificate {path}/server.pem; ssl_certificate_key {path}/server.pem")
        });
        let config = format!(
            "daemon off; {processes} pid {path}/pid; error_log {path}/error.log; events {{ worker_connections 4096; }}
             http {{
                 sendfile on; tcp_nopush on;
                 client_body_temp_path {path}/body; proxy_temp_path {path}/proxy;
                 ssl_protocols TLSv1.2 TLSv1.3;
                 proxy_cache_path {path}/cache keys_zone=packages:8m max_size=4g use_temp_path=off;
                 proxy_buffer_size 64k; proxy_buffers 16 64k; proxy_busy_buffers_size 512k;
                 open_file_cache max=8192 inactive=10m;
                 {http_directives}
                 server {{ listen {address} {tls}; location / {{ {location} }} }}
             }}"
        );
        std::fs::write(dir.path().join("nginx.conf"), config).unwrap();
        let mut command = Command::new("/usr/sbin/nginx");
        command.arg("-p").arg(dir.path()).arg("-c").arg(dir.path().join("nginx.conf"));
        let process = command.spawn().expect("nginx is installed");
        let nginx = Self { dir, address, process };
        wait_until(|| TcpStream::connect(address).is_ok());
        nginx
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns the requests that a mirror has finished.
    pub fn requests(&self) -> Vec<LoggedRequest> {
        let parse = |line: &str| {
            let [connection, protocol, pipe, status, path] = line.split(' ').collect::<Vec<_>>().try_into().ok()?;
            let connection = connection.parse().ok()?;
            let status = status.parse().ok()?;
            let is_http2 = protocol == "HTTP/2.0";
            let is_pipelined = pipe == "p";
            Some(LoggedRequest { connection, is_http2, is_pipelined, status, path: path.into() })
        };
        std::fs::read_to_string(self.dir.path().join("access.log")).unwrap().lines().filter_map(parse).collect()
    }

    /// Empties nginx's cache.
    pub fn clear_cache(&self) {
        for file in std::fs::read_dir(self.dir.path().join("cache")).unwrap() {
            std::fs::remove_file(file.unwrap().path()).unwrap();
        }
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        // After SIGKILL, the workers would keep running.
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
        self.process.wait().unwrap();
    }
}
