//! Tests with generated traffic that the web UI's figures add up, and that its filter finds what `why` finds.

use std::collections::BTreeMap;

use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::start_site_with_config;

fn page(node: &Node, path: &str) -> String {
    String::from_utf8(node.request("GET", path, &node.address(), &[]).body).unwrap()
}

/// Returns the saved bytes in the row of the repositories' table whose heading is `name`.
fn saved_in_row(page: &str, name: &str) -> Option<u64> {
    let row = page.split("<tr").find(|row| row.contains(&format!("<th scope=row>{name}<")))?;
    row.split("<td").nth(3)?.split_once("data-value=")?.1.split_once('>')?.0.parse().ok()
}

#[test]
fn each_repository_shows_its_own_savings_and_the_rows_sum_to_the_total_even_after_a_restart() {
    let origin = Origin::start();
    let names = ["debian", "debian-security", "unused"];
    let section = |name: &str| format!("[repos.{name}]\nupstreams = [\"{}\"]\n", origin.url(&format!("/{name}")));
    let mut site = start_site_with_config(2, &origin, &names.map(section).concat());

    let mut expected =
        BTreeMap::from([("debian", 0), ("debian-security", 0), ("unused", 0), ("Other", 0), ("Total", 0)]);
    for (number, random) in pseudo_random_bytes(159, 60).chunks(3).enumerate() {
        let repository = ["debian", "debian-security", "Other"][usize::from(random[0]) % 3];
        let (size, hits) = (1000 + u64::from(random[1]), u64::from(random[2] % 3));
        let path = format!("/{repository}/pool/main/p{number}_1_amd64.deb");
        origin.put(&path, Page::new(pseudo_random_bytes(number as u64, size as usize)));
        for _ in 0..=hits {
            assert_eq!(site[number % 2].get(&origin.url(&path)).status, 200);
        }
        for row in [repository, "Total"] {
            *expected.get_mut(row).unwrap() += size * hits;
        }
    }

    let shows_expected_rows = |node: &Node| {
        let page = page(node, "/-/repositories");
        expected.iter().all(|(name, saved)| saved_in_row(&page, name) == Some(*saved))
    };
    site.iter().for_each(|node| node.wait_for(|| shows_expected_rows(node)));
    assert_eq!(site[0].status()["site"]["history"]["total"]["bytes_saved"], expected["Total"]);
    site.iter_mut().for_each(Node::stop);
    site[0].run();
    site[0].wait_for(|| shows_expected_rows(&site[0]));
}

#[test]
fn activity_filter_finds_the_requests_that_why_finds() {
    let origin = Origin::start();
    let site = start_site_with_config(2, &origin, "");
    let mut counts = Vec::new();
    for (number, random) in pseudo_random_bytes(160, 44).into_iter().enumerate() {
        let path = format!("/pool/p{number}x_1_amd64.deb");
        origin.put(&path, Page::new(pseudo_random_bytes(number as u64, 100)));
        counts.push(1 + usize::from(random % 3));
        for request in 0..counts[number] {
            assert_eq!(site[(number + request) % 2].get(&origin.url(&path)).status, 200);
        }
    }

    for (number, count) in counts.into_iter().enumerate().step_by(10) {
        for search in [format!("p{number}x"), format!("p{number}x:amd64"), format!("P{number}X*")] {
            let why = || site[0].command(&["why", "--json", &search]).output().unwrap().stdout;
            let found_by_why = || {
                let result: serde_json::Value = serde_json::from_slice(&why()).unwrap();
                result["found"][0]["requests"].as_array().map_or(0, Vec::len)
            };
            site[0].wait_for(|| found_by_why() == count);
            let activity = page(&site[0], &format!("/-/activity?search={search}"));
            let rows = activity.split("<tr>").filter(|row| row.contains(&format!("p{number}x_1_amd64.deb")));
            assert_eq!(rows.count(), count, "{search}: {activity}");
        }
    }
}
