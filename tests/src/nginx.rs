//! Runs nginx for the benchmarks, as a fast origin and as the cache to compare with.

use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command};

use tempfile::TempDir;

use crate::node::reserve_loopback_port;
use crate::wait::wait_until;

/// A single-process nginx in a temporary directory. It is killed when dropped.
pub struct Nginx {
    dir: TempDir,
    address: SocketAddr,
    process: Child,
}

impl Nginx {
    /// Starts a web server with these directives in its only `location` block.
    pub fn start_origin(location: &str) -> Self {
        Self::start("", location)
    }

    /// Starts a caching proxy for the web server at `origin`.
    pub fn start_cache(origin: SocketAddr) -> Self {
        Self::start(
            &format!("upstream origin {{ server {origin}; keepalive 8; }}"),
            "proxy_pass http://origin; proxy_http_version 1.1; proxy_set_header Connection '';
             proxy_cache packages; proxy_cache_valid 30d;",
        )
    }

    fn start(http_directives: &str, location: &str) -> Self {
        let (dir, address) = (tempfile::tempdir().unwrap(), reserve_loopback_port());
        let path = dir.path().display();
        let config = format!(
            "daemon off; master_process off; pid {path}/pid; error_log {path}/error.log; events {{ worker_connections 4096; }}
             http {{
                 access_log off; sendfile on; tcp_nopush on; keepalive_requests 1000000;
                 client_body_temp_path {path}/body;
                 proxy_cache_path {path}/cache keys_zone=packages:8m max_size=4g use_temp_path=off;
                 proxy_buffer_size 64k; proxy_buffers 16 64k; proxy_busy_buffers_size 512k;
                 open_file_cache max=8192 inactive=10m;
                 {http_directives}
                 server {{ listen {address}; location / {{ {location} }} }}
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

    /// Empties nginx's cache.
    pub fn clear_cache(&self) {
        for file in std::fs::read_dir(self.dir.path().join("cache")).unwrap() {
            std::fs::remove_file(file.unwrap().path()).unwrap();
        }
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}
