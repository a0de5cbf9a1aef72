//! Tests of requests that wait for a connection.

use futures_util::FutureExt;

use super::*;

fn client_with_one_connection() -> UpstreamComponents {
    upstream_with_config(&config::Upstream { connections_per_host: 1, ..upstream_config(None) })
}

#[tokio::test]
async fn dropped_request_leaves_the_queue_without_being_sent() {
    let origin = ScriptedServer::start(vec![vec![Respond(OK_RESPONSE); 3]]).await;
    let upstream = client_with_one_connection();
    let requester = Requester::for_tests();
    let unread =
        upstream.client.fetch(Request { requester: requester.clone(), ..get_request(origin.url("/")) }).await.unwrap();
    assert!(!requester.is_queued());
    let mut queued =
        upstream.client.fetch(Request { requester: requester.clone(), ..get_request(origin.url("/")) }).boxed();
    tokio::select! {
        _ = &mut queued => panic!("the request did not wait"),
        () = requester.wait_until_queued() => {}
    }
    // The connection goes to the queued request, which is dropped before it can use the connection.
    read_body(unread).await.unwrap();
    drop(queued);
    assert!(!requester.is_queued());
    upstream.client.fetch(get_request(origin.url("/last"))).await.unwrap();
    assert_eq!((origin.received_requests().len(), origin.accepted_connection_count()), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn queued_request_times_out_only_if_the_host_sends_nothing() {
    let queue = HostQueue::new("example.org", 1);
    let requester = Requester::for_tests();
    let running = queue.enqueue(Default::default(), &requester);
    let queued = queue.enqueue(Default::default(), &requester);
    let mut turn = queued.wait_for_turn(&requester, TEST_TIMEOUTS.connect).boxed();
    for _ in 0..10 {
        assert!(tokio::time::timeout(TEST_TIMEOUTS.connect / 2, &mut turn).await.is_err());
        running.record_progress();
    }
    assert_eq!(turn.await.err().unwrap().cause_label(), "limit");
}

#[tokio::test(start_paused = true)]
async fn time_in_the_queue_does_not_count_towards_a_timeout() {
    let queue = HostQueue::new("example.org", 1);
    let owner = Requester::for_tests();
    let joiner = Requester::for_tests();
    let running = queue.enqueue(Default::default(), &owner);
    let queued = queue.enqueue(Default::default(), &owner);
    joiner.join(&owner);
    let limit = Duration::from_secs(5);
    let turn = joiner.unless_silent_for(limit, queued.wait_for_turn(&owner, 6 * limit));
    assert!(tokio::join!(turn, tokio::time::sleep(3 * limit).map(|()| drop(running))).0.is_some());
    assert!(joiner.unless_silent_for(limit, tokio::time::sleep(2 * limit)).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn request_is_demand_until_all_its_clients_have_gone() {
    let upstream = |host| {
        UnadmittedRequester::for_client(ClientId::Address([10, 0, 0, host].into()), Parallelism::Unchanged)
            .admitted_as(admitted())
    };
    let queue = HostQueue::new("example.org", 1);
    let [owner, joiner] = [1, 2].map(upstream);
    let _ticket = queue.enqueue(Default::default(), &owner);
    joiner.join(&owner);
    for leaving in [&owner, &joiner] {
        assert!(owner.is_awaited() && queue.has_demand());
        drop(leaving.presence());
    }
    assert!(!owner.is_awaited() && !queue.has_demand());
}

#[tokio::test(start_paused = true)]
async fn pipelined_request_is_late_only_if_the_responses_before_it_stall() {
    let requester = Requester::for_tests();
    let delay = Duration::from_secs(3);
    let _waiting = requester.count_pipelined();
    let mut late = requester.wait_until_late(delay).boxed();
    for _ in 0..10 {
        assert!(tokio::time::timeout(delay / 2, &mut late).await.is_err());
        requester.record_activity();
    }
    assert!(tokio::time::timeout(2 * delay, late).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn local_task_is_not_silence_unless_it_waits_for_a_response() {
    let requester = Requester::for_tests();
    let limit = Duration::from_secs(5);
    let run = |duration| requester.unless_silent_for(limit, requester.run_local_task(tokio::time::sleep(duration)));
    assert!(run(4 * limit).await.is_some());
    assert!(run(6 * limit).await.is_none(), "the client would give up");
    let _unanswered = requester.count_unanswered();
    assert!(run(2 * limit).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn host_is_not_silent_while_it_sends_another_response() {
    let queue = HostQueue::new("example.org", 2);
    let requester = Requester::for_tests();
    let limit = Duration::from_secs(5);
    let [sending, _waiting] = [&Requester::for_tests(), &requester].map(|it| queue.enqueue(Default::default(), it));
    let _unanswered = requester.count_unanswered();
    let mut silence = std::pin::pin!(requester.unless_silent_for(limit, std::future::pending::<()>()));
    for _ in 0..4 {
        assert!(tokio::time::timeout(limit / 2, &mut silence).await.is_err());
        sending.record_progress();
    }
    assert!(tokio::time::timeout(2 * limit, silence).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn second_attempt_ends_the_silence_of_all_attempts_only_with_a_response() {
    let limit = Duration::from_secs(8);
    for (has_response, expected_seconds) in [(false, 8), (true, 11)] {
        let client = Requester::for_tests();
        let attempt = client.to_second_attempt();
        let _unanswered = client.count_unanswered();
        let began_at = tokio::time::Instant::now();
        let work = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            client.join(&attempt);
            let _unanswered = attempt.count_unanswered();
            drop(attempt.count_queued());
            if has_response {
                attempt.record_response()
            } else {
                attempt.record_activity()
            }
            std::future::pending::<()>().await;
        };
        assert!(client.unless_all_attempts_are_silent_for(limit, work).await.is_none());
        assert_eq!(began_at.elapsed().as_secs(), expected_seconds);
    }
}

#[tokio::test]
async fn refusal_of_one_file_is_final_beside_a_download_and_teaches_no_limit() {
    const UNAVAILABLE: &str = "HTTP/1.1 503 Unavailable\r\nContent-Length: 0\r\n\r\n";
    const HEADERS: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n";
    let origin = ScriptedServer::start(vec![
        vec![Respond(HEADERS), Respond(HEADERS)],
        vec![Respond(UNAVAILABLE)],
        vec![Respond(HEADERS), Respond(UNAVAILABLE)],
    ])
    .await;
    let upstream = upstream();
    let _download = upstream.client.fetch(get_request(origin.url("/a_1_all.deb"))).await.unwrap();
    assert_eq!(upstream.client.fetch(get_request(origin.url("/b_1_all.deb"))).await.unwrap().status, 503);
    let requests = origin.received_requests();
    assert!(requests.len() == 4 && requests[2].starts_with("HEAD /a_1_all.deb "), "{requests:?}");
    assert!(upstream.host_limits.queues().all().iter().all(|queue| !queue.is_restricted()));
}

#[tokio::test(start_paused = true)]
async fn queued_request_is_polled_only_when_a_timeout_could_expire() {
    let queue = HostQueue::new("example.org", 1);
    let requester = Requester::for_tests();
    let limit = Duration::from_secs(5);
    let [_running, queued] = [(); 2].map(|()| queue.enqueue(Default::default(), &requester));
    requester.set_early(true);
    let turn = requester.unless_silent_for(limit, queued.wait_for_turn(&requester, 6 * limit));
    let mut waiting = futures_util::future::join(turn, requester.wait_until_due()).boxed();
    let mut polls = 0;
    let counted = std::future::poll_fn(|cx| {
        polls += 1;
        waiting.poll_unpin(cx)
    });
    assert!(tokio::time::timeout(4 * limit, counted).await.is_err());
    assert!(polls <= 6, "{polls}");
    requester.set_early(false);
    waiting.await;
}
