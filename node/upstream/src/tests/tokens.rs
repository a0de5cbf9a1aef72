//! Tests of container registry tokens.

use super::*;

#[tokio::test(start_paused = true)]
async fn very_slow_token_response_times_out() {
    let challenge = "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"/token\"\r\n\
        Connection: close\r\nContent-Length: 0\r\n\r\n";
    let token = Respond("HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n");
    let origin = ScriptedServer::start(vec![vec![Respond(challenge)], vec![token, Trickle]]).await;
    let request = Request::for_tests(Method::GET, origin.url("/v2/a/manifests/1"), HeaderMap::new());
    assert_eq!(upstream().client.fetch(request).await.err().unwrap().cause_label(), "too-slow");
}
