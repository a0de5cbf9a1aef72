//! Tests of requests through a parent proxy.

use super::*;

#[tokio::test]
async fn plain_http_goes_through_the_parent_in_absolute_form_on_one_connection() {
    let denied = "HTTP/1.1 407 Proxy Authentication Required\r\nProxy-Authenticate: Basic\r\nContent-Length: 0\r\n\r\n";
    let parent = Origin::start(vec![vec![Say(OK_RESPONSE), Say(OK_RESPONSE), Say(denied)]]).await;
    let client = client_of(&config(parent.as_parent(Some("user:pass"))));
    for host in ["a.example.org", "b.example.org"] {
        let response = client.send(get(Url::parse(&format!("http://{host}/x?y")).unwrap())).await.unwrap();
        assert_eq!(response.via, Hop::Parent("127.0.0.1".into()));
        assert_eq!(read_body(response).await.unwrap(), "ok");
    }
    assert_eq!(
        parent.requests()[0],
        "GET http://a.example.org/x?y HTTP/1.1\r\nHost: a.example.org\r\nProxy-Authorization: Basic dXNlcjpwYXNz\r\n\r\n"
    );
    let fault = client.send(get(Url::parse("http://c.example.org/").unwrap())).await.err().unwrap();
    assert_eq!(fault.label(), "parent-proxy");
    assert!(client.send(get(Url::parse("http://127.0.0.2/").unwrap())).await.is_err());
    assert!(client.send(get(Url::parse("http://localhost/").unwrap())).await.is_err());
    assert_eq!((parent.accepted(), parent.requests().len()), (1, 3));
}

#[tokio::test]
async fn url_denied_by_parent_is_not_retried() {
    let denied = "HTTP/1.1 403 Forbidden\r\nX-Squid-Error: ERR_ACCESS_DENIED 0\r\nContent-Length: 0\r\n\r\n";
    let parent = Origin::start(vec![vec![Say(denied)]]).await;
    let client = client_of(&config(parent.as_parent(None)));
    let response = client.send(get(Url::parse("http://a.example.org/x").unwrap())).await.unwrap();
    assert_eq!((response.status, parent.accepted(), parent.requests().len()), (StatusCode::FORBIDDEN, 1, 1));
}

#[tokio::test]
async fn parent_is_bypassed_only_for_no_proxy_hosts() {
    let (parent, origin) = (Origin::start(vec![vec![Reset]]).await, Origin::start(vec![vec![Say(OK_RESPONSE)]]).await);
    let mut config = config(parent.as_parent(None));
    let through = client_of(&config);
    assert!(through.send(get(origin.url("/"))).await.is_err());
    assert_eq!((parent.accepted(), origin.accepted()), (1, 0));
    config.no_proxy = vec!["127.0.0.0/8".into()];
    assert!(client_of(&config).send(get(origin.url("/"))).await.is_ok());
    assert_eq!((parent.accepted(), origin.accepted()), (1, 1));
}

#[tokio::test]
async fn an_unreachable_parent_is_remembered_for_all_hosts_behind_it() {
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let parent = ParentProxy { host: "127.0.0.1".into(), port: unused.port(), credentials: None, is_tls: false };
    let client = client_of(&config(Some(parent)));
    let url = |host: &str| Url::parse(&format!("http://{host}.example.org/")).unwrap();
    let fault = client.send(get(url("a"))).await.err().unwrap();
    assert_eq!(fault.label(), "refused");
    assert!(fault.to_string().starts_with(&format!("the parent proxy {unused}")), "{fault}");
    assert!(client.outage_fault(&url("a")).is_some() && client.outage_fault(&url("b")).is_some());
    let parent = ParentProxy { host: "nowhere.invalid".into(), port: 3128, credentials: None, is_tls: false };
    let fault = client_of(&config(Some(parent)))
        .open_tunnel("example.org", 443, &HeaderMap::new(), TIMEOUT.connect)
        .await
        .unwrap_err();
    assert!(fault.label() == "name-not-found" && fault.to_string().contains("the parent proxy nowhere"), "{fault}");
}

#[tokio::test]
async fn tunnel_through_parent_relays_data_or_reports_refusal() {
    let parent = Origin::start(vec![
        vec![Say("HTTP/1.1 200 OK\r\n\r\nhello")],
        vec![Say("HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n")],
    ])
    .await;
    let client = client_of(&config(parent.as_parent(None)));
    let (mut stream, _) = client.open_tunnel("example.org", 443, &HeaderMap::new(), TIMEOUT.connect).await.unwrap();
    let mut all = String::new();
    stream.read_to_string(&mut all).await.unwrap();
    assert_eq!(all, "hello");
    assert_eq!(parent.requests()[0], "CONNECT example.org:443 HTTP/1.1\r\nHost: example.org:443\r\n\r\n");
    assert_eq!(
        client.open_tunnel("example.org", 443, &HeaderMap::new(), TIMEOUT.connect).await.unwrap_err().label(),
        "parent-proxy"
    );
    assert_eq!(
        client.open_tunnel("127.2", 443, &HeaderMap::new(), TIMEOUT.connect).await.unwrap_err().label(),
        "destination-forbidden"
    );
}

#[tokio::test]
async fn https_through_the_parent_is_a_tunnel_with_tls_to_the_server() {
    let (tls, roots) = identity("secure.example.org", (2000, 2100));
    let parent = Origin::start(vec![vec![Say("HTTP/1.1 200 OK\r\n\r\n"), tls, Say(OK_RESPONSE)]]).await;
    let client = client_trusting(&config(parent.as_parent(Some("u:p"))), roots);
    let response = client.send(get(Url::parse("https://secure.example.org/a").unwrap())).await.unwrap();
    assert_eq!(read_body(response).await.unwrap(), "ok");
    let requests = parent.requests();
    assert!(requests[0].starts_with("CONNECT secure.example.org:443 HTTP/1.1\r\n") && requests[0].contains("dTpw"));
    assert_eq!(requests[1], "GET /a HTTP/1.1\r\nHost: secure.example.org\r\n\r\n");
}
