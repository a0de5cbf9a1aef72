use std::collections::BTreeMap;

use imirror_base::config::Repo;

use super::*;

fn example_repositories() -> KnownRepositories {
    let repo = Repo {
        aliases: Vec::new(),
        upstreams: vec![
            "https://one.example.org/pub/lab".into(),
            "http://two.example.org".into(),
            // No list may reveal this token.
            "https://three.example.org/0123456789abcdef0123456789abcdef".into(),
        ],
        metalink: None,
        keyring: None,
        keep_fresh: None,
        read_only: false,
    };
    KnownRepositories::new(&BTreeMap::from([("lab".to_owned(), repo)])).unwrap()
}

#[test]
fn request_path_selects_the_kind_of_node_list() {
    use NodeListKind::*;
    for (path, list) in [
        ("/-/mirrorlist/lab/x", Some(Mirrorlist("lab/x"))),
        ("/-/mirrorlist/lab/?countme=1", Some(Mirrorlist("lab"))),
        ("/-/mirrorlist/HTTPS///example.org/x", Some(Mirrorlist("HTTPS///example.org/x"))),
        ("/-/metalink/lab", Some(Metalink("lab"))),
        ("/-/mirrors/debian.example.org/debian.txt", Some(AptMirrors("debian.example.org/debian"))),
        ("/-/mirrors/debian", None),
        ("/-/proxy.pac", Some(ProxyPac(None))),
        ("/-/proxy.pac?http://example.org/", Some(ProxyPac(Some("http://example.org/")))),
        ("/-/status", None),
        ("/-/", None),
        ("/", None),
        ("/mirrorlist/lab", None),
    ] {
        assert_eq!(EndpointTarget::parse(path).and_then(NodeListKind::from_target), list, "{path}");
    }
}

#[test]
fn repository_path_resolves_to_its_upstreams() {
    let upstreams = |path: &str| -> Result<Vec<String>, String> {
        let resolved =
            ResolvedRepositoryPath::parse(path, &example_repositories()).map_err(|fault| fault.to_string())?;
        Ok(resolved.upstreams.iter().map(ToString::to_string).collect())
    };
    assert_eq!(upstreams("lab").unwrap(), ["https://one.example.org/pub/lab", "http://two.example.org/"]);
    assert_eq!(upstreams("lab/a").unwrap(), ["https://one.example.org/pub/lab/a", "http://two.example.org/a"]);
    assert_eq!(upstreams("HTTPS///example.org/a").unwrap(), ["https://example.org/a"]);
    assert_eq!(upstreams("example.org/a").unwrap(), ["http://example.org/a"]);
    // The URL of a configured mirror resolves to all mirrors of its repository.
    assert_eq!(upstreams("two.example.org/a").unwrap().len(), 2);
    for wrong in ["", "-", "-/status", "nothing", "a b", "example.org/\n", "user@example.org/x"] {
        assert!(upstreams(wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn metalink_for_a_directory_describes_its_repomd() {
    for (path, expected) in [
        ("lab", "lab/repodata/repomd.xml"),
        ("lab/41/x86_64", "lab/41/x86_64/repodata/repomd.xml"),
        ("lab/repodata/repomd.xml", "lab/repodata/repomd.xml"),
        ("lab/Packages/a-1-1.x86_64.rpm", "lab/Packages/a-1-1.x86_64.rpm"),
    ] {
        assert_eq!(metalink_file_path(path, &example_repositories()).unwrap(), expected);
    }
}

#[test]
fn requested_node_address_comes_from_a_valid_host_header_or_the_local_address() {
    let local = Some("[::ffff:192.0.2.1]:3142".parse().unwrap());
    let name = |host, local| {
        NodeListRequester { address: "192.0.2.9".parse().unwrap(), local, host, may_use_login: false }
            .node_address_used_by_client()
    };
    for (host, expected) in [
        (Some("lab1:3142"), "lab1:3142"),
        (Some("LAB1"), "lab1:80"),
        (Some("[2001:db8::1]:3142"), "[2001:db8::1]:3142"),
        (Some("a\"; evil"), "192.0.2.1:3142"),
        (None, "192.0.2.1:3142"),
    ] {
        assert_eq!(name(host, local), expected, "{host:?}");
    }
}

#[test]
fn only_a_host_header_without_a_port_has_other_possible_ports() {
    let local = "192.0.2.1:3142".parse().ok();
    for (host, public_port, expected) in [
        ("lab1", None, &[3142][..]),
        ("[2001:db8::1]", Some(8080), &[8080, 3142]),
        ("lab1", Some(80), &[3142]),
        ("lab1:8080", None, &[]),
    ] {
        let requester =
            NodeListRequester { address: "192.0.2.9".parse().unwrap(), local, host: Some(host), may_use_login: false };
        assert_eq!(requester.other_possible_ports(public_port), expected, "{host}");
    }
}
