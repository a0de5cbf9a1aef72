//! Tests the cases in which a hook refuses the node's old copy of the metadata, although all mirrors have failed.

use imirror_tests::origin::{Misbehaviour, Page};

use super::fixtures::HooksFixture;
use super::setup_fallback::{REFRESH_COMMANDS, STALE_WARNING, wait_for_live_status};

/// Refreshes with `command`, and then lets the mirror fail for the metadata at `path`.
fn refresh_and_break_mirror(lab: &HooksFixture, command: &str, path: &str) {
    lab.client.sh(command);
    lab.origin.put(path, lab.origin.page(path).with_misbehaviour(Misbehaviour::Status(500)));
    wait_for_live_status(lab, path, 302);
}

#[track_caller]
fn assert_gets_old_copy(lab: &HooksFixture, command: &str) {
    let output = lab.client.sh(&format!("{command} 2>&1"));
    assert!(output.contains(STALE_WARNING), "{command}: {output}");
}

#[track_caller]
fn assert_fails_without_old_copy(lab: &HooksFixture, command: &str) {
    let output = lab.client.sh(&format!("! {command} 2>&1"));
    assert!(!output.contains(STALE_WARNING), "{command}: {output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn old_copy_never_replaces_newer_metadata() {
    let lab = HooksFixture::new("dash");
    lab.client.sh("echo skip_if_unavailable=0 >>/etc/yum.repos.d/lab.repo");
    for ((command, path), make_own_metadata_newer) in [
        (REFRESH_COMMANDS[1], "sed -i 's,<timestamp>,&1,' /var/cache/dnf/*/repodata/repomd.xml"),
        (REFRESH_COMMANDS[2], "sed -i 's,<timestamp>,&1,' /var/cache/zypp/raw/*/repodata/repomd.xml"),
        (("pacman -Syy", "/lab.db"), "touch /var/lib/pacman/sync/lab.db"),
        (REFRESH_COMMANDS[4], "echo changed | tee -a /var/cache/apk/APKINDEX.*"),
    ] {
        let page = lab.origin.page(path);
        refresh_and_break_mirror(&lab, command, path);
        assert_gets_old_copy(&lab, command);
        lab.client.sh(make_own_metadata_newer);
        assert_fails_without_old_copy(&lab, command);
        lab.origin.put(path, page);
        wait_for_live_status(&lab, path, 200);
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_does_not_overwrite_the_warning_in_its_log_file() {
    let lab = HooksFixture::new("dash");
    let (command, path) = REFRESH_COMMANDS[2];
    refresh_and_break_mirror(&lab, command, path);
    lab.client.sh("rm -rf /var/cache/zypp; zypper -n --no-gpg-checks download imirror-hello >/log 2>&1");
    lab.node.wait_for(|| lab.client.sh("cat /log").contains(STALE_WARNING));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apk_compares_the_times_inside_its_own_index_and_the_old_copy() {
    let lab = HooksFixture::new("dash");
    let (command, path) = REFRESH_COMMANDS[4];
    let write_index = |seconds: u32, file: &str| {
        lab.client.sh(&format!("touch -d @{seconds} /APKINDEX; tar -czf {file} -C / APKINDEX"));
    };
    write_index(2000, "/index");
    let index = std::fs::read(lab.client.path("/index")).unwrap();
    lab.origin.put(path, Page::new(index).with_last_modified("Mon, 01 Dec 2025 10:00:00 GMT"));
    refresh_and_break_mirror(&lab, command, path);

    write_index(1000, "/var/cache/apk/APKINDEX.*");
    assert_gets_old_copy(&lab, command);
    write_index(3000, "/var/cache/apk/APKINDEX.*");
    assert_fails_without_old_copy(&lab, command);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn commands_that_check_for_updates_or_can_downgrade_get_no_old_copy() {
    let lab = HooksFixture::new("dash");
    lab.client.sh("echo skip_if_unavailable=0 >>/etc/yum.repos.d/lab.repo; mkdir /checkup");
    for (command, path) in [REFRESH_COMMANDS[1], REFRESH_COMMANDS[3], REFRESH_COMMANDS[4]] {
        refresh_and_break_mirror(&lab, command, path);
    }

    for command in [
        "dnf --releasever=1 --refresh --repo lab check-update",
        "dnf --releasever=1 --refresh --assumeno upgrade",
        "dnf --releasever=1 --refresh -y distro-sync",
        "zypper --non-interactive --no-gpg-checks patch-check",
        "zypper --non-interactive --no-gpg-checks dup",
        "pacman -Sy --dbpath /checkup --logfile /dev/null",
        "pacman -Syuu --noconfirm",
    ] {
        lab.client.sh("rm -rf /var/cache/zypp");
        assert_fails_without_old_copy(&lab, command);
    }
    assert!(!lab.client.sh("apk upgrade --available 2>&1").contains(STALE_WARNING));

    for command in [
        "dnf --releasever=1 --refresh -y upgrade",
        "zypper --non-interactive --no-gpg-checks refresh",
        "pacman -Syu --noconfirm",
        "apk upgrade",
    ] {
        assert_gets_old_copy(&lab, command);
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_refresh_without_a_usable_source_fails_and_keeps_the_metadata() {
    let mut lab = HooksFixture::new("dash");
    let (command, path) = REFRESH_COMMANDS[2];
    let own_metadata = "/var/cache/zypp/raw/lab/repodata/repomd.xml";
    refresh_and_break_mirror(&lab, command, path);
    lab.client.sh(&format!("sed -i 's,<timestamp>,&1,' {own_metadata}"));
    let assert_forced_refresh_fails = |lab: &HooksFixture| {
        assert_fails_without_old_copy(lab, &format!("{command} --force"));
        assert!(lab.client.path(own_metadata).exists());
    };

    assert_forced_refresh_fails(&lab);
    lab.node.stop();
    assert_forced_refresh_fails(&lab);
    lab.client.sh("rm -r /var/cache/zypp");
    assert_fails_without_old_copy(&lab, command);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn later_command_does_not_downgrade_to_an_old_copy_that_replaced_no_metadata() {
    let lab = HooksFixture::new("dash");
    lab.client.sh("zypper modifyrepo --no-refresh lab");
    for ((refresh, path), metadata, downgrade) in [
        (REFRESH_COMMANDS[2], "/var/cache/zypp/raw/lab", "zypper --non-interactive --no-gpg-checks dup"),
        (REFRESH_COMMANDS[4], "/var/cache/apk/APKINDEX.*", "(apk upgrade --available; ls /var/cache/apk/APKINDEX.*)"),
    ] {
        let page = lab.origin.page(path);
        refresh_and_break_mirror(&lab, refresh, path);
        assert_gets_old_copy(&lab, refresh);
        lab.client.sh(downgrade);

        lab.client.sh(&format!("rm -r {metadata}"));
        // The second refresh must not take the first one's copy for the machine's own metadata.
        assert_gets_old_copy(&lab, refresh);
        assert_gets_old_copy(&lab, refresh);
        assert_fails_without_old_copy(&lab, downgrade);

        lab.origin.put(path, page);
        wait_for_live_status(&lab, path, 200);
        lab.client.sh(&format!("{refresh}; {downgrade}"));
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_gets_no_old_copy_if_every_error_is_to_be_fatal() {
    let lab = HooksFixture::new("dash");
    let (refresh, path) = REFRESH_COMMANDS[0];
    refresh_and_break_mirror(&lab, refresh, path);
    assert_gets_old_copy(&lab, refresh);
    assert_fails_without_old_copy(&lab, "apt-get update --error-on=any");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn packagekit_gets_no_old_copy_from_the_hooks_inside_apt_and_dnf() {
    let lab = HooksFixture::new("dash");
    lab.client.sh("echo skip_if_unavailable=0 >>/etc/yum.repos.d/lab.repo; mkdir /apt /dnf
                   ln -s /usr/bin/apt-get /apt/packagekitd; ln -s /usr/bin/python3 /dnf/packagekitd");
    for ((command, path), as_packagekit) in [
        (REFRESH_COMMANDS[0], "/apt/packagekitd update --error-on=any"),
        (REFRESH_COMMANDS[1], "/dnf/packagekitd /usr/bin/dnf --releasever=1 makecache --refresh"),
    ] {
        lab.client.sh(as_packagekit);
        refresh_and_break_mirror(&lab, command, path);
        assert_gets_old_copy(&lab, command);
        assert_fails_without_old_copy(&lab, as_packagekit);
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_without_a_database_gets_an_old_copy_only_if_nothing_is_installed() {
    let lab = HooksFixture::new("dash");
    let (refresh, path) = REFRESH_COMMANDS[3];
    refresh_and_break_mirror(&lab, refresh, path);
    lab.client.sh("rm -rf /var/lib/pacman/sync/lab.db /var/lib/pacman/local/*/");
    assert_gets_old_copy(&lab, refresh);
    lab.client.sh("cd /var/lib/pacman; rm sync/lab.db; mkdir local/a-1-1");
    assert_fails_without_old_copy(&lab, refresh);
}
