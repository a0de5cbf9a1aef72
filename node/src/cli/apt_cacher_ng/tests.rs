use std::fs;
use std::os::unix::fs::MetadataExt;

use imirror_base::config::{self, CommandLineOverrides, ProcessEnvironment};

use super::*;

#[test]
fn proxy_and_used_or_own_rules_are_carried_over_without_printing_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
    fs::create_dir_all(dir.path().join("old  cache/debrep")).unwrap();
    write(
        "acng.conf",
        "# Proxy: http://commented.example.org\nProxy: http://overridden.example.org\n\
             Remap-debrep: file:deb_mirror*.gz /debian ; file:backends_debian # Debian Archives\n\
             Remap-uburep: /ubuntu ; unused.example.org/ubuntu\n",
    );
    write("backends_debian", "# The operator has chosen no mirror.\n");
    write("backends_debian.default", "http://a.example.org/debian/\n\nSite: b.example.org\nArchive-http: /pub/\n");
    let own = "proxy = http://ann:se#cret@squid.example.org:3128\nRemap-lab: /lab /lab/old\n\
                   Remap-lab: ; https://lab.example.org/apt ; keyfile=x\n\
                   remap-tools: http://tools.example.org ; https://tools.example.org\nRemap-merged: file:mirrors\n";
    write("zz.conf", &format!("CacheDir: {}/old  cache\n{own}", dir.path().display()));
    write("ignored.conf.bak", "Proxy: http://backup.example.org");
    write("more.conf", "MaxDlSpeed: 500\nAdminAuth: ann:secret\nRemap-own: /own ; http://ann:secret@example.org");
    write("deb_mirrors.gz", "http://a.example.org/debian/\nhttp://blocked.example.org/debian/");
    let file = dir.path().join("a.toml");
    let steps = switching_steps(dir.path(), None) + "\n" + &write_converted_settings(dir.path(), &file).unwrap();
    assert!(!steps.contains("cret"), "{steps}");
    assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o640);
    let steps = steps + &fs::read_to_string(file).unwrap();
    insta::assert_snapshot!(steps.replace(dir.path().to_str().unwrap(), "/DIR"));
}

#[test]
fn rule_without_a_proxy_becomes_an_exception() {
    let dir = tempfile::tempdir().unwrap();
    let rules = "Proxy: http://proxy.example.org\nRemap-a: http://alias.example.org ; http://a.example.org:81 ; proxy=\n\
                 Remap-b: http://b.example.org/apt ; ; proxy=\nRemap-c: /c ; http://c.example.org";
    fs::write(dir.path().join("acng.conf"), rules).unwrap();
    let Conversion { toml, warnings, .. } = Conversion::of(&Settings::read(dir.path()));
    assert!(toml.contains(r#"no_proxy = ["a.example.org", "b.example.org"]"#), "{toml}");
    assert!(warnings.is_empty(), "{warnings:?}");
}

#[test]
fn missing_configuration_yields_the_default_steps() {
    let steps = switching_steps(Path::new("/nonexistent"), Some("sudo imirror install"));
    assert!(steps.contains("import /var/cache/apt-cacher-ng"), "{steps}");
}

#[test]
fn port_is_kept_and_losses_that_clients_notice_come_first() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a.toml");
    let convert = |settings: &str| {
        fs::write(dir.path().join("acng.conf"), settings).unwrap();
        (write_converted_settings(dir.path(), &file).unwrap(), fs::read_to_string(&file).unwrap())
    };
    let (report, toml) = convert("ExThreshold: 4\nPort: 8080\nPfilePatternEx: \\.tgz$\nOfflinemode: 0");
    assert!(toml.starts_with("listen = \"[::]:8080\"\n"), "{toml}");
    assert!(report.lines().nth(1).unwrap().starts_with("Warning: PfilePatternEx is not carried over"), "{report}");
    assert!(report.ends_with("not carried over: ExThreshold, Offlinemode.\n"), "{report}");
    assert!(convert("BindAddress: 192.0.2.1").1.starts_with("listen = \"192.0.2.1:3142\"\n"));
    let (report, toml) = convert("Port: http\nBindAddress: localhost 192.0.2.1");
    assert!(report.matches("Warning").count() == 2 && !toml.contains("listen"), "{report}");

    fs::remove_file(dir.path().join("acng.conf")).unwrap();
    assert!(write_converted_settings(dir.path(), &file).is_err());
    assert_eq!(fs::read_to_string(&file).unwrap(), toml);
}

#[test]
fn tunnel_pattern_is_converted_only_if_it_lists_hosts() {
    for (pattern, expected) in [
        (r"^(a|b)\.example\.org:443$", Some("a.example.org:443 b.example.org:443")),
        (r"example\.org:8443$|^example.net", Some("example.org:8443 *.example.org:8443 example.net:0")),
        (r"^(.*\.)?example\.org:443$", Some("*.example.org:443 example.org:443")),
        (".*", Some("*:0")),
        ("^(.*):443$", Some("*:443")),
        ("^$", Some("")),
        (r"^a[0-9]+\.example\.org", None),
        (r"^a\d\.example\.org", None),
        ("(a", None),
        ("a)", None),
        (&"(a|b)".repeat(100), None),
    ] {
        let format = |(host, port): (String, Option<u16>)| format!("{host}:{}", port.unwrap_or(0));
        let found =
            tunnel_pattern::destinations(pattern).map(|all| Vec::from_iter(all.into_iter().map(format)).join(" "));
        assert_eq!(found.as_deref(), expected, "{pattern}");
    }
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config {
        cases: 32,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..Default::default()
    })]

    /// A real shell runs the printed commands. Its `sudo` only prints the imported directory.
    #[test]
    fn logins_and_paths_survive_the_printed_steps(login in "[!-$&-~é]{1,9}:[ !\"$&-~é]{0,9}", path in "/[ !\"$-~é]{0,20}x") {
        let dir = tempfile::tempdir().unwrap();
        let settings = format!("Proxy: http://{login}@proxy.example.org\nCacheDir: {path}\n");
        fs::write(dir.path().join("acng.conf"), settings).unwrap();
        write_converted_settings(dir.path(), &dir.path().join("a.toml")).unwrap();
        let steps = switching_steps(dir.path(), None);
        let commands = Vec::from_iter(steps.split("\n\n").filter(|it| it.starts_with("sudo "))).join("\n");
        let script = format!("sudo() {{ case $1 in imirror) printf %s \"$4\" ;; esac; }}\n{commands}");
        let output = std::process::Command::new("sh").args(["-ec", &script]).current_dir(&dir).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), path);

        let settings = vec![("--set".into(), "cache_dir".into(), path.clone())];
        let flags = CommandLineOverrides { file: Some(dir.path().join("a.toml")), socket: None, settings };
        let loaded = config::load(&flags, &ProcessEnvironment::capture()).unwrap();
        let proxy = loaded.config.upstream.proxy.unwrap();
        assert_eq!((proxy.port, proxy.credentials.unwrap().0), (80, login.into_bytes()));
        let shown = loaded.settings.into_iter().find(|it| it.key == "cache_dir").unwrap().value.unwrap();
        assert_eq!(shown.parse::<toml::Value>().unwrap().as_str(), Some(&*path));
    }
}
