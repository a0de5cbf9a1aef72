//! Tests of redirects.

use super::*;

#[tokio::test]
async fn redirects_are_followed_only_to_permitted_destinations() {
    let secret = ScriptedServer::start(vec![]).await;
    let to_secret = format!("HTTP/1.1 302 Found\r\nLocation: {}\r\nContent-Length: 4\r\n\r\naway", secret.url("/"));
    let relative = "HTTP/1.1 301 Moved\r\nLocation: ../b?c\r\nContent-Length: 5\r\n\r\nmoved";
    let origin = ScriptedServer::start(vec![vec![Say(relative), Say(OK_RESPONSE), Say(to_secret.leak())]]).await;
    let itself = ListenAddress { port: secret.address.port(), addresses: Vec::new() };
    let client = UpstreamClient::new(&upstream_config(None), itself, Clock::manual(Timestamp(0)));
    let response = client.fetch(get_request(origin.url("/x/y/a"))).await.unwrap();
    assert_eq!(response.url, origin.url("/x/b?c"));
    assert_eq!(read_body(response).await.unwrap(), "ok");
    // A redirect to a blocked destination is passed to the client, which may be allowed to follow it.
    let response = client.fetch(get_request(origin.url("/"))).await.unwrap();
    assert!(response.status == StatusCode::FOUND && response.headers[LOCATION] == secret.url("/").to_string());
    assert_eq!(read_body(response).await.unwrap(), "away");
    assert_eq!((origin.accepted_connection_count(), secret.accepted_connection_count()), (1, 0));
}

#[tokio::test]
async fn redirect_loops_and_long_chains_fail() {
    let to = |location: &str| -> ServerScriptStep {
        Say(format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n").leak())
    };
    let fault = async |steps: Vec<ServerScriptStep>| {
        let origin = ScriptedServer::start(vec![steps]).await;
        client().fetch(get_request(origin.url("/0"))).await.err().map(|fault| fault.cause_label())
    };
    assert_eq!(fault(vec![to("/0")]).await, Some("redirect-loop"));
    assert_eq!(fault(vec![to("/1"), to("/0")]).await, Some("redirect-loop"));
    assert_eq!(fault((1..20).map(|i| to(&format!("/{i}"))).collect()).await, Some("redirect-loop"));
    assert_eq!(fault((1..=10).map(|i| to(&format!("/{i}"))).chain([Say(OK_RESPONSE)]).collect()).await, None);
    // A redirect without a supported target is returned as an ordinary response.
    assert_eq!(fault(vec![to("ftp://example.org/")]).await, None);
    assert_eq!(fault(vec![Say("HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\r\n")]).await, None);
}

#[tokio::test]
async fn redirect_to_untrusted_server_is_passed_to_client() {
    let ((tls, _), (_, others)) =
        (tls_step_and_ca("127.0.0.1", (2000, 2100)), tls_step_and_ca("127.0.0.1", (2000, 2100)));
    let secure = ScriptedServer::start(vec![vec![tls, Say(OK_RESPONSE)]]).await;
    let place = format!("https://{}/a", secure.address);
    let away = format!("HTTP/1.1 301 Moved\r\nLocation: {place}\r\nContent-Length: 0\r\n\r\n").leak();
    let origin = ScriptedServer::start(vec![vec![Say(away)]]).await;
    let client = client_trusting(&upstream_config(None), others);
    let response = client.fetch(get_request(origin.url("/a"))).await.unwrap();
    assert!(response.status.as_u16() == 301 && response.headers[LOCATION] == place);
}

#[tokio::test]
async fn credentials_are_not_sent_to_another_server_after_redirect() {
    let second = ScriptedServer::start(vec![vec![Say(OK_RESPONSE)]]).await;
    let away = format!("HTTP/1.1 307 Away\r\nLocation: {}\r\nContent-Length: 0\r\n\r\n", second.url("/")).leak();
    let same = "HTTP/1.1 307 Here\r\nLocation: /same\r\nContent-Length: 0\r\n\r\n";
    let first = ScriptedServer::start(vec![vec![Say(same), Say(away)]]).await;
    let mut request = get_request(first.url("/"));
    request.headers.insert(AUTHORIZATION, "Basic dTpw".parse().unwrap());
    request.headers.insert(IF_NONE_MATCH, "\"v\"".parse().unwrap());
    client().fetch(request).await.unwrap();
    assert!(first.received_requests()[1].contains("Authorization"));
    assert!(
        !second.received_requests()[0].contains("Authorization")
            && second.received_requests()[0].contains("If-None-Match")
    );
}
