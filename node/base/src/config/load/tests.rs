use super::*;
use crate::config::{AccessLogFormat, CacheSize, ClientNetwork, FreshnessWindow, NonRepositoryContentPolicy};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// A temporary directory that stands in for a machine's root file system.
struct Machine(tempfile::TempDir);

impl Machine {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, path: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        path
    }

    fn environment(&self, is_root: bool, variables: &[(&str, &str)]) -> ProcessEnvironment {
        let home = self.0.path().join("home").display().to_string();
        let mut all: BTreeMap<String, String> = [("HOME".to_owned(), home)].into();
        all.extend(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        ProcessEnvironment { variables: all, is_root, host: "lab1.example.org".into(), root: self.0.path().into() }
    }

    fn load(&self, variables: &[(&str, &str)]) -> Result<LoadedConfig, String> {
        load(&CommandLineOverrides::default(), &self.environment(true, variables))
            .map_err(|e| self.strip_temp_dir_prefix(&e.to_string()))
    }

    fn strip_temp_dir_prefix(&self, text: &str) -> String {
        text.replace(&format!("{}/", self.0.path().display()), "")
    }
}

fn load_from_text(text: &str) -> Result<LoadedConfig, String> {
    let machine = Machine::new();
    machine.write("etc/imirror/imirror.toml", text);
    machine.load(&[])
}

fn setting_origin(loaded: &LoadedConfig, key: &str) -> String {
    loaded.settings.iter().find(|displayed| displayed.key == key).unwrap().origin.clone()
}

#[test]
fn empty_configuration_gives_working_defaults() {
    let machine = Machine::new();
    let loaded = machine.load(&[]).unwrap();
    let config = &loaded.config;
    assert_eq!((config.name.as_str(), config.listen), ("lab1", "[::]:3142".parse().unwrap()));
    assert_eq!(config.memory_size, 256 << 20);
    assert!(matches!(config.cache_size, CacheSize::Bytes(bytes) if bytes > 0 && bytes <= 50 << 30));
    assert_eq!(
        (config.freshness.metadata, config.freshness.package),
        (FreshnessWindow::Revalidate, FreshnessWindow::Revalidate)
    );
    let permits = |address: &str| {
        let address: IpAddr = address.parse().unwrap();
        // Ignore `ClientNetwork::DirectlyConnected`, because the machine that runs the test
        // can be on any network.
        let is_in = |network: &ClientNetwork| matches!(network, ClientNetwork::Net(net) if net.contains(&address));
        config.clients.allow.iter().any(is_in)
    };
    for address in [
        "127.0.0.1",
        "10.1.2.3",
        "100.64.0.1",
        "100.127.255.254",
        "192.168.3.4",
        "172.31.0.1",
        "::1",
        "fd00::1",
        "fe80::1",
    ] {
        assert!(permits(address), "{address}");
    }
    for address in ["192.0.2.1", "172.32.0.1", "100.128.0.1", "2001:db8::1"] {
        assert!(!permits(address), "{address}");
    }
    assert!(config.clients.allow.contains(&ClientNetwork::DirectlyConnected));
    assert_eq!(config.clients.connect_ports, [443, 8443]);
    assert_eq!((config.replication.max_copies, config.replication.rate_limit), (3, Some(50 << 20)));
    assert!(!config.prefetch.enabled && config.upstream.proxy.is_none() && config.upstream.rate_limit.is_none());
    assert_eq!(machine.strip_temp_dir_prefix(&config.state_dir.display().to_string()), "var/lib/imirror");
    assert_eq!(machine.strip_temp_dir_prefix(&config.cache_dir.display().to_string()), "var/cache/imirror");
    assert_eq!(machine.strip_temp_dir_prefix(&config.socket.display().to_string()), "run/imirror/control.sock");
    assert!(loaded.warnings.is_empty() && loaded.files.is_empty() && loaded.token_problem.is_none());
}

#[test]
fn every_documented_key_is_accepted() {
    let loaded = load_from_text(
        r#"
name = "lab2"
role = "server"
listen = "[::]:3142"
public_address = "cache.example.org"
state_dir = "/var/lib/imirror"
cache_dir = "/var/cache/imirror"
cache_size = "80%"
memory_size = "256MiB"
[site]
token = "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72"
token_file = "/nowhere"
zone = "annex"
mdns = true
seeds = ["10.0.0.12:3142"]
own_settings = ["upstream.proxy", "repos.fedora"]
[clients]
allow = ["private", "192.0.2.0/24", "2001:db8::1"]
connect_ports = [443, 8443]
web_ui = ["::1"]
connect_hosts = ["registry.example.org"]
repositories_only = true
[upstream]
proxy = "http://user:or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72@squid:3128"
allow = ["127.0.0.1:8000", "10.0.0.0/8", "[::1]:81", "192.0.2.0/24:99"]
hosts = ["*.example.org"]
no_proxy = ["example.org"]
uplink = false
through_peers = "nothing"
connections_per_host = 4
http2 = false
rate_limit = "2MiB/s"
[repos.fedora]
upstreams = ["https://mirror1.example.org/pub/fedora/", "http://mirror2.example.org/fedora"]
aliases = ["http://mirror3.example.org/fedora"]
[freshness]
metadata = "60s"
package = "immutable"
other = "pass"
always_serve_stale = true
[replication]
enabled = true
max_copies = 3
rate_limit = "50MiB/s"
[prefetch]
enabled = false
popular = true
prepopulate = ["vlc", "mplayer", "gstreamer*"]
interval = "1h"
window = "01:00-06:00"
rate_limit = "2MiB/s"
[icp]
listen = "0.0.0.0:3130"
[central_proxy]
listen = "[::]:3128"
address = "squid.example.org:3129"
client_address = "x-forwarded-for"
login_for_packages = true
[log]
access = "json"
"#,
    )
    .unwrap();
    let config = &loaded.config;
    assert_eq!(config.cache_size, CacheSize::Percent(80));
    assert_eq!(config.upstream.rate_limit, Some(2 << 20));
    assert_eq!(
        str::from_utf8(&config.upstream.proxy.as_ref().unwrap().credentials.as_ref().unwrap().0).unwrap(),
        "user:or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72"
    );
    assert_eq!(config.upstream.allow.len(), 4);
    assert_eq!(
        config.repos["fedora"].upstreams,
        ["https://mirror1.example.org/pub/fedora", "http://mirror2.example.org/fedora"]
    );
    assert_eq!(config.freshness.metadata, FreshnessWindow::For(Duration::from_secs(60)));
    assert_eq!(
        (config.freshness.package, config.freshness.other),
        (FreshnessWindow::Immutable, NonRepositoryContentPolicy::Pass)
    );
    assert_eq!((config.prefetch.window, config.icp.listen.unwrap().port()), (Some((60, 360)), 3130));
    assert_eq!(config.log.access, AccessLogFormat::Json);
    assert_eq!(config.site.token.as_ref().unwrap().to_text(), "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72");
    assert!(!format!("{loaded:?}").contains("or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72"), "secrets are not shown");
    for key in keys::all_keys() {
        assert!(setting_origin(&loaded, key.name).contains("imirror.toml:"), "{} is not in this test", key.name);
    }
}

#[test]
fn invalid_values_are_reported_with_file_and_line() {
    for (text, problem) in [
        (
            "cache_size = \"many\"",
            "1: `cache_size` = \"many\": expected a size such as \"50GiB\", or \"80%\" of the file system",
        ),
        (
            "listen = \"3142\"",
            "1: `listen` = \"3142\": expected an address and port such as \"[::]:3142\" or \"192.0.2.1:3142\"",
        ),
        ("\nname = \"a b\"", "2: `name` = \"a b\": expected at most 63 letters, digits, `-`, `_` or `.`"),
        (
            "[freshness]\nmetadata = \"immutable\"",
            "2: `freshness.metadata` = \"immutable\": expected \"revalidate\" or a duration in s, m, h or d, such as \"60s\"",
        ),
        ("[freshness]\nother = \"rfc\"", "2: `freshness.other` = \"rfc\": expected \"pass\" or \"rfc9111\""),
        (
            "[upstream]\nproxy = \"https://u:or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72@x:0\"",
            "2: `upstream.proxy`: expected a single proxy URL: \"http://HOST:PORT\", \"https://HOST:PORT\" or \"http://USER:PASSWORD@HOST:PORT\". PAC files are not supported; use the address that follows `PROXY` in the file. If you have two proxies, use the first, or a host name that resolves to both",
        ),
        (
            "[clients]\nallow = [\"everybody\"]",
            "2: `clients.allow` = \"everybody\": expected \"private\", an address or a network such as \"192.0.2.0/24\"",
        ),
        ("[clients]\nconnect_ports = [0]", "2: `clients.connect_ports` = \"0\": expected ports from 1 to 65535"),
        (
            "[log]\naccess = \"loud\"",
            "2: `log.access` = \"loud\": expected \"squid\", \"combined\", \"json\" or \"off\"",
        ),
        ("[replication]\nmax_copies = 0", "2: `replication.max_copies`: expected a number from 1 to 255"),
        (
            "[repos.HTTPS]\nupstreams = []",
            "2: [repos.HTTPS]: a repository name can contain only letters, digits, `-`, `_` and `+`, and cannot be `HTTPS`",
        ),
        (
            "[repos.x]\nmetalink = \"https://example.org/metalink\"\nupstreams = [\"https://example.org/x\"]",
            "2: [repos.x]: set either `metalink` or `upstreams`, not both",
        ),
        (
            "[repos.x]\nmetalink = \"example.org/metalink\"",
            "2: `repos.x.metalink` = \"example.org/metalink\": expected a URL such as \
             \"https://example.org/metalink?repo=fedora-41&arch=x86_64\", without a user name",
        ),
        (
            "[repos.x]\nupstreams = []",
            "2: [repos.x]: `upstreams` must list at least one mirror, unless `metalink` is set",
        ),
        ("[repos.x]", "1: [repos.x]: `upstreams` must list at least one mirror, unless `metalink` is set"),
        (
            "\n[repos.x]\nkeyring = \"/x\"",
            "2: [repos.x]: `upstreams` must list at least one mirror, unless `metalink` is set",
        ),
        (
            "[repos.x]\nupstreams = [\"http://example.org:99999/x\"]",
            "2: `repos.x.upstreams` = \"http://example.org:99999/x\": expected base URLs such as \
             \"https://example.org/fedora\", with a valid port and no user name or query string",
        ),
        (
            "cache_size = \"50\"",
            "1: `cache_size` = \"50\": expected a size such as \"50GiB\", or \"80%\" of the file system",
        ),
        ("cache_dir = \"\"", "1: `cache_dir` = \"\": expected a directory path such as \"/srv/imirror\", without `~`"),
        (
            "state_dir = \"~/x\"",
            "1: `state_dir` = \"~/x\": expected a directory path such as \"/srv/imirror\", without `~`",
        ),
        (
            "[site]\nseeds = [\"2001:db8::2\"]",
            "2: `site.seeds` = \"2001:db8::2\": expected another node's host, with an optional port, such as \
             \"lab2.example.org\" or \"[2001:db8::2]:3142\"",
        ),
        (
            "[prefetch]\ninterval = \"0s\"",
            "2: `prefetch.interval` = \"0s\": expected a duration above 0 in s, m, h or d, such as \"1h\"",
        ),
    ] {
        let error = load_from_text(text).unwrap_err();
        assert_eq!(error, format!("the configuration is invalid\n  etc/imirror/imirror.toml:{problem}"));
    }
    let several_errors = load_from_text("listen = \"x\"\n[log]\naccess = \"loud\"").unwrap_err();
    assert_eq!(several_errors.lines().count(), 3, "{several_errors}");
}

#[test]
fn missing_keyring_gives_a_warning_with_file_and_line() {
    let machine = Machine::new();
    let existing = machine.write("lab.asc", "").display().to_string();
    let repo = |name: &str, keyring: &str| {
        format!("[repos.{name}]\nupstreams = [\"https://example.org/x\"]\nkeyring = \"{keyring}\"\n")
    };
    machine.write("etc/imirror/imirror.toml", &(repo("a", &existing) + &repo("b", "/nonexistent/lab.asc")));
    let warnings: Vec<String> =
        machine.load(&[]).unwrap().warnings.iter().map(|it| machine.strip_temp_dir_prefix(it)).collect();
    let expected = "etc/imirror/imirror.toml:6: `repos.b.keyring` = \"/nonexistent/lab.asc\": No such file";
    assert!(matches!(&warnings[..], [one] if one.starts_with(expected)), "{warnings:?}");
}

#[test]
fn empty_repo_section_can_be_filled_from_the_environment() {
    let machine = Machine::new();
    machine.write("etc/imirror/imirror.toml", "[repos.x]");
    let loaded = machine.load(&[("IMIRROR_REPOS_X_UPSTREAMS", "https://example.org/x")]).unwrap();
    assert_eq!(loaded.config.repos["x"].upstreams, ["https://example.org/x"]);
}

#[test]
fn flags_override_variables_which_override_files() {
    let machine = Machine::new();
    machine.write("etc/imirror/imirror.toml", "name = \"a\"\nlisten = \"[::]:1\"\n[log]\naccess = \"json\"");
    machine.write("etc/imirror/conf.d/20-b.toml", "name = \"c\"");
    machine.write("etc/imirror/conf.d/10-a.toml", "name = \"b\"\nlisten = \"[::]:2\"");
    machine.write("etc/imirror/conf.d/30.toml.bak", "name = 5");
    let variables =
        [("IMIRROR_LISTEN", "127.0.0.1:3"), ("IMIRROR_CLIENTS_CONNECT_PORTS", "443,80"), ("IMIRROR_PORT", "tcp://x")];
    let flags = vec![("--listen".to_owned(), "listen".to_owned(), "127.0.0.1:4".to_owned())];
    let loaded = load(
        &CommandLineOverrides { settings: flags, ..CommandLineOverrides::default() },
        &machine.environment(true, &variables),
    )
    .unwrap();
    let config = &loaded.config;
    assert_eq!((config.name.as_str(), config.listen.port(), config.log.access), ("c", 4, AccessLogFormat::Json));
    assert_eq!(config.clients.connect_ports, [443, 80]);
    assert_eq!(machine.strip_temp_dir_prefix(&setting_origin(&loaded, "name")), "etc/imirror/conf.d/20-b.toml:1");
    assert_eq!(setting_origin(&loaded, "listen"), "flag --listen");
    assert_eq!(setting_origin(&loaded, "clients.connect_ports"), "environment IMIRROR_CLIENTS_CONNECT_PORTS");
    assert_eq!(machine.strip_temp_dir_prefix(&setting_origin(&loaded, "log.access")), "etc/imirror/imirror.toml:4");
    assert_eq!(loaded.warnings, ["ignoring the unknown environment variable IMIRROR_PORT"]);
    let overrides =
        CommandLineOverrides { file: Some(machine.0.path().join("missing.toml")), ..CommandLineOverrides::default() };
    let error = load(&overrides, &machine.environment(true, &[])).unwrap_err().to_string();
    assert!(machine.strip_temp_dir_prefix(&error).contains("missing.toml:1: cannot be read: No such file"), "{error}");
}

#[test]
fn unprivileged_user_gets_xdg_directories() {
    let machine = Machine::new();
    machine.write("etc/imirror/imirror.toml", "name = \"machine\"");
    let load_as_user = |variables: &[(&str, &str)]| {
        load(&CommandLineOverrides::default(), &machine.environment(false, variables)).unwrap().config
    };
    let config = load_as_user(&[]);
    let displayed = |path: &Path| machine.strip_temp_dir_prefix(&path.display().to_string());
    assert_eq!(config.name, "machine");
    assert_eq!(displayed(&config.state_dir), "home/.local/state/imirror");
    assert_eq!(displayed(&config.cache_dir), "home/.cache/imirror");
    assert_eq!(displayed(&config.socket), "home/.local/state/imirror/control.sock");
    let config =
        load_as_user(&[("XDG_RUNTIME_DIR", "/run/user/7"), ("XDG_CACHE_HOME", "/big"), ("XDG_STATE_HOME", "relative")]);
    assert_eq!(config.socket, Path::new("/run/user/7/imirror/control.sock"));
    assert_eq!(config.cache_dir, Path::new("/big/imirror"));
    assert_eq!(displayed(&config.state_dir), "home/.local/state/imirror");
    machine.write("home/.config/imirror/imirror.toml", "name = \"own\"");
    assert_eq!(load_as_user(&[]).name, "own");
    let config = load_as_user(&[("STATE_DIRECTORY", "/var/lib/a:/var/lib/b"), ("RUNTIME_DIRECTORY", "/run/a")]);
    assert_eq!((config.state_dir, config.socket), ("/var/lib/a".into(), "/run/a/control.sock".into()));
}

#[test]
fn control_socket_defaults_to_the_configured_state_dir() {
    let machine = Machine::new();
    let socket = |variables: &[(&str, &str)]| machine.load(variables).unwrap().config.socket;
    assert_eq!(socket(&[("IMIRROR_STATE_DIR", "/srv/x")]), Path::new("/srv/x/control.sock"));
    assert_eq!(socket(&[("IMIRROR_STATE_DIR", "/srv/x"), ("IMIRROR_SOCKET", "/s")]), Path::new("/s"));
}

#[test]
fn environment_proxy_applies_only_if_none_is_configured() {
    let machine = Machine::new();
    let env = [("http_proxy", "proxy.example.org:3128"), ("no_proxy", "localhost, .example.net")];
    let loaded = machine.load(&env).unwrap();
    let proxy = loaded.config.upstream.proxy.as_ref().unwrap();
    assert_eq!((proxy.host.as_str(), proxy.port), ("proxy.example.org", 3128));
    assert_eq!(loaded.config.upstream.no_proxy, ["localhost", "example.net"]);
    assert_eq!(setting_origin(&loaded, "upstream.proxy"), "environment http_proxy");

    let variables =
        [env[0], env[1], ("IMIRROR_UPSTREAM_PROXY", "https://u:or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72@squid:3128")];
    let loaded = machine.load(&variables).unwrap();
    assert_eq!(loaded.config.upstream.proxy.as_ref().unwrap().host, "squid");
    assert!(loaded.config.upstream.no_proxy.is_empty(), "the environment cannot bypass a configured proxy");
    let displayed = loaded.settings.iter().find(|displayed| displayed.key == "upstream.proxy").unwrap();
    assert_eq!(displayed.value.as_deref(), Some("\"https://(secret)@squid:3128\""));

    let loaded = machine.load(&[env[0], ("IMIRROR_UPSTREAM_PROXY", "")]).unwrap();
    assert!(loaded.config.upstream.proxy.is_none(), "an empty value disables the proxy");
    let loaded = machine.load(&[("http_proxy", "http://localhost:3142/")]).unwrap();
    assert!(loaded.config.upstream.proxy.is_none());
    assert!(loaded.warnings[0].contains("this node itself"), "{:?}", loaded.warnings);
    let socks = ("http_proxy", "socks5://u:or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72@x:1080");
    let loaded = machine.load(&[socks]).unwrap();
    assert!(loaded.config.upstream.proxy.is_none());
    assert!(loaded.warnings[0].starts_with("http_proxy uses socks5://"), "{:?}", loaded.warnings);
    let loaded = machine.load(&[socks, ("HTTPS_PROXY", "http://squid"), ("NO_PROXY", "a, b,c")]).unwrap();
    let proxy = loaded.config.upstream.proxy.as_ref().unwrap();
    assert_eq!((proxy.host.as_str(), proxy.port), ("squid", 1080));
    assert_eq!(loaded.config.upstream.no_proxy, ["a", "b", "c"]);
    assert_eq!(setting_origin(&loaded, "upstream.proxy"), "environment HTTPS_PROXY");
}

#[test]
fn malformed_exception_is_an_error_in_the_key_and_a_warning_in_the_shared_variable() {
    let error = load_from_text("upstream.no_proxy = 'example.org,10.*'").unwrap_err();
    assert!(error.contains("`upstream.no_proxy` = \"10.*\": expected a domain"), "{error}");
    let machine = Machine::new();
    let variables = [("http_proxy", "proxy.example.org"), ("no_proxy", "example.org,10.*")];
    let loaded = machine.load(&variables).unwrap();
    assert_eq!(loaded.config.upstream.no_proxy, ["example.org"]);
    assert!(loaded.warnings[0].contains("\"10.*\""), "{:?}", loaded.warnings);
    assert!(loaded.site_settings.is_withheld("upstream.proxy") && loaded.site_settings.fingerprints().len() == 1);
    machine.write("etc/imirror/imirror.toml", "upstream.no_proxy = ['example.net']");
    assert_eq!(machine.load(&variables).unwrap().config.upstream.no_proxy, ["example.net"]);
}

#[test]
fn node_without_any_route_to_upstream_gets_a_warning() {
    let warnings = |text: &str| load_from_text(&format!("[upstream]\n{text}")).unwrap().warnings.len();
    let texts = ["uplink = false", "through_peers = 'nothing'", "uplink = false\nthrough_peers = 'nothing'"];
    assert_eq!(texts.map(warnings), [0, 0, 1]);
}

#[test]
fn token_is_loaded_from_its_file() {
    let machine = Machine::new();
    let path = machine.write("var/lib/imirror/token", "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72\n");
    let set_mode = |mode: u32| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
    set_mode(0o644);
    let loaded = machine.load(&[]).unwrap();
    assert_eq!(loaded.config.site.token.as_ref().unwrap().to_text(), "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72");
    assert!(loaded.warnings[0].contains("chmod 600"), "{:?}", loaded.warnings);
    set_mode(0o600);
    assert!(machine.load(&[]).unwrap().warnings.is_empty());
    let missing = machine.load(&[("IMIRROR_SITE_TOKEN_FILE", "/nonexistent/token")]).unwrap();
    let problem = missing.token_problem.unwrap().to_string();
    assert!(
        problem.contains("IMIRROR_SITE_TOKEN_FILE: site token file /nonexistent/token: cannot be read"),
        "{problem}"
    );
    let token = "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72";
    let loaded = machine.load(&[("IMIRROR_SITE_TOKEN", token)]).unwrap();
    assert_eq!(loaded.config.site.token.unwrap().to_text(), token);
    let problem = machine.load(&[("IMIRROR_SITE_TOKEN", "im1x")]).unwrap().token_problem.unwrap().to_string();
    assert!(problem.contains("IMIRROR_SITE_TOKEN: a site token has 43 characters"), "{problem}");
}

#[test]
fn misnamed_drop_in_and_ineffective_prepopulate_setting_cause_warnings() {
    let machine = Machine::new();
    for name in ["size.conf", "size.toml~", "old.toml.dpkg-old"] {
        machine.write(&format!("etc/imirror/conf.d/{name}"), "cache_size = \"1GiB\"");
    }
    machine.write("etc/imirror/imirror.toml", "[prefetch]\nprepopulate = [\"vlc, gimp\", \"lib*\"]");
    let warnings: Vec<String> =
        machine.load(&[]).unwrap().warnings.iter().map(|it| machine.strip_temp_dir_prefix(it)).collect();
    let [ignored, joined, unused] = &warnings[..] else { panic!("{warnings:?}") };
    assert!(
        ignored.starts_with("etc/imirror/conf.d/size.conf is ignored") && ignored.ends_with("size.toml"),
        "{ignored}"
    );
    assert!(joined.starts_with("etc/imirror/imirror.toml:2") && joined.ends_with("[\"vlc\", \"gimp\"]"), "{joined}");
    assert!(unused.contains("while prefetching is off"), "{unused}");
    assert!(load_from_text("[prefetch]\nenabled = true\nprepopulate = [\"vlc\"]").unwrap().warnings.is_empty());
}

#[test]
fn config_error_points_out_a_no_break_space() {
    for text in ["cache_size\u{a0}= \"1GiB\"", "cache_size =\u{a0}\"1GiB\"", "\u{a0}[log]", "name = \"lab1\u{a0}\""] {
        let error = load_from_text(text).unwrap_err();
        assert!(error.contains("has a no-break space"), "{error}");
    }
}

#[test]
fn zone_with_spaces_and_seed_without_a_port_are_accepted() {
    let site = load_from_text("[site]\nzone = \"Gebäude Süd\"\nseeds = [\"lab1\", \"lab2:80\"]").unwrap().config.site;
    assert_eq!(site.zone.as_deref(), Some("Gebäude Süd"));
    assert_eq!(site.seeds, ["lab1:3142", "lab2:80"]);
}

#[test]
fn drop_ins_beside_a_named_file_are_ignored_with_a_warning() {
    let machine = Machine::new();
    let file = machine.0.path().join("own.toml");
    let drop_ins = machine.0.path().join("conf.d");
    std::fs::write(&file, "name = \"own\"").unwrap();
    std::fs::create_dir(&drop_ins).unwrap();
    let overrides = CommandLineOverrides { file: Some(file), ..CommandLineOverrides::default() };
    let load_named_file = || load(&overrides, &machine.environment(true, &[])).unwrap();
    assert_eq!(load_named_file().warnings, [""; 0]);
    std::fs::write(drop_ins.join("name.toml"), "name = \"drop-in\"").unwrap();
    let loaded = load_named_file();
    assert_eq!(loaded.config.name, "own");
    let warnings = machine.strip_temp_dir_prefix(&loaded.warnings.concat());
    assert!(warnings.starts_with("conf.d/name.toml is ignored, because only own.toml is read"), "{warnings}");
}

#[test]
fn file_with_the_former_name_of_the_prefetch_section_loads() {
    let loaded = load_from_text("[helper]\nenabled = true\n[prefetch]\npopular = false").unwrap();
    assert!(loaded.config.prefetch.enabled && !loaded.config.prefetch.popular && loaded.warnings.is_empty());
    assert!(load_from_text("[helpers]\nenabled = true").is_err());
}

#[test]
fn workstation_is_modest_and_serves_only_its_own_machine_by_default() {
    let own = "127.0.0.1".parse().unwrap();
    let guest = "192.168.1.7".parse().unwrap();
    let config = load_from_text("role = \"workstation\"").unwrap().config;
    assert!(matches!(config.cache_size, CacheSize::Bytes(bytes) if bytes <= 10 << 30));
    assert_eq!([own, guest].map(|client| config.clients.permits(client)), [true, false]);
    assert_eq!(config.client_listen_address().to_string(), "127.0.0.1:3142");

    let text = "role = \"workstation\"\ncache_size = \"30GiB\"\n[clients]\nallow = [\"192.168.1.0/24\"]";
    let config = load_from_text(text).unwrap().config;
    assert_eq!(config.cache_size, CacheSize::Bytes(30 << 30));
    assert_eq!([own, guest].map(|client| config.clients.permits(client)), [true, true]);
    assert_eq!(config.client_listen_address(), config.listen);
    assert_eq!(config.address_for_own_machine().to_string(), "127.0.0.1:3142");
    assert!(load_from_text("role = \"laptop\"").is_err_and(|error| error.contains("\"server\" or \"workstation\"")));
}

#[test]
fn advice_for_a_readable_token_quotes_its_path() {
    let machine = Machine::new();
    let path = machine.write("my site/token", "x");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    let loaded = machine.load(&[("IMIRROR_SITE_TOKEN_FILE", path.to_str().unwrap())]).unwrap();
    assert!(machine.strip_temp_dir_prefix(&loaded.warnings[0]).ends_with("chmod 600 'my site/token'"));
}

#[test]
fn exceptions_can_have_any_common_separator() {
    for list in ["'a b;c, d'", "['a,b', 'c|d']"] {
        let loaded = load_from_text(&format!("upstream.no_proxy = {list}")).unwrap();
        assert_eq!(loaded.config.upstream.no_proxy, ["a", "b", "c", "d"]);
    }
}

#[test]
fn exception_that_matches_no_address_loads_with_a_warning_but_cannot_be_installed() {
    for entry in ["private", "10.10.0.1-10.10.0.9", "10.x.x.x"] {
        let list = format!(".private 163.example.org 10.0.0.1 {entry}");
        let warnings = load_from_text(&format!("upstream.no_proxy = '{list}'")).unwrap().warnings;
        assert!(warnings.len() == 1 && warnings[0].contains(entry), "{warnings:?}");
        let settings = vec![("--set".into(), no_proxy::KEY.into(), list)];
        let flags = CommandLineOverrides { settings, ..CommandLineOverrides::default() };
        assert!(load(&flags, &Machine::new().environment(true, &[])).unwrap().warnings.concat().contains(entry));
        assert!(no_proxy::reject_mistaken_entries(&flags).unwrap_err().to_string().contains(entry));
    }
}

#[test]
fn overridden_line_is_named_unless_it_has_the_same_value_or_was_copied_from_the_site() {
    let machine = Machine::new();
    machine.write("etc/imirror/conf.d/00-from-site.toml", "upstream.no_proxy = 'a'");
    machine.write("etc/imirror/imirror.toml", "name = 'a'\nupstream.no_proxy = 'b'");
    machine.write("etc/imirror/conf.d/install.toml", "name = 'a'\nupstream.no_proxy = 'c'");
    assert_eq!(
        machine.strip_temp_dir_prefix(&machine.load(&[]).unwrap().all_warnings().concat()),
        "etc/imirror/imirror.toml:2: `upstream.no_proxy` has no effect, because etc/imirror/conf.d/install.toml:2 \
         overrides it. Change it there"
    );
}
