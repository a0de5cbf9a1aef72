//! Tests of the health records of unreachable and busy hosts.

use super::*;

#[tokio::test(start_paused = true)]
async fn unresponsive_host_is_down_until_probe_succeeds() {
    let not_found = Respond("HTTP/1.1 404 Not Found\r\n\r\n");
    // Three requests and the first probe are silent.
    let origin = ScriptedServer::start([vec![vec![Hang]; 4], vec![vec![not_found]]].concat()).await;
    let listen_address = ListenAddress { port: 1, addresses: Vec::new() };
    let clock = Clock::manual(Timestamp(0));
    let upstream = UpstreamComponents::start(
        &upstream_config(None),
        listen_address,
        clock.clone(),
        AccessRules::for_tests(),
        None,
    );
    // Timeouts on a single path do not mark the host as down.
    for (path, is_down) in [("/slow", false), ("/slow", false), ("/dir/file", true)] {
        let mut request = get_request(origin.url(path));
        request.headers.insert(USER_AGENT, "test".parse().unwrap());
        request.headers.insert(AUTHORIZATION, "Basic dTpw".parse().unwrap());
        assert_eq!(upstream.client.fetch(request).await.err().unwrap().cause_label(), "no-answer");
        assert_eq!(
            upstream.host_health.known_outage_error(&origin.url("/other")).map(|fault| fault.cause_label()),
            is_down.then_some("no-answer")
        );
    }
    assert_eq!(upstream.host_health.outages(|_| true), [], "a private request never becomes an alarm");
    while upstream.host_health.known_outage_error(&origin.url("/")).is_some() {
        // The sleep uses virtual time, so the test does not really wait for the probes.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let requests = origin.received_requests();
    let expected = |method| format!("{method} / HTTP/1.1\r\nHost: {}\r\nUser-Agent: test\r\n", origin.address);
    assert_eq!(requests[3], expected("HEAD") + "\r\n");
    assert_eq!(requests[4], expected("GET") + "Range: bytes=0-0\r\n\r\n");
}

#[tokio::test(start_paused = true)]
async fn probes_of_down_host_back_off_exponentially() {
    let origin = ScriptedServer::start(vec![vec![Reset]; 8]).await;
    let unreachable_fault = Fault::new(Cause::NoConnection { address: "a".into(), detail: "no way".into() });
    let upstream = upstream();
    let start = tokio::time::Instant::now();
    upstream.host_health.record_host_failure(&origin.url("/"), &admitted(), HeaderMap::new(), &unreachable_fault);
    // The interval doubles up to 30 seconds, plus up to 25% jitter.
    for (probes, earliest) in [1, 3, 7, 15, 31, 61, 91].into_iter().enumerate() {
        while origin.accepted_connection_count() <= probes {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let elapsed = start.elapsed().as_secs();
        assert!((earliest..=earliest + earliest / 4 + 1).contains(&elapsed), "{probes}: {elapsed}");
    }
}

#[tokio::test]
async fn retry_after_marks_url_busy_until_next_success() {
    let busy = "HTTP/1.1 503 Busy\r\nRetry-After: 9999\r\nContent-Length: 0\r\n\r\n";
    let plain = "HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n";
    let origin = ScriptedServer::start(vec![vec![Respond(plain), Respond(busy), Respond(OK_RESPONSE)]]).await;
    let clock = Clock::manual(Timestamp(0));
    let upstream = UpstreamComponents::start(
        &upstream_config(None),
        ListenAddress { port: 1, addresses: Vec::new() },
        clock.clone(),
        AccessRules::for_tests(),
        None,
    );
    upstream.client.fetch(get_request(origin.url("/a_1_all.deb"))).await.unwrap();
    assert!(upstream.host_health.known_outage_error(&origin.url("/a_1_all.deb")).is_none());
    upstream.client.fetch(get_request(origin.url("/a_1_all.deb"))).await.unwrap();
    assert_eq!(upstream.host_health.known_outage_error(&origin.url("/a_1_all.deb")).unwrap().cause_label(), "status");
    assert!(
        upstream.host_health.known_outage_error(&origin.url("/other")).is_none(),
        "the status applies only to its own path"
    );
    upstream.client.fetch(get_request(origin.url("/a_1_all.deb"))).await.unwrap();
    assert!(upstream.host_health.known_outage_error(&origin.url("/a_1_all.deb")).is_none());
}

#[tokio::test(start_paused = true)]
async fn slow_or_busy_page_does_not_mark_host_down() {
    let busy = "HTTP/1.1 503 Busy\r\nRetry-After: 9999\r\nContent-Length: 0\r\n\r\n";
    let origin = ScriptedServer::start(vec![vec![Hang], vec![Respond(busy)]]).await;
    let upstream = upstream();
    assert_eq!(upstream.client.send(get_request(origin.url("/slow"))).await.err().unwrap().cause_label(), "no-answer");
    assert!(upstream.host_health.known_outage_error(&origin.url("/")).is_none());
    assert_eq!(
        upstream.client.send(get_request(origin.url("/busy"))).await.unwrap().status,
        StatusCode::SERVICE_UNAVAILABLE
    );
    assert!(upstream.host_health.known_outage_error(&origin.url("/")).is_none());
}

#[tokio::test]
async fn refused_connection_marks_host_down() {
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let url = Url::parse(&format!("http://{unused}/")).unwrap();
    let upstream = upstream();
    assert_eq!(upstream.client.send(get_request(url.clone())).await.err().unwrap().cause_label(), "refused");
    assert_eq!(upstream.host_health.known_outage_error(&url).unwrap().cause_label(), "refused");
}

#[tokio::test]
async fn reachability_is_rechecked_after_record_expires() {
    let not_found = Respond("HTTP/1.1 404 Not Found\r\n\r\n");
    let origin = ScriptedServer::start(vec![vec![not_found.clone()], vec![not_found]]).await;
    let clock = Clock::manual(Timestamp(0));
    let upstream = UpstreamComponents::start(
        &upstream_config(None),
        ListenAddress { port: 1, addresses: Vec::new() },
        clock.clone(),
        AccessRules::for_tests(),
        None,
    );
    let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
    for (elapsed, last_tried) in [(0, 0), (9, 0), (1, 10)] {
        clock.advance(minutes(elapsed));
        assert!(upstream.uplink_checks.is_reachable(&origin.url("/"), &admitted()).await);
        // `is_reachable` can return before the response arrives, so wait until the host's health record has been
        // updated.
        while upstream.host_health.responded_at(&origin.url("/")) != Some(Timestamp(0) + minutes(last_tried)) {
            tokio::task::yield_now().await;
        }
    }
    assert_eq!(origin.received_requests().len(), 2);
    let slow = ScriptedServer::start(vec![vec![Hang]]).await;
    assert!(
        upstream.uplink_checks.is_reachable(&slow.url("/"), &admitted()).await,
        "a slow server counts as reachable"
    );
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    while upstream.uplink_checks.is_reachable(&Url::parse(&format!("http://{unused}/")).unwrap(), &admitted()).await {}
}

#[tokio::test]
async fn concurrent_reachability_checks_share_one_probe() {
    let origin = ScriptedServer::start(vec![vec![Hang]]).await;
    let upstream = upstream();
    let url = origin.url("/");
    for _ in 0..2 {
        let admitted = admitted();
        assert_eq!(
            futures_util::future::join_all([(); 20].map(|()| upstream.uplink_checks.is_reachable(&url, &admitted)))
                .await,
            [true; 20]
        );
    }
    assert!(origin.accepted_connection_count() <= 1);
}

#[tokio::test]
async fn futile_pause_is_not_repeated_until_its_file_works_again() {
    let refusal = "HTTP/1.1 429 Too Many Requests\r\nRetry-After: 1\r\nConnection: close\r\n\r\n";
    let success = "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n";
    // A 429 is retried only after its pause, so the number of requests shows whether there was one.
    let steps = [
        ("/a", vec![refusal, refusal]),
        ("/b", vec![success]),
        ("/c", vec![refusal]),
        ("/a", vec![success]),
        ("/c", vec![refusal, success]),
    ];
    let scripts = steps.iter().flat_map(|(_, responses)| responses.clone()).map(|response| vec![Respond(response)]);
    let origin = ScriptedServer::start(scripts.collect()).await;
    let upstream = upstream();
    for (path, responses) in steps {
        let before = origin.received_requests().len();
        upstream.client.send(Request { is_repeated_after_error: true, ..get_request(origin.url(path)) }).await.unwrap();
        assert_eq!(origin.received_requests().len() - before, responses.len(), "{path}");
    }
}
