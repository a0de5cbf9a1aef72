//! A container registry that behaves like Docker Hub. It requires a token, which it issues anonymously, and redirects
//! blob requests to single-use URLs on another host. It records requests and injects the faults that a test configures.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io::{self, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::cleanup::accept_until_test_ends;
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
    blob_server: String,
    contents: Mutex<HashMap<String, Arc<Vec<u8>>>>,
    tags: Mutex<HashMap<String, String>>,
    private: Mutex<HashSet<String>>,
    /// Single-use blob URLs that have been issued but not yet used.
    signed_urls: Mutex<HashSet<String>>,
    misbehaviour: Mutex<Vec<(String, Misbehaviour, usize)>>,
    requests: Mutex<Vec<RecordedRequest>>,
    down: AtomicBool,
}

impl Registry {
    pub fn start(authority: &CertificateAuthority) -> Self {
        let listen = || TcpListener::bind("127.0.0.1:0").unwrap();
        let registry_listener = listen();
        let blob_listener = listen();
        let name = registry_listener.local_addr().unwrap().to_string();
        let blob_server_name = blob_listener.local_addr().unwrap().to_string();
        Self::start_on(registry_listener, blob_listener, [&name, &blob_server_name], authority, "127.0.0.1")
    }

    /// Starts the registry and its blob server on existing listeners, under the given names and with certificates for
    /// `host`.
    pub fn start_on(
        registry_listener: TcpListener,
        blob_listener: TcpListener,
        [name, blob_server_name]: [&str; 2],
        authority: &CertificateAuthority,
        host: &str,
    ) -> Self {
        let shared = Self(Arc::new(RegistryState {
            name: name.into(),
            blob_server: blob_server_name.into(),
            contents: Mutex::default(),
            tags: Mutex::default(),
            private: Mutex::default(),
            signed_urls: Mutex::default(),
            misbehaviour: Mutex::default(),
            requests: Mutex::default(),
            down: AtomicBool::new(false),
        }));
        for listener in [registry_listener, blob_listener] {
            let server = shared.clone();
            let tls_config = authority.server_config(host, CERTIFICATE_VALIDITY_YEARS);
            let connections = accept_until_test_ends(listener);
            std::thread::spawn(move || {
                for stream in connections {
                    let session = rustls::ServerConnection::new(tls_config.clone()).unwrap();
                    let server = server.clone();
                    std::thread::spawn(move || server.serve(rustls::StreamOwned::new(session, stream)));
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
        [&self.0.name, &self.0.blob_server]
    }

    /// Publishes an image with one layer, and returns the digests of the manifest and the layer.
    pub fn push_image(&self, tag: &str, layer: Vec<u8>) -> [String; 2] {
        let descriptor = |media_type: &str, bytes: Vec<u8>| {
            let size = bytes.len();
            format!(
                "{{\"mediaType\": \"{media_type}\", \"digest\": \"{}\", \"size\": {size}}}",
                self.store_content(bytes)
            )
        };
        let digest = digest(&layer);
        let config = format!(
            "{{\"architecture\": \"amd64\", \"os\": \"linux\", \"config\": {{}}, \
              \"rootfs\": {{\"type\": \"layers\", \"diff_ids\": [\"{digest}\"]}}}}"
        );
        let config = descriptor("application/vnd.oci.image.config.v1+json", config.into());
        let layer = descriptor("application/vnd.oci.image.layer.v1.tar", layer);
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

    /// Injects a fault into the next `times` GET requests whose path contains `path_part`.
    pub fn inject_fault(&self, path_part: &str, fault: Misbehaviour, times: usize) {
        self.0.misbehaviour.lock().unwrap().push((path_part.into(), fault, times));
    }

    /// Returns the requests with this method whose path contains `path_part`.
    pub fn requests(&self, method: &str, path_part: &str) -> Vec<RecordedRequest> {
        let requests = self.0.requests.lock().unwrap();
        requests
            .iter()
            .filter(|request| request.method == method && request.path.contains(path_part))
            .cloned()
            .collect()
    }

    /// Returns the number of content bytes sent for a blob or manifest.
    pub fn content_bytes_sent(&self, digest: &str) -> usize {
        self.requests("GET", digest).iter().map(|request| request.sent).sum()
    }

    fn serve(&self, stream: impl Read + Write) {
        let mut reader = BufReader::new(stream);
        while let Some(request) = read_request(&mut reader).filter(|_| !self.0.down.load(Ordering::SeqCst)) {
            let index = {
                let mut requests = self.0.requests.lock().unwrap();
                requests.push(request.clone());
                requests.len() - 1
            };
            let record_sent = |sent| self.0.requests.lock().unwrap()[index].sent = sent;
            if self.respond(reader.get_mut(), &request, record_sent).is_err() {
                return;
            }
        }
    }

    /// Responds to one request, and passes the number of content bytes to `record_sent`. An error means that the
    /// connection cannot be reused.
    fn respond(
        &self,
        stream: &mut impl Write,
        request: &RecordedRequest,
        record_sent: impl Fn(usize),
    ) -> io::Result<()> {
        let fault = self.next_misbehaviour(request);
        if let Some(Misbehaviour::Status(status, line)) = fault {
            return send_short_response(stream, request, status, line, "trouble");
        }
        if let Some(query) = request.path.strip_prefix("/token?") {
            let scope = query.split('&').find_map(|parameter| parameter.strip_prefix("scope=")).unwrap_or_default();
            let scope = scope.replace("%2F", "/").replace("%3A", ":").replace("%2E", ".");
            let token = format!("{{\"token\": \"{scope}\", \"expires_in\": 300}}");
            return send_short_response(stream, request, 200, "Content-Type: application/json", &token);
        }
        if self.0.signed_urls.lock().unwrap().remove(&request.path) {
            let digest = request.path.trim_start_matches('/').split('?').next().unwrap();
            return self.send_content(stream, request, digest, "application/octet-stream", fault, record_sent);
        }
        let challenge = format!("WWW-Authenticate: Bearer realm=\"https://{}/token\",service=\"lab\"", self.0.name);
        if request.path == "/v2/" {
            return send_short_response(stream, request, 401, &challenge, "{}");
        }
        let mut parts = request.path.strip_prefix("/v2/").unwrap_or_default().rsplitn(3, '/');
        let (Some(reference), Some(kind), Some(repository)) = (parts.next(), parts.next(), parts.next()) else {
            return send_short_response(stream, request, 403, "X-Error: expired", "");
        };
        let token = format!("Bearer repository:{repository}:pull");
        if request.headers.get("authorization") != Some(&token) || self.0.private.lock().unwrap().contains(repository) {
            return send_short_response(stream, request, 401, &challenge, "{}");
        }
        if kind == "blobs" && self.0.contents.lock().unwrap().contains_key(reference) {
            let path = format!("/{reference}?signature={}", self.0.requests.lock().unwrap().len());
            let location = format!("Location: https://{}{path}", self.0.blob_server);
            self.0.signed_urls.lock().unwrap().insert(path);
            return send_short_response(stream, request, 307, &location, "");
        }
        if kind == "tags" {
            return self.list_tags(stream, request, repository);
        }
        let tagged = self.0.tags.lock().unwrap().get(&format!("{repository}:{reference}")).cloned();
        self.send_content(
            stream,
            request,
            tagged.as_deref().unwrap_or(reference),
            MANIFEST_MEDIA_TYPE,
            fault,
            record_sent,
        )
    }

    /// Sends one page of a repository's tags, as selected by the parameters `n` and `last`.
    fn list_tags(&self, stream: &mut impl Write, request: &RecordedRequest, repository: &str) -> io::Result<()> {
        let parameter = |name| request.path.split(['?', '&']).find_map(|parameter| parameter.strip_prefix(name));
        let count = parameter("n=").map_or(usize::MAX, |n| n.parse().unwrap());
        let last = parameter("last=");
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
            request,
            200,
            &line,
            &serde_json::json!({"name": repository, "tags": page}).to_string(),
        )
    }

    fn next_misbehaviour(&self, request: &RecordedRequest) -> Option<Misbehaviour> {
        let mut faults = self.0.misbehaviour.lock().unwrap();
        let is_selected = |(path_part, _, times): &&mut (String, Misbehaviour, usize)| {
            *times > 0 && request.path.contains(&**path_part)
        };
        let (_, fault, times) = faults.iter_mut().find(is_selected).filter(|_| request.method == "GET")?;
        *times -= 1;
        Some(fault.clone())
    }

    fn send_content(
        &self,
        stream: &mut impl Write,
        request: &RecordedRequest,
        digest: &str,
        media_type: &str,
        fault: Option<Misbehaviour>,
        record_sent: impl Fn(usize),
    ) -> io::Result<()> {
        let Some(mut body) = self.0.contents.lock().unwrap().get(digest).cloned() else {
            return send_short_response(stream, request, 404, "Content-Type: application/json", "{}");
        };
        if let Some(Misbehaviour::Instead(other)) = &fault {
            body = Arc::new(other.clone());
        }
        let range = request.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let start = range.map_or(0, |(first, _)| first.parse().unwrap());
        let end = range.and_then(|(_, last)| last.parse().ok()).map_or(body.len(), |last: usize| last + 1);
        let status = if range.is_some() { "206 Partial Content" } else { "200 OK" };
        let range = format!("Content-Range: bytes {start}-{}/{}\r\n", end - 1, body.len());
        let range = if status.starts_with("206") { &*range } else { "" };
        let length = end - start;
        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {media_type}\r\nDocker-Content-Digest: {digest}\r\n{range}Content-Length: {length}\r\n\r\n"
        );
        stream.write_all(head.as_bytes())?;
        if request.method == "HEAD" {
            return Ok(());
        }
        let until = match fault {
            Some(Misbehaviour::CutAt(offset)) => offset.clamp(start, end),
            _ => end,
        };
        // Count the bytes before the write, because the client may check the count as soon as it has them.
        record_sent(until - start);
        stream.write_all(&body[start..until])?;
        stream.flush()?;
        if until == end { Ok(()) } else { Err(io::ErrorKind::ConnectionAborted.into()) }
    }
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", sha256_hex(bytes))
}

fn send_short_response(
    stream: &mut impl Write,
    request: &RecordedRequest,
    status: u16,
    line: &str,
    text: &str,
) -> io::Result<()> {
    let response = format!("HTTP/1.1 {status} Status\r\n{line}\r\nContent-Length: {}\r\n\r\n", text.len());
    let text = if request.method == "HEAD" { "" } else { text };
    stream.write_all((response + text).as_bytes())
}

/// Returns an image layer: an archive that contains one file.
pub fn layer_archive(data: &[u8]) -> Vec<u8> {
    let dir = tempfile::TempDir::new().unwrap();
    std::fs::write(dir.path().join("data"), data).unwrap();
    let packed =
        std::process::Command::new("tar").args(["--format=ustar", "-c", "-C"]).arg(dir.path()).arg("data").output();
    packed.expect("tar").stdout
}
