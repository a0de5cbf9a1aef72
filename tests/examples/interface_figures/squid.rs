//! Compares a node's tunnels, and its front for a central proxy, with Squid alone. The front's CPU time includes that of
//! the Squid behind it.

use imirror_tests::node::reserve_loopback_port;
use imirror_tests::squid::{Squid, generated_squid_config};

use crate::load::{LARGE, Mirror, Packages, Route, SMALL, start_single_node};
use crate::measure::{compare, print_heading, sample};

/// Squid keeps all these files in memory, where it is fastest.
const SQUID_CACHE: &str = "cache_mem 1 GB\nmaximum_object_size 512 MB\nmaximum_object_size_in_memory 512 MB\n\
    refresh_pattern \\.rpm$ 43200 100% 43200";

pub(crate) fn measure(rounds: usize) {
    let mirror = Mirror::start();
    let alone = Squid::start_with_config(SQUID_CACHE);
    let mut central = Squid::new();
    let front = reserve_loopback_port().to_string();
    let node = start_single_node(&format!(
        "[clients]\nconnect_hosts = ['*']\nconnect_ports = [{}]\n\
         [central_proxy]\nlisten = '{front}'\naddress = '{}'\nlogin_for_packages = false\n",
        mirror.server.address().port(),
        reserve_loopback_port()
    ));
    central.configure(&(generated_squid_config(&node, &["--kind", "front"]) + "http_access allow localhost"));
    central.run();

    print_heading(&["per second; per CPU second", "imirror", "Squid", "ratio"]);
    let pids = [node.pid(), central.pid()];
    let row = |name: &str, proxy: &str, is_tunnel, packages: Packages, numbers: std::ops::Range<usize>| {
        let [ours, theirs] =
            [proxy, alone.address()].map(|it| Route { is_tunnel, ..Route::through_proxy(it, &mirror) });
        let download = |route: &Route, pids: &[u32]| sample(pids, || route.download(packages, numbers.clone(), 16));
        // This fills the caches.
        for route in [&ours, &theirs] {
            download(route, &[]);
        }
        let label = format!("{}, {name}", packages.label);
        compare(&label, packages.unit, rounds, || download(&ours, &pids), || download(&theirs, &[alone.pid()]));
    };
    for (packages, count) in [(SMALL, 5000), (LARGE, 2)] {
        row("tunnel", &node.address(), true, packages, 0..count);
        row("hit at the front", &front, false, packages, 0..count);
        row("tunnel through the front and Squid", &front, true, packages, 0..count);
    }
}
