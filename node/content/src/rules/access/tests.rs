//! Tests of single rules. The end-to-end module `access` crosses every route with every restriction.

use http::header::AUTHORIZATION;
use imirror_base::config::{CommandLineOverrides, ConfigError, ProcessEnvironment, load};

use super::*;

fn rules(settings: &str) -> Result<AccessRules, ConfigError> {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("imirror.toml");
    std::fs::write(&file, settings).unwrap();
    let environment =
        ProcessEnvironment { variables: Default::default(), is_root: true, host: "h".into(), root: root.path().into() };
    let overrides = CommandLineOverrides { file: Some(file), ..CommandLineOverrides::default() };
    load(&overrides, &environment).map(|loaded| AccessRules::new(&loaded.config))
}

fn download(url: &str) -> AccessRequest {
    let url = Url::parse(url).unwrap();
    AccessRequest::new(None, Route::Proxy, &Method::GET, &url, &url).sent_as(&url, &HeaderMap::new())
}

#[test]
fn unlisted_host_is_reached_only_by_a_referral_and_at_a_public_address() {
    let rules = rules("upstream.hosts = ['*.example.org']\nrepos.lab.upstreams = ['http://example.com/a']").unwrap();
    for (host, can_be_named, can_be_private) in [
        ("deb.example.org", true, true),
        ("DEB.example.org.", true, true),
        ("example.com", false, true),
        ("example.net", false, false),
        ("deb.example.org.example.net", false, false),
    ] {
        assert_eq!(rules.decide(Step::Serve(&download(&format!("http://{host}/a.deb")))).is_ok(), can_be_named);
        for address in ["10.0.0.1", "::ffff:192.168.0.1", "fd00::1"] {
            assert_eq!(rules.decide(Step::Connect(host, address.parse().unwrap())).is_ok(), can_be_private, "{host}");
        }
        assert_eq!(rules.decide(Step::Connect(host, [192, 0, 2, 1].into())), Ok(()));
    }
}

#[test]
fn only_public_repository_content_passes_through_a_peer_by_default() {
    let [default, everything] =
        ["upstream.uplink = false", "upstream.through_peers = 'everything'"].map(|it| rules(it).unwrap());
    let hash = "3f786850e387550fdab836ed7e6dc881de23001b";
    for (path, passes) in [
        ("/pool/a_1_all.deb".into(), true),
        (format!("/packages/3f/78/{hash}/a-1-py3-none-any.whl"), true),
        (format!("/lab/model/resolve/{hash}/weights.bin"), true),
        ("/linux-64/a-1-0.conda".into(), true),
        ("/v2/lab/image/manifests/1".into(), true),
        ("/page.html".into(), false),
        ("/pool/a_1_all.deb?token=sesame".into(), false),
        (format!("/{hash}/pool/a_1_all.deb"), false),
    ] {
        let request = download(&format!("https://example.org{path}"));
        let verdict = default.decide(Step::SendToPeer(&request));
        assert_eq!(verdict.is_ok(), passes, "{path}");
        assert!(verdict.err().is_none_or(|reason| reason.contains("through_peers = \"everything\"")));
        assert_eq!(everything.decide(Step::ForwardForPeer(&request)), Ok(()));
        let login = HeaderMap::from_iter([(AUTHORIZATION, "Basic eDp5".parse().unwrap())]);
        let request = request.sent_as(&Url::parse("https://example.org/").unwrap(), &login);
        assert!(everything.decide(Step::SendToPeer(&request)).is_err());
    }
}

#[test]
fn malformed_entry_is_named() {
    for (setting, entry) in [
        ("upstream.hosts = ['example.org', 'http://example.net']", "http://example.net"),
        ("upstream.hosts = ['example.org:80']", "example.org:80"),
        ("upstream.through_peers = 'all'", "all"),
        ("clients.web_ui = ['::1', '10.0.0.0/33']", "10.0.0.0/33"),
    ] {
        let error = rules(setting).unwrap_err().to_string();
        assert!(error.contains(&format!("= \"{entry}\": expected")), "{error}");
    }
}

#[test]
fn unknown_facts_from_a_later_version_get_the_strictest_meaning() {
    let json = r#"{"client":null,"route":"new","host":"example.org","port":80,"content":"new","secret":"new","new":1}"#;
    let AccessRequest { route, content, secret, .. } = serde_json::from_str(json).unwrap();
    assert_eq!((route, content, secret), (Route::Proxy, Content::Other, Secret::Credentials));
}

#[test]
fn own_work_is_judged_by_the_host_of_its_cache_key() {
    let rules = rules("upstream.hosts = ['example.org']\nclients.repositories_only = true").unwrap();
    let [listed, mirror, listing] =
        ["org/a.rpm", "net/a.rpm", "org/releases/"].map(|end| Url::parse(&format!("http://example.{end}")).unwrap());
    for (key, source, is_admitted) in [(&listed, &mirror, true), (&mirror, &listed, false)] {
        let request = AccessRequest::for_node(key, source);
        assert_eq!(rules.admit_for_peer(request.for_peer()).is_ok(), is_admitted);
        assert_eq!(rules.admit(request).is_ok(), is_admitted);
    }
    assert!(rules.admit(AccessRequest::for_node(&listing, &listing)).is_ok());
}

#[test]
fn words_in_the_url_of_a_named_repository_are_not_a_token() {
    for (directory, expected) in [
        ("RedHatEnterpriseServer", Secret::Nothing),
        ("AmazonLinux2023/OracleLinux_ServerEdition", Secret::Nothing),
        ("priv/RedHatEnterpriseServer", Secret::InUrl),
        ("RedHatEnterpriseServer/q7XbT2mKp9LwZr4d", Secret::InUrl),
        ("qhXbTamKpeLwZrud", Secret::InUrl),
    ] {
        let url = Url::parse(&format!("https://example.org/{directory}/repodata/repomd.xml")).unwrap();
        let request = AccessRequest::new(None, Route::NamedRepository, &Method::GET, &url, &url);
        assert_eq!(request.sent_as(&url, &HeaderMap::new()).secret, expected, "{directory}");
    }
}

fn reach(rules: &AccessRules, method: Method, path: &str, referral: Option<Referral>) -> InternalReach {
    let url = format!("http://example.org{path}");
    let admitted = rules.admit(download(&url)).unwrap();
    let admitted = referral.map_or(admitted.clone(), |referral| admitted.referred_by(referral));
    rules.reach_of_request(&admitted, &method, &Url::parse(&url).unwrap(), false)
}

#[test]
fn only_repository_files_are_requested_from_an_internal_address() {
    let rules = rules("repos.lab.upstreams = ['http://example.org/lab']").unwrap();
    let permitted = "/pool/a_1_all.deb /dists/a/InRelease /a/repodata/repomd.xml?countme=1 /a/../b/a-1-1.noarch.rpm \
                     /RPM-GPG-KEY-lab /metalink?repo=a /v2/lab/image/manifests/1 /simple/a/ /packages/a-1.tar.gz \
                     /linux-64/a-1-0.conda /lab /lab/page.html?a";
    let refused = "/ /salaries /backup.tar.gz /server.pem /salaries;a.rpm /changelog /labs/page.html /lab/../page.html \
                   /index.php/a_1_all.deb?title=Salaries /?release=1&arch=1&repo=1 /simple/../salaries/ \
                   /repodata/..%2Fsalaries /RPM-GPG-KEY/salaries /simple/a/b/ /token";
    for (paths, expected) in [(permitted, InternalReach::Everywhere), (refused, InternalReach::Nowhere)] {
        for path in paths.split(' ') {
            assert_eq!(reach(&rules, Method::GET, path, None), expected, "{path}");
        }
    }
    assert_eq!(reach(&rules, Method::DELETE, "/pool/a_1_all.deb", None), InternalReach::Nowhere);
    assert_eq!(reach(&rules, Method::PUT, "/lab/a/1/a-1.jar", None), InternalReach::Everywhere);
}

#[test]
fn referral_opens_only_its_own_server_or_a_url_of_the_expected_form() {
    use InternalReach::*;
    let rules = rules("repos.lab.upstreams = ['http://example.com/lab']").unwrap();
    let [private, public]: [IpAddr; 2] = [[10, 0, 0, 1].into(), [192, 0, 2, 1].into()];
    let redirect = |from, server| Referral::Redirect { from: Url::parse(from).unwrap(), server: Some(server) };
    let layer = format!("/blobs/sha256/ab/{}/data?signature=a", "ab".repeat(32));
    for (referral, path, expected) in [
        (redirect("http://example.net/a.deb", private), "/salaries", OnlyAt(private)),
        (redirect("http://example.net/a.deb", private), &layer, Everywhere),
        (redirect("http://example.com/lab/a.deb", private), "/storage/1", Everywhere),
        (redirect("http://example.com/lab/a.deb", public), "/storage/1", OnlyAt(public)),
        (Referral::TokenService, "/jwt/auth?scope=a", Everywhere),
        (Referral::TokenService, "/salaries?scope=a", Nowhere),
        (Referral::IndexPage, "/files/a-1.tar.gz", Everywhere),
        (Referral::IndexPage, "/salaries", Nowhere),
    ] {
        assert_eq!(reach(&rules, Method::GET, path, Some(referral)), expected, "{path}");
    }
}

#[test]
fn network_of_the_clients_is_internal_unless_it_is_the_internet() {
    for (network, expected) in [("198.51.100.0/24", true), ("0.0.0.0/0", false), ("private", false)] {
        let rules = rules(&format!("clients.allow = ['{network}']")).unwrap();
        assert_eq!(rules.is_in_own_network([198, 51, 100, 2].into()), expected, "{network}");
    }
}

#[test]
fn administrator_opens_an_internal_server_by_its_address_or_as_a_tunnel_host() {
    let rules = rules("upstream.allow = ['10.0.0.1:443']\nclients.connect_hosts = ['*', 'example.org']").unwrap();
    for (host, address, is_permitted) in [
        ("example.net", "10.0.0.1:443", true),
        ("example.net", "10.0.0.1:8443", false),
        ("example.org", "10.0.0.2:443", true),
    ] {
        let step =
            Step::SendToInternalAddress { host, address: address.parse().unwrap(), reach: rules.reach_of_tunnel(host) };
        let verdict = rules.decide(step);
        assert_eq!(verdict.is_ok(), is_permitted, "{host} {address}");
        assert!(verdict.err().is_none_or(|reason| reason.contains(&format!("\"{address}\" to `[upstream] allow`"))));
    }
}

#[test]
fn server_with_an_uplink_forwards_for_others_but_uses_their_uplinks_only_on_request() {
    let request = download("http://example.org/pool/a_1_all.deb");
    for (setting, sends) in [
        ("", false),
        ("upstream.through_peers = 'repositories'", true),
        ("upstream.uplink = false", true),
        ("role = 'workstation'", true),
    ] {
        let rules = rules(setting).unwrap();
        assert_eq!(rules.decide(Step::SendToPeer(&request)).is_ok(), sends, "{setting}");
        assert_eq!(rules.decide(Step::ForwardForPeer(&request)), Ok(()));
    }
}
