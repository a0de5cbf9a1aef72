//! Tests of the upstream client against scripted servers that send exact bytes.

mod addresses;
mod exchange;
mod health;
mod http2;
mod parent;
mod pipelining;
mod queue;
mod redirects;
mod tls;
mod tokens;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, IF_NONE_MATCH, LOCATION, USER_AGENT};
use http::{HeaderMap, Method, StatusCode};
use http_body::Body;
use http_body_util::{BodyExt, StreamBody};
use imirror_base::config::{AllowedDestination, ParentProxy, Secret};
use imirror_base::fault::{Cause, ErrorSource, Fault};
use imirror_base::os::clock::Timestamp;
use imirror_base::os::tasks;
use imirror_content::Url;
use imirror_content::family::ExpectedChecksum;
use imirror_content::rules::access::{AccessRequest, Admitted, Content, Route};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::fixtures::admitted;
use super::request::origin_of;
use super::*;

/// One step of a server's script for a connection. The connection closes after the last step.
#[derive(Clone)]
enum ServerScriptStep {
    /// Reads a request, then writes this response.
    Respond(&'static str),
    /// Reads a request, then waits until the client disconnects.
    Hang,
    /// Closes the connection with a TCP reset.
    Reset,
    /// Sends one byte per second until the client disconnects.
    Trickle,
    /// Closes the connection and notifies the test.
    CloseNow,
    /// Continues the script over TLS with this acceptor.
    Tls(tokio_rustls::TlsAcceptor),
}

use ServerScriptStep::{CloseNow, Hang, Reset, Respond, Trickle};

/// A server that runs one script per accepted connection, in order.
struct ScriptedServer {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
    accepted: Arc<AtomicUsize>,
    closed: mpsc::UnboundedReceiver<()>,
}

impl ScriptedServer {
    async fn start(connections: Vec<Vec<ServerScriptStep>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let accepted = Arc::<AtomicUsize>::default();
        let (close, closed) = mpsc::unbounded_channel();
        let log = requests.clone();
        let count = accepted.clone();
        tasks::spawn("origin", async move {
            for script in connections {
                let (stream, _) = listener.accept().await.unwrap();
                count.fetch_add(1, Ordering::SeqCst);
                tasks::spawn("connection", play_script(stream, script, log.clone(), close.clone()));
            }
            // The test did not expect any further connections. Count them, and keep them open without responding.
            let mut surplus = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                count.fetch_add(1, Ordering::SeqCst);
                surplus.push(stream);
            }
        });
        Self { address, requests, accepted, closed }
    }

    fn url(&self, path: &str) -> Url {
        Url::parse(&format!("http://{}{path}", self.address)).unwrap()
    }

    fn accepted_connection_count(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }

    fn received_requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }

    fn as_parent_proxy(&self, credentials: Option<&str>) -> Option<ParentProxy> {
        let credentials = credentials.map(|c| Secret(c.into()));
        Some(ParentProxy { host: "127.0.0.1".into(), port: self.address.port(), credentials, is_tls: false })
    }
}

async fn play_script(
    mut stream: TcpStream,
    script: Vec<ServerScriptStep>,
    log: Arc<Mutex<Vec<String>>>,
    close: mpsc::UnboundedSender<()>,
) {
    for (index, step) in script.iter().enumerate() {
        match step {
            ServerScriptStep::Tls(acceptor) => {
                // The handshake fails if the client rejects the certificate.
                let Ok(mut stream) = acceptor.accept(stream).await else { return };
                for step in &script[index + 1..] {
                    let Respond(response) = step else { panic!("only responses are supported after a TLS step") };
                    let Some(request) = read_request(&mut stream).await else { return };
                    log.lock().push(request);
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
                let _ = stream.shutdown().await;
                return;
            }
            Reset => {
                socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
                return;
            }
            Trickle => {
                while stream.write_all(b"x").await.is_ok() {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
            CloseNow => {
                drop(stream);
                close.send(()).unwrap();
                return;
            }
            Respond(_) | Hang => {
                let Some(request) = read_request(&mut stream).await else { return };
                log.lock().push(request);
                match step {
                    Respond(response) => stream.write_all(response.as_bytes()).await.unwrap(),
                    _ => {
                        let _ = stream.read_u8().await;
                    }
                }
            }
        }
    }
}

/// Reads a request's headers and any body that they announce.
async fn read_request(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Option<String> {
    let mut request = Vec::new();
    let read_byte = async |stream: &mut _, request: &mut Vec<u8>| {
        request.push(AsyncReadExt::read_u8(stream).await.ok()?);
        Some(())
    };
    while !request.ends_with(b"\r\n\r\n") {
        read_byte(stream, &mut request).await?;
    }
    let head = String::from_utf8(request.clone()).unwrap().to_ascii_lowercase();
    if let Some((_, length)) = head.split_once("content-length: ") {
        let length: usize = length.split("\r\n").next()?.parse().ok()?;
        for _ in 0..length {
            read_byte(stream, &mut request).await?;
        }
    } else if head.contains("transfer-encoding: chunked") {
        while !request.ends_with(b"\r\n0\r\n\r\n") {
            read_byte(stream, &mut request).await?;
        }
    }
    Some(String::from_utf8(request).unwrap())
}

fn upstream_config(parent: Option<ParentProxy>) -> config::Upstream {
    let allow = vec![AllowedDestination { net: "127.0.0.1/32".parse().unwrap(), port: None }];
    config::Upstream {
        proxy: parent,
        no_proxy: Vec::new(),
        allow,
        hosts: Vec::new(),
        uplink: true,
        through_peers: None,
        connections_per_host: 8,
        http2: true,
        rate_limit: None,
    }
}

fn upstream_with_config(config: &config::Upstream) -> UpstreamComponents {
    let listen_address = ListenAddress { port: 1, addresses: Vec::new() };
    UpstreamComponents::start(
        config,
        listen_address,
        Clock::manual(Timestamp(1_000_000)),
        AccessRules::for_tests(),
        None,
    )
}

fn upstream() -> UpstreamComponents {
    upstream_with_config(&upstream_config(None))
}

const TEST_TIMEOUTS: Timeouts =
    Timeouts { connect: Duration::from_secs(20), head: Duration::from_secs(20), stall: Duration::from_secs(20) };

fn tunnel_to(host: &str, port: u16) -> Admitted {
    AccessRules::for_tests().admit(AccessRequest::for_server(None, Route::Node, host, port, Content::Other)).unwrap()
}

fn get_request(url: Url) -> Request {
    Request { timeouts: TEST_TIMEOUTS, ..Request::for_tests(Method::GET, url, HeaderMap::new()) }
}

async fn read_body(mut response: UpstreamResponse) -> Result<String, Fault> {
    let mut body = Vec::new();
    while let Some(chunk) = response.body.next_chunk().await? {
        body.extend_from_slice(&chunk);
    }
    Ok(String::from_utf8(body).unwrap())
}

/// Sends a GET to a scripted server. Returns the status and body, or the label of the fault.
async fn get_from_scripted_server(steps: &[ServerScriptStep]) -> Result<(u16, String), &'static str> {
    let origin = ScriptedServer::start(vec![steps.to_vec()]).await;
    let response = upstream().client.send(get_request(origin.url("/"))).await.map_err(|fault| fault.cause_label())?;
    let status = response.status.as_u16();
    Ok((status, read_body(response).await.map_err(|fault| fault.cause_label())?))
}

const OK_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Returns a step for a scripted server that starts TLS with a CA-issued certificate for `name` that is valid during
/// `years`. Also returns the CA's root certificate.
fn tls_step_and_ca(name: &str, years: (i32, i32)) -> (ServerScriptStep, Vec<CertificateDer<'static>>) {
    let ca_key = rcgen::KeyPair::generate().unwrap();
    let mut ca = rcgen::CertificateParams::new(Vec::new()).unwrap();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    // Give every CA a unique name.
    let ca_name = format!("CA {:x?}", ca_key.public_key_raw());
    ca.distinguished_name.push(rcgen::DnType::CommonName, ca_name);
    let root = ca.self_signed(&ca_key).unwrap();
    let issuer = rcgen::Issuer::new(ca, &ca_key);
    let key = rcgen::KeyPair::generate().unwrap();
    let mut leaf = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
    leaf.not_before = rcgen::date_time_ymd(years.0, 1, 1);
    leaf.not_after = rcgen::date_time_ymd(years.1, 1, 1);
    let certificate = leaf.signed_by(&key, &issuer).unwrap();
    (tls_step_with_certificate(&certificate, &key), vec![root.der().clone()])
}

/// Returns a step for a scripted server that starts TLS with this certificate.
fn tls_step_with_certificate(certificate: &rcgen::Certificate, key: &rcgen::KeyPair) -> ServerScriptStep {
    let mut provider = imirror_common::ciphers::PreferredCipher::Aes.crypto_provider();
    // Like most mirrors, accept the client's first key share instead of asking for P-384.
    provider.kx_groups.truncate(1);
    let server = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.der().clone()],
            rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        )
        .unwrap();
    ServerScriptStep::Tls(Arc::new(server).into())
}

fn upstream_trusting(config: &config::Upstream, certificates: Vec<CertificateDer<'static>>) -> UpstreamComponents {
    let listen_address = ListenAddress { port: 1, addresses: Vec::new() };
    let clock = Clock::manual(Timestamp(0));
    UpstreamComponents::start_with(
        config,
        listen_address,
        HostResolver::new(clock.clone()),
        TlsClient::trusting_only(certificates),
        clock,
        AccessRules::for_tests(),
        None,
    )
}
