//! An HTTP/1.1 mirror that injects faults and counts its traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};
use tokio::time::{Instant, sleep, sleep_until};

use super::repository::{File, Repository, Version};
use super::request_head::RequestHead;
use super::uplink::{Uplink, transfer_time};

pub(super) const SOCKET_BUFFER_BYTES: usize = 256 * 1024;

/// The body with which a mirror refuses a request.
pub(super) const NOTICE: &str = "Please try again later.";

/// TCP's slow start begins with ten segments, and doubles the window with each round trip.
const INITIAL_WINDOW_BYTES: usize = 14_600;

/// A body is sent in pieces. Smaller pieces would be more realistic, but cost more CPU time.
const PIECES_PER_SECOND: usize = 3;
const PIECE_BYTES_MAX: usize = 32 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MirrorId {
    /// The mirror of the clients under test.
    Own,
    Other,
}

impl MirrorId {
    pub(super) fn host(self) -> &'static str {
        match self {
            Self::Own => "own.example.org",
            Self::Other => "other.example.org",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MirrorFault {
    /// New connections are never established, and existing ones are silent.
    NoConnection,
    NoHeaders,
    Late(Duration),
    /// Like `Late`, and the response forbids caching.
    LateAndPrivate(Duration),
    /// The body stops at this percentage of the file, and the connection stays open.
    StallAt(usize),
    /// The connection is closed at this percentage of the file.
    CloseAt(usize),
    /// Each body is limited to this many bytes per second.
    Slow(usize),
    /// The headers are right, but the body is forged.
    WrongBytes,
    /// The body pauses for this long at its middle.
    Pause(Duration),
    /// A gateway on the site downloads the whole file for each request, and only then responds.
    Scan,
    /// Like `Scan`, but the gateway sends the headers at once, and a byte every five seconds.
    ScanWithKeepAlive,
    /// The mirror handles one request at a time, and needs this long for each, even if it has been cancelled.
    Queue(Duration),
    /// The mirror responds after four seconds, and responds with this status to any further request meanwhile. The body
    /// of a 200 is then a notice, which does not look like a web page.
    OneAtATime(u16),
    /// A load balancer chooses a dead server, and responds with 504 after this long.
    GatewayTimeout(Duration),
    /// A load balancer chooses a server that has missed the last update, and has another build of each package.
    Lagging,
    /// A load balancer chooses a server that lacks the file, and responds after this time.
    NotFound(Duration),
    /// A load balancer chooses a server that has the same file with another date and another tag.
    OtherValidators,
    /// The response is a redirect to this mirror. Its URL works only once.
    Redirect(MirrorId),
}

/// The requests that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Everything,
    Every(File),
    Next(File),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Features {
    pub(super) has_ranges: bool,
    pub(super) has_validators: bool,
}

#[derive(Default, Clone, Copy)]
pub(super) struct Traffic {
    pub(super) requests: usize,
    pub(super) body_bytes: usize,
}

pub(super) struct Mirror {
    pub(super) id: MirrorId,
    pub(super) repository: Repository,
    pub(super) features: Features,
    pub(super) uplink: Arc<Uplink>,
    pub(super) version: Mutex<Version>,
    pub(super) faults: Mutex<Vec<(MirrorFault, Scope)>>,
    pub(super) traffic: Mutex<BTreeMap<File, Traffic>>,
    /// The place that a mirror with a queue or a limit gives to one request at a time.
    pub(super) slot: tokio::sync::Mutex<()>,
    pub(super) used_tickets: Mutex<BTreeSet<String>>,
}

struct Connection {
    stream: BufReader<DuplexStream>,
    window_bytes: usize,
}

#[derive(Default)]
struct Response {
    status: u16,
    headers: String,
    content: Bytes,
    /// The part of `content` that is the body.
    range: Range<usize>,
}

impl Response {
    fn notice(status: u16) -> Self {
        Self {
            status,
            headers: format!("Content-Length: {}\r\n", NOTICE.len()),
            content: NOTICE.into(),
            range: 0..NOTICE.len(),
        }
    }
}

impl Mirror {
    pub(super) async fn connect(self: &Arc<Self>) -> DuplexStream {
        while self.faults.lock().contains(&(MirrorFault::NoConnection, Scope::Everything)) {
            sleep(Duration::from_secs(1)).await;
        }
        self.uplink.wait_for_round_trip().await;

        let (near, far) = duplex(SOCKET_BUFFER_BYTES);
        tasks::spawn("mirror", self.clone().serve(far));
        near
    }

    async fn serve(self: Arc<Self>, stream: DuplexStream) -> io::Result<()> {
        let mut connection = Connection { stream: BufReader::new(stream), window_bytes: INITIAL_WINDOW_BYTES };
        while let Some(request) = RequestHead::read(&mut connection.stream).await {
            self.uplink.wait_for_round_trip().await;
            self.respond(&request, &mut connection).await?;
        }
        Ok(())
    }

    async fn respond(&self, request: &RequestHead, connection: &mut Connection) -> io::Result<()> {
        let method = request.word(0);
        let (path, ticket) = request.word(1).split_once('?').unzip();
        let path = path.unwrap_or(request.word(1));
        let file = File::all().find(|file| path == format!("/debian/{}", file.path())).unwrap_or(File::Missing);
        let fault = self.take_fault(file, ticket.is_some());
        let slot = if let Some(MirrorFault::OneAtATime(_)) = fault { self.slot.try_lock().ok() } else { None };
        let is_spent = ticket.is_some_and(|ticket| !self.used_tickets.lock().insert(ticket.into()));
        let response = match fault {
            _ if is_spent => Response::notice(403),
            Some(MirrorFault::GatewayTimeout(_)) => Response::notice(504),
            Some(MirrorFault::NotFound(_)) => Response::notice(404),
            Some(MirrorFault::OneAtATime(status)) if slot.is_none() => Response::notice(status),
            Some(MirrorFault::Redirect(target)) => {
                let ticket = self.traffic.lock().get(&file).map_or(0, |traffic| traffic.requests);
                let headers = format!("Location: http://{}{path}?{ticket}\r\nContent-Length: 0\r\n", target.host());
                Response { status: 302, headers, ..Response::default() }
            }
            _ => self.prepare_response(request, file, fault),
        };
        let Response { status, headers, range, .. } = &response;
        let condition = ["if-range", "if-none-match", "if-modified-since"].iter().find_map(|name| request.header(name));
        tracing::debug!(condition, status, ?range, ?fault, "{method} {}{path}", self.id.host());
        self.traffic.lock().entry(file).or_default().requests += 1;

        match fault {
            Some(MirrorFault::NoConnection | MirrorFault::NoHeaders) => pending().await,
            Some(
                MirrorFault::Late(delay)
                | MirrorFault::LateAndPrivate(delay)
                | MirrorFault::GatewayTimeout(delay)
                | MirrorFault::NotFound(delay),
            ) => sleep(delay).await,
            Some(MirrorFault::OneAtATime(_)) if slot.is_some() => sleep(Duration::from_secs(4)).await,
            Some(MirrorFault::Queue(time)) => {
                let _slot = self.slot.lock().await;
                sleep(time).await;
            }
            Some(MirrorFault::Scan) => self.scan(file, response.content.len(), connection).await?,
            _ => {}
        }
        let date = httpdate::fmt_http_date(Clock::system().now().to_system_time());
        let head = format!("HTTP/1.1 {status} \r\nDate: {date}\r\n{headers}\r\n");
        self.uplink.carry(head.len()).await;
        connection.stream.write_all(head.as_bytes()).await?;
        if method == "HEAD" {
            return Ok(());
        }

        let mut body = response.content.slice(range.clone());
        let uplink_rate = self.uplink.speed.bytes_per_second;
        match fault {
            Some(MirrorFault::Scan) => return connection.stream.write_all(&body).await,
            Some(MirrorFault::ScanWithKeepAlive) => {
                for _ in (0..response.content.len()).step_by(5 * uplink_rate) {
                    connection.stream.write_all(&body.split_to(1)).await?;
                    self.scan(file, response.content.len().min(5 * uplink_rate), connection).await?;
                }
                return connection.stream.write_all(&body).await;
            }
            Some(MirrorFault::Pause(time)) => {
                self.send_body(file, body.split_to(body.len() / 2), uplink_rate, connection).await?;
                sleep(time).await;
                return self.send_body(file, body, uplink_rate, connection).await;
            }
            _ => {}
        }

        let end = match fault {
            Some(MirrorFault::StallAt(percent) | MirrorFault::CloseAt(percent)) => {
                (response.content.len() * percent / 100).clamp(range.start, range.end)
            }
            _ => range.end,
        };
        let rate = if let Some(MirrorFault::Slow(rate)) = fault { rate } else { uplink_rate };
        self.send_body(file, response.content.slice(range.start..end), rate, connection).await?;
        if end == range.end {
            return Ok(());
        }
        match fault {
            Some(MirrorFault::StallAt(_)) => pending().await,
            _ => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    /// Carries `length` bytes of `file` to the gateway. Fails as soon as the request is cancelled.
    async fn scan(&self, file: File, length: usize, connection: &mut Connection) -> io::Result<()> {
        let piece = self.uplink.speed.bytes_per_second / 10;
        for _ in (0..length).step_by(piece) {
            self.uplink.carry(piece).await;
            self.traffic.lock().entry(file).or_default().body_bytes += piece;
            if let Some(Ok([])) = connection.stream.fill_buf().now_or_never() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
        }
        Ok(())
    }

    /// A request that `follows_redirect` is not redirected again.
    fn take_fault(&self, file: File, follows_redirect: bool) -> Option<MirrorFault> {
        let applies = |fault: &MirrorFault| !(follows_redirect && matches!(fault, MirrorFault::Redirect(_)));
        let mut faults = self.faults.lock();
        if let Some(index) = faults.iter().position(|(fault, scope)| *scope == Scope::Next(file) && applies(fault)) {
            return Some(faults.remove(index).0);
        }
        let scopes = [Scope::Everything, Scope::Every(file)];
        faults.iter().rfind(|(fault, scope)| scopes.contains(scope) && applies(fault)).map(|(fault, _)| *fault)
    }

    fn prepare_response(&self, request: &RequestHead, file: File, fault: Option<MirrorFault>) -> Response {
        let version = match fault {
            Some(MirrorFault::Lagging) if file.has_digest() => Version::Forged,
            Some(MirrorFault::Lagging) => Version::Old,
            _ if file.has_digest() => Version::Old,
            _ => *self.version.lock(),
        };
        let sent_version = if fault == Some(MirrorFault::WrongBytes) { Version::Forged } else { version };
        let Some(content) = self.repository.content(file, sent_version) else {
            return Response { status: 404, headers: "Content-Length: 0\r\n".into(), ..Response::default() };
        };

        let length = content.len();
        let version = if fault == Some(MirrorFault::OtherValidators) { Version::New } else { version };
        // Each server program has its own form of tag.
        let tag = format!("\"{version:?}-{length}-{:?}\"", self.id);
        let date = version.date();
        let is_current = |validator: &str| self.features.has_validators && (validator == tag || validator == date);
        let mut headers = String::new();
        if self.features.has_validators {
            headers += &format!("ETag: {tag}\r\nLast-Modified: {date}\r\n");
        }
        if let Some(MirrorFault::LateAndPrivate(_)) = fault {
            headers += "Cache-Control: private, no-store\r\n";
        }
        if self.features.has_ranges {
            headers += "Accept-Ranges: bytes\r\n";
        }
        let is_unchanged = match request.header("if-none-match") {
            Some(tags) => tags.split(',').map(str::trim).any(is_current),
            None => request.header("if-modified-since").is_some_and(is_current),
        };
        if is_unchanged {
            return Response { status: 304, headers, ..Response::default() };
        }

        let allows_range = self.features.has_ranges && request.header("if-range").is_none_or(is_current);
        let (status, range) = match requested_range(request, length) {
            Some(range) if allows_range => {
                headers += &format!("Content-Range: bytes {}-{}/{length}\r\n", range.start, range.end - 1);
                (206, range)
            }
            _ => (200, 0..length),
        };
        headers += &format!("Content-Length: {}\r\n", range.len());
        Response { status, headers, content, range }
    }

    /// Sends at most one window in each round trip.
    async fn send_body(&self, file: File, mut body: Bytes, rate: usize, connection: &mut Connection) -> io::Result<()> {
        let round_trip = self.uplink.speed.round_trip;
        let mut closed_at = None;
        loop {
            let acknowledged_at = Instant::now() + round_trip;
            let window = body.split_to(connection.window_bytes.min(body.len()));
            for piece in window.chunks(PIECE_BYTES_MAX.min(rate / PIECES_PER_SECOND)) {
                let due = Instant::now() + transfer_time(piece.len(), rate);
                self.uplink.carry(piece.len()).await;
                sleep_until(due).await;
                self.traffic.lock().entry(file).or_default().body_bytes += piece.len();

                // A cancelled response uses the uplink for another round trip.
                if let Err(error) = connection.stream.write_all(piece).await
                    && closed_at.get_or_insert_with(Instant::now).elapsed() + transfer_time(piece.len(), rate)
                        >= round_trip
                {
                    tracing::debug!(?file, "a response from {} was cancelled", self.id.host());
                    return Err(error);
                }
            }

            connection.window_bytes += window.len();
            if body.is_empty() {
                return Ok(());
            }
            sleep_until(acknowledged_at).await;
        }
    }
}

/// Returns `None` for anything but one satisfiable range, because a server is allowed to ignore `Range`.
fn requested_range(request: &RequestHead, length: usize) -> Option<Range<usize>> {
    let (first, last) = request.header("range")?.strip_prefix("bytes=")?.split_once('-')?;
    let start = first.parse().ok()?;
    let end = if last.is_empty() { length } else { length.min(last.parse::<usize>().ok()? + 1) };
    (start < end).then_some(start..end)
}
