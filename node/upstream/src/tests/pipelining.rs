//! Tests of pipelined requests, against servers that handle them correctly and incorrectly. The client may open only
//! one connection, so all concurrent requests join one pipeline.

use futures_util::future::join_all;
use imirror_common::digest::Algorithm;
use imirror_common::hashing::digest_of;

use super::*;

const FILES: [&str; 3] = ["one", "two", "six"];

/// Returns the responses with these bodies, back to back.
fn responses(bodies: &[&str]) -> ServerScriptStep {
    let response = |body: &&str| format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    Respond(bodies.iter().map(response).collect::<String>().leak())
}

/// Returns the script for a connection that reads all three requests before it sends `last`.
fn pipeline_script(last: ServerScriptStep) -> Vec<ServerScriptStep> {
    vec![Respond(OK_RESPONSE), Respond(""), Respond(""), last]
}

fn single_responses(bodies: &[&str]) -> Vec<ServerScriptStep> {
    bodies.iter().map(|body| responses(&[body])).collect()
}

/// Returns a client that has seen `first_url` served on a persistent connection.
async fn prepared_client(parent: Option<ParentProxy>, first_url: Url) -> UpstreamComponents {
    let upstream = upstream_with_config(&config::Upstream { connections_per_host: 1, ..upstream_config(parent) });
    read_body(upstream.client.fetch(get_request(first_url)).await.unwrap()).await.unwrap();
    upstream
}

/// Requests all files at once, and returns their bodies.
async fn fetch_files(upstream: &UpstreamComponents, base: &Url) -> Vec<String> {
    let fetch = async |body: &str| {
        let digest = digest_of(Algorithm::Sha256, body.as_bytes()).unwrap();
        let checksum = Some(ExpectedChecksum { digest, size: Some(body.len() as u64) });
        let url = base.with_path_and_query(&format!("/{body}")).unwrap();
        read_body(upstream.client.fetch(Request { checksum, ..get_request(url) }).await.unwrap()).await.unwrap()
    };
    join_all(FILES.map(fetch)).await
}

/// Returns whether the client would put a request in a pipeline.
async fn is_pipelining(upstream: &UpstreamComponents, url: &Url) -> bool {
    let profile = limits::limiter::RequestProfile { can_pipeline: true, ..Default::default() };
    let ticket = upstream.host_limits.queues().enqueue(&origin_of(url), profile, &Requester::for_tests());
    matches!(
        ticket.wait_for_turn(&Requester::for_tests(), TEST_TIMEOUTS.connect).await,
        Ok(limits::queue::Turn::Pipeline(_))
    )
}

/// Checks that all files arrive. Returns the number of requests, and whether the client still uses pipelining.
async fn fetch_files_from(connections: Vec<Vec<ServerScriptStep>>) -> (usize, bool) {
    let connection_count = connections.len();
    let origin = ScriptedServer::start(connections).await;
    let upstream = prepared_client(None, origin.url("/")).await;
    assert_eq!(fetch_files(&upstream, &origin.url("/")).await, FILES);
    assert_eq!(origin.accepted_connection_count(), connection_count);
    (origin.received_requests().len() - 1, is_pipelining(&upstream, &origin.url("/")).await)
}

#[tokio::test]
async fn small_files_are_pipelined_and_the_connection_is_reused() {
    let script = [pipeline_script(responses(&FILES)), vec![Respond(OK_RESPONSE)]].concat();
    let origin = ScriptedServer::start(vec![script]).await;
    let upstream = prepared_client(None, origin.url("/")).await;
    assert_eq!(fetch_files(&upstream, &origin.url("/")).await, FILES);
    assert_eq!(read_body(upstream.client.fetch(get_request(origin.url("/"))).await.unwrap()).await.unwrap(), "ok");
    assert_eq!(origin.received_requests()[1], format!("GET /one HTTP/1.1\r\nHost: {}\r\n\r\n", origin.address));
}

#[tokio::test]
async fn responses_out_of_order_are_discarded_and_end_pipelining() {
    let swapped = pipeline_script(responses(&["one", "six", "two"]));
    assert_eq!(fetch_files_from(vec![swapped, single_responses(&FILES[1..])]).await, (5, false));
}

#[tokio::test]
async fn connection_that_closes_in_the_middle_of_a_response_ends_pipelining() {
    let cut = Respond("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\noneHTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nt");
    assert_eq!(fetch_files_from(vec![pipeline_script(cut), single_responses(&FILES[1..])]).await, (5, false));
}

#[tokio::test]
async fn announced_end_of_a_connection_does_not_end_pipelining() {
    let last = Respond("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 3\r\n\r\none");
    assert_eq!(fetch_files_from(vec![pipeline_script(last), single_responses(&FILES[1..])]).await, (5, true));
}

#[tokio::test]
async fn chunked_response_in_a_pipeline_is_requested_again() {
    let chunked = Respond("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n0\r\n\r\n");
    assert_eq!(fetch_files_from(vec![pipeline_script(chunked), single_responses(&FILES)]).await, (6, false));
}

#[tokio::test]
async fn error_in_a_pipeline_is_checked_with_a_single_request() {
    let not_found = Respond("HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\n\r\nno");
    let script = vec![Respond(OK_RESPONSE), not_found, responses(&["two"]), responses(&["six"]), responses(&["one"])];
    assert_eq!(fetch_files_from(vec![script]).await, (4, true));
}

#[tokio::test]
async fn redirects_are_pipelined_only_while_they_name_their_files() {
    let redirects = |names: &[&str]| {
        let redirect = |name| format!("HTTP/1.1 302 Found\r\nLocation: /real/{name}\r\nContent-Length: 0\r\n\r\n");
        Respond(names.iter().map(redirect).collect::<String>().leak())
    };
    let script = [pipeline_script(redirects(&FILES)), single_responses(&FILES)].concat();
    assert_eq!(fetch_files_from(vec![script]).await, (6, true));
    let swapped = pipeline_script(redirects(&["two", "one", "six"]));
    assert_eq!(fetch_files_from(vec![swapped, single_responses(&FILES)]).await, (6, false));
}

#[tokio::test]
async fn server_that_ignores_pipelined_requests_gets_them_again() {
    let forgetful = vec![Respond(OK_RESPONSE), responses(&["one"]), Respond(""), Hang];
    assert_eq!(fetch_files_from(vec![forgetful, single_responses(&FILES[1..])]).await, (5, false));
}

#[tokio::test(start_paused = true)]
async fn clients_own_pipeline_waits_for_a_slow_server() {
    let origin = ScriptedServer::start(vec![pipeline_script(Hang)]).await;
    let upstream = prepared_client(None, origin.url("/")).await;
    let requests = FILES.map(|body| {
        let digest = digest_of(Algorithm::Sha256, body.as_bytes()).unwrap();
        let checksum = Some(ExpectedChecksum { digest, size: Some(body.len() as u64) });
        let requester = Requester::for_tests();
        requester.set_early(body != FILES[0]);
        upstream.client.fetch(Request { checksum, requester, ..get_request(origin.url("/")) })
    });
    assert!(tokio::time::timeout(Duration::from_secs(15), join_all(requests)).await.is_err());
    assert_eq!(origin.accepted_connection_count(), 1);
}

#[tokio::test]
async fn requests_that_a_parent_proxy_forwards_are_not_pipelined() {
    // A pipeline would reject these chunked responses.
    let chunked = |body| format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\n{body}\r\n0\r\n\r\n");
    let script = [Respond(OK_RESPONSE)].into_iter().chain(FILES.map(|body| Respond(chunked(body).leak())));
    let parent = ScriptedServer::start(vec![script.collect()]).await;
    // The script needs the requests in order, and concurrent lookups of a name would end in any order.
    let url = Url::parse("http://192.0.2.1/").unwrap();
    let upstream = prepared_client(parent.as_parent_proxy(None), url.clone()).await;
    assert_eq!(fetch_files(&upstream, &url).await, FILES);
    assert_eq!((parent.accepted_connection_count(), parent.received_requests().len()), (1, 4));
}

#[tokio::test]
async fn package_is_never_taken_for_the_signature_in_its_pipeline() {
    // The first byte of U+0080 in UTF-8 is also the header of a signature packet.
    let signature = "\u{80}";
    let package = "one";
    let in_order = vec![Respond(OK_RESPONSE), Respond(""), responses(&[signature, package])];
    let swapped = vec![Respond(OK_RESPONSE), Respond(""), responses(&[package, signature])];
    for connections in [vec![in_order], vec![swapped, single_responses(&[signature, package])]] {
        let origin = ScriptedServer::start(connections).await;
        let upstream = prepared_client(None, origin.url("/")).await;
        let digest = digest_of(Algorithm::Sha256, package.as_bytes()).unwrap();
        let fetch = async |path, checksum| {
            read_body(upstream.client.fetch(Request { checksum, ..get_request(origin.url(path)) }).await.unwrap())
                .await
                .unwrap()
        };
        let requests = [
            fetch("/a-1-1-any.pkg.tar.zst.sig", None),
            fetch("/b-1-1-any.pkg.tar.zst", Some(ExpectedChecksum { digest, size: Some(3) })),
        ];
        assert_eq!(join_all(requests).await, [signature, package]);
    }
}

#[tokio::test]
async fn swapped_responses_of_equal_length_are_not_streamed() {
    let [one, two] = ["1", "2"].map(|text| text.repeat(100_000));
    let swapped = vec![Respond(OK_RESPONSE), Respond(""), responses(&[&two, &one])];
    let origin = ScriptedServer::start(vec![swapped, single_responses(&[&one, &two])]).await;
    let upstream = prepared_client(None, origin.url("/")).await;
    let fetch = async |body: &str| {
        let digest = digest_of(Algorithm::Sha256, body.as_bytes()).unwrap();
        let checksum = Some(ExpectedChecksum { digest, size: Some(body.len() as u64) });
        read_body(upstream.client.fetch(Request { checksum, ..get_request(origin.url("/")) }).await.unwrap())
            .await
            .unwrap()
            == body
    };
    assert_eq!(join_all([fetch(&one), fetch(&two)]).await, [true, true]);
}

#[tokio::test]
async fn large_file_streams_in_a_pipeline_only_if_its_length_matches() {
    let large = "x".repeat(300_000);
    let files = ["one", &large];
    let script = |bodies| vec![Respond(OK_RESPONSE), Respond(""), responses(bodies)];
    let reused = [script(&files), vec![Respond(OK_RESPONSE)]].concat();
    let wrong = ["one", &large[1..]];
    for connections in [vec![reused], vec![script(&wrong), single_responses(&[&large, "ok"])]] {
        let origin = ScriptedServer::start(connections).await;
        let upstream = prepared_client(None, origin.url("/")).await;
        let fetch = async |body: &str| {
            let digest = digest_of(Algorithm::Sha256, body.as_bytes()).unwrap();
            let requester = Requester::for_tests();
            requester.set_early(true);
            let checksum = Some(ExpectedChecksum { digest, size: Some(body.len() as u64) });
            read_body(
                upstream.client.fetch(Request { checksum, requester, ..get_request(origin.url("/")) }).await.unwrap(),
            )
            .await
            .unwrap()
        };
        assert!(join_all(files.map(fetch)).await == files);
        assert_eq!(read_body(upstream.client.fetch(get_request(origin.url("/"))).await.unwrap()).await.unwrap(), "ok");
    }
}

#[tokio::test]
async fn response_that_is_being_buffered_is_held_back_but_not_queued() {
    let incomplete = Respond("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\non");
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE), incomplete, Respond("")]]).await;
    let upstream = prepared_client(None, origin.url("/")).await;
    let checksum = Some(ExpectedChecksum { digest: digest_of(Algorithm::Sha256, b"one").unwrap(), size: Some(3) });
    let request = Request { checksum, ..get_request(origin.url("/one")) };
    let requester = request.requester.clone();
    let mut response = std::pin::pin!(upstream.client.fetch(request));
    while requester.is_queued() || !requester.is_held_back() {
        assert!(
            tokio::time::timeout(limits::limiter::TICK, &mut response).await.is_err(),
            "the request was never held back"
        );
    }
}

#[tokio::test]
async fn first_request_of_a_clients_pipeline_shares_its_connection_with_the_later_ones() {
    let origin = ScriptedServer::start(vec![pipeline_script(responses(&FILES))]).await;
    let upstream = upstream();
    read_body(upstream.client.fetch(get_request(origin.url("/"))).await.unwrap()).await.unwrap();
    let order = RequestOrder::default();
    let requests = FILES.map(|body| {
        let digest = digest_of(Algorithm::Sha256, body.as_bytes()).unwrap();
        let checksum = Some(ExpectedChecksum { digest, size: Some(body.len() as u64) });
        let requester = UnadmittedRequester::next_in_order(ClientId::Node, Parallelism::Unchanged, &order)
            .admitted_as(Requester::for_tests().admission().unwrap().clone());
        requester.set_early(body != FILES[0]);
        Request { checksum, requester, ..get_request(origin.url("/")) }
    });
    let fetch = async |request| read_body(upstream.client.fetch(request).await.unwrap()).await.unwrap();
    assert_eq!(join_all(requests.map(fetch)).await, FILES);
}
