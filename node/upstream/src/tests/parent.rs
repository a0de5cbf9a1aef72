//! Tests of requests through a parent proxy.

use imirror_content::repository::ResolvedUrl;
use imirror_content::rules::stale_metadata::UplinkState;

use super::*;

#[tokio::test]
async fn plain_http_goes_through_the_parent_in_absolute_form_on_one_connection() {
    let denied = "HTTP/1.1 407 Proxy Authentication Required\r\nProxy-Authenticate: Basic\r\nContent-Length: 0\r\n\r\n";
    let parent = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE), Respond(OK_RESPONSE), Respond(denied)]]).await;
    let upstream = upstream_with_config(&upstream_config(parent.as_parent_proxy(Some("user:pass"))));
    for host in ["a.example.org", "b.example.org"] {
        let response =
            upstream.client.send(get_request(Url::parse(&format!("http://{host}/x?y")).unwrap())).await.unwrap();
        assert_eq!(response.via, NextHop::Parent("127.0.0.1".into()));
        assert_eq!(read_body(response).await.unwrap(), "ok");
    }
    assert_eq!(
        parent.received_requests()[0],
        "GET http://a.example.org/x?y HTTP/1.1\r\nHost: a.example.org\r\nProxy-Authorization: Basic dXNlcjpwYXNz\r\n\r\n"
    );
    let fault = upstream.client.send(get_request(Url::parse("http://c.example.org/").unwrap())).await.err().unwrap();
    assert_eq!(fault.cause_label(), "parent-proxy");
    assert!(upstream.client.send(get_request(Url::parse("http://127.0.0.2/").unwrap())).await.is_err());
    assert!(upstream.client.send(get_request(Url::parse("http://localhost/").unwrap())).await.is_err());
    assert_eq!((parent.accepted_connection_count(), parent.received_requests().len()), (1, 3));
}

#[tokio::test]
async fn url_denied_by_parent_is_not_retried() {
    let denied = "HTTP/1.1 403 Forbidden\r\nX-Squid-Error: ERR_ACCESS_DENIED 0\r\nContent-Length: 0\r\n\r\n";
    let parent = ScriptedServer::start(vec![vec![Respond(denied)]]).await;
    let upstream = upstream_with_config(&upstream_config(parent.as_parent_proxy(None)));
    let response = upstream.client.send(get_request(Url::parse("http://a.example.org/x").unwrap())).await.unwrap();
    assert_eq!(
        (response.status, parent.accepted_connection_count(), parent.received_requests().len()),
        (StatusCode::FORBIDDEN, 1, 1)
    );
}

#[tokio::test]
async fn parent_is_bypassed_only_for_no_proxy_hosts() {
    let parent = ScriptedServer::start(vec![vec![Reset]]).await;
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE)]]).await;
    let mut config = upstream_config(parent.as_parent_proxy(None));
    let upstream = upstream_with_config(&config);
    assert!(upstream.client.send(get_request(origin.url("/"))).await.is_err());
    assert_eq!((parent.accepted_connection_count(), origin.accepted_connection_count()), (1, 0));
    config.no_proxy = vec!["127.0.0.0/8".into()];
    assert!(upstream_with_config(&config).client.send(get_request(origin.url("/"))).await.is_ok());
    assert_eq!((parent.accepted_connection_count(), origin.accepted_connection_count()), (1, 1));
}

#[tokio::test]
async fn an_unreachable_parent_is_remembered_for_all_hosts_behind_it() {
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let parent = ParentProxy { host: "127.0.0.1".into(), port: unused.port(), credentials: None, is_tls: false };
    let upstream = upstream_with_config(&upstream_config(Some(parent)));
    let url = |host: &str| Url::parse(&format!("http://{host}.example.org/")).unwrap();
    let fault = upstream.client.send(get_request(url("a"))).await.err().unwrap();
    assert_eq!(fault.cause_label(), "refused");
    assert!(fault.to_string().starts_with(&format!("the parent proxy {unused}")), "{fault}");
    assert!(
        upstream.host_health.known_outage_error(&url("a")).is_some()
            && upstream.host_health.known_outage_error(&url("b")).is_some()
    );
    let parent = ParentProxy { host: "nowhere.invalid".into(), port: 3128, credentials: None, is_tls: false };
    let fault = upstream_with_config(&upstream_config(Some(parent)))
        .transport
        .open_tunnel(&tunnel_to("example.org", 443), &HeaderMap::new(), TEST_TIMEOUTS.connect)
        .await
        .unwrap_err();
    assert!(
        fault.cause_label() == "name-not-found" && fault.to_string().contains("the parent proxy nowhere"),
        "{fault}"
    );
}

#[tokio::test]
async fn tunnel_through_parent_relays_data_or_reports_refusal() {
    let parent = ScriptedServer::start(vec![
        vec![Respond("HTTP/1.1 200 OK\r\n\r\nhello")],
        vec![Respond("HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n")],
    ])
    .await;
    let upstream = upstream_with_config(&upstream_config(parent.as_parent_proxy(None)));
    let (mut stream, _) = upstream
        .transport
        .open_tunnel(&tunnel_to("example.org", 443), &HeaderMap::new(), TEST_TIMEOUTS.connect)
        .await
        .unwrap();
    let mut received = String::new();
    stream.read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "hello");
    assert_eq!(parent.received_requests()[0], "CONNECT example.org:443 HTTP/1.1\r\nHost: example.org:443\r\n\r\n");
    assert_eq!(
        upstream
            .transport
            .open_tunnel(&tunnel_to("example.org", 443), &HeaderMap::new(), TEST_TIMEOUTS.connect)
            .await
            .unwrap_err()
            .cause_label(),
        "parent-proxy"
    );
    assert_eq!(
        upstream
            .transport
            .open_tunnel(&tunnel_to("127.2", 443), &HeaderMap::new(), TEST_TIMEOUTS.connect)
            .await
            .unwrap_err()
            .cause_label(),
        "destination-forbidden"
    );
}

#[tokio::test]
async fn https_through_the_parent_is_a_tunnel_with_tls_to_the_server() {
    let (tls, roots) = tls_step_and_ca("secure.example.org", (2000, 2100));
    let parent = ScriptedServer::start(vec![vec![Respond("HTTP/1.1 200 OK\r\n\r\n"), tls, Respond(OK_RESPONSE)]]).await;
    let upstream = upstream_trusting(&upstream_config(parent.as_parent_proxy(Some("u:p"))), roots);
    let response =
        upstream.client.send(get_request(Url::parse("https://secure.example.org/a").unwrap())).await.unwrap();
    assert_eq!(read_body(response).await.unwrap(), "ok");
    let requests = parent.received_requests();
    assert!(requests[0].starts_with("CONNECT secure.example.org:443 HTTP/1.1\r\n") && requests[0].contains("dTpw"));
    assert_eq!(requests[1], "GET /a HTTP/1.1\r\nHost: secure.example.org\r\n\r\n");
}

#[tokio::test]
async fn forbidden_destination_is_not_requested_on_an_idle_connection_to_the_parent() {
    let parent = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE), Respond(OK_RESPONSE)]]).await;
    let upstream = upstream_with_config(&upstream_config(parent.as_parent_proxy(None)));
    let get = |url| upstream.client.send(get_request(Url::parse(url).unwrap()));
    read_body(get("http://example.org/").await.unwrap()).await.unwrap();
    assert_eq!(get("http://example.org:25/").await.err().unwrap().cause_label(), "destination-forbidden");
    assert_eq!(parent.received_requests().len(), 1);
}

async fn start_parent_without_uplink() -> ScriptedServer {
    let failure = "HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
    ScriptedServer::start(vec![vec![Respond(failure)]; 8]).await
}

#[tokio::test]
async fn probes_of_mirrors_bypass_the_cache_of_the_parent() {
    let parent = start_parent_without_uplink().await;
    let upstream = upstream_with_config(&upstream_config(parent.as_parent_proxy(None)));
    let [failed, other] = ["http://a.example.org/", "http://b.example.org/"].map(|url| Url::parse(url).unwrap());
    let known = [ResolvedUrl { key: other.clone(), sources: vec![other] }];
    let state = async |known| upstream.uplink_checks.uplink_state(&failed, known, &Requester::for_tests()).await;
    assert_eq!(state(&known).await, UplinkState::Down);
    assert_eq!(state(&[]).await, UplinkState::Unknown);
    assert_eq!(
        upstream.uplink_checks.has_any_mirror_file(&[failed], &HeaderMap::new(), &Requester::for_tests()).await,
        None
    );
    let requests = parent.received_requests();
    assert!(requests.len() >= 3 && requests.iter().all(|request| request.contains("no-cache")), "{requests:?}");
}

#[tokio::test]
async fn mirror_that_bypasses_the_parent_does_not_show_a_working_uplink() {
    let parent = start_parent_without_uplink().await;
    let internal = ScriptedServer::start(vec![vec![Respond("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")]]).await;
    let mut config = upstream_config(parent.as_parent_proxy(None));
    config.no_proxy = vec!["127.0.0.0/8".into()];
    // All addresses are private, so only the route tells the mirrors apart.
    let [failed, other] = ["http://10.0.0.1/", "http://10.0.0.2/"].map(|url| Url::parse(url).unwrap());
    let known = [other, internal.url("/")].map(|url| ResolvedUrl { key: url.clone(), sources: vec![url] });
    let upstream = upstream_with_config(&config);
    assert_eq!(upstream.uplink_checks.uplink_state(&failed, &known, &Requester::for_tests()).await, UplinkState::Down);
}
