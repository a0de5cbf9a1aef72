//! A container registry that behaves like Docker Hub. It requires a token, which it issues anonymously, and redirects
//! blob requests to single-use URLs on another host. It records requests and injects the faults that a test configures.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io::{BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::origin::{RecordedRequest, read_request};
use crate::sha256_hex;
use crate::tls::CertificateAuthority;

const MANIFEST_MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CERTIFICATE_VALIDITY_YEARS: (i32, i32) = (2000, 2100);

/// A fault to inject into a response.
#[derive(Debug, Clone)]
pub enum Misbehaviour {
    /// Responds with this status and header line.
    Status(u16, &'static str),
    /// Closes the connection at this content offset.
    CutAt(usize),
    /// Sends these bytes instead of the content, with a matching `Content-Length`.
    Instead(Vec<u8>),
}

/// A handle to the registry, which runs until the test process exits.
#[derive(Clone)]
pub struct Registry(Arc<RegistryState>);

struct RegistryState {
    name: String,
    /// The host and port of the blob server.
    store: String,
    contents: Mutex<HashMap<String, Arc<Vec<u8>>>>,
    tags: Mutex<HashMap<String, String>>,
    private: Mutex<HashSet<String>>,
    /// Single-use blob URLs that have been issued but not yet used.
    signed: Mutex<HashSet<String>>,
    misbehaviour: Mutex<Vec<(String, Misbehaviour, usize)>>,
    seen: Mutex<Vec<RecordedRequest>>,
    down: AtomicBool,
}

impl Registry {
    pub fn start(authority: &CertificateAuthority) -> Self {
        let listen = || TcpListener::bind("127.0.0.1:0").unwrap();
        let (registry, store) = (listen(), listen());
        let name = registry.local_addr().unwrap().to_string();
        let blobs = store.local_addr().unwrap().to_string();
        Self::start_on(registry, store, [&name, &blobs], authority, "127.0.0.1")
    }

    /// Starts the registry and its blob server on existing listeners, under the given names and with certificates for
    /// `host`.
    pub fn start_on(
        registry: TcpListener,
        store: TcpListener,
        [name, blobs]: [&str; 2],
        authority: &CertificateAuthority,
        host: &str,
    ) -> Self {
        let shared = Self(Arc::new(RegistryState {
            name: name.into(),
            store: blobs.into(),
            contents: Mutex::default(),
            tags: Mutex::default(),
            private: Mutex::default(),
            signed: Mutex::default(),
            misbehaviour: Mutex::default(),
            seen: Mutex::default(),
            down: AtomicBool::new(false),
        }));
        for listener in [registry, store] {
            let (served, identity) = (shared.clone(), authority.server_config(host, CERTIFICATE_VALIDITY_YEARS));
            std::thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let session = rustls::ServerConnection::new(identity.clone()).unwrap();
                    let served = served.clone();
                    std::thread::spawn(move || served.serve(rustls::StreamOwned::new(session, stream)));
                }
            });
        }
        shared
    }

    /// Returns the registry's name as it appears in image references and URLs.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the addresses that a node must be allowed to connect to.
    pub fn addresses(&self) -> [&str; 2] {
        [&self.0.name, &self.0.store]
    }

    /// Publishes an image with one layer, and returns the digests of the manifest and the layer.
    pub fn push_image(&self, tag: &str, layer: Vec<u8>) -> [String; 2] {
        let part = |kind: &str, bytes: Vec<u8>| {
            let size = bytes.len();
            format!("{{\"mediaType\": \"{kind}\", \"digest\": \"{}\", \"size\": {size}}}", self.store_content(bytes))
        };
        let digest = digest(&layer);
        let config = format!(
            "{{\"architecture\": \"amd64\", \"os\": \"linux\", \"config\": {{}}, \
              \"rootfs\": {{\"type\": \"layers\", \"diff_ids\": [\"{digest}\"]}}}}"
        );
        let config = part("application/vnd.oci.image.config.v1+json", config.into());
        let layer = part("application/vnd.oci.image.layer.v1.tar", layer);
        let manifest = format!(
            "{{\"schemaVersion\": 2, \"mediaType\": \"{MANIFEST_MEDIA_TYPE}\", \"config\": {config}, \"layers\": [{layer}]}}"
        );
        let manifest = self.store_content(manifest.into());
        self.0.tags.lock().unwrap().insert(tag.into(), manifest.clone());
        [manifest, digest]
    }

    /// Stores content that can be requested as a manifest or a blob, and returns its digest.
    pub fn store_content(&self, bytes: Vec<u8>) -> String {
        let digest = digest(&bytes);
        self.0.contents.lock().unwrap().insert(digest.clone(), Arc::new(bytes));
        digest
    }

    /// Makes a repository private, so that anonymous requests get 401.
    pub fn make_private(&self, repository: &str) {
        self.0.private.lock().unwrap().insert(repository.into());
    }

    /// Sets whether the registry closes connections without responding.
    pub fn set_down(&self, down: bool) {
        self.0.down.store(down, Ordering::SeqCst);
    }

    /// Injects a fault into the next `times` GET requests whose path contains `part`.
    pub fn inject_fault(&self, part: &str, failure: Misbehaviour, times: usize) {
        self.0.misbehaviour.lock().unwrap().push((part.into(), failure, times));
    }

    /// Returns the requests with this method whose path contains `part`.
    pub fn requests(&self, method: &str, part: &str) -> Vec<RecordedRequest> {
        let seen = self.0.seen.lock().unwrap();
        seen.iter().filter(|seen| seen.method == method && seen.path.contains(part)).cloned().collect()
    }

    /// Returns the number of content bytes sent for a blob or manifest.
    pub fn content_bytes_sent(&self, digest: &str) -> usize {
        self.requests("GET", digest).iter().map(|seen| seen.sent).sum()
    }

    fn serve(&self, stream: impl Read + Write) {
        let mut reader = BufReader::new(stream);
        while let Some(seen) = read_request(&mut reader).filter(|_| !self.0.down.load(Ordering::SeqCst)) {
            let index = {
                let mut all = self.0.seen.lock().unwrap();
                all.push(seen.clone());
                all.len() - 1
            };
            let sent = self.respond(reader.get_mut(), &seen);
            self.0.seen.lock().unwrap()[index].sent = sent.unwrap_or_else(|sent| sent);
            if sent.is_err() {
                return;
            }
        }
    }

    /// Responds to one request and returns the number of content bytes sent. `Err` means that the connection cannot be
    /// reused.
    fn respond(&self, stream: &mut impl Write, seen: &RecordedRequest) -> Result<usize, usize> {
        let failure = self.next_misbehaviour(seen);
        if let Some(Misbehaviour::Status(status, line)) = failure {
            return send_short_response(stream, seen, status, line, "trouble");
        }
        if let Some(query) = seen.path.strip_prefix("/token?") {
            let scope = query.split('&').find_map(|parameter| parameter.strip_prefix("scope=")).unwrap_or_default();
            let scope = scope.replace("%2F", "/").replace("%3A", ":").replace("%2E", ".");
            let token = format!("{{\"token\": \"{scope}\", \"expires_in\": 300}}");
            return send_short_response(stream, seen, 200, "Content-Type: application/json", &token);
        }
        if self.0.signed.lock().unwrap().remove(&seen.path) {
            let digest = seen.path.trim_start_matches('/').split('?').next().unwrap();
            return self.send_content(stream, seen, digest, "application/octet-stream", failure);
        }
        let challenge = format!("WWW-Authenticate: Bearer realm=\"https://{}/token\",service=\"lab\"", self.0.name);
        if seen.path == "/v2/" {
            return send_short_response(stream, seen, 401, &challenge, "{}");
        }
        let mut parts = seen.path.strip_prefix("/v2/").unwrap_or_default().rsplitn(3, '/');
        let (Some(reference), Some(kind), Some(repository)) = (parts.next(), parts.next(), parts.next()) else {
            return send_short_response(stream, seen, 403, "X-Error: expired", "");
        };
        let token = format!("Bearer repository:{repository}:pull");
        if seen.headers.get("authorization") != Some(&token) || self.0.private.lock().unwrap().contains(repository) {
            return send_short_response(stream, seen, 401, &challenge, "{}");
        }
        if kind == "blobs" && self.0.contents.lock().unwrap().contains_key(reference) {
            let path = format!("/{reference}?signature={}", self.0.seen.lock().unwrap().len());
            let place = format!("Location: https://{}{path}", self.0.store);
            self.0.signed.lock().unwrap().insert(path);
            return send_short_response(stream, seen, 307, &place, "");
        }
        if kind == "tags" {
            return self.list_tags(stream, seen, repository);
        }
        let tagged = self.0.tags.lock().unwrap().get(&format!("{repository}:{reference}")).cloned();
        self.send_content(stream, seen, tagged.as_deref().unwrap_or(reference), MANIFEST_MEDIA_TYPE, failure)
    }

    /// Sends one page of a repository's tags, as selected by the parameters `n` and `last`.
    fn list_tags(&self, stream: &mut impl Write, seen: &RecordedRequest, repository: &str) -> Result<usize, usize> {
        let parameter = |name| seen.path.split(['?', '&']).find_map(|parameter| parameter.strip_prefix(name));
        let (count, last) = (parameter("n=").map_or(usize::MAX, |n| n.parse().unwrap()), parameter("last="));
        let names: BTreeSet<_> = self.0.tags.lock().unwrap().keys().cloned().collect();
        let tags = names.iter().filter_map(|name| name.strip_prefix(repository)?.strip_prefix(':'));
        let tags: Vec<_> = tags.filter(|tag| Some(*tag) > last).collect();
        let (page, rest) = tags.split_at(count.min(tags.len()));
        let line = match page.last().filter(|_| !rest.is_empty()) {
            Some(last) => format!("Link: </v2/{repository}/tags/list?n={count}&last={last}>; rel=\"next\""),
            None => "Content-Type: application/json".into(),
        };
        send_short_response(
            stream,
            seen,
            200,
            &line,
            &serde_json::json!({"name": repository, "tags": page}).to_string(),
        )
    }

    fn next_misbehaviour(&self, seen: &RecordedRequest) -> Option<Misbehaviour> {
        let mut all = self.0.misbehaviour.lock().unwrap();
        let is_selected =
            |(part, _, times): &&mut (String, Misbehaviour, usize)| *times > 0 && seen.path.contains(&**part);
        let (_, failure, times) = all.iter_mut().find(is_selected).filter(|_| seen.method == "GET")?;
        *times -= 1;
        Some(failure.clone())
    }

    fn send_content(
        &self,
        stream: &mut impl Write,
        seen: &RecordedRequest,
        digest: &str,
        kind: &str,
        failure: Option<Misbehaviour>,
    ) -> Result<usize, usize> {
        let Some(mut body) = self.0.contents.lock().unwrap().get(digest).cloned() else {
            return send_short_response(stream, seen, 404, "Content-Type: application/json", "{}");
        };
        if let Some(Misbehaviour::Instead(other)) = &failure {
            body = Arc::new(other.clone());
        }
        let range = seen.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let start = range.map_or(0, |(first, _)| first.parse().unwrap());
        let end = range.and_then(|(_, last)| last.parse().ok()).map_or(body.len(), |last: usize| last + 1);
        let status = if range.is_some() { "206 Partial Content" } else { "200 OK" };
        let range = format!("Content-Range: bytes {start}-{}/{}\r\n", end - 1, body.len());
        let range = if status.starts_with("206") { &*range } else { "" };
        let length = end - start;
        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nDocker-Content-Digest: {digest}\r\n{range}Content-Length: {length}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).map_err(|_| 0_usize)?;
        if seen.method == "HEAD" {
            return Ok(0);
        }
        let until = match failure {
            Some(Misbehaviour::CutAt(at)) => at.clamp(start, end),
            _ => end,
        };
        let written = stream.write_all(&body[start..until]).and_then(|()| stream.flush());
        if until == end && written.is_ok() { Ok(length) } else { Err(until - start) }
    }
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", sha256_hex(bytes))
}

fn send_short_response(
    stream: &mut impl Write,
    seen: &RecordedRequest,
    status: u16,
    line: &str,
    text: &str,
) -> Result<usize, usize> {
    let response = format!("HTTP/1.1 {status} Status\r\n{line}\r\nContent-Length: {}\r\n\r\n", text.len());
    let text = if seen.method == "HEAD" { "" } else { text };
    stream.write_all((response + text).as_bytes()).map(|()| 0).map_err(|_| 0)
}
