//! Tests the commands that could mislead a user, or lose the site's token, on a machine with the installed service.

use imirror_tests::machine::Machine;
use imirror_tests::netns::Lan;
use imirror_tests::node::imirror_binary;
use imirror_tests::terminal::Terminal;

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn service_is_not_confused_with_an_old_trial_and_uninstall_asks_before_deleting_the_last_token() {
    let lan = Lan::new(1);
    let machine = &Machine::start(lan.host(0), "first");
    std::fs::copy(imirror_binary(), machine.shared_dir().join("imirror")).unwrap();
    machine.shell("useradd --create-home --home-dir /srv/ann ann");
    let as_ann = "setpriv --reuid ann --regid ann --init-groups env HOME=/srv/ann";
    machine.shell(&format!("{as_ann} ./imirror site new; touch /srv/ann/.local/state/imirror/node.key"));
    machine.shell("setsid --wait ./imirror install");
    machine.wait_for("the public socket exists", || machine.shell_succeeds(&format!("{as_ann} imirror status")));

    let shown = machine.command(&format!("{as_ann} imirror site show")).output().unwrap();
    assert!(shown.stdout.is_empty() && String::from_utf8_lossy(&shown.stderr).contains("with sudo"), "{shown:?}");
    let findings = machine.shell(&format!("{as_ann} imirror doctor"));
    assert!(findings.contains("with sudo") && findings.contains("reports no problems"), "{findings}");
    assert!(!findings.contains("Stop the program"), "{findings}");
    assert_eq!(machine.shell("imirror config show"), machine.shell("imirror config"));

    for (answer, exit_code, is_token_kept) in [("\r", 1, true), ("y\r", 0, false)] {
        let mut terminal = Terminal::start(&machine.command("imirror uninstall < /dev/tty"), 120, 40);
        terminal.wait_for("[y/N]");
        assert!(terminal.screen_text().contains("imirror uninstall --keep"));
        terminal.press_keys(answer);
        assert_eq!(terminal.wait_for_exit(), Some(exit_code), "{}", terminal.screen_text());
        assert_eq!(machine.shell_succeeds("test -e /var/lib/imirror/token"), is_token_kept);
    }
}
