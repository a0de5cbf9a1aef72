//! Tests how an administrator chooses what is cached: groups, exclusions and the client package's configuration file.

use super::binary::apt_machine;
use super::*;

#[test]
fn groups_select_their_members_and_a_missing_family_is_skipped() {
    let node = start_fake_node();
    for (families, has_pacman, expected) in [
        ("--family default", true, "Setup complete"),
        ("--family all", true, "Setup complete"),
        ("--family apt --family containers", false, "Setup complete"),
        ("--family zypper --family apt", false, "Skipped: zypper is not installed"),
    ] {
        let machine = Machine::with_files(&[("etc/apt/apt.conf.d/x", b""), ("etc/pacman.conf", b"[core]\n")]);
        let (code, output) = machine.run_setup(&format!("--node {node} {families}"));
        assert!(code == 0 && output.contains(expected), "{output}");
        assert_eq!(output.contains("Skipped"), expected.starts_with("Skipped"), "{output}");
        assert!(machine.path("etc/apt/apt.conf.d/0-imirror.conf").exists());
        assert_eq!(machine.path("usr/local/bin/pacman").exists(), has_pacman, "{families}");
        let before = machine.snapshot_files();
        assert!(machine.run_setup("--family apk").0 == 0 && machine.snapshot_files() == before);
    }
}

#[test]
fn exclusions_are_kept_by_later_runs_until_they_are_cleared() {
    let node = start_fake_node();
    let machine = apt_machine();
    for (flags, expected) in [
        ("--exclude https://a.example.org/debian/ --exclude epel", "a.example.org/debian\nepel\n"),
        ("", "a.example.org/debian\nepel\n"),
        ("--exclude b.example.org --exclude epel", "a.example.org/debian\nepel\nb.example.org\n"),
        ("--exclude none --exclude b.example.org", "b.example.org\n"),
    ] {
        let (code, output) = machine.run_setup(&format!("--node {node} {flags}"));
        assert!(code == 0 && output.contains("Excluded from the cache: "), "{output}");
        assert_eq!(machine.read("usr/local/lib/imirror/exclusions"), expected);
    }
    assert!(machine.run_setup("--exclude none").0 == 0 && !machine.path("usr/local/lib/imirror/exclusions").exists());
}

#[test]
fn setup_names_the_proxy_that_it_takes_a_package_manager_off() {
    let machine = Machine::with_files(&[("etc/pacman.conf", b"[core]\n"), ("etc/dnf/dnf.conf", b"")]);
    let flags = format!("--node {}", start_fake_node());
    assert!(!machine.run_setup(&flags).1.contains("proxy"));
    machine.write("etc/environment", b"HTTP_PROXY=\"http://me:secret@proxy.example.org:3128\"\n");
    let (_, output) = machine.run_setup(&flags);
    assert!(output.contains("pacman now reaches the cache without its proxy proxy.example.org:3128"), "{output}");
    assert!(!output.contains("secret") && output.contains("dnf now"), "{output}");
    let (_, output) = machine.run_setup("--force --node 127.0.0.1:9 --family pacman");
    assert!(output.contains("pacman will look for the cache without its proxy"), "{output}");
}

#[test]
fn error_in_the_configuration_file_names_its_line() {
    for (text, expected) in [
        ("# A comment\n\nsight = lab1\n", "line 3: unknown key `sight`"),
        ("site = lab1\nfamily = default podmen\n", "line 2: family = podmen: expected one of"),
        ("site = 'lab1'\r\nsite_key = im1secret\r\n", "line 2: not a site key; `imirror site show` prints"),
        ("site = lab1\n\n\nnode = lab2\n", "line 4: `node` sets a fixed list"),
    ] {
        let machine = Machine::with_files(&[("etc/imirror-client.conf", text.as_bytes())]);
        let (code, output) = machine.run_setup_in_shell(&["env", "IMIRROR_PACKAGED=yes", "sh"], "");
        assert!(code == 2 && output.contains(&format!("/etc/imirror-client.conf, {expected}")), "{output}");
    }
}

#[test]
fn manual_page_has_an_entry_for_every_option() {
    let machine = apt_machine();
    assert_eq!(machine.run_setup(&format!("--node {}", start_fake_node())).0, 0);
    let page = machine.read("usr/local/share/man/man8/imirror-setup.8").replace("\\-", "-");
    let (_, help) = machine.run_setup("--help");
    let options: Vec<_> = help.lines().filter_map(|line| line.strip_prefix("  --")?.split(' ').next()).collect();
    assert!(options.contains(&"undo"));
    for option in options {
        assert!(page.contains(&format!(".TP\n.B --{option}")), "{option}: {page}");
    }
}

#[test]
fn refused_exclusion_is_repeated_without_its_password() {
    let (code, output) = apt_machine().run_setup("--exclude https://ann:open/sesame@example.org/debian");
    assert!(code == 2 && output.contains("--exclude ***@example.org/debian"), "{output}");
}
