//! Tests `imirror top` in a terminal while a node starts and stops.

use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::terminal::Terminal;

#[test]
fn top_updates_live_and_restores_the_terminal() {
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "");
    let mut top = Terminal::start(&node.command(&["top"]), 80, 24);
    top.wait_for("live");
    assert!(top.is_raw());
    for text in ["lab1", "Saved today", "Traffic by source, the last hour", "[Nodes 1]", "alive", "q quit"] {
        top.wait_for(text);
    }
    // The display updates without a key press.
    origin.put("/pool/vlc_3.0.21_amd64.deb", Page::new(pseudo_random_bytes(1, 3_000_000)));
    for _ in 0..4 {
        assert_eq!(node.get(&origin.url("/pool/vlc_3.0.21_amd64.deb")).body.len(), 3_000_000);
    }
    top.wait_for("75 % of 4 requests");
    top.wait_for("Popular 1");
    top.press_keys("\t\t");
    top.wait_for("[Popular 1]");
    top.wait_for("vlc");
    top.press_keys("t");
    top.wait_for("the last two days");
    top.resize(132, 50);
    top.wait_for("[Popular 1]");
    top.resize(30, 8);
    top.wait_for("too small");
    top.resize(80, 24);
    top.wait_for("[Popular 1]");
    // `top` keeps running when the node stops, and reconnects when the node returns.
    node.stop();
    top.wait_for("NO RESPONSE");
    top.wait_for("no node is running on this machine");
    // The last known values remain on screen.
    top.wait_for("vlc");
    node.run();
    top.wait_for("live");
    // Suspend with Ctrl-Z and resume.
    top.press_keys("\u{1a}");
    top.wait_until_stopped();
    assert!(!top.is_raw());
    top.signal("-CONT");
    node.wait_for(|| top.is_raw());
    top.press_keys("1");
    top.wait_for("[Nodes 1]");
    top.press_keys("q");
    assert_eq!(top.wait_for_exit(), Some(0));
    assert!(top.raw_output().contains("38;5;"), "the output is coloured");
}

#[test]
fn signal_ends_top_and_restores_the_terminal() {
    let node = Node::start(&[], "");
    for (signal, code) in [("-TERM", 143), ("-HUP", 129), ("-INT", 130)] {
        let mut top = Terminal::start(&node.command(&["top"]), 80, 24);
        top.wait_for("live");
        top.signal(signal);
        assert_eq!(top.wait_for_exit(), Some(code), "{signal}");
    }
}

#[test]
fn top_waits_for_a_node_and_can_run_without_colours() {
    let mut node =
        Node::new(reserve_loopback_port(), &[], "").with_env_var("NO_COLOR", "1").with_env_var("LC_ALL", "C");
    let mut top = Terminal::start(&node.command(&["top"]), 80, 24);
    top.wait_for("NO RESPONSE");
    node.run();
    top.wait_for("[Nodes 1]");
    // In raw mode, Ctrl-C arrives as a key press instead of a signal.
    top.press_keys("\u{3}");
    assert_eq!(top.wait_for_exit(), Some(0));
    assert!(!top.raw_output().contains("38;5;") && !top.raw_output().contains("48;5;"), "{:?}", top.raw_output());
}

#[test]
fn top_explains_why_it_needs_a_terminal() {
    let node = Node::new(reserve_loopback_port(), &[], "");
    let output = node.command(&["top"]).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(2) && output.stdout.is_empty(), "{text}");
    assert!(text.contains("needs a terminal") && text.contains("imirror status"), "{text}");
}
