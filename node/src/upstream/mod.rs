//! The way out: one HTTP/1.1 client for everything that leaves the site. It is told what to ask and where; it does not
//! choose when.
//!
//! [`Upstreams::send`] is one exchange: `connect` makes a stream to a permitted address, `exchange` sends the request and
//! waits for the head, `expectation` judges whether it fits, `body` is what follows. [`Upstreams::fetch`] follows redirects. `records`
//! has the reason why a server is left alone, `health` the rules for it.

mod attempt;
mod blocked;
mod body;
mod certificates;
mod connect;
mod crowded;
pub mod destination;
mod dial;
mod exchange;
mod expectation;
mod fields;
mod health;
mod host_limit;
mod parent;
mod pool;
mod records;
mod redirect;
mod registries;
mod resolve;
mod stream;
mod tls;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use http::header::LOCATION;
use http::{HeaderMap, Method, StatusCode};

pub use body::AnswerBody;
pub use connect::Hop;
pub use destination::Own;
pub use exchange::OutBody;
pub use fields::{introduction, strip_hop_by_hop};
pub use redirect::{resolve, same_server};
pub use registries::registry;
pub use stream::Stream;

use crate::config;
use crate::content::Url;
use crate::fault::{Cause, Fault, Whose};
use crate::os::clock::Clock;
use crate::os::rate::Limiter;
use connect::{Connector, Deadline};
use health::{host_of, is_busy};
use host_limit::{ConnectionPermit, HostLimit, Purpose};
use pool::Pool;
use records::{About, Records};
use registries::Tokens;
use resolve::HostResolver;
use tls::Tls;

/// Bytes read from upstream at once, if nothing limits them: large pieces cost the least.
const READ_MAX: usize = 1024 * 1024;

/// An address that has said nothing for so long is not the only one that is asked, and a host that nobody has reached counts as down.
const PAUSE: Duration = Duration::from_secs(5);

/// A connection to a host that is remembered as unreachable is not waited for longer. A name server that is silent takes 5 s of it.
const DOWN_PATIENCE: Duration = Duration::from_secs(15);

/// How long to wait for what.
#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// For a connection with all that belongs to it: the name's address, TLS, a tunnel through the parent.
    pub connect: Duration,
    /// From the request (while it has a body: from its last movement) to the head of its answer.
    pub head: Duration,
    /// Between two pieces of the body.
    pub stall: Duration,
}

impl Patience {
    /// dnf and apt wait for so long for the first byte, and for each next one.
    pub const OF_CLIENTS: Self =
        Self { connect: Duration::from_secs(30), head: Duration::from_secs(30), stall: Duration::from_secs(30) };
}

/// A request to upstream.
pub struct Request {
    pub method: Method,
    pub url: Url,
    /// End-to-end fields; `Host` is made from the URL.
    pub fields: HeaderMap,
    pub body: Option<OutBody>,
    pub patience: Patience,
}

impl Request {
    /// One without a body, of a package manager's patience.
    pub fn new(method: Method, url: Url, fields: HeaderMap) -> Self {
        Self { method, url, fields, body: None, patience: Patience::OF_CLIENTS }
    }

    /// The same, to be sent once more; a body cannot be.
    fn again(&self) -> Self {
        let (method, url, fields) = (self.method.clone(), self.url.clone(), self.fields.clone());
        Self { method, url, fields, body: None, patience: self.patience }
    }
}

/// An answer from upstream: the head, and the body as it comes.
pub struct Answer {
    pub status: StatusCode,
    pub fields: HeaderMap,
    pub body: AnswerBody,
    /// The URL that has answered in the end, after redirects.
    pub url: Url,
    pub via: Hop,
}

/// The client. Cheap to clone.
#[derive(Clone)]
pub struct Upstreams(Arc<Inner>);

struct Inner {
    connector: Connector,
    pool: Arc<Pool>,
    host_limit: HostLimit,
    records: Arc<Records>,
    tokens: Tokens,
    limiter: Arc<Limiter>,
    /// See [`READ_MAX`]; less with a rate limit, so that bytes come evenly.
    read_max: usize,
    clock: Clock,
}

impl Upstreams {
    pub fn new(config: &config::Upstream, own: Own, clock: Clock) -> Self {
        Self::with(config, own, HostResolver::new(clock.clone()), Tls::default(), clock)
    }

    fn with(config: &config::Upstream, own: Own, resolver: HostResolver, tls: Tls, clock: Clock) -> Self {
        let records = Arc::new(Records::new(clock.clone()));
        Self(Arc::new(Inner {
            connector: Connector::new(config.clone(), own, resolver, tls, records.clone()),
            pool: Arc::new(Pool::new(clock.clone())),
            host_limit: HostLimit::default(),
            records,
            tokens: Tokens::default(),
            limiter: Arc::new(Limiter::new(config.rate_limit)),
            read_max: config
                .rate_limit
                .map_or(READ_MAX, |rate| usize::try_from(rate / 4).unwrap_or(READ_MAX).clamp(8192, READ_MAX)),
            clock,
        }))
    }

    /// The addresses of a host; none if this machine finds none.
    pub async fn addresses(&self, host: &str) -> Vec<IpAddr> {
        self.0.connector.resolver.resolve(host).await.unwrap_or_default()
    }

    /// The limit on what comes from upstream is shared among so many nodes, this one among them. Says whether it uses it now; never
    /// where there is no limit.
    pub fn share(&self, nodes: usize) -> bool {
        self.0.limiter.share(nodes);
        self.0.limiter.is_in_use(tokio::time::Instant::now())
    }

    /// Closes connections that have been idle for long, for as long as it is polled.
    pub async fn close_idle(self) {
        let mut tick = tokio::time::interval(Duration::from_secs(1));
        loop {
            tick.tick().await;
            self.0.pool.sweep();
        }
    }

    /// Reads the CA certificates before they are needed.
    ///
    /// # Errors
    /// Says why there are none and what to do. Only https needs them.
    pub async fn load_roots(&self) -> Result<(), String> {
        self.0.connector.tls.config().await.map(drop)
    }

    /// One exchange; redirects are answers like any other. No stricter than HTTP with what passes through.
    ///
    /// A page that any client may ask for says little of its host: a slow or busy page leaves the host in good repute, only one
    /// that cannot be connected to is remembered.
    ///
    /// # Errors
    /// Any reason why there is no head of an answer; `Malformed` for an answer that does not fit the request.
    pub async fn send(&self, request: Request) -> Result<Answer, Fault> {
        self.judge(request, None, false).await
    }

    /// One exchange, by which its host is judged; wholly so if it is the node's own.
    async fn judge(&self, request: Request, permit: Option<ConnectionPermit>, is_own: bool) -> Result<Answer, Fault> {
        let (url, fields) = (request.url.clone(), request.fields.clone());
        let sent = self.exchange(request, permit).await;
        match &sent {
            Ok(answer) if is_own || !is_busy(answer.status) => self.remember_answer(&url, answer),
            Err(fault) if is_own || !matches!(fault.cause, Cause::NoAnswer { .. }) => {
                self.remember_failure(&url, fields, fault);
            }
            _ => {}
        }
        sent
    }

    /// A GET or HEAD; redirects are followed, each to a destination that is judged anew.
    ///
    /// # Errors
    /// As [`Self::send`]; `RedirectLoop`.
    pub async fn fetch(&self, request: Request) -> Result<Answer, Fault> {
        self.fetch_known(request, false).await
    }

    /// As [`Self::fetch`]. Where the content is known by its digest it may come over plain HTTP, too, though its server was asked over
    /// HTTPS; of any other the client decides whether it wants it from there.
    ///
    /// # Errors
    /// As of [`Self::fetch`].
    pub async fn fetch_known(&self, mut request: Request, by_digest: bool) -> Result<Answer, Fault> {
        let target = if by_digest { redirect::named } else { redirect::target };
        if self.0.records.down(&(About::Host, host_of(&request.url))).is_some() {
            request.patience.connect = request.patience.connect.min(DOWN_PATIENCE);
        }
        let mut seen = vec![request.url.clone()];
        let mut redirect = None;
        loop {
            let answer = match (self.send_with_token(request.again()).await, redirect.take()) {
                (Ok(answer), _) => answer,
                // The client may go where this node must not, and trust whom it does not know.
                (Err(fault), Some(redirect)) if is_for_the_client(&fault) => return Ok(redirect),
                // The target of a redirect is not the client's fault.
                (Err(fault), _) if seen.len() > 1 => return Err(Fault { whose: Whose::Upstream, ..fault }),
                (Err(fault), _) => return Err(fault),
            };
            let location = answer.fields.get(LOCATION).filter(|_| redirect::is_redirect(answer.status));
            let host: Arc<str> = request.url.host().into();
            // A redirect that is not followed here is handed on as upstream sent it.
            let Some(target) = location.and_then(|location| target(&request.url, location.as_bytes())) else {
                return Ok(answer);
            };
            if seen.contains(&target) || seen.len() > redirect::REDIRECTS_MAX {
                return Err(Fault::new(Cause::RedirectLoop { host }));
            }
            if !same_server(&request.url, &target) {
                fields::keep_only_safe(&mut request.fields);
            }
            redirect = redirect::read(answer).await;
            seen.push(target.clone());
            request.url = target;
        }
    }

    /// One exchange of the node's own, as soon as its host has a connection to spare.
    async fn send_in_turn(&self, request: Request) -> Result<Answer, Fault> {
        let purpose = Purpose::of(&request.method, &request.url);
        // A parent counts connections to itself, whichever servers are behind them.
        let host = self.parent_of(&request.url).unwrap_or_else(|| host_of(&request.url));
        let permit = self.0.host_limit.enter(host, purpose, request.patience.connect).await?;
        self.judge(request, Some(permit), true).await
    }

    /// A stream for CONNECT: straight to the host, or through the parent, which is told whom the request has passed through.
    ///
    /// # Errors
    /// Any reason why there is no connection within `patience`.
    pub async fn tunnel(
        &self,
        host: &str,
        port: u16,
        hops: &HeaderMap,
        patience: Duration,
    ) -> Result<(Stream, Hop), Fault> {
        let reach = || self.0.connector.reach(host, port, Some(hops), Deadline::after(patience)).boxed();
        self.when_accepted(host, patience, reach, |_| false).await
    }
}

/// Does it only say that this node will not go there itself?
fn is_for_the_client(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::DestinationForbidden { .. } | Cause::Tls { .. })
}

#[cfg(test)]
mod tests;
