use super::*;

const MIRROR_LIST_PATH: &str = "/var/lib/flatpak/imirror/flatpak-one";
const CONFIG_WITH_ONE_REMOTE: &str =
    "[core]\nrepo_version=1\n\n[remote \"one\"]\nurl=https://one.example.org/repo/\nxa.title=One";

fn read_mirror_list_urls(machine: &TestMachine, list: &str) -> Vec<String> {
    machine.read(list).lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

#[test]
fn only_public_https_remotes_without_connection_settings_get_a_mirror_list() {
    let others = "
[remote \"file\"]\nurl=file:///srv
[remote \"off\"]\nurl=https://off.example.org/\nxa.disable=true
[remote \"secret\"]\nurl=https://user:password@example.org/
[remote \"pinned\"]\nurl=https://example.org/\ntls-ca-path=/etc/ca.pem
[remote \"local\"]\nurl=https://example.org/\ncontenturl=http://mirror.example.org/
[remote \"cdn\"]\nurl=https://example.org/\ncontenturl = https://cdn.example.org
[remote \"one\"]\nbranches=a;";
    let machine = TestMachine::with_files(&[(FLATPAK_CONFIG, &format!("{CONFIG_WITH_ONE_REMOTE}{others}"))]);
    machine.assert_setup_and_undo_round_trip(&[], |report| {
        assert_eq!(report.line_texts("flatpak", ReportLineKind::Cached), ["cdn", "one"]);
        assert_eq!(report.line_texts("flatpak", ReportLineKind::Skipped).len(), 4, "{report}");
        assert!(!report.to_string().contains("password"));
        let expected = ["http://127.0.0.1:3143/HTTPS///cdn.example.org", "https://cdn.example.org"];
        assert_eq!(read_mirror_list_urls(&machine, "/var/lib/flatpak/imirror/flatpak-cdn"), expected);
        assert_eq!(
            machine.read(FLATPAK_CONFIG).matches("\ncontenturl=mirrorlist=file:///var/lib/flatpak/imirror/").count(),
            2
        );
    });
}

#[test]
fn refresh_updates_mirror_list_to_new_remote_url_and_omits_proxy_if_uncacheable() {
    let machine = TestMachine::with_files(&[(FLATPAK_CONFIG, CONFIG_WITH_ONE_REMOTE)]);
    machine.set_up(&[]);
    let config = machine.read(FLATPAK_CONFIG);
    fs::remove_file(machine.path(FLATPAK_CONFIG)).unwrap();
    machine.refresh();
    assert!(machine.path_exists(MIRROR_LIST_PATH), "the remote's file can come back");
    for (url, expected) in [
        (
            "https://new.example.org/",
            &["http://127.0.0.1:3143/HTTPS///new.example.org/", "https://new.example.org/"][..],
        ),
        ("http://lan.example.org/", &["http://lan.example.org/"]),
        ("https://example.org/?token=1", &["https://example.org/?token=1"]),
    ] {
        machine.write(FLATPAK_CONFIG, &config.replace("https://one.example.org/repo/", url));
        machine.refresh();
        assert_eq!(read_mirror_list_urls(&machine, MIRROR_LIST_PATH), expected);
    }
    machine.set_up(&[]);
    assert!(!machine.read(FLATPAK_CONFIG).contains("contenturl") && !machine.path_exists(MIRROR_LIST_PATH));
}

#[test]
fn upstream_mirror_list_is_reused_by_a_setup_and_renewed_by_a_refresh() {
    let url = "https://example.org/list";
    let list = "/etc/ostree/imirror/ostree-os";
    let config = format!("[remote \"os\"]\nurl=https://example.org\ncontenturl=mirrorlist={url}\n");
    let machine = TestMachine::with_files(&[("/etc/ostree/remotes.d/os.conf", &config)]);
    machine.responses.borrow_mut().insert(url, "<html>\n");
    assert_reported(&machine.set_up(&[]), "ostree", ReportLineKind::Skipped, "lists no https:// mirror");

    machine.responses.borrow_mut().insert(url, "# comment\nhttps://a.example.org\n");
    machine.set_up(&[]);
    machine.responses.borrow_mut().insert(url, "https://b.example.org\n");
    machine.set_up(&[]);
    assert_eq!(read_mirror_list_urls(&machine, list)[1..], ["https://a.example.org", "https://example.org"]);
    machine.refresh();
    assert_eq!(read_mirror_list_urls(&machine, list)[1], "https://b.example.org");
    machine.failing.borrow_mut().push(url);
    machine.refresh();
    assert_eq!(read_mirror_list_urls(&machine, list)[1], "https://b.example.org");
    machine.undo(&[]);
    assert_eq!(machine.read("/etc/ostree/remotes.d/os.conf"), config);
}

#[test]
fn undo_keeps_a_contenturl_that_the_administrator_has_set_since() {
    let machine = TestMachine::with_files(&[(
        FLATPAK_CONFIG,
        &format!("{CONFIG_WITH_ONE_REMOTE}\ncontenturl=https://a.example.org\n"),
    )]);
    machine.set_up(&[]);
    let generated_url = format!("mirrorlist=file://{MIRROR_LIST_PATH}");
    machine.write(FLATPAK_CONFIG, &machine.read(FLATPAK_CONFIG).replace(&generated_url, "https://b.example.org"));
    machine.undo(&[]);
    let config = machine.read(FLATPAK_CONFIG);
    assert!(config.contains("\ncontenturl=https://b.example.org\n") && !config.contains("a.example.org"), "{config}");
}
