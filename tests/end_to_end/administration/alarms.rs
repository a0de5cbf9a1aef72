//! Tests that a failing mirror raises an alarm with the right advice, and that the alarm ends with its cause.

use imirror_tests::node::{Node, send_get_without_reading};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::run_command;

fn status(node: &Node) -> String {
    run_command(&mut node.command(&["status"]))
}

#[test]
fn mirror_that_responds_only_with_errors_is_an_alarm_until_its_next_success() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let get = |number: u8, misbehaviour| {
        let path = format!("/pool/p{number}_1_amd64.deb");
        origin.put(&path, Page::new(vec![number; 100]).with_misbehaviour(misbehaviour));
        node.get(&origin.url(&path)).status
    };
    assert_eq!(get(0, Misbehaviour::Status(503)), 503);
    assert!(!status(&node).contains("UNREACHABLE"), "{}", status(&node));
    assert_eq!([1, 2].map(|number| get(number, Misbehaviour::Status(503))), [503; 2]);
    let alarm = format!("lab1 cannot download from {}: the host responded with an error (503)", origin.address());
    assert!(status(&node).contains(&alarm), "{}", status(&node));

    assert_eq!(get(3, Misbehaviour::None), 200);
    assert!(!status(&node).contains("UNREACHABLE"), "{}", status(&node));
}

#[test]
fn one_busy_file_is_no_alarm_but_several_interrupted_downloads_are() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    origin.put("/pool/busy_1_all.deb", Page::new(vec![1; 100]).with_status(503).with_header("Retry-After: 300"));
    (0..4).for_each(|_| assert_eq!(node.get(&origin.url("/pool/busy_1_all.deb")).status, 503));
    assert!(!status(&node).contains("UNREACHABLE"), "{}", status(&node));

    for name in ["a", "b"] {
        let path = format!("/pool/{name}_1_all.deb");
        origin.put(&path, Page::new(vec![1; 100_000]).with_misbehaviour(Misbehaviour::CutAt(50_000, usize::MAX)));
        send_get_without_reading(&node, &origin.url(&path)).read(200_000);
    }
    assert!(status(&node).contains("the download was interrupted"), "{}", status(&node));
}

#[test]
fn advice_names_the_host_and_not_the_uplink_while_another_host_responds() {
    let origins = [Origin::start(), Origin::start()];
    let node = Node::start(&[origins[0].address(), origins[1].address()], "");
    let get = |origin: &Origin, name: &str| {
        let path = format!("/pool/{name}_1_amd64.deb");
        origin.put(&path, Page::new(vec![1; 100]));
        node.get(&origin.url(&path)).status
    };
    assert_eq!(get(&origins[0], "a"), 200);
    origins[0].stop_listening();
    assert_eq!(get(&origins[0], "b"), 502);
    assert!(status(&node).contains("That host or the uplink may be down"), "{}", status(&node));
    assert_eq!(get(&origins[1], "c"), 200);
    assert!(status(&node).contains("Other hosts respond") && !status(&node).contains("uplink"), "{}", status(&node));
}
