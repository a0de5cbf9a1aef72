//! Tests dnf and its derivatives after client setup. Each run follows the effective dnf settings, and private content
//! bypasses the cache.

use imirror_tests::client_machine::{ClientDistribution, ClientMachine};
use imirror_tests::machine::LOCAL_BINARY;
use imirror_tests::metadata::metalink_page;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::repositories::create_rpm_repository;
use imirror_tests::signing_key::SigningKey;
use imirror_tests::tls::CertificateAuthority;
use tempfile::TempDir;

use super::fixtures::UnresponsiveNode;

const REPOMD_PATH: &str = "/repodata/repomd.xml";

/// A node, a signed HTTPS repository, and a client that has the repository configured five times.
struct DnfFixture {
    origin: Origin,
    node: Node,
    client: ClientMachine,
    _files: TempDir,
}

impl DnfFixture {
    fn new(system: ClientDistribution) -> Self {
        let authority = CertificateAuthority::default();
        let key = SigningKey::new();
        let files = TempDir::new().unwrap();
        create_rpm_repository(files.path());
        let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
        origin.serve_directory(&files.path().join("repo"));
        let repomd = String::from_utf8(origin.page(REPOMD_PATH).body.to_vec()).unwrap();
        origin.put(&format!("{REPOMD_PATH}.asc"), Page::new(key.sign_detached(&repomd)));
        let bundle = files.path().join("bundle.pem");
        std::fs::write(&bundle, authority.pem()).unwrap();
        let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
        let mut node = node.with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
        node.run();
        let url = origin.url("");
        let repository = |n| format!("[lab{n}]\nname=lab\nbaseurl={url}\nrepo_gpgcheck=1\ngpgkey=file:///key.asc\n");
        let client = ClientMachine::with_distribution(
            system,
            &[
                ("/etc/dnf/dnf.conf", "[main]\ngpgcheck=1\n".into()),
                ("/etc/yum.repos.d/lab.repo", (1..=5).map(repository).collect()),
                ("/etc/ssl/certs/ca-certificates.crt", authority.pem().to_owned()),
                ("/key.asc", std::fs::read_to_string(key.export_armoured_public_key()).unwrap()),
            ],
        );
        let output =
            client.sh(&format!("curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY}", node.address()));
        assert!(output.contains("from now on: lab1, lab2, lab3, lab4, lab5"), "{output}");
        Self { origin, node, client, _files: files }
    }

    /// Runs dnf with `arguments` and returns whether it fetched the top-level metadata directly.
    fn bypasses_node(&self, arguments: &str) -> bool {
        let before = direct_metadata_request_count(&self.origin);
        let output = self.client.sh(&format!("dnf -y --releasever=1 {arguments} 2>&1"));
        assert!(!output.contains("Traceback") && !output.contains("imirror:"), "{output}");
        direct_metadata_request_count(&self.origin) > before
    }

    /// Clears dnf's metadata cache, runs `dnf makecache`, and returns whether dnf fetched the top-level metadata
    /// directly from the origin.
    fn bypasses_node_with_empty_cache(&self, arguments: &str) -> bool {
        self.client.sh("rm -rf /var/cache/dnf /var/cache/libdnf5");
        self.bypasses_node(&format!("makecache {arguments}"))
    }
}

/// Counts the requests for top-level metadata that did not come from a node.
fn direct_metadata_request_count(origin: &Origin) -> usize {
    origin.requests(REPOMD_PATH).iter().filter(|seen| !seen.headers.contains_key("via")).count()
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn effective_dnf_settings_decide_whether_the_cache_is_bypassed() {
    for system in ClientDistribution::BOTH {
        let mut lab = DnfFixture::new(system);
        for (arguments, bypasses) in [
            ("", false),
            ("--setopt=lab1.fastestmirror=1 --setopt=max_parallel_downloads=20", false),
            ("--setopt=lab1.repo_gpgcheck=0", false),
            ("--setopt=lab1.repo_gpgcheck=0 --nogpgcheck", true),
            ("--setopt=lab1.repo_gpgcheck=0 --setopt=lab1.gpgcheck=0", true),
            ("--setopt=lab1.username=me --setopt=lab1.password=secret", true),
        ] {
            assert_eq!(
                lab.bypasses_node_with_empty_cache(&format!("--repo=lab1 {arguments}")),
                bypasses,
                "{system:?} {arguments}"
            );
        }
        lab.client.sh(&format!("echo proxy=http://{} >>/etc/dnf/dnf.conf", lab.node.address()));
        assert!(!lab.bypasses_node_with_empty_cache(""), "{system:?}: the node was written there by hand");
        lab.node.stop();
        assert!(lab.bypasses_node_with_empty_cache(""), "{system:?}");
    }
}

/// The proxy may be the machine's only internet access.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn uncacheable_dnf_repository_keeps_a_node_as_its_proxy_while_that_node_is_up() {
    let mut lab = DnfFixture::new(ClientDistribution::Stable);
    let settings = format!("baseurl={}\nproxy=http://{}", lab.origin.url(""), lab.node.address());
    let hook = format!(
        "/usr/local/lib/imirror/dnf-repositories <<'END'\n[signed]\n{settings}\ngpgcheck=1\n\
         [unsigned]\n{settings}\n[private]\n{settings}\ngpgcheck=1\nusername=me\nEND\n"
    );
    let loses_proxy = || {
        let changes = lab.client.sh(&hook);
        ["signed", "unsigned", "private"].map(|id| changes.lines().any(|line| line == format!("{id} proxy ")))
    };
    assert_eq!(loses_proxy(), [true, false, false]);
    lab.node.stop();
    assert_eq!(loses_proxy(), [true, true, true]);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn wget_is_used_when_curl_is_missing() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    lab.client.sh("rm /usr/bin/curl");
    assert!(!lab.bypasses_node_with_empty_cache(""));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_uses_the_node_when_the_first_of_several_base_urls_is_missing() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    let urls = format!("{},{}", lab.origin.url("/gone"), lab.origin.url(""));
    assert!(!lab.bypasses_node_with_empty_cache(&format!("--repo=lab1 --setopt=lab1.baseurl={urls}")));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn package_named_like_a_subcommand_still_uses_the_node() {
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        assert!(!lab.bypasses_node("repoquery check"), "{system:?}");
        let unresponsive = UnresponsiveNode::start_as_only_node_of(&lab.client);
        lab.bypasses_node("clean all");
        let left = lab.client.sh("find /var/cache/*dnf* -name '*.xml*' -o -name '*.solv*'");
        assert_eq!(left, "", "{system:?}: the hook's links must not hide files from `dnf clean`");
        assert_eq!(unresponsive.connection_count(), 0, "{system:?}");
    }
}

/// dnf enables source repositories after it has read the other repositories.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn source_packages_are_downloaded_through_the_node() {
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        lab.client.sh(
        "sed -n '/lab1/,/gpgkey/p' /etc/yum.repos.d/lab.repo | sed -e 's/lab1/&-source/' -e '$a enabled=0' >/etc/yum.repos.d/source.repo
        rm -rf /var/cache/dnf /var/cache/libdnf5",
    );
        assert!(!lab.bypasses_node("--repo=lab1 repoquery --srpm imirror-hello"));
        assert!(lab.client.sh("ls /var/cache/*dnf*").contains("lab1-source"));
    }
}

/// dnf must print upstream URLs rather than the node's, because scripts download from the printed URLs, sometimes on
/// other machines.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_prints_upstream_urls_instead_of_node_urls() {
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        let url = lab.client.sh("dnf -qy --releasever=1 --repo=lab1 repoquery --location imirror-hello");
        assert!(url.starts_with(&lab.origin.url("/")), "{url}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn cached_metadata_is_usable_with_and_without_the_node() {
    for system in ClientDistribution::BOTH {
        let mut lab = DnfFixture::new(system);
        assert!(!lab.bypasses_node_with_empty_cache(""));
        lab.node.stop();
        assert!(!lab.bypasses_node("repoquery"), "the metadata came through the node");
        assert!(lab.bypasses_node_with_empty_cache(""));
        lab.node.run();
        let index_bytes = || lab.origin.body_bytes_sent("-primary.xml.gz");
        let before = index_bytes();
        assert!(!lab.bypasses_node("repoquery"));
        assert_eq!(index_bytes(), before, "the metadata bypassed the node");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf5_deletes_installed_packages_unless_keepcache_is_set() {
    let lab = DnfFixture::new(ClientDistribution::Today);
    let keeps_package = |script: &str| {
        let output = lab.client.sh(&format!(
            "rm -f /etc/dnf/libdnf5-plugins/local.conf; echo '%_pkgverify_level digest' >/root/.rpmmacros
             options='-y --releasever=1 --repo=lab1 --setopt=lab1.gpgcheck=0'
             {script}; find /var/cache/libdnf5 -name '*.rpm' -printf 'kept: %p'"
        ));
        output.contains("kept: ")
    };
    assert!(!keeps_package("dnf $options install imirror-hello"));
    assert!(keeps_package("dnf $options --setopt=keepcache=1 reinstall imirror-hello"));
    assert!(!keeps_package(
        "rm /usr/lib/*/libdnf5/plugins/actions.so /etc/dnf/libdnf5-plugins/actions.conf; imirror-setup --family dnf
         /usr/local/bin/dnf5 $options reinstall imirror-hello; /usr/local/bin/dnf5 --version"
    ));
    assert_eq!(direct_metadata_request_count(&lab.origin), 0);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn undo_removes_the_node_from_the_dnf_cache_and_keeps_the_metadata() {
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        assert!(!lab.bypasses_node_with_empty_cache("--repo=lab1"));
        let traces = "find /var/cache/*dnf* -maxdepth 1 -name 'imirror-*' -o -type l";
        assert_ne!(lab.client.sh(traces), "", "{system:?}");
        // The setup leaves more in /run if systemd is running.
        lab.client.sh("ls /run/imirror-client/dnf-hashes; mkdir -p /run/systemd/system");
        lab.client.sh("/usr/local/sbin/imirror-setup --undo; ls /var/cache/*dnf*/lab1-*/repodata/repomd.xml");
        lab.client.sh("test ! -e /run/imirror-client");
        assert_eq!(lab.client.sh(traces), "", "{system:?}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_tries_an_unresponsive_node_only_once() {
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        let unresponsive = UnresponsiveNode::start_as_only_node_of(&lab.client);
        assert!(lab.bypasses_node_with_empty_cache(""));
        assert_eq!(unresponsive.connection_count(), 1);
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_works_when_the_imirror_program_is_missing() {
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        let program = "/usr/local/lib/imirror/dnf-repositories";
        for broken in [
            format!("printf '#!/bin/sh\\necho nonsense\\nexit 7\\n' >{program}"),
            format!("echo >{program}"),
            format!("chmod 644 {program}"),
            "rm -r /usr/local/lib/imirror".into(),
        ] {
            lab.client.sh(&broken);
            assert!(lab.bypasses_node_with_empty_cache(""), "{system:?} {broken}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn private_url_is_never_sent_to_a_node() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    let table = include_str!("../../fixtures/private_urls.txt");
    let private_urls = table.lines().filter_map(|line| line.strip_prefix("private ").or(line.strip_prefix("query ")));
    let private: Vec<String> =
        private_urls.flat_map(|url| [format!("baseurl = {url}"), format!("metalink = {url}")]).collect();
    let sections = private.iter().enumerate().map(|(n, line)| format!("[n{n}]\n{line}\ngpgcheck = 1\n"));
    let output = lab.client.sh(&format!(
        "IMIRROR_CHECK=yes /usr/local/lib/imirror/dnf-repositories 2>&1 <<'END'\n{}END\n",
        sections.collect::<String>()
    ));
    assert_eq!(output.matches("or a token, which are never sent to a node").count(), private.len(), "{output}");
}

/// microdnf and PackageKit cannot report their effective settings, so imirror gives them copies of the `.repo` files
/// that point at the node. Unsigned and private repositories must keep their original URLs in those copies.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn repo_files_generated_for_microdnf_bypass_the_cache_for_unsigned_or_private_repositories() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    lab.client.sh(
        "touch /usr/bin/microdnf; sed -i /repo_gpgcheck/d /etc/yum.repos.d/lab.repo; mkdir /etc/dnf/repos.override.d",
    );
    lab.client.sh("/usr/local/sbin/imirror-setup --family dnf");
    for (change, by_node) in [
        ("true", 5),
        ("sed -i '/lab1/a gpgcheck = No' /etc/yum.repos.d/lab.repo", 4),
        ("printf '[*4]\\ngpgcheck=0' >/etc/dnf/repos.override.d/a.repo", 3),
        ("echo username=me >>/etc/dnf/dnf.conf", 0),
        ("echo '[main]' >/etc/dnf/dnf.conf", 0),
    ] {
        let copies =
            lab.client.sh(&format!("{change}; cat $(/usr/local/lib/imirror/dnf-copies | cut -d , -f 1)/lab.repo"));
        assert_eq!(copies.lines().filter(|line| line.contains("/-/live/")).count(), by_node, "{change}: {copies}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn microdnf_gets_no_old_copy_from_before_its_own_metadata() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    lab.client.sh("touch /usr/bin/microdnf; /usr/local/sbin/imirror-setup --family dnf");
    let copies = lab.client.sh("own=/var/cache/yum/metadata/lab1-9-x86_64/repodata; mkdir -p $own
        echo '<repomd><timestamp>1700000000</timestamp></repomd>' >$own/repomd.xml
        cat $(/usr/local/lib/imirror/dnf-copies | cut -d , -f 1)/lab.repo");
    assert_eq!(copies.matches("/-/kept/").count(), 5, "{copies}");
    assert_eq!(copies.matches("/since-1700000000/").count(), 1, "{copies}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf5_keeps_the_password_of_a_repository_whose_id_begins_another_id() {
    let lab = DnfFixture::new(ClientDistribution::Today);
    lab.client.sh(
        "sed -i -e 's/^.lab2.$/[lab1.source]/' -e '/^.lab1.$/a username=user\\npassword=secret' /etc/yum.repos.d/lab.repo",
    );
    assert!(lab.bypasses_node_with_empty_cache(""));
    let mut with_password = lab.origin.all_requests();
    with_password.retain(|request| request.headers.contains_key("authorization"));
    assert!(!with_password.is_empty() && with_password.iter().all(|request| !request.headers.contains_key("via")));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf5_sends_no_early_request_for_an_installation_without_root() {
    let lab = DnfFixture::new(ClientDistribution::Today);
    let before = lab.origin.requests(REPOMD_PATH).len();
    lab.client.sh("rm -rf /var/cache/libdnf5; install -d -o 65534 /home/user
        chroot --userspec=65534:65534 / env -i HOME=/home/user dnf -y --releasever=1 install imirror-hello || sleep 1");
    assert_eq!(lab.origin.requests(REPOMD_PATH).len(), before);
}

/// dnf5 does not let a plugin change a base URL given on the command line.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn base_url_on_the_dnf5_command_line_bypasses_the_cache() {
    let lab = DnfFixture::new(ClientDistribution::Today);
    assert!(lab.bypasses_node_with_empty_cache(&format!("--repo=lab1 --setopt=lab1.baseurl={}", lab.origin.url(""))));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn mirrorlist_repository_uses_the_node_and_falls_back_when_it_is_down() {
    for system in ClientDistribution::BOTH {
        let mut lab = DnfFixture::new(system);
        let list = format!("{}\n{}\n", lab.origin.url("/gone"), lab.origin.url(""));
        lab.origin.put("/mirrorlist?repo=lab&arch=noarch", Page::new(list.into_bytes()));
        let url = lab.origin.url("/mirrorlist?repo=lab\\&arch=noarch");
        lab.client.sh(&format!("sed -i 's,^baseurl=.*,mirrorlist={url},' /etc/yum.repos.d/lab.repo"));
        assert!(!lab.bypasses_node_with_empty_cache("--repo=lab1 --setopt=user_agent=dnf-uncounted"), "{system:?}");
        assert!(!lab.bypasses_node("--repo=lab1 --setopt=lab1.countme=1 makecache --refresh"), "{system:?}");
        let counted = || lab.origin.requests("/mirrorlist?repo=lab&arch=noarch&countme=1");
        lab.node.wait_for(|| !counted().is_empty());
        assert_ne!(counted()[0].headers["user-agent"], "dnf-uncounted", "{system:?}");
        // The list changes while the node still has its previous version.
        let list = format!("{}\n{}\n", lab.origin.url("/new"), lab.origin.url("/new2"));
        let old_list = lab.origin.page("/mirrorlist?repo=lab&arch=noarch");
        lab.origin.put("/mirrorlist?repo=lab&arch=noarch", Page::new(list.into_bytes()));
        lab.client.sh("dnf -y --releasever=1 --repo=lab1 makecache --refresh || :");
        assert!(!lab.origin.requests(&format!("/new{REPOMD_PATH}")).is_empty(), "{system:?}");
        lab.origin.put("/mirrorlist?repo=lab&arch=noarch", old_list);
        lab.node.stop();
        assert!(lab.bypasses_node_with_empty_cache("--repo=lab1"), "{system:?}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_follows_its_mirror_list_through_the_node_and_gets_an_old_copy_in_an_outage() {
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        let list = format!("{}\n{}\n", lab.origin.url("/gone"), lab.origin.url(""));
        lab.origin.put("/list", Page::new(list.into_bytes()));
        lab.client.sh(&format!("printf '[lab]\\nmirrorlist={}' >/etc/yum.repos.d/lab.repo", lab.origin.url("/list")));
        assert!(!lab.bypasses_node_with_empty_cache(""), "{system:?}");
        assert!(!lab.client.sh("cat /var/cache/*dnf*/lab-*/mirrorlist").contains("/-/"), "{system:?}");

        lab.origin.set_down(true);
        lab.node
            .wait_for(|| lab.node.get(&format!("/-/live/HTTPS///{}{REPOMD_PATH}", lab.origin.address())).status == 302);
        let output = lab.client.sh("dnf --releasever=1 --setopt=skip_if_unavailable=0 makecache --refresh 2>&1");
        assert_eq!(output.matches("Updates may be missing").count(), 1, "{system:?}: {output}");

        let recent_indexes = lab.client.sh("find /var/cache/*dnf*/lab-*/ -name '*primary*' -mtime -7");
        assert_eq!(recent_indexes, "", "{system:?}: a user would trust the old copy");

        let dnf = "dnf --releasever=1 --setopt=skip_if_unavailable=0 --refresh";
        let output = lab.client.sh(&format!(
            "for command in check-update distro-sync; do if {dnf} $command 2>&1; then exit 1; fi; done
             file=$(ls /var/cache/*dnf*/lab-*{REPOMD_PATH} | head -n 1); cp $file /repomd.xml
             sed -i 's,<timestamp>,&1,' $file; if {dnf} makecache 2>&1; then exit 1; fi; cp /repomd.xml $file"
        ));
        assert!(!output.contains("Updates may be missing"), "{system:?}: {output}");

        lab.origin.set_down(false);
        let list_requests = lab.origin.requests("/list").len();
        lab.client.sh("dnf --releasever=1 repoquery");
        assert!(lab.origin.requests("/list").len() > list_requests, "{system:?}: the old copy has expired");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn cache_only_check_for_updates_exits_as_it_does_directly_after_an_old_copy() {
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        let dnf = "dnf -y --releasever=1 --repo=lab1 --setopt=skip_if_unavailable=0 --setopt=lab1.gpgcheck=0";
        lab.client.sh(&format!("{dnf} install --downloadonly imirror-hello; cp -a /var/cache /own-cache"));
        lab.origin.set_down(true);
        lab.node
            .wait_for(|| lab.node.get(&format!("/-/live/HTTPS///{}{REPOMD_PATH}", lab.origin.address())).status == 302);

        for (prepare, expected) in [("cp -a /own-cache/*dnf* /var/cache", "0\n"), (":", "1\n")] {
            for (option, warnings) in [("--noplugins", 0), ("", 2)] {
                let output = lab.client.sh(&format!(
                    "rm -rf /var/cache/*dnf*; {prepare}
                     {dnf} {option} --refresh makecache 2>&1 || :
                     {dnf} {option} --refresh install --downloadonly imirror-hello 2>&1 || echo no package"
                ));
                assert_eq!(output.matches("Updates may be missing").count(), warnings, "{system:?}: {output}");
                assert_eq!(output.contains("no package"), warnings == 0, "{system:?}: {output}");
                let status =
                    lab.client.sh(&format!("{dnf} {option} -C check-update >/dev/null 2>&1 && echo 0 || echo $?"));
                assert_eq!(status, expected, "{system:?}: {prepare} {option}");
            }
        }

        // dnf calls no hook after a load in which a later repository has failed.
        let output = lab.client.sh(&format!(
            "rm -rf /var/cache/*dnf*
             {dnf} --repofrompath=missing,file:///missing --repo=missing makecache 2>&1 && exit 1
             {dnf} -C check-update 2>&1 || echo status $?"
        ));
        assert!(output.contains("Updates may be missing") && output.ends_with("status 1\n"), "{system:?}: {output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_gets_an_entry_on_the_node_for_each_mirror_and_spare_entries_for_two() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    let list: String = (1..=8).map(|number| lab.origin.url(&format!("/m{number}\n"))).collect();
    lab.origin.put("/list", Page::new(list.into_bytes()));
    lab.client.sh(&format!("printf '[lab]\\nmirrorlist={}' >/etc/yum.repos.d/lab.repo", lab.origin.url("/list")));
    let copy = lab.client.sh("dnf --releasever=1 makecache >&2 || :; grep -v '^#' /var/cache/dnf/imirror-*.list");

    let first_mirror = copy.lines().position(|line| !line.contains("/-/")).unwrap();
    let last_live = copy.lines().position(|line| line.contains("/-/live/") && line.contains("/m8")).unwrap();
    assert!((last_live, first_mirror) == (15, 16), "{copy}");
}

/// The plugin's name sorts after imirror's, so its `config` hook runs later.
#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn header_from_a_dnf_plugin_never_reaches_the_node() {
    const PACKAGE_PATH: &str = "/Packages/imirror-hello-1.0-1.noarch.rpm";
    let lab = DnfFixture::new(ClientDistribution::Stable);
    let modules = lab.client.path("/usr/lib/python3/dist-packages");
    let login = "def add(repo):\n repo.set_http_headers(['X-Login: secret'])\n";
    std::fs::write(modules.join("vendor.py"), login).unwrap();
    let url = lab.origin.url("");
    lab.origin.put("/list", Page::new(url.clone().into_bytes()));
    lab.origin.put(&format!("/own{PACKAGE_PATH}"), lab.origin.page(PACKAGE_PATH));
    let list = format!("--setopt=lab1.mirrorlist={url}/list");
    let own_url = format!("repo.baseurl = ['{url}/own']");

    for (hook, option, statement, directory) in
        [("config", "", "", ""), ("sack", "", "", ""), ("sack", &list, "", ""), ("sack", "", &own_url, "/own")]
    {
        let plugin = format!(
            "import dnf\nclass Login(dnf.Plugin):\n name = 'login'\n def {hook}(self):\n  \
             import vendor\n  repo = self.base.repos['lab1']\n  {statement}\n  vendor.add(repo)\n"
        );
        std::fs::write(modules.join("dnf-plugins/login.py"), &plugin).unwrap();
        let path = format!("{directory}{PACKAGE_PATH}");
        let before = lab.origin.requests(&path).len();
        // dnf imports the key in this run, and then ignores further changes of that repository's URLs.
        lab.client.sh("rm -rf /var/cache/dnf /usr/lib/python3/dist-packages/dnf-plugins/__pycache__");
        let is_metadata_direct = lab.bypasses_node(&format!(
            "--repo=lab1 --setopt=lab1.gpgcheck=0 {option} install --downloadonly imirror-hello"
        ));

        assert_eq!(is_metadata_direct, hook == "config", "{option} {plugin}");
        let requests = lab.origin.requests(&path).split_off(before);
        let headers: Vec<_> =
            requests.iter().map(|seen| ["x-login", "via"].map(|name| seen.headers.contains_key(name))).collect();
        assert_eq!(headers, [[true, false]], "{option} {plugin}");
        if hook == "config" {
            let report = lab.client.sh("imirror-setup --status");
            assert!(report.contains("[lab1]: its host requires a password"), "{report}");
        }
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn password_that_a_dnf_plugin_sets_after_loading_never_reaches_the_node() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    let plugin = "import dnf\nclass Login(dnf.Plugin):\n name = 'login'\n def sack(self):\n  \
                  repo = self.base.repos['lab1']\n  repo.username, repo.password = 'ann', 'secret'\n";
    std::fs::write(lab.client.path("/usr/lib/python3/dist-packages/dnf-plugins/login.py"), plugin).unwrap();
    assert!(!lab.bypasses_node("--repo=lab1 --setopt=lab1.gpgcheck=0 install --downloadonly imirror-hello"));
    let requests = lab.origin.requests("/Packages/imirror-hello-1.0-1.noarch.rpm");
    let headers: Vec<_> =
        requests.iter().map(|seen| ["authorization", "via"].map(|name| seen.headers.contains_key(name))).collect();
    assert_eq!(headers, [[true, false]]);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf5_bypasses_the_cache_if_a_plugin_can_add_headers() {
    let lab = DnfFixture::new(ClientDistribution::Today);
    assert!(!lab.bypasses_node_with_empty_cache("--repo=lab1"));
    lab.client.sh("cd /usr/lib/*/libdnf5/plugins; echo _ZN7libdnf54repo4Repo16set_http_headersE >>appstream.so");
    assert!(lab.bypasses_node_with_empty_cache("--repo=lab1"));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_keeps_the_mirrors_and_the_checksum_of_a_metalink() {
    const LIST_PATH: &str = "/metalink?repo=lab&arch=noarch";
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        let mirrors: Vec<_> = ["", "/a", "/b", "/c", "/d", "/last"].map(|path| lab.origin.url(path)).into();
        lab.origin.put(LIST_PATH, metalink_page(&[&lab.origin.page(REPOMD_PATH).body], &mirrors));
        lab.client.sh(&format!(
            "mv /etc/ssl/certs/ca-certificates.crt /ca.pem
             printf '[lab]\\nmetalink={}\\nsslcacert=/ca.pem\\nskip_if_unavailable=0' >/etc/yum.repos.d/lab.repo",
            lab.origin.url(LIST_PATH)
        ));
        assert!(!lab.bypasses_node_with_empty_cache(""), "{system:?}");
        assert!(lab.client.sh("cat /var/cache/*dnf*/imirror-*.list").contains(&mirrors[5]), "{system:?}");
        let list_requests = lab.origin.requests(LIST_PATH).len();
        let output = lab.client.sh("dnf -q --releasever=1 repoquery --location; dnf -q --releasever=1 repoquery");
        assert!(output.starts_with(&mirrors[0]), "{system:?}: {output}");
        assert_eq!(lab.origin.requests(LIST_PATH).len(), list_requests, "{system:?}: a query needs no list");

        if system == ClientDistribution::Today {
            // A download of the metadata would replace the directory, with the marker.
            lab.client.sh(
                "cd /var/cache/libdnf5; for cache in lab-*/repodata; do touch -d '1 month ago' $cache/* $cache/marker; done
                 install -d -o 65534 /home/user; cd /home/user
                 chroot --userspec=65534:65534 / env -i HOME=/home/user dnf --releasever=1 repoquery
                 ls .cache/libdnf5/imirror-*.list .cache/libdnf5/lab-*/repodata/marker",
            );
        }

        // Neither the previous copy of the list nor the node's version of it may be used.
        for page in [metalink_page(&[b"other metadata"], &mirrors), Page::new(Vec::new()).with_status(404)] {
            lab.origin.put(LIST_PATH, page);
            lab.client.sh("! dnf --releasever=1 makecache --refresh");
        }
        lab.origin.set_down(true);
        let output = lab.client.sh("rm -r /var/cache/*dnf*; dnf --releasever=1 makecache 2>&1");
        assert_eq!(output.matches("Updates may be missing").count(), 1, "{system:?}: {output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf_hook_maps_a_listed_mirror_whose_url_has_a_release_variable_and_an_at_sign() {
    for system in ClientDistribution::BOTH {
        let lab = DnfFixture::new(system);
        lab.origin.put("/list", Page::new(lab.origin.url("/@group/$releasever").into_bytes()));
        lab.origin.put(&format!("/@group/7{REPOMD_PATH}"), lab.origin.page(REPOMD_PATH));
        let output = lab.client.sh(&format!(
            "printf '[lab]\\nmirrorlist={}' >/etc/yum.repos.d/lab.repo
             IMIRROR_CHECK=yes dnf --releasever=7 repolist 2>&1",
            lab.origin.url("/list")
        ));
        assert!(output.contains("lab comes from"), "{system:?}: {output}");
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf5_without_its_wrapper_sends_no_request_for_the_node_to_its_proxy() {
    let lab = DnfFixture::new(ClientDistribution::Today);
    let proxy = Origin::start();
    lab.client.sh(&format!("echo proxy={} >>/etc/dnf/dnf.conf", proxy.url("")));
    let check = |program| lab.client.sh(&format!("IMIRROR_CHECK=yes {program} --releasever=1 repolist 2>&1"));
    lab.client.sh("imirror-setup --family dnf");
    assert!(check("dnf").contains("lab1 comes from"));
    let output = check("/usr/bin/dnf5");
    assert!(output.contains(&format!("lab1 the proxy {} would get the requests", proxy.url(""))), "{output}");
    assert!(proxy.all_requests().iter().all(|request| !request.path.contains("/-/")));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf4_still_refuses_a_mirror_that_does_not_prove_its_certificates_status() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    lab.client.sh("echo sslverifystatus=1 >>/etc/dnf/dnf.conf; rm -rf /var/cache/dnf");
    let output = lab.client.sh("! dnf -y --releasever=1 --setopt=skip_if_unavailable=0 --repo=lab1 makecache 2>&1");
    assert!(output.contains("Curl error (91)"), "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf4_reaches_a_node_on_its_own_machine_without_its_proxy() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    lab.client.sh("echo proxy=http://127.0.0.2:9 >>/etc/dnf/dnf.conf");
    assert!(!lab.bypasses_node_with_empty_cache("--repo=lab1"));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn microdnf_gets_the_node_as_one_more_exception_from_its_proxy() {
    let lab = DnfFixture::new(ClientDistribution::Stable);
    lab.client.sh("printf '#!/bin/sh\\necho $no_proxy' >/usr/bin/microdnf; chmod 755 /usr/bin/microdnf; imirror-setup");
    assert_eq!(lab.client.sh("microdnf upgrade"), "\n");
    lab.client.sh("echo proxy=http://127.0.0.2:9 >>/etc/dnf/dnf.conf");
    assert_eq!(lab.client.sh("no_proxy= NO_PROXY=example.org microdnf upgrade"), "127.0.0.1,example.org\n");
}
