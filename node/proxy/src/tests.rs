//! Tests the proxy against an in-process upstream server, with a manual clock.

use std::collections::BTreeMap;

use http::HeaderMap;
use http::header::{HeaderName, IF_MODIFIED_SINCE, LAST_MODIFIED, RANGE};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::tasks;
use imirror_content::Url;
use imirror_content::family::cache_key_url;
use imirror_content::rules::outcome::Outcome;
use imirror_fetch::UpdateDelayReason;
use imirror_fetch::fixtures::handles_caching_in;
use imirror_upstream::Requester;
use parking_lot::Mutex;
use sha2::Digest as _;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

const RELEASE_PATH: &str = "/d/dists/s/InRelease";
const PACKAGES_PATH: &str = "/d/dists/s/main/binary-amd64/Packages";
/// Upstream responds with 503 for a file that has this body.
const BODY_THAT_TRIGGERS_503: &str = "busy";

/// A node and its only upstream server. `files` maps each path to its modification day and its body.
pub(super) struct ProxyWithUpstream {
    pub(super) proxy: Proxy,
    node: NodeHandles,
    snapshots: RepositorySnapshots,
    pub(super) clock: Clock,
    files: Arc<Mutex<BTreeMap<String, (u8, String)>>>,
    host: String,
    _dir: TempDir,
}

impl ProxyWithUpstream {
    pub(super) async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::manual(Timestamp(1_800_000_000_000));
        let node = handles_caching_in(&dir, &clock);
        let fetch = FetchComponents::new(&node);
        let snapshots = RepositorySnapshots::new(&node, &fetch, None);
        let proxy = Proxy::new(&node, &fetch, snapshots.clone());
        let files = Arc::<Mutex<BTreeMap<String, (u8, String)>>>::default();
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = server.local_addr().unwrap().to_string();
        let served_files = files.clone();
        tasks::spawn("server", async move {
            while let Ok((mut stream, _)) = server.accept().await {
                let mut request = vec![0; 4096];
                let length = stream.read(&mut request).await.unwrap_or(0);
                let request = String::from_utf8_lossy(&request[..length]).into_owned();
                let file = request.split(' ').nth(1).and_then(|path| served_files.lock().get(path).cloned());
                let response = match file {
                    Some((_, body)) if body == BODY_THAT_TRIGGERS_503 => {
                        "503 Busy\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".to_owned()
                    }
                    Some((day, body)) => {
                        let date = http_date(day);
                        let length = body.len();
                        format!(
                            "200 OK\r\nLast-Modified: {date} GMT\r\nCache-Control: max-age=600\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
                        )
                    }
                    None => "404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".to_owned(),
                };
                let _ = stream.write_all(format!("HTTP/1.1 {response}").as_bytes()).await;
            }
        });
        Self { proxy, node, snapshots, clock, files, host, _dir: dir }
    }

    pub(super) fn put_upstream_file(&self, path: &str, day: u8) {
        self.files.lock().insert(path.to_owned(), (day, format!("of day {day}")));
    }

    /// Publishes a version of the repository dated `day`, whose top-level metadata lists `paths`.
    fn publish_repository(&self, day: u8, paths: &[&str]) {
        let mut files = self.files.lock();
        let mut release = format!("Suite: s\nDate: {} UTC\nSHA256:\n", http_date(day));
        for path in paths {
            let body = format!("Package: p{day}\nFilename: {path}\n");
            let digest: String = sha2::Sha256::digest(&body).iter().map(|byte| format!("{byte:02x}")).collect();
            release += &format!(" {digest} {} {}\n", body.len(), &path["/d/dists/s/".len()..]);
            files.insert((*path).to_owned(), (day, body));
        }
        files.insert(RELEASE_PATH.to_owned(), (day, release));
    }

    pub(super) fn client_request(&self, path: &str, headers: HeaderMap) -> ClientRequest {
        let url = Url::parse(&format!("http://{}{path}", self.host)).unwrap();
        let key = cache_key_url(&url);
        let sources = vec![url.clone()];
        ClientRequest {
            method: Method::GET,
            key,
            sources,
            names_mirror: true,
            url,
            headers,
            line: None,
            client: None,
            stated_digest: None,
            stated_mirror: None,
            needs_new_confirmation: false,
            requester: Requester::for_tests(),
        }
    }

    /// Sends a request with one header, and returns the status and modification day of the response.
    async fn request_with_header(&self, path: &str, header: HeaderName, value: &str) -> (u16, Option<u8>) {
        let headers = HeaderMap::from_iter([(header, value.parse().unwrap())]);
        let response = self.proxy.handle(self.client_request(path, headers), None).await;
        (response.status.as_u16(), last_modified_day(&response))
    }

    /// Requests a file, waits until the node has downloaded and parsed it, and returns its modification day.
    async fn modification_day_served(&self, path: &str) -> Option<u8> {
        let request = self.client_request(path, HeaderMap::new());
        let url = request.url.clone();
        let mut parsed = self.node.generations.subscribe_to_parsed_metadata();
        let response = self.proxy.handle(request, None).await;
        let expected =
            self.snapshots.requirements.requirement(&url, &classify_url(&url), None, Default::default()).await.expected;
        if let Some(download) = self.node.downloads.find_joinable(&expected.cache_lookup_key(&url)) {
            download.wait_for_completion().await;
        }
        while path == RELEASE_PATH
            && response.outcome == Outcome::Miss
            && !self.node.generations.has_top_level_metadata(&url)
        {
            parsed.changed().await.unwrap();
        }
        last_modified_day(&response)
    }
}

fn last_modified_day(response: &ProxyResponse) -> Option<u8> {
    response.headers.get(LAST_MODIFIED)?.to_str().unwrap()[5..7].parse().ok()
}

fn http_date(day: u8) -> String {
    let name = ["Sat", "Sun", "Mon", "Tue", "Wed", "Thu", "Fri"][usize::from(day - 1) % 7];
    format!("{name}, {day:02} Nov 2025 10:11:12")
}

#[tokio::test]
async fn older_upstream_version_is_served_only_after_a_delay() {
    let lab = ProxyWithUpstream::new().await;
    lab.publish_repository(2, &[PACKAGES_PATH]);
    assert_eq!(
        (lab.modification_day_served(RELEASE_PATH).await, lab.modification_day_served(PACKAGES_PATH).await),
        (Some(2), Some(2))
    );
    lab.publish_repository(1, &[PACKAGES_PATH]);
    assert_eq!(
        lab.modification_day_served(RELEASE_PATH).await,
        Some(2),
        "an older version may come from a lagging mirror"
    );
    lab.clock.advance(UpdateDelayReason::Older.longest_delay());
    assert_eq!(
        (lab.modification_day_served(RELEASE_PATH).await, lab.modification_day_served(PACKAGES_PATH).await),
        (Some(1), Some(1))
    );
    // A cached file that is not valid metadata is replaced immediately, even by an older version.
    lab.files.lock().insert(RELEASE_PATH.to_owned(), (3, "{\"error\": \"log in\"}".to_owned()));
    assert_eq!(lab.modification_day_served(RELEASE_PATH).await, Some(3));
    lab.publish_repository(2, &[PACKAGES_PATH]);
    assert_eq!(lab.modification_day_served(RELEASE_PATH).await, Some(2));
}

#[tokio::test]
async fn web_page_replaces_cached_metadata_only_after_a_delay() {
    let lab = ProxyWithUpstream::new().await;
    lab.publish_repository(1, &[PACKAGES_PATH]);
    assert_eq!(
        (lab.modification_day_served(RELEASE_PATH).await, lab.modification_day_served(PACKAGES_PATH).await),
        (Some(1), Some(1))
    );
    let page = "<!DOCTYPE html><title>We have moved</title>".to_owned();
    lab.files.lock().insert(RELEASE_PATH.to_owned(), (2, page));
    assert_eq!(lab.modification_day_served(RELEASE_PATH).await, Some(1), "the page may come from a captive portal");
    lab.clock.advance(UpdateDelayReason::WebPage.longest_delay());
    assert_eq!(lab.modification_day_served(RELEASE_PATH).await, Some(2), "a persistent page is passed through");
    assert_eq!(lab.modification_day_served(PACKAGES_PATH).await, Some(1), "the cached generation is still served");
    lab.publish_repository(3, &[PACKAGES_PATH]);
    assert_eq!(lab.modification_day_served(RELEASE_PATH).await, Some(3), "upstream has recovered");
}

#[tokio::test]
async fn client_with_newer_or_partial_copy_gets_no_outdated_bytes() {
    const PACKAGE_PATH: &str = "/d/pool/a_1_amd64.deb";
    let lab = ProxyWithUpstream::new().await;
    let put = |path: &str, day: u8, body: &str| lab.files.lock().insert(path.to_owned(), (day, body.to_owned()));
    put(PACKAGE_PATH, 1, "first");
    assert_eq!(lab.modification_day_served(PACKAGE_PATH).await, Some(1));
    put(PACKAGE_PATH, 2, "second");
    assert_eq!(lab.modification_day_served(PACKAGE_PATH).await, Some(1), "the package is still fresh");
    let newest = format!("{} GMT", http_date(2));
    assert_eq!(lab.request_with_header(PACKAGE_PATH, IF_MODIFIED_SINCE, &newest).await, (304, Some(2)));
    put(PACKAGE_PATH, 3, "third, and longer");
    assert_eq!(lab.request_with_header(PACKAGE_PATH, RANGE, "bytes=10-").await.1, Some(3));

    // A client must not get a range of a possibly different version when upstream cannot revalidate it.
    lab.publish_repository(1, &[PACKAGES_PATH]);
    assert_eq!(lab.modification_day_served(RELEASE_PATH).await, Some(1));
    put(RELEASE_PATH, 2, BODY_THAT_TRIGGERS_503);
    for range in ["bytes=2-", "bytes=2000-"] {
        assert_eq!(lab.request_with_header(RELEASE_PATH, RANGE, range).await, (200, Some(1)), "{range}");
    }
}

#[tokio::test]
async fn prepared_response_is_dropped_once_its_file_has_left_the_cache() {
    let lab = ProxyWithUpstream::new().await;
    let paths = ["kept", "removed"].map(|name| {
        let digest: String = sha2::Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")).collect();
        let path = format!("/d/dists/s/main/binary-amd64/by-hash/SHA256/{digest}");
        lab.files.lock().insert(path.clone(), (1, name.to_owned()));
        path
    });
    for path in &paths {
        lab.modification_day_served(path).await;
        let line = RequestLineRef::from_parts("GET", path, [("Host", &b"lab1:3142"[..])]);
        // The first hit opens the file, and the second prepares the response.
        for _ in 0..2 {
            let line = line.map(RequestLineRef::to_owned_request_line);
            lab.proxy.handle(ClientRequest { line, ..lab.client_request(path, HeaderMap::new()) }, None).await;
        }
    }
    assert_eq!(lab.proxy.fast_path().entries.len(), 2);

    let url = lab.client_request(&paths[1], HeaderMap::new()).key;
    let key = classify_url(&url).expected_content().cache_lookup_key(&url);
    assert!(lab.node.store.remove(key).await.unwrap());
    lab.proxy.fast_path().drop_unusable();

    let remaining: Vec<_> =
        lab.proxy.fast_path().entries.iter().map(|(_, entry)| entry.url.path().to_owned()).collect();
    assert_eq!(remaining, paths[..1]);
}
