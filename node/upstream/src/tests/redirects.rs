//! Tests of redirects.

use super::*;

#[tokio::test]
async fn redirects_are_followed_only_to_permitted_destinations() {
    let blocked = ScriptedServer::start(vec![]).await;
    let to_blocked = format!("HTTP/1.1 302 Found\r\nLocation: {}\r\nContent-Length: 4\r\n\r\naway", blocked.url("/"));
    let relative = "HTTP/1.1 301 Moved\r\nLocation: ../b?c\r\nContent-Length: 5\r\n\r\nmoved";
    let origin =
        ScriptedServer::start(vec![vec![Respond(relative), Respond(OK_RESPONSE), Respond(to_blocked.leak())]]).await;
    let listen_address = ListenAddress { port: blocked.address.port(), addresses: Vec::new() };
    let upstream = UpstreamComponents::start(
        &upstream_config(None),
        listen_address,
        Clock::manual(Timestamp(0)),
        AccessRules::for_tests(),
        None,
    );
    let response = upstream.client.fetch(get_request(origin.url("/x/y/a"))).await.unwrap();
    assert_eq!(response.url, origin.url("/x/b?c"));
    assert_eq!(read_body(response).await.unwrap(), "ok");
    // A redirect to a blocked destination is passed to the client, which may be allowed to follow it.
    let response = upstream.client.fetch(get_request(origin.url("/"))).await.unwrap();
    assert!(response.status == StatusCode::FOUND && response.headers[LOCATION] == blocked.url("/").to_string());
    assert_eq!(read_body(response).await.unwrap(), "away");
    assert_eq!((origin.accepted_connection_count(), blocked.accepted_connection_count()), (1, 0));
}

#[tokio::test]
async fn redirect_loops_and_long_chains_fail() {
    let to = |location: &str| -> ServerScriptStep {
        Respond(format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n").leak())
    };
    let fault = async |steps: Vec<ServerScriptStep>| {
        let origin = ScriptedServer::start(vec![steps]).await;
        upstream().client.fetch(get_request(origin.url("/0"))).await.err().map(|fault| fault.cause_label())
    };
    assert_eq!(fault(vec![to("/0")]).await, Some("redirect-loop"));
    assert_eq!(fault(vec![to("/1"), to("/0")]).await, Some("redirect-loop"));
    assert_eq!(fault((1..20).map(|i| to(&format!("/{i}"))).collect()).await, Some("redirect-loop"));
    assert_eq!(fault((1..=10).map(|i| to(&format!("/{i}"))).chain([Respond(OK_RESPONSE)]).collect()).await, None);
    // A redirect without a supported target is returned as an ordinary response.
    assert_eq!(fault(vec![to("ftp://example.org/")]).await, None);
    assert_eq!(fault(vec![Respond("HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\r\n")]).await, None);
}

#[tokio::test]
async fn redirect_to_untrusted_server_is_passed_to_client() {
    let (tls, _) = tls_step_and_ca("127.0.0.1", (2000, 2100));
    let (_, other_roots) = tls_step_and_ca("127.0.0.1", (2000, 2100));
    let secure = ScriptedServer::start(vec![vec![tls, Respond(OK_RESPONSE)]]).await;
    let location = format!("https://{}/a", secure.address);
    let redirect = format!("HTTP/1.1 301 Moved\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n").leak();
    let origin = ScriptedServer::start(vec![vec![Respond(redirect)]]).await;
    let upstream = upstream_trusting(&upstream_config(None), other_roots);
    let response = upstream.client.fetch(get_request(origin.url("/a"))).await.unwrap();
    assert!(response.status.as_u16() == 301 && response.headers[LOCATION] == location);
}

#[tokio::test]
async fn credentials_are_not_sent_to_another_server_after_redirect() {
    let second = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE)]]).await;
    let redirect = format!("HTTP/1.1 307 Away\r\nLocation: {}\r\nContent-Length: 0\r\n\r\n", second.url("/")).leak();
    let same = "HTTP/1.1 307 Here\r\nLocation: /same\r\nContent-Length: 0\r\n\r\n";
    let first = ScriptedServer::start(vec![vec![Respond(same), Respond(redirect)]]).await;
    let mut request = get_request(first.url("/"));
    request.headers.insert(AUTHORIZATION, "Basic dTpw".parse().unwrap());
    request.headers.insert(IF_NONE_MATCH, "\"v\"".parse().unwrap());
    upstream().client.fetch(request).await.unwrap();
    assert!(first.received_requests()[1].contains("Authorization"));
    assert!(
        !second.received_requests()[0].contains("Authorization")
            && second.received_requests()[0].contains("If-None-Match")
    );
}
