//! Times the start, the commands and the web pages of a node whose cache has been filled by misses.

use std::process::Command;
use std::time::Duration;

use imirror_tests::node::Node;
use imirror_tests::run_command;
use imirror_tests::wait::poll_until;

use crate::load::{Mirror, Route, TINY, start_single_node};
use crate::measure::{print_heading, report, time};

pub(crate) fn measure(rounds: usize, objects: usize) {
    let mirror = Mirror::start();
    let mut node = start_single_node("");
    let route = Route::through_proxy(&node.address(), &mirror);
    route.download(TINY, 0..objects, 64);
    node.wait_for_objects(objects as u64);
    run_command(&mut Command::new("sync"));

    print_heading(&[&format!("{objects} objects"), "time"]);
    let url = |number: usize| format!("{}/{}/p{number}-1-1.x86_64.rpm", route.base, TINY.directory);
    let start = |node: &mut Node| {
        time(|| {
            node.run();
            assert_eq!(node.get(&url(0)).status, 200);
        })
    };
    report("start until the first hit", rounds, || {
        node.stop();
        start(&mut node)
    });
    let scan_count = |node: &Node| node.log().matches("scanned the cache directory").count();
    let earlier_scans = scan_count(&node);
    report("the same after a crash", 1, || {
        node.kill();
        start(&mut node)
    });
    let is_scanned = || scan_count(&node) > earlier_scans;
    report("the scan that follows", 1, || time(|| assert!(poll_until(Duration::from_secs(3600), is_scanned))));

    // Each round has other arguments, because a node remembers its recent searches.
    let mut number = 1000;
    let mut next_number = || {
        number += 1;
        number
    };
    let commands: [(&str, &dyn Fn(usize) -> String); 5] = [
        ("`status`", &|_| "status".into()),
        ("`list`", &|number| format!("list --limit {}", number - 950)),
        ("`list NAME`", &|number| format!("list p{number}")),
        ("`why NAME`", &|number| format!("why p{number}")),
        ("`purge URL`", &|number| format!("purge {}", url(number))),
    ];
    for (label, line) in commands {
        report(label, rounds, || {
            let mut command = node.command(&Vec::from_iter(line(next_number()).split(' ')));
            time(|| run_command(&mut command))
        });
    }
    for (label, path) in [("the overview", "/-/?n="), ("*Files*", "/-/files?limit="), ("*Why*", "/-/why?name=p")] {
        report(label, rounds, || {
            let path = format!("{path}{}", next_number() - 900);
            time(|| assert_eq!(node.request("GET", &path, &node.address(), &[]).status, 200, "{path}"))
        });
    }
    println!("| memory | {} MiB |", node.memory_mib("RssAnon"));
    let mut purge = node.command(&["purge", "--repo", &format!("{}/{}/", route.base, TINY.directory)]);
    report("`purge` of all", 1, || time(|| run_command(&mut purge)));
}
