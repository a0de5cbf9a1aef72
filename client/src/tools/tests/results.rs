//! Tests runs that update the list of installed files and write messages for the setup script.

use super::super::journal::restore_from_journal;
use super::super::results::{Action, RunResults};
use super::*;

const SCRIPT_LINES: (&str, &str) = (FILE_LIST_PATH, "!dnf - dnf: see /var/log/\n- /usr/\n- /b\n- /a\napt /d\napt /c\n");

impl TestMachine {
    fn with_listing_run<T>(&self, families: &[&str], is_check: bool, action: impl FnOnce(&SetupRun) -> T) -> T {
        self.with_setup_run(families, is_check, |run| action(&SetupRun { skips_failed_tools: is_check, ..*run }))
    }

    /// Returns the messages and notes of a complete run, which requires a working tool unless it includes apt.
    fn run_with_results(&self, action: Action, families: &[&str], is_check: bool) -> String {
        let directory = TempDir::new().unwrap();
        self.with_listing_run(families, is_check, |run| {
            let (report, changes) = if action == Action::Undo { run.undo() } else { run.set_up() }.unwrap();
            let requires_tool = action == Action::Setup && !families.contains(&"apt");
            RunResults::new(action, run, &report, &changes).conclude(run, directory.path(), requires_tool).unwrap();
        });
        assert!(!self.path_exists(ROLLBACK_JOURNAL_PATH));
        ["messages", "notes"].map(|name| fs::read_to_string(directory.path().join(name)).unwrap_or_default()).concat()
    }
}

#[test]
fn file_list_keeps_the_lines_of_the_script_in_their_order() {
    assert_eq!(InstalledFiles::parse(SCRIPT_LINES.1).to_string(), SCRIPT_LINES.1);
}

#[test]
fn default_setup_lists_the_other_tools_in_one_command() {
    let machine = TestMachine::with_files(&[SCRIPT_LINES, EMPTY_REGISTRIES_CONF, FAKE_DOCKERD_BINARY]);
    for (families, is_listed) in [(&[][..], true), (&["default"], true), (&["go"], false)] {
        let output = machine.run_with_results(Action::Setup, families, false);
        assert_eq!(output.contains("imirror-setup --family podman --family docker\n"), is_listed, "{output}");
        assert_eq!(output.contains("Skipped: go is not installed"), !is_listed, "{output}");
    }
}

#[test]
fn failed_test_is_remembered_for_a_check_unless_nothing_was_set_up() {
    let machine = TestMachine::with_files(&[SCRIPT_LINES, EMPTY_REGISTRIES_CONF]);
    machine.failing.borrow_mut().push("/-/health");
    let is_remembered = || machine.run_with_results(Action::Setup, &["podman"], true).contains("at the last setup");
    for (families, expected) in [(&["podman"][..], false), (&["apt", "podman"], true)] {
        assert!(machine.run_with_results(Action::Setup, families, false).contains("Not cached: podman: "));
        assert_eq!(is_remembered(), expected);
    }
    machine.failing.take();
    machine.run_with_results(Action::Setup, &["containers"], false);
    assert!(!is_remembered() && machine.read(FILE_LIST_PATH).contains(PODMAN_DROP_IN_PATH));
}

#[test]
fn undo_prints_the_reminder_to_restart_a_tool_even_if_another_tool_fails() {
    let machine = TestMachine::with_files(&[SCRIPT_LINES, EMPTY_REGISTRIES_CONF, FAKE_DOCKERD_BINARY]);
    machine.run_with_results(Action::Setup, &["containers"], false);
    machine.write(PODMAN_DROP_IN_PATH, &(machine.read(PODMAN_DROP_IN_PATH) + "# edited\n"));
    let output = machine.run_with_results(Action::Undo, &[], false);
    let reminder = SUPPORTED_TOOLS.iter().find(|tool| tool.name() == "docker").unwrap().note_after_edit().unwrap();
    assert!(output.contains("Not reverted: podman: ") && output.contains(reminder), "{output}");
    let list = machine.installed_files();
    assert!(list.is_tool_set_up("podman") && !list.is_tool_set_up("docker"));
}

#[test]
fn settings_that_were_edited_after_a_crash_can_still_be_undone() {
    let machine = TestMachine::with_files(&[SCRIPT_LINES, FAKE_DOCKERD_BINARY, (DAEMON_JSON, "{\"a\": 1}")]);
    machine.with_listing_run(&["docker"], false, |run| run.set_up().unwrap());
    machine.write(DAEMON_JSON, &machine.read(DAEMON_JSON).replace("\"a\"", "\"b\""));
    restore_from_journal(&machine.machine()).unwrap();
    machine.run_with_results(Action::Undo, &[], false);
    assert_eq!(machine.read(DAEMON_JSON), "{\"b\": 1}");
}
