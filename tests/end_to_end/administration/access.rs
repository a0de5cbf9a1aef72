//! Tests that an administrator's rules hold on every route, on the client's own server and through another one.

use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU64, Ordering};

use imirror_content::rules::access::Route;
use imirror_tests::http::{Connection, connect_from, request_on_connection};
use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::sha256_hex;
use imirror_tests::site::{configure_site_node, live_node_count};
use imirror_tests::tls::CertificateAuthority;

const CLIENT: [u8; 4] = [127, 0, 0, 9];

/// What a client asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wish {
    Package,
    PackageWithPassword,
    WebPage,
    /// A package that is redirected to a URL on another private server, which does not look like a package.
    RedirectedPackage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Restriction {
    /// No rule, and `through_peers = "everything"`, as for all others unless they set that key.
    None,
    OtherClientsOnly,
    RepositoriesOnly,
    OtherTunnelsOnly,
    OtherHostsOnly,
    /// The hosts that clients name are listed, but not the target of a redirect.
    NamedHostsOnly,
    RepositoriesThroughPeers,
    NothingThroughPeers,
}

impl Restriction {
    fn setting(self) -> (&'static str, &'static str) {
        match self {
            Self::None => ("IMIRROR_UPSTREAM_THROUGH_PEERS", "everything"),
            Self::OtherClientsOnly => ("IMIRROR_CLIENTS_ALLOW", "127.0.0.1"),
            Self::RepositoriesOnly => ("IMIRROR_CLIENTS_REPOSITORIES_ONLY", "true"),
            Self::OtherTunnelsOnly => ("IMIRROR_CLIENTS_CONNECT_HOSTS", "example.org"),
            Self::OtherHostsOnly => ("IMIRROR_UPSTREAM_HOSTS", "example.org"),
            Self::NamedHostsOnly => ("IMIRROR_UPSTREAM_HOSTS", "127.0.0.1"),
            Self::RepositoriesThroughPeers => ("IMIRROR_UPSTREAM_THROUGH_PEERS", "repositories"),
            Self::NothingThroughPeers => ("IMIRROR_UPSTREAM_THROUGH_PEERS", "nothing"),
        }
    }

    /// Returns whether a request is served. `is_own` says whether the restricted server is the client's.
    fn permits(self, route: Route, wish: Wish, is_own: bool, is_through_peer: bool) -> bool {
        let is_repository_content = wish != Wish::WebPage;
        let is_permitted = match self {
            Self::None => true,
            // A server probes a host for all its clients at once.
            Self::OtherClientsOnly => route == Route::Probe && !is_own,
            Self::RepositoriesOnly => is_repository_content,
            Self::OtherTunnelsOnly => route != Route::Tunnel,
            Self::OtherHostsOnly => route == Route::NamedRepository && wish != Wish::RedirectedPackage,
            Self::NamedHostsOnly => wish != Wish::RedirectedPackage,
            Self::RepositoriesThroughPeers => is_repository_content || !is_through_peer,
            Self::NothingThroughPeers => !is_through_peer,
        };
        is_permitted && !(is_through_peer && wish == Wish::PackageWithPassword)
    }
}

/// Returns what a client can ask for on a route. This function does not compile if a route is missing.
fn wishes_on(route: Route) -> &'static [Wish] {
    use Wish::*;
    match route {
        Route::Proxy | Route::MirrorUrl | Route::NamedRepository | Route::MirrorList => {
            &[Package, PackageWithPassword, WebPage, RedirectedPackage]
        }
        Route::Digest => &[Package, WebPage, RedirectedPackage],
        Route::Registry => &[Package, RedirectedPackage],
        Route::Tunnel => &[WebPage],
        Route::Probe => &[Package],
        // No client can name a host on this route. The module `own_work` tests it.
        Route::Node => &[],
        // This route needs a login. The module `logins` tests it.
        Route::Private => &[],
    }
}

struct Servers {
    plain: Origin,
    secure: Origin,
    of_named_repository: Origin,
    redirect_target: Origin,
    authority: tempfile::NamedTempFile,
    files: AtomicU64,
}

impl Servers {
    fn start() -> Self {
        let authority = CertificateAuthority::default();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, authority.pem()).unwrap();
        let listen = |host| TcpListener::bind((host, 0)).unwrap();
        let secure = |host| Origin::start_tls_on(listen(host), authority.server_config(host, (2000, 2100)));
        Self {
            plain: Origin::start(),
            secure: secure("127.0.0.1"),
            of_named_repository: Origin::start_on(listen("127.0.0.2")),
            redirect_target: secure("127.0.0.3"),
            authority: file,
            files: AtomicU64::new(0),
        }
    }

    /// Starts a server with an uplink and one without, each with its further settings.
    fn start_site(&self, settings: [&[(&'static str, &str)]; 2]) -> [Node; 2] {
        let addresses = [(); 2].map(|()| reserve_loopback_port());
        let port = self.plain.address().rsplit(':').next().unwrap();
        let site = [0, 1].map(|index| {
            let uplink = index == 0;
            let repository = self.of_named_repository.url("");
            let config = format!(
                "uplink = {uplink}\nthrough_peers = 'everything'\n[clients]\nconnect_ports = [{port}]\n\
                 [repos.lab]\nupstreams = ['{repository}']"
            );
            let node = configure_site_node(index, &addresses, &["127.0.0.0/8"], &config)
                .with_env_var("IMIRROR_SITE_OWN_SETTINGS", "clients,upstream.hosts")
                .with_env_var("SSL_CERT_FILE", self.authority.path().to_str().unwrap());
            let mut node = settings[index].iter().fold(node, |node, (name, value)| node.with_env_var(name, *value));
            node.run();
            node
        });
        site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
        site
    }

    /// Publishes a new file, requests it, and checks whether it is served and whether its server is contacted.
    fn check(&self, node: &Node, route: Route, wish: Wish, is_permitted: bool, context: &str) {
        let number = self.files.fetch_add(1, Ordering::Relaxed);
        let body = format!("!<arch>\n{number}").into_bytes();
        let digest = sha256_hex(&body);
        let probed = (route == Route::Probe).then(Origin::start);
        let path = match (route, wish) {
            (Route::Registry, _) => format!("/v2/lab/image/blobs/sha256:{digest}"),
            (_, Wish::WebPage) => format!("/page{number}.html"),
            _ => format!("/pool/p{number}_1_all.deb"),
        };
        let plain = self.plain.address();
        let secure = self.secure.address();
        let (origin, target) = match (route, &probed) {
            (_, Some(origin)) => (origin, format!("/-/proxy.pac?{}", origin.url(&path))),
            (Route::MirrorUrl, _) => (&self.plain, format!("/{plain}{path}")),
            (Route::NamedRepository, _) => (&self.of_named_repository, format!("/lab{path}")),
            (Route::Digest, _) => (&self.secure, format!("/by-digest/sha256:{digest}/{secure}{path}")),
            (Route::Registry, _) => (&self.secure, path.replace("/v2/", &format!("/v2/{secure}/"))),
            (Route::MirrorList, _) => (&self.plain, format!("/-/list/http/{plain}/list{number}/-{path}")),
            (Route::Tunnel, _) => (&self.plain, plain.into()),
            (Route::Proxy | Route::Probe | Route::Node | Route::Private, _) => (&self.plain, self.plain.url(&path)),
        };
        self.plain.put(&format!("/list{number}"), Page::new(self.plain.url("/\n").into_bytes()));
        let mut last_server = origin;
        let mut last_path = path.clone();
        if wish == Wish::RedirectedPackage {
            (last_server, last_path) = (&self.redirect_target, format!("/storage/{number}"));
            let redirect = Misbehaviour::MovedTo(last_server.url(&last_path));
            origin.put(&path, Page::new(Vec::new()).with_misbehaviour(redirect));
        }
        last_server.put(&last_path, Page::new(body.clone()));

        let send = || {
            let mut connection = Connection::from_stream(connect_from(CLIENT, node.address().parse().unwrap()));
            if route == Route::Tunnel {
                connection.send(&format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n"));
                if connection.read_head().unwrap().0 != 200 {
                    return false;
                }
            }
            let target = if route == Route::Tunnel { &path } else { &target };
            let password = (wish == Wish::PackageWithPassword).then_some("Authorization: Basic eDp5");
            let response = request_on_connection(connection, "GET", target, &node.address(), password.as_slice());
            response.status == 200 && (route == Route::Probe || response.body == body)
        };
        let was_contacted = || !last_server.requests(&last_path).is_empty();
        if route == Route::Probe {
            // A probe that takes long counts as a success for the time being.
            node.wait_for(|| send() == is_permitted && (!is_permitted || was_contacted()));
        } else {
            assert_eq!(send(), is_permitted, "{route:?}, {wish:?}, {context}\n{}", node.log());
        }
        assert_eq!(was_contacted(), is_permitted, "{route:?}, {wish:?}, {context}");
    }
}

#[test]
fn every_restriction_holds_on_every_route_on_the_own_server_and_through_another() {
    use Restriction::*;
    let servers = Servers::start();
    for restriction in [
        None,
        OtherClientsOnly,
        RepositoriesOnly,
        OtherTunnelsOnly,
        OtherHostsOnly,
        NamedHostsOnly,
        RepositoriesThroughPeers,
        NothingThroughPeers,
    ] {
        let setting = &[restriction.setting()][..];
        let [restricted, beside_restricted] = servers.start_site([setting, &[]]);
        let [_beside, restricted_without_uplink] = servers.start_site([&[], setting]);
        for (node, is_own, is_through_peer) in
            [(&restricted, true, false), (&beside_restricted, false, true), (&restricted_without_uplink, true, true)]
        {
            let context = format!("{restriction:?} on the own server: {is_own}, through a peer: {is_through_peer}");
            for route in Route::ALL.iter().copied() {
                for wish in wishes_on(route).iter().copied() {
                    let is_permitted = restriction.permits(route, wish, is_own, is_through_peer);
                    servers.check(node, route, wish, is_permitted, &context);
                }
            }
        }
    }
}

#[test]
fn server_with_peers_reports_its_dead_parent_proxy() {
    let proxy = reserve_loopback_port();
    let addresses = [reserve_loopback_port(), reserve_loopback_port()];
    let site = [0, 1].map(|index| {
        let node = configure_site_node(index, &addresses, &[], "");
        let mut node = node.with_env_var("IMIRROR_UPSTREAM_PROXY", format!("http://{proxy}"));
        node.run();
        node
    });
    site[0].wait_for(|| live_node_count(&site[0]) == 2);

    assert_eq!(site[0].get("http://mirror.example.org/pool/a_1_all.deb").status, 502);
    let health = String::from_utf8(site[0].request("GET", "/-/api/health", &site[0].address(), &[]).body).unwrap();
    assert!(health.contains(&format!("parent {proxy}")), "{health}");
}

#[test]
fn server_without_an_uplink_is_shown_and_raises_no_alarm() {
    let servers = Servers::start();
    let default = &[Restriction::RepositoriesThroughPeers.setting()][..];
    let [connected, without_uplink] = servers.start_site([default, default]);
    servers.check(&without_uplink, Route::Proxy, Wish::Package, true, "");
    let refusal = without_uplink.get("http://private.example.org/page.html");
    assert_eq!(refusal.status, 403);
    assert!(String::from_utf8(refusal.body).unwrap().contains("`[upstream] through_peers = \"everything\"`"));
    for node in [&connected, &without_uplink] {
        let page = |path| String::from_utf8(node.request("GET", path, &node.address(), &[]).body).unwrap();
        node.wait_for(|| page("/-/site").matches(">no uplink<").count() == 1);
        let health = page("/-/api/health");
        assert!(health.contains(r#""unreachable":[]"#), "{health}");
        node.wait_for(|| page("/-/").contains("Healthy"));
    }
}

#[test]
fn many_downloads_and_idle_tunnels_through_a_peer_shut_nobody_out() {
    let servers = Servers::start();
    let [_connected, node] = servers.start_site([&[], &[]]);
    let address: SocketAddr = node.address().parse().unwrap();
    let origin = &servers.plain;
    origin.put("/large.html", Page::new(vec![1; 1000]).with_misbehaviour(Misbehaviour::StallAt(100)));
    let open = |number: u8| {
        let mut connection = Connection::from_stream(connect_from([127, 0, 1, number % 4 + 1], address));
        let (method, target) =
            if number < 40 { ("GET", origin.url("/large.html")) } else { ("CONNECT", origin.address().into()) };
        connection.send(&format!("{method} {target} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.address()));
        assert_eq!(connection.read_head().unwrap().0, 200, "{number}");
        connection
    };
    let _open: Vec<_> = (0..80).map(open).collect();
    servers.check(&node, Route::Proxy, Wish::Package, true, "");
    servers.check(&node, Route::Tunnel, Wish::WebPage, true, "");
}

#[test]
fn query_for_store_ids_fetches_no_metadata_from_a_host_that_is_not_allowed() {
    let origin = Origin::start();
    let config = format!("hosts = ['example.org']\n[repos.lab]\nupstreams = ['{}']", origin.url("/lab"));
    let node = Node::start(&[origin.address()], &config);
    let [other, named] = ["/other/dists/a/InRelease", "/lab/dists/a/InRelease"];
    for path in [other, named] {
        let query = format!("/-/api/store-ids?{}", origin.url(path));
        assert_eq!(node.request("GET", &query, &node.address(), &[]).status, 200);
    }
    node.wait_for(|| !origin.requests(named).is_empty());
    assert!(origin.requests(other).is_empty());
}

#[test]
fn named_repository_opens_no_other_directory_of_a_host_that_is_not_allowed() {
    let origin = Origin::start();
    let config = format!("hosts = ['example.org']\n[repos.lab]\nupstreams = ['{}']", origin.url("/lab"));
    let node = Node::start(&[origin.address()], &config);
    for (path, status) in [
        ("/lab/notes.txt", 200),
        ("/lab/../blobs/a-1-1.noarch.rpm", 200),
        ("/lab/../backup.tar.gz", 403),
        ("/lab/a/%2e%2E%2f%2e%2e/backup.tar.gz", 403),
        ("/lab/..%5cpage.html", 403),
    ] {
        origin.put(path, Page::new(vec![1; 10]));
        let statuses = [node.request("GET", path, &node.address(), &[]).status, node.get(&origin.url(path)).status];
        assert_eq!((statuses, origin.requests(path).is_empty()), ([status; 2], status == 403), "{path}");
    }
}

#[test]
fn server_downloads_for_a_workstation_only_what_its_rules_permit() {
    use Restriction::*;
    for (restriction, downloader) in [(None, "lab1"), (OtherHostsOnly, "lab2"), (NothingThroughPeers, "lab2")] {
        let origin = Origin::start();
        let addresses = [(); 2].map(|()| reserve_loopback_port());
        publish_deb_repository(&origin, 3, &[("first", &vec![1; 300_000])]);
        let site = [(0, restriction.setting()), (1, ("IMIRROR_ROLE", "workstation"))].map(|(index, (name, value))| {
            let mut node = configure_site_node(index, &addresses, &[origin.address()], "").with_env_var(name, value);
            node.run();
            node
        });
        site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
        fetch_metadata(&site[1], &origin);
        let response = site[1].get(&origin.url(&pool_path("first")));
        assert_eq!(response.body.len(), 300_000);
        let caches = response.header("cache-status").unwrap();
        assert!(caches.starts_with(downloader), "{restriction:?}: {caches}");
    }
}

#[test]
fn server_serves_no_clients_until_it_has_the_sites_restriction() {
    const RESTRICTION: &str = "[clients]\nallow = ['127.0.0.1']";
    let origin = Origin::start();
    origin.put("/a_1_all.deb", Page::new(vec![1; 10]));
    let addresses = [(); 2].map(|()| reserve_loopback_port());
    let [_restricted, mut new] = [(0, RESTRICTION), (1, "")].map(|(index, settings)| {
        let mut node = configure_site_node(index, &addresses, &[origin.address()], settings);
        node.run();
        node
    });
    new.wait_for_log("serves no clients");
    let refusal = new.get(&origin.url("/a_1_all.deb"));
    let text = String::from_utf8(refusal.body).unwrap();
    assert!(refusal.status == 403 && text.contains(&format!("site copy-settings {}", addresses[0])), "{text}");
    let status = new.command(&["status"]).output().unwrap();
    assert!(String::from_utf8(status.stdout).unwrap().contains("lab2 serves no clients"));

    new.stop();
    let mut new = new.with_env_var("IMIRROR_CLIENTS_ALLOW", "127.0.0.1");
    new.run();
    new.wait_for(|| live_node_count(&new) == 2);
    assert_eq!(new.get(&origin.url("/a_1_all.deb")).status, 200);
}

#[test]
fn only_the_web_ui_list_gets_details_and_all_clients_get_what_they_need() {
    let mut node = Node::new(reserve_loopback_port(), &[], "[clients]\nweb_ui = ['127.0.0.1']").with_visitors();
    node.run();
    let get = |client, path| {
        let connection = Connection::from_stream(connect_from(client, node.address().parse().unwrap()));
        request_on_connection(connection, "GET", path, &node.address(), &[])
    };
    let closed = "/-/activity /-/repositories /-/files /-/machines /-/why?name=a /-/api/status?members&clients=all \
                  /-/api/list /-/api/client?127.0.0.1";
    for path in closed.split(' ') {
        assert_eq!([CLIENT, [127, 0, 0, 1]].map(|client| get(client, path).status), [403, 200], "{path}");
    }
    let open = "/-/health /-/setup /-/setup.sh /-/program/install /-/proxy.pac /-/mirrorlist/example.org/a /-/machine?a \
                /-/api/store-ids?a /-/tunnels/example.org \
                /-/resolves/127.0.0.1?127.0.0.1";
    for path in open.split(' ') {
        assert_eq!(get(CLIENT, path).status, 200, "{path}");
    }
    let members: serde_json::Value = serde_json::from_slice(&get(CLIENT, "/-/api/status?members").body).unwrap();
    assert_eq!(members["site"]["nodes"][0]["state"], "alive");
    assert_eq!(Vec::from_iter(members.as_object().unwrap().keys()), ["node", "site"]);
}

#[test]
fn address_of_a_host_that_is_not_allowed_is_neither_confirmed_nor_denied() {
    let node = Node::start(&[], "hosts = ['127.0.0.1']\n[repos.lab]\nupstreams = ['http://127.0.0.2/lab']");
    for (host, expected) in [("127.0.0.1", 200), ("127.0.0.2", 409), ("127.0.0.3", 403), ("localhost", 403)] {
        let response = node.request("GET", &format!("/-/resolves/{host}?127.0.0.1"), &node.address(), &[]);
        assert_eq!(response.status, expected, "{host}");
    }
}
