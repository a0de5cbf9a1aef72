use imirror_base::os::clock::Clock;
use imirror_content::Url;
use imirror_content::family::classify_url;
use imirror_upstream::{ClientId, Parallelism, UnadmittedRequester};

use super::FetchComponents;
use super::fixtures::handles_caching_in;

#[tokio::test(start_paused = true)]
async fn fetch_of_an_uncached_file_waits_until_its_client_leaves() {
    let dir = tempfile::tempdir().unwrap();
    let node = handles_caching_in(&dir, &Clock::system());
    let planner = FetchComponents::new(&node).planner;
    let ten_minutes = std::time::Duration::from_secs(600);
    for file in ["1.0/lib-1.0.pom", "maven-metadata.xml"] {
        let url = Url::parse(&format!("http://example.org/org/lib/{file}")).unwrap();
        let expected = classify_url(&url).expected_content();
        let fetch = planner.new_fetch(node.repos.resolve(&url), expected, imirror_content::rules::FetchPurpose::Client);
        let request = fetch.upstream_request(http::Method::GET, &url, &node.hops);
        assert!(request.waits_for_clients, "{file}");

        let client = UnadmittedRequester::for_client(ClientId::Address([192, 0, 2, 1].into()), Parallelism::Unchanged);
        let presence = client.presence();
        client.join(&fetch.requester);
        let wait = || tokio::time::timeout(ten_minutes, request.requester.wait_until_clients_have_left());
        assert!(wait().await.is_err());
        drop(presence);
        assert!(wait().await.is_ok());
    }
}
