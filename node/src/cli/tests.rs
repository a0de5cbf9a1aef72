use clap::Parser;
use imirror_base::config::CommandLineOverrides;
use imirror_base::os::clock::Timestamp;
use imirror_telemetry::status::{ChecksumInRepositoryMetadata, StoredObject};
use imirror_web::binary::BinaryInfo;

use super::*;
use std::time::Duration;

const NOW: Timestamp = Timestamp(1_793_526_185_007 + 93_784_000);

fn parse(line: &str) -> Result<Arguments, clap::Error> {
    Arguments::try_parse_from(line.split_whitespace())
}

#[test]
fn clap_definition_is_consistent() {
    Arguments::command().debug_assert();
}

#[test]
fn top_level_help_groups_subcommands_and_lists_exit_codes() {
    insta::assert_snapshot!(Arguments::command().term_width(100).render_help(), @r##"
Cache Linux packages, container images and Python packages for a LAN

Usage: imirror [OPTIONS] <COMMAND>

Everyday commands:
  status            Show cache usage, hit rates and current problems
  top               Monitor the whole site live in the terminal
  list              List the files that the site has cached
  why               Explain how a package, file or URL was served
  doctor            Diagnose problems and suggest fixes
  nodes             List the nodes of the site
  clients           List the clients that were served or refused

Set up nodes and clients:
  demo              Try a site of three nodes on this machine
  run               Run a node in the foreground
  install           Install or upgrade imirror as a systemd service
  uninstall         Remove the service and its data
  site              Create a site or show its token
  join              Add this machine to an existing site
  login             Cache repositories that need a login (experimental)
  config            Show or check the configuration
  client-config     Configure a package manager to use the cache
  client            Run the local proxy and the client's helper commands

Manage the cache:
  lookup            Show the cache state of a URL
  purge             Remove a URL from the cache on all nodes
  verify            Check the cache and remove damaged files
  prefetch          Download packages before clients request them
  offline           Declare the site offline while its uplink is down
  drain             Copy files to other nodes before stopping this one

Integrate with Squid and apt:
  squid-config      Generate Squid configuration for this site
  squid-rewrite     Run as Squid's URL rewrite helper
  squid-store-id    Run as Squid's store ID helper
  apt-proxy-detect  Find a node for apt's proxy auto-detection

Generate documentation and completions:
  man               Generate the manual pages
  completions       Print a shell completion script

Run `imirror help COMMAND` for details and examples.

Options:
      --log <FILTER>           Set the log level: error, warn, info, debug, trace, or a filter such
                               as `imirror::fetch=debug` [env: IMIRROR_LOG]
      --config <FILE>          Read this configuration file instead of the default files [env:
                               IMIRROR_CONFIG]
      --socket <PATH>          Use the control socket at this path
      --listen <ADDRESS:PORT>  Listen for clients on this address and port
      --cache-dir <DIR>        Store the cache in this directory
      --state-dir <DIR>        Store the node identity, site token and access log in this directory
      --cache-size <SIZE>      Limit the cache to a size (`50GiB`) or a share of the file system
                               (`80%`)
      --proxy <URL>            Send all upstream requests through this proxy
      --set <KEY=VALUE>        Set any configuration key, for example `--set
                               clients.connect_ports=443,8443`
  -h, --help                   Print help
  -V, --version                Print version

Exit codes:
  0  success
  1  failure
  2  invalid usage or configuration
  3  no node is running
  4  problems were found (doctor, verify, purge, drain, prefetch, offline, clients, client-config
  --undo)

Files:
  /etc/imirror, ~/.config/imirror            configuration: imirror.toml, then conf.d/*.toml
  /var/lib/imirror, ~/.local/state/imirror   node identity, site token and access log
  /var/cache/imirror, ~/.cache/imirror       cache
Each configuration key also has an environment variable, such as IMIRROR_CACHE_SIZE.
"##);
}

#[test]
fn valid_command_lines_parse_and_invalid_ones_exit_with_2() {
    for line in [
        "imirror run --listen 127.0.0.1:0 --set site.mdns=false --set log.access=off",
        "imirror --config x.toml status --json",
        "imirror config --json",
        "imirror squid-config --kind sibling --match both --icp-port 3131 --json",
        "imirror squid-config --watch x.conf --every 5m --reconfigure true",
        "imirror squid-rewrite --redirect --all --node a:1 --node b:2",
        "imirror squid-store-id --node a:1",
        "imirror nodes --json",
        "imirror clients --json",
        "imirror why vlc --json",
        "imirror site new --force --json",
        "imirror site show",
        "imirror join -",
        "imirror install --join - --node [2001:db8::1]:3142",
        "imirror uninstall --keep",
        "imirror drain --cancel",
        "imirror config check --config x.toml",
        "imirror config check --json",
        "imirror config check x.toml",
        "imirror purge --repo http://example.org/fedora",
        "imirror apt-proxy-detect http://example.org/ --node a:3142 --node b:3142",
        "imirror client-config apk --node lab1:3142",
        "imirror client-config dnf --apply --dry-run --root /mnt --node a --node b --base x=http://example.org/",
        "imirror client-config dnf --undo --root /mnt",
        "imirror top --socket x",
        "imirror man --dir x",
    ] {
        parse(line).unwrap_or_else(|e| panic!("{line}: {e}"));
    }
    for line in [
        "imirror",
        "imirror config check x.toml --config y.toml",
        "imirror fly",
        "imirror lookup",
        "imirror client-config emerge",
        "imirror status --jsno",
    ] {
        assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
    }
}

#[test]
fn flags_override_settings_and_are_reported_as_the_origin() {
    let environment = ProcessEnvironment {
        variables: Default::default(),
        is_root: true,
        host: "lab1".into(),
        root: "/nonexistent".into(),
    };
    let settings = parse("imirror config --cache-size 7GiB --set listen=[::]:1 --listen [::]:2").unwrap().settings;
    let loaded = load_config(&settings, &environment).unwrap();
    let setting = |key: &str| loaded.settings.iter().find(|setting| setting.key == key).unwrap();
    assert_eq!(setting("cache_size").value.as_deref(), Some("\"7GiB\""));
    assert_eq!((loaded.config.listen.port(), setting("listen").origin.as_str()), (2, "flag --listen"));
    let load_error = |line: &str| load_config(&parse(line).unwrap().settings, &environment).unwrap_err();
    assert_eq!(exit_code(&load_error("imirror config --set listen")), 2);
    let error = load_error("imirror config --set lisen=[::]:1");
    assert_eq!(exit_code(&error), 2);
    assert!(error.to_string().contains("flag --set: unknown key `lisen`; did you mean `listen`?"), "{error}");
}

#[test]
fn errors_map_to_their_exit_codes() {
    let missing_socket = Path::new("/nonexistent/control.sock");
    let error = request_node_api::<Status>(missing_socket, "GET", "/-/api/status").unwrap_err();
    assert_eq!(exit_code(&error), 3);
    let error = client_config::running_node_addresses(missing_socket).unwrap_err();
    assert_eq!(exit_code(&error), 3);
    assert!(format!("{error:#}").starts_with("specify a node with --node HOST:PORT: "), "{error:#}");
    assert_eq!(exit_code(&anyhow::anyhow!("something")), 1);
    assert_eq!(exit_code(&io::Error::from(io::ErrorKind::BrokenPipe).into()), 0);
}

#[test]
fn json_flag_is_detected_and_errors_are_formatted_as_json() {
    let is_json = |line: &str| has_json_flag(&Arguments::command().get_matches_from(line.split_whitespace()));
    for subcommand in
        ["status", "lookup x", "site new", "prefetch list", "config", "config check", "squid-config", "doctor"]
    {
        assert!(
            !is_json(&format!("imirror {subcommand}")) && is_json(&format!("imirror {subcommand} --json")),
            "{subcommand}"
        );
    }
    assert!(!is_json("imirror run") && !is_json("imirror join --socket json x"));
    let error = anyhow::anyhow!("no \"such\" host").context("cannot ask");
    assert_eq!(error_json(&error).to_string(), r#"{"error":"cannot ask: no \"such\" host"}"#);
}

#[test]
fn client_config_validates_the_node_address() {
    let node = |node: &str| {
        let line = ["imirror", "client-config", "apt", "--node", node];
        match Arguments::try_parse_from(line).unwrap().command {
            Command::ClientConfig { options, .. } => options.first_node_argument(),
            subcommand => panic!("{subcommand:?}"),
        }
    };
    assert_eq!(node("lab1").unwrap().as_deref(), Some("lab1:3142"));
    assert_eq!(node("[2001:db8::1]:80").unwrap().as_deref(), Some("[2001:db8::1]:80"));
    for (invalid, reason) in
        [("", "not a valid host name"), ("2001:db8::1", "must be in brackets"), ("lab1:x", "not a valid port")]
    {
        let error = node(invalid).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
        assert_eq!(exit_code(&error.into()), 2);
    }
}

#[test]
fn node_table_aligns_its_columns() {
    let mut status = Status::example();
    let site = &mut status.site;
    let mut other = site.nodes[0].clone();
    other.name = "a-longer-name".into();
    other.address = "[2001:db8::7]:3142".into();
    other.state = "draining".into();
    other.round_trip_ms = Some(0.42);
    site.nodes.push(other);
    insta::assert_snapshot!(tables::format_nodes(&status, NOW, usize::MAX), @r##"
site b1946ac92492d234

NODE           ADDRESS             STATE     VERSION  ZONE    CACHED  LOAD  ROUND TRIP  OBJECTS  WEIGHT  INTERFACE  ID
a-longer-name  [2001:db8::7]:3142  draining  -        -     12.0 GiB  25 %      0.4 ms    4,711       -          -  b1946ac92492d234
lab1           192.0.2.1:3142      alive     -        -     12.0 GiB  25 %           -    4,711       -          -  b1946ac92492d234
"##);
}

#[test]
fn drain_result_reports_copied_and_remaining_files() {
    let report = DrainProgress { objects: 9, objects_total: 9, handed: 4, finished: true, ..DrainProgress::default() };
    assert!(
        screen::format_drain_result(&DrainProgress { skipped: 3, ..report }).contains("; 3 replaced or long unused")
    );
    assert!(screen::format_drain_result(&DrainProgress { failed: true, ..report }).contains("the drain failed"));
    assert_eq!(
        screen::format_drain_result(&report),
        "4 handed over; all files are also cached on other nodes, so this node can be stopped now\n"
    );
    insta::assert_snapshot!(screen::format_drain_result(&DrainProgress { left: 2, ..report }), @"4 handed over; 2 could not be copied to another node and will be downloaded again on request");
    insta::assert_snapshot!(screen::format_drain_progress(&report), @"9 of 9 files, 4 handed over");
}

#[test]
fn lookup_output_describes_running_download_and_cached_file() {
    let mut found = UrlLookupResult {
        url: "http://lab1/fedora/vim.rpm".into(),
        key: "http://example.org/fedora/vim.rpm".into(),
        class: "package".into(),
        stored: None,
        copies_elsewhere: 0,
        nodes: vec![],
        download: Some(Status::example().downloads[0].clone()),
        would: "joined to the download under way".into(),
        sources: vec!["http://example.org/fedora/vim.rpm".into()],
        ..UrlLookupResult::default()
    };
    insta::assert_snapshot!(screen::format_url_lookup(&found, NOW), @r##"
http://lab1/fedora/vim.rpm

  cache key http://example.org/fedora/vim.rpm
  class     package
  this node not cached
  download  20.0 MiB of 80.0 MiB, 5.0 MiB/s from upstream example.org, 3 readers  http://example.org/fedora/kernel-core-7.0.rpm
  next time joined to the download under way
  source    http://example.org/fedora/vim.rpm
"##);
    found.key = found.url.clone();
    found.download = None;
    found.stored = Some(StoredObject {
        object: "af1349b9".into(),
        bytes: 1_500_000,
        stored_at: Timestamp(1_793_526_185_007),
        confirmed_at: Timestamp(NOW.0 - 90_000),
        in_memory: true,
        digest: Some("sha256:00ff".into()),
    });
    found.said = Some(ChecksumInRepositoryMetadata {
        root: "http://example.org/fedora/repodata/repomd.xml".into(),
        generation: "current".into(),
        digest: Some("sha256:00ff".into()),
        verified: Some(true),
    });
    found.popularity = Some(2.6);
    insta::assert_snapshot!(screen::format_url_lookup(&found, NOW), @r##"
http://lab1/fedora/vim.rpm

  class     package
  this node 1.4 MiB in memory and on disk, BLAKE3 af1349b9
  age       cached 1 d 2 h ago, revalidated 1 min 30 s ago
  digest    sha256:00ff
  repo      the current metadata lists sha256:00ff; the cached file matches
            http://example.org/fedora/repodata/repomd.xml
  requested 3 times in recent weeks, counting all versions
  next time joined to the download under way
  source    http://example.org/fedora/vim.rpm
"##);
}

#[test]
fn configuration_output_shows_origins_and_hides_secrets() {
    let environment = ProcessEnvironment {
        variables: [("IMIRROR_REPOS_SUSE_UPSTREAMS".to_owned(), "http://example.org/suse".to_owned())].into(),
        is_root: true,
        host: "lab1".into(),
        root: "/nonexistent".into(),
    };
    let flag = |key: &str, value: &str| ("--set".to_owned(), key.to_owned(), value.to_owned());
    let settings = vec![flag("cache_size", "1GiB"), flag("upstream.proxy", "http://u:geheim@squid:3128")];
    let loaded =
        config::load(&CommandLineOverrides { settings, ..CommandLineOverrides::default() }, &environment).unwrap();
    insta::assert_snapshot!(screen::format_configuration(&loaded.settings, &loaded), @r##"
# control socket: /nonexistent/run/imirror/control.sock
name = "lab1"                           # default: the host name
role = "server"                         # default
listen = "[::]:3142"                    # default
# public_address =                      # default: unset
state_dir = "/nonexistent/var/lib/imirror" # default
cache_dir = "/nonexistent/var/cache/imirror" # default
cache_size = "1GiB"                     # flag --set
memory_size = "256MiB"                  # default

[site]
# token =                               # default: unset
# token_file =                          # default: unset
# zone =                                # default: unset
mdns = true                             # default
seeds = []                              # default
own_settings = []                       # default

[clients]
allow = ["private"]                     # default
web_ui = []                             # default
connect_ports = [443, 8443]             # default
connect_hosts = []                      # default
repositories_only = false               # default

[upstream]
proxy = "http://(secret)@squid:3128"    # flag --set
no_proxy = []                           # default
allow = []                              # default
hosts = []                              # default
uplink = true                           # default
# through_peers =                       # default: unset
connections_per_host = 8                # default
http2 = true                            # default
rate_limit = "0"                        # default

[freshness]
metadata = "revalidate"                 # default
package = "revalidate"                  # default
other = "pass"                          # default
always_serve_stale = false              # default

[replication]
enabled = true                          # default
max_copies = 3                          # default
rate_limit = "50MiB/s"                  # default

[prefetch]
enabled = false                         # default
popular = true                          # default
prepopulate = []                        # default
interval = "1h"                         # default
# window =                              # default: unset
rate_limit = "2MiB/s"                   # default

[icp]
# listen =                              # default: unset

[central_proxy]
# listen =                              # default: unset
# address =                             # default: unset
client_address = "proxy-protocol"       # default
login_for_packages = true               # default

[log]
access = "squid"                        # default

[repos.suse]
upstreams = ["http://example.org/suse"] # environment IMIRROR_REPOS_SUSE_UPSTREAMS
"##);
}

#[test]
fn verify_results_sizes_and_durations_are_formatted() {
    let good = CacheVerificationProgress {
        objects: 3,
        objects_total: 3,
        bytes: 5 << 20,
        dropped: 0,
        finished: true,
        failed: false,
    };
    assert_eq!(screen::format_verify_result(&good), "3 objects, 5.0 MiB read: no damage found\n");
    assert!(
        screen::format_verify_result(&CacheVerificationProgress { dropped: 2, ..good })
            .contains("2 were damaged or missing")
    );
    assert!(
        screen::format_verify_result(&CacheVerificationProgress { failed: true, ..good })
            .contains("see the node's log")
    );
    let half = CacheVerificationProgress { objects: 1, dropped: 1, ..good };
    assert_eq!(screen::format_verify_progress(&half), "1 of 3 objects, 5.0 MiB read, 1 damaged");
    assert!(screen::format_config_check_result(&[]).contains("No file was found"));
    assert!(screen::format_config_check_result(&["/a".into(), "/b".into()]).ends_with("valid: /a, /b\n"));
    for (bytes, text) in
        [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (50 << 30, "50.0 GiB"), (u64::MAX, "16.0 EiB")]
    {
        assert_eq!(screen::format_bytes(bytes), text);
    }
    for (seconds, text) in [(0, "0 s"), (61, "1 min 1 s"), (7260, "2 h 1 min"), (180_000, "2 d 2 h")] {
        assert_eq!(screen::format_duration(Duration::from_secs(seconds)), text);
    }
}

#[test]
fn site_show_prints_the_token_or_explains_its_absence() {
    let environment = ProcessEnvironment {
        variables: Default::default(),
        is_root: true,
        host: "lab1".into(),
        root: "/nonexistent".into(),
    };
    let token = ("--set".to_owned(), "site.token".to_owned(), "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72".to_owned());
    let loaded = |settings| {
        config::load(&CommandLineOverrides { settings, ..CommandLineOverrides::default() }, &environment).unwrap()
    };
    insta::assert_snapshot!(site::format_site_info(&site::show_site(loaded(vec![token])).unwrap()));
    let binary = BinaryInfo::new("x86_64", "00ff");
    let line = site::node_install_command("im1…", "192.0.2.1:3142", &binary);
    // Mask the installation script's digest in the snapshot, because the digest changes with every edit of the script.
    let digest = line.split('"').find_map(|word| word.strip_suffix("  -")).unwrap();
    insta::assert_snapshot!(line.replace(digest, "00ff"));
    insta::assert_snapshot!(site::show_site(loaded(vec![])).unwrap_err().to_string(), @"this machine does not belong to a site yet. Start the node, or run `imirror site new` or `imirror join TOKEN`.");
}

#[test]
fn lookup_output_describes_each_content_class() {
    let found = |class: &str, would: &str| UrlLookupResult {
        url: "http://example.org/fedora/repodata/repomd.xml".into(),
        key: "http://example.org/fedora/repodata/repomd.xml".into(),
        class: class.into(),
        stored: None,
        copies_elsewhere: 0,
        nodes: vec![],
        download: None,
        would: would.into(),
        sources: vec!["http://example.org/fedora/repodata/repomd.xml".into()],
        ..UrlLookupResult::default()
    };
    let other = screen::format_url_lookup(&found("other", "passed on"), NOW);
    let mut metadata = found("mutable-metadata", "confirmed by upstream first");
    metadata.stored = Some(StoredObject {
        object: "af1349b9".into(),
        bytes: 3000,
        stored_at: Timestamp(NOW.0 - 90_000),
        confirmed_at: Timestamp(NOW.0 - 1000),
        in_memory: false,
        digest: None,
    });
    metadata.said = Some(ChecksumInRepositoryMetadata {
        root: String::new(),
        generation: "superseded".into(),
        digest: None,
        verified: None,
    });
    let metadata = screen::format_url_lookup(&metadata, NOW);
    let mut package = found("package", "fetched from upstream");
    let digest = Some("sha256:00ff".into());
    package.said = Some(ChecksumInRepositoryMetadata {
        root: "http://example.org/r".into(),
        generation: "earlier".into(),
        digest,
        verified: Some(false),
    });
    let package = screen::format_url_lookup(&package, NOW);
    insta::assert_snapshot!([other, metadata, package].join("\n"));
}

#[test]
fn usage_and_configuration_errors_are_explained() {
    let usage = |line: &str| parse(line).unwrap_err().to_string();
    let lines = [
        "imirror stauts",
        "imirror lookup",
        "imirror status --jsno",
        "imirror client-config emerge",
        "imirror client-config apt --apply --undo",
    ];
    let output: Vec<String> = lines.iter().map(|line| format!("$ {line}\n{}", usage(line))).collect();
    insta::assert_snapshot!(output.join("\n"));
    let environment = ProcessEnvironment {
        variables: Default::default(),
        is_root: true,
        host: "lab1".into(),
        root: "/nonexistent".into(),
    };
    let load_error = |flags: &str| {
        let error =
            load_config(&parse(&format!("imirror config {flags}")).unwrap().settings, &environment).unwrap_err();
        assert_eq!(exit_code(&error), 2, "{flags}");
        format!("{error:#}")
    };
    let flags = [
        "--set cache_sise=1GiB",
        "--cache-size lots",
        "--set listen",
        "--proxy ftp://squid",
        "--config /nonexistent.toml",
    ];
    insta::assert_snapshot!("wrong_configuration", flags.map(load_error).join("\n\n"));
}

#[test]
fn control_characters_in_output_are_replaced() {
    assert_eq!(sanitise_for_terminal("a\u{1b}[2Jb\r\n\u{9b}é\n"), "a\u{fffd}[2Jb\u{fffd}\n\u{fffd}é\n");
}

#[test]
fn manual_pages_and_completions_come_from_the_same_definition() {
    let dir = tempfile::tempdir().unwrap();
    let man = parse(&format!("imirror man --dir {}", dir.path().display())).unwrap();
    assert_eq!(dispatch(man).unwrap(), ExitCode::SUCCESS);
    let mut pages: Vec<String> =
        std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    pages.sort();
    for page in ["imirror.1", "imirror-run.1", "imirror-config-check.1", "imirror-doctor.1"] {
        assert!(pages.iter().any(|p| p == page), "{page} is not among {pages:?}");
    }
    let mut script = Vec::new();
    clap_complete::generate(clap_complete::Shell::Bash, &mut Arguments::command(), "imirror", &mut script);
    assert!(String::from_utf8(script).unwrap().contains("apt-proxy-detect"));
}
