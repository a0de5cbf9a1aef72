//! Compares hits and misses with those of nginx, which uses TLS wherever a node does. The CPU time is that of the caches,
//! without the clients and their relay.

use std::cell::Cell;
use std::io::Write;
use std::process::Command;
use std::time::Duration;

use imirror_tests::nginx::Nginx;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::relay::RunningRelay;
use imirror_tests::run_command;
use imirror_tests::site::{configure_site_node, wait_until_all_know_object_count, wait_until_joined};
use imirror_tests::tls::CertificateAuthority;

use crate::load::{LARGE, Mirror, NODE_SETTINGS, Packages, Route, SMALL, start_node, start_single_node};
use crate::measure::{compare, print_heading, sample};

const COLUMNS: [&str; 3] = ["imirror", "nginx", "ratio"];

struct Caches {
    mirror: Mirror,
    node: Node,
    relay: RunningRelay,
    plain_nginx: Nginx,
    tls_nginx: Nginx,
}

impl Caches {
    fn start() -> Self {
        let mirror = Mirror::start();
        let node = start_single_node("");
        let relay = RunningRelay::start(&[node.address()]);
        let plain_nginx = Nginx::start_cache(mirror.server.address(), None);
        let tls_nginx = Nginx::start_cache(mirror.server.address(), Some(&CertificateAuthority::default()));
        Self { mirror, node, relay, plain_nginx, tls_nginx }
    }

    /// Returns the name of each route to the node, the route, and the nginx with which it is compared.
    fn routes(&self) -> [(&str, Route, &Nginx, Route); 4] {
        let (mirror, node) = (self.mirror.address(), self.node.address());
        let plain = Route::to(format!("http://{}", self.plain_nginx.address()));
        let tls = Route::to(format!("https://{}", self.tls_nginx.address()));
        [
            ("proxy setting", Route::through_proxy(&node, &self.mirror), &self.plain_nginx, plain.clone()),
            ("node's URL", Route::to(format!("http://{node}/{mirror}")), &self.plain_nginx, plain),
            ("TLS", Route::to(format!("https://{node}/-/live/{mirror}")), &self.tls_nginx, tls.clone()),
            ("relay", Route::to(format!("http://{}/-/live/{mirror}", self.relay.address)), &self.tls_nginx, tls),
        ]
    }
}

pub(crate) fn measure_hits(rounds: usize) {
    let caches = Caches::start();
    print_heading(&[&["hits per second; per CPU second"], &COLUMNS[..]].concat());
    // wrk would spend its whole time on 512 handshakes, so that load takes only the first route.
    for (packages, count, connections, routes) in [(SMALL, 2000, 16, 4), (SMALL, 2000, 512, 1), (LARGE, 1, 8, 4)] {
        for (name, ours, nginx, theirs) in caches.routes().into_iter().take(routes) {
            let hits = |route: &Route, pid| sample(&[pid], || route.repeat_requests(packages, count, connections));
            for route in [&ours, &theirs] {
                // The second pass opens the cached files.
                (0..2).for_each(|_| _ = route.download(packages, 0..count, 16));
            }
            wait_for_disk();
            let label = format!("{}, {connections} connections, {name}", packages.label);
            compare(&label, packages.unit, rounds, || hits(&ours, caches.node.pid()), || hits(&theirs, nginx.pid()));
        }
    }
    println!("\nThe node then uses {} MiB of memory.", caches.node.memory_mib("RssAnon"));
}

pub(crate) fn measure_misses(rounds: usize) {
    let caches = Caches::start();
    let addresses = [reserve_loopback_port(), reserve_loopback_port()];
    let start_member = |index| start_node(configure_site_node(index, &addresses, &["127.0.0.1"], NODE_SETTINGS));
    let site = wait_until_joined(vec![start_member(0), start_member(1)]);
    let [holder, member] = [0, 1].map(|index| Route::through_proxy(&site[index].address(), &caches.mirror));

    print_heading(&[&["misses per second; per CPU second"], &COLUMNS[..]].concat());
    let used_numbers = Cell::new(0);
    for (packages, count, connections) in [(SMALL, 2000, 16), (LARGE, 1, 1)] {
        let new_numbers = || used_numbers.replace(used_numbers.get() + count)..used_numbers.get();
        let download = |route: &Route, numbers, pids: &[u32]| {
            prepare_memory();
            sample(pids, || route.download(packages, numbers, connections))
        };
        let miss_of_nginx = |nginx: &Nginx, route: &Route| {
            let result = download(route, new_numbers(), &[nginx.pid()]);
            nginx.clear_cache();
            result
        };
        for (name, ours, nginx, theirs) in caches.routes() {
            let miss = || {
                let result = download(&ours, new_numbers(), &[caches.node.pid()]);
                purge(&caches.node, &caches.mirror, packages);
                result
            };
            let label = format!("{}, {name}", packages.label);
            compare(&label, packages.unit, rounds, miss, || miss_of_nginx(nginx, &theirs));
        }

        let from_peer = || {
            let numbers = new_numbers();
            holder.download(packages, numbers.clone(), connections);
            wait_until_all_know_object_count(&site, 0, count as u64);
            let result = download(&member, numbers, &[site[0].pid(), site[1].pid()]);
            purge(&site[0], &caches.mirror, packages);
            result
        };
        // Like a peer, this nginx has the file and encrypts it.
        let holding_nginx = &caches.tls_nginx;
        let child = Nginx::start_child_of_cache(holding_nginx.address());
        let [parent_route, child_route] =
            [format!("https://{}", holding_nginx.address()), format!("http://{}", child.address())].map(Route::to);
        let from_parent = || {
            let numbers = new_numbers();
            parent_route.download(packages, numbers.clone(), connections);
            let result = download(&child_route, numbers, &[holding_nginx.pid(), child.pid()]);
            [holding_nginx, &child].into_iter().for_each(Nginx::clear_cache);
            result
        };
        compare(&format!("{}, from a peer", packages.label), packages.unit, rounds, from_peer, from_parent);
    }
}

fn purge(node: &Node, mirror: &Mirror, packages: Packages) {
    run_command(&mut node.command(&[
        "purge",
        "--repo",
        &format!("http://{}/{}/", mirror.address(), packages.directory),
    ]));
}

/// Lets the caches write their indexes and files, which would slow down the next measurement.
fn wait_for_disk() {
    std::thread::sleep(Duration::from_millis(500));
    run_command(&mut Command::new("sync"));
}

/// A hypervisor may take back a guest's free memory, and a page that returns can cost more than the miss that fills it.
/// This function therefore uses the memory that the next miss gets.
fn prepare_memory() {
    wait_for_disk();
    let mut file = tempfile::tempfile().unwrap();
    let piece = vec![1; 1 << 20];
    (0..4 * LARGE.bytes / piece.len()).for_each(|_| file.write_all(&piece).unwrap());
}
