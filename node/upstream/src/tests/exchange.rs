//! Tests of single exchanges on new and reused connections.

use super::*;

#[tokio::test]
async fn connection_is_reused_and_hop_by_hop_headers_are_removed() {
    let response = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: X-Hop\r\nX-Hop: 1\r\nX-End: 2\r\n\r\nok";
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 9\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    let origin = ScriptedServer::start(vec![vec![Respond(response), Respond(chunked), Respond(OK_RESPONSE)]]).await;
    let upstream = upstream();
    let mut request = get_request(origin.url("/a?b"));
    request.headers.insert("connection", "close, x-mine".parse().unwrap());
    request.headers.insert("x-mine", "1".parse().unwrap());
    request.headers.insert("host", "elsewhere.example.org".parse().unwrap());
    request.headers.insert("expect", "100-continue".parse().unwrap());
    request.headers.insert(USER_AGENT, "test".parse().unwrap());
    let response = upstream.client.send(request).await.unwrap();
    assert_eq!(response.body.length(), Some(2));
    assert_eq!(response.via, NextHop::Direct(origin.address));
    assert!(response.headers.get("x-end").is_some() && response.headers.get("x-hop").is_none());
    assert_eq!(read_body(response).await.unwrap(), "ok");
    let response = upstream.client.send(get_request(origin.url("/"))).await.unwrap();
    assert!(response.headers.is_empty() && response.body.length().is_none());
    assert_eq!(read_body(response).await.unwrap(), "ok");
    assert_eq!(read_body(upstream.client.send(get_request(origin.url("/"))).await.unwrap()).await.unwrap(), "ok");
    assert_eq!(origin.accepted_connection_count(), 1);
    let expected = format!("GET /a?b HTTP/1.1\r\nHost: {}\r\nUser-Agent: test\r\n\r\n", origin.address);
    assert_eq!(origin.received_requests()[0], expected);
}

#[tokio::test]
async fn first_read_of_every_response_body_is_small() {
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n{}", "x".repeat(1_000_000)).leak();
    let origin = ScriptedServer::start(vec![vec![Respond(response); 3]]).await;
    let upstream = upstream();
    for _ in 0..3 {
        let mut body = upstream.client.send(get_request(origin.url("/"))).await.unwrap().body;
        let mut chunk_sizes = Vec::new();
        while let Some(chunk) = body.next_chunk().await.unwrap() {
            chunk_sizes.push(chunk.len());
        }
        assert_eq!(chunk_sizes.iter().sum::<usize>(), 1_000_000);
        assert!(chunk_sizes[0] < 32 * 1024 && *chunk_sizes.iter().max().unwrap() > 32 * 1024, "{chunk_sizes:?}");
    }
    assert_eq!(origin.accepted_connection_count(), 1);
}

#[tokio::test]
async fn connection_is_pooled_after_last_byte_or_empty_body() {
    let head = "HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n";
    let origin = ScriptedServer::start(vec![vec![
        Respond(OK_RESPONSE),
        Respond(head),
        Respond("HTTP/1.1 204 No\r\n\r\n"),
        Respond(OK_RESPONSE),
    ]])
    .await;
    let upstream = upstream();
    let mut response = upstream.client.send(get_request(origin.url("/"))).await.unwrap();
    assert_eq!(response.body.next_chunk().await.unwrap().unwrap(), "ok");
    let second = upstream.client.send(Request { method: Method::HEAD, ..get_request(origin.url("/")) }).await.unwrap();
    assert_eq!(second.headers[CONTENT_LENGTH], "1000");
    assert!(second.body.is_end_stream());
    let third = upstream.client.send(get_request(origin.url("/"))).await.unwrap();
    assert_eq!(third.status, StatusCode::NO_CONTENT);
    upstream.client.send(get_request(origin.url("/"))).await.unwrap();
    assert_eq!(origin.accepted_connection_count(), 1);
}

#[tokio::test]
async fn dead_idle_connection_is_replaced_transparently() {
    let mut origin = ScriptedServer::start(vec![
        vec![Respond(OK_RESPONSE), CloseNow],
        vec![Respond(OK_RESPONSE), Hang],
        vec![Respond(OK_RESPONSE)],
    ])
    .await;
    let upstream = upstream();
    for _ in 0..2 {
        assert_eq!(read_body(upstream.client.send(get_request(origin.url("/"))).await.unwrap()).await.unwrap(), "ok");
        if origin.accepted_connection_count() == 1 {
            origin.closed.recv().await.unwrap();
        }
    }
    assert_eq!(origin.accepted_connection_count(), 2);
}

#[tokio::test]
async fn only_idempotent_requests_are_resent_after_connection_closes() {
    // The first connection accepts a second request and closes without a response.
    let closing_script = || vec![Respond(OK_RESPONSE), Respond("")];
    // A POST is never sent on an idle connection, so it arrives only once.
    for (method, times_sent) in [(Method::GET, 2), (Method::DELETE, 2), (Method::POST, 1)] {
        let origin = ScriptedServer::start(vec![closing_script(), vec![Respond(OK_RESPONSE)]]).await;
        let upstream = upstream();
        read_body(upstream.client.send(get_request(origin.url("/"))).await.unwrap()).await.unwrap();
        let request = Request { method, ..get_request(origin.url("/second")) };
        assert!(upstream.client.send(request).await.is_ok());
        assert_eq!(origin.accepted_connection_count(), 2);
        assert_eq!(origin.received_requests().iter().filter(|r| r.contains("/second")).count(), times_sent);
    }
    // A request is not retried once part of the response has arrived.
    let half = vec![Respond(OK_RESPONSE), Respond("HTTP/1.1 200 OK\r\nCont")];
    let origin = ScriptedServer::start(vec![half, vec![Respond(OK_RESPONSE)]]).await;
    let upstream = upstream();
    read_body(upstream.client.send(get_request(origin.url("/"))).await.unwrap()).await.unwrap();
    assert_eq!(upstream.client.send(get_request(origin.url("/"))).await.err().unwrap().cause_label(), "truncated");
    assert_eq!(origin.accepted_connection_count(), 1);
}

#[tokio::test]
async fn truncated_and_malformed_responses_are_classified() {
    let ok = |text: &str| Ok((200, text.to_owned()));
    for (steps, expected) in [
        (&[Respond("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc")][..], Err("truncated")),
        (&[Respond("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc"), Reset], Err("truncated")),
        (&[Respond("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n")], Err("truncated")),
        (&[Respond("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nZZ\r\nhello\r\n0\r\n\r\n")], Err("malformed")),
        (&[Respond("HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\nabc")], Err("malformed")),
        (
            &[Respond(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 3\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            )],
            ok("hello"),
        ),
        (&[Respond("HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 5\r\n\r\nhello")], Err("malformed")),
        (&[Respond("HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\nhello")], Err("malformed")),
        (&[Respond("HTTP/1.1 200 OK\r\n\r\nuntil the end")], ok("until the end")),
        (&[Respond("HTTP/1.0 200 OK\r\n\r\nuntil the end")], ok("until the end")),
        (&[Respond("HTTP/1.1 200 OK\r\n\r\nabc"), Reset], Err("truncated")),
        (&[Respond("")], Err("truncated")),
        (&[Respond(""), Reset], Err("truncated")),
        (&[Respond("HTTP/1.1 200 OK\r\nX: ")], Err("truncated")),
        (&[Respond("<html>hi</html>")], Err("malformed")),
        (
            &[Respond("HTTP/1.1 206 Partial\r\nContent-Range: bytes 0-2/9\r\nContent-Length: 3\r\n\r\nabc")],
            Err("malformed"),
        ),
        (&[Respond("HTTP/1.1 304 Not Modified\r\n\r\n")], Err("malformed")),
        (&[Respond("HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: evil\r\n\r\nxx")], Err("malformed")),
        (
            &[Respond("HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")],
            ok("ok"),
        ),
        (&[Respond("HTTP/1.1 000 Zero\r\nContent-Length: 0\r\n\r\n")], Err("malformed")),
        (&[Respond("HTTP/1.1 2000 OK\r\nContent-Length: 0\r\n\r\n")], Err("malformed")),
        (&[Respond("HTTP/1.1 -20 OK\r\nContent-Length: 0\r\n\r\n")], Err("malformed")),
        (&[Respond("HTTP/1.1 999 Odd\r\nContent-Length: 2\r\n\r\nok")], Ok((999, "ok".into()))),
        (&[Respond("HTTP/1.1 200 OK\r\nX-A: a\rSet-Cookie: evil=1\r\nContent-Length: 2\r\n\r\nok")], Err("malformed")),
        (&[Respond("HTTP/1.1 200 OK\r\nX-A: a\0b\r\nContent-Length: 2\r\n\r\nok")], Err("malformed")),
        (&[Respond("HTTP/1.1 200 OK\r\nContent-Length : 2\r\n\r\nok, and more")], ok("ok")),
        (&[Respond("HTTP/1.1 200 OK\r\nTransfer-Encoding : chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n")], ok("ok")),
        // An invalid header line is ignored, so the body ends when the connection closes.
        (&[Respond("HTTP/1.1 200 OK\r\n Content-Length: 2\r\n\r\nok")], ok("ok")),
    ] {
        let script = match steps {
            [Respond(text), ..] => *text,
            _ => "",
        };
        assert_eq!(get_from_scripted_server(steps).await, expected, "{script:?}");
    }
}

#[tokio::test]
async fn broken_body_keeps_failing_and_connection_is_not_reused() {
    let short = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc";
    let surplus = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nokHTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nevil";
    let origin =
        ScriptedServer::start(vec![vec![Respond(short)], vec![Respond(surplus), Hang], vec![Respond(OK_RESPONSE)]])
            .await;
    let upstream = upstream();
    let mut response = upstream.client.send(get_request(origin.url("/"))).await.unwrap();
    while response.body.next_chunk().await.is_ok() {}
    assert!(response.body.next_chunk().await.is_err());
    // Bytes after the end of a response must not be used as the next response.
    assert_eq!(read_body(upstream.client.send(get_request(origin.url("/"))).await.unwrap()).await.unwrap(), "ok");
    assert_eq!(read_body(upstream.client.send(get_request(origin.url("/"))).await.unwrap()).await.unwrap(), "ok");
    assert_eq!(origin.accepted_connection_count(), 3);
}

#[tokio::test]
async fn hundreds_of_package_requests_share_a_few_connections() {
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE); 400]; 100]).await;
    let upstream = upstream();
    let origin = &origin;
    let fetched = (0..400).map(|i| {
        let client = upstream.client.clone();
        async move {
            let url = origin.url(&format!("/pool/p{i}_1_amd64.deb"));
            assert_eq!(read_body(client.fetch(get_request(url)).await.unwrap()).await.unwrap(), "ok");
        }
    });
    futures_util::future::join_all(fetched.collect::<Vec<_>>()).await;
    assert_eq!(origin.received_requests().len(), 400);
    assert!((1..=8).contains(&origin.accepted_connection_count()), "{}", origin.accepted_connection_count());
}

#[tokio::test]
async fn oversized_response_headers_are_rejected() {
    let long = format!("HTTP/1.1 200 OK\r\nX: {}\r\n\r\n", "a".repeat(400_000)).leak();
    assert_eq!(get_from_scripted_server(&[Respond(long)]).await.unwrap_err(), "limit");
    let many = format!("HTTP/1.1 200 OK\r\n{}\r\n", "X: y\r\n".repeat(600)).leak();
    assert_eq!(get_from_scripted_server(&[Respond(many)]).await.unwrap_err(), "limit");
}

#[tokio::test(start_paused = true)]
async fn missing_headers_and_stalled_body_time_out() {
    let origin =
        ScriptedServer::start(vec![vec![Hang], vec![Respond("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc"), Hang]])
            .await;
    let upstream = upstream();
    let fault = upstream.client.send(get_request(origin.url("/"))).await.err().unwrap();
    assert_eq!(fault.cause, Cause::NoResponse { host: "127.0.0.1".into(), waited_ms: 20_000 });
    let mut response = upstream.client.send(get_request(origin.url("/"))).await.unwrap();
    assert_eq!(response.body.next_chunk().await.unwrap().unwrap(), "abc");
    let fault = response.body.next_chunk().await.unwrap_err();
    assert_eq!(fault.cause, Cause::Stalled { host: "127.0.0.1".into(), waited_ms: 20_000 });
    assert_eq!(response.body.next_chunk().await.unwrap_err(), fault);
}

#[tokio::test(start_paused = true)]
async fn trickling_body_does_not_time_out() {
    let head = Respond("HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n");
    let origin = ScriptedServer::start(vec![vec![head, Trickle]]).await;
    assert_eq!(
        read_body(upstream().client.fetch(get_request(origin.url("/"))).await.unwrap()).await.unwrap().len(),
        100
    );
}

/// A body that a test sends piece by piece.
fn body_from_channel() -> (mpsc::Sender<Result<&'static str, &'static str>>, RequestBody) {
    let (sender, receiver) = mpsc::channel(1);
    let stream = futures_util::stream::unfold(receiver, |mut receiver: mpsc::Receiver<_>| async move {
        let chunk: Result<&'static str, &'static str> = receiver.recv().await?;
        Some((chunk.map(|p| http_body::Frame::data(Bytes::from(p))).map_err(Into::into), receiver))
    });
    (sender, StreamBody::new(stream).boxed_unsync())
}

#[tokio::test(start_paused = true)]
async fn progressing_upload_extends_response_timeout() {
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE)]]).await;
    let (sender, body) = body_from_channel();
    let request = Request { method: Method::PUT, body: Some(body), ..get_request(origin.url("/")) };
    let sending = upstream();
    let sent = tasks::spawn("send", async move { sending.client.send(request).await });
    for chunk in ["one", "two", "three"] {
        sender.send(Ok(chunk)).await.unwrap();
        tokio::time::sleep(TEST_TIMEOUTS.head * 2 / 3).await;
    }
    drop(sender);
    assert_eq!(sent.await.unwrap().unwrap().status, StatusCode::OK);
    let request = &origin.received_requests()[0];
    assert!(request.contains("Transfer-Encoding: chunked"), "{request}");
    assert!(request.ends_with("3\r\none\r\n3\r\ntwo\r\n5\r\nthree\r\n0\r\n\r\n"), "{request}");
}

#[tokio::test]
async fn upload_keeps_content_length_and_interrupted_upload_is_a_client_error() {
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE)], vec![Hang]]).await;
    let upstream = upstream();
    let (sender, body) = body_from_channel();
    let mut request = Request { method: Method::POST, body: Some(body), ..get_request(origin.url("/")) };
    request.headers.insert(CONTENT_LENGTH, "3".parse().unwrap());
    sender.send(Ok("one")).await.unwrap();
    drop(sender);
    assert!(upstream.client.send(request).await.is_ok());
    assert!(origin.received_requests()[0].ends_with("\r\n\r\none"));
    let (sender, body) = body_from_channel();
    sender.send(Err("the client left")).await.unwrap();
    let request = Request { method: Method::POST, body: Some(body), ..get_request(origin.url("/")) };
    let fault = upstream.client.send(request).await.err().unwrap();
    assert_eq!((fault.error_source, fault.cause_label()), (ErrorSource::Client, "bad-request"));
    assert!(upstream.host_health.known_outage_error(&origin.url("/")).is_none());
}

#[tokio::test(start_paused = true)]
async fn rate_limit_delays_reader_without_stall_timeout() {
    let body = "x".repeat(100_000);
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n{body}").leak();
    let origin = ScriptedServer::start(vec![vec![Respond(response)]]).await;
    let upstream = upstream_with_config(&config::Upstream { rate_limit: Some(1000), ..upstream_config(None) });
    let start = tokio::time::Instant::now();
    assert_eq!(read_body(upstream.client.send(get_request(origin.url("/"))).await.unwrap()).await.unwrap(), body);
    let seconds = start.elapsed().as_secs();
    assert!((80..=101).contains(&seconds), "{seconds} virtual seconds");
}

#[tokio::test]
async fn response_is_readable_through_body_trait() {
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE)]]).await;
    let response = upstream().client.send(get_request(origin.url("/"))).await.unwrap();
    assert_eq!(response.body.size_hint().exact(), Some(2));
    assert_eq!(response.body.collect().await.unwrap().to_bytes(), "ok");
}

#[tokio::test]
async fn response_for_a_peer_counts_towards_the_rate_limit() {
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE)]]).await;
    let upstream = upstream_with_config(&config::Upstream { rate_limit: Some(8), ..upstream_config(None) });
    let before = tokio::time::Instant::now();
    assert_eq!(
        read_body(upstream.transport.send_for_peer(get_request(origin.url("/"))).await.unwrap()).await.unwrap(),
        "ok"
    );
    assert!(upstream.transport.rate_limiter().was_used_recently(before));
}
