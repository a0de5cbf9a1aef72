//! Requests to web servers that a firewall has sent here: port 80, by DNAT or TPROXY. They look like requests to the node itself, a path and `Host`,
//! which may be one more name of the node. So a server is believed in only where it is known not to be this node.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::HOST;
use http::{HeaderMap, Method, Uri};
use quick_cache::sync::Cache;
use tokio::time::timeout;

use super::client::{Client, ClientService};
use crate::content::Url;
use crate::fetch::small;
use crate::os::clock::Timestamp;
use crate::os::{net, tasks};
use crate::upstream::{Answer, Hop, Patience, Request};

/// Every node has this page. It is never looked for elsewhere: two nodes would ask each other for ever.
const HEALTH: &str = "/-/health";

/// A client is not kept longer by the question whether a host is a node.
const PATIENCE: Duration = Duration::from_secs(2);

/// For so long its answer holds.
const KNOWN_FOR: Duration = Duration::from_secs(3600);

const HOSTS_MAX: usize = 1024;

/// The addressee of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Meant {
    Node,
    /// Another server, which has this URL.
    Server(Url),
    /// It cannot be known now: the node, if the path means something there.
    Either(Url),
}

/// Hosts that have been asked whether they lead to a node, and what they said when.
#[derive(Clone)]
pub struct Hosts(Arc<Cache<String, (Timestamp, bool)>>);

impl Default for Hosts {
    fn default() -> Self {
        Self(Arc::new(Cache::new(HOSTS_MAX)))
    }
}

impl ClientService {
    pub(super) async fn meant(&self, uri: &Uri, fields: &HeaderMap, client: &Client) -> Meant {
        let Some(url) = url_at_host(uri, fields).filter(|url| !self.is_own_name(url.host())) else {
            return Meant::Node;
        };
        if client.destination.is_some_and(|address| !net::is_local(address)) {
            return Meant::Server(url);
        }
        if url.path() == HEALTH {
            return Meant::Node;
        }
        match self.leads_to_a_node(&url, client.address).await {
            Some(true) => Meant::Node,
            Some(false) => Meant::Server(url),
            None => Meant::Either(url),
        }
    }

    pub(super) fn is_own_name(&self, host: &str) -> bool {
        host == "localhost" || host.eq_ignore_ascii_case(&self.name)
    }

    async fn leads_to_a_node(&self, url: &Url, client: IpAddr) -> Option<bool> {
        let known = self.hosts.0.get(url.host());
        if let Some((at, is_node)) = known
            && self.clock.now().since(at) < KNOWN_FOR
        {
            return Some(is_node);
        }
        let asked = timeout(PATIENCE, self.ask(url, client)).await.ok().flatten();
        // While it cannot be asked, it is what it was.
        let is_node = asked.or(known.map(|(_, is_node)| is_node))?;
        self.hosts.0.insert(url.host().to_owned(), (self.clock.now(), is_node));
        Some(is_node)
    }

    async fn ask(&self, url: &Url, client: IpAddr) -> Option<bool> {
        let upstreams = &self.proxy.handles().upstreams;
        // A reverse proxy asks from the address that its name leads to.
        let is_near = |address: &IpAddr| address.to_canonical() == client || net::is_local(*address);
        if upstreams.addresses(url.host()).await.iter().any(is_near) {
            return Some(true);
        }
        let question = url.with_path_and_query(HEALTH).ok()?;
        if upstreams.down(&question).is_some() {
            return None;
        }
        let (upstreams, hosts, clock) = (upstreams.clone(), self.hosts.clone(), self.clock.clone());
        // An answer that is late for this request is there for the next.
        let asking = tasks::spawn("ask a host whether it is a node", async move {
            let (host, fields) = (question.host().to_owned(), HeaderMap::new());
            let patience = Patience::OF_CLIENTS;
            let request = Request { method: Method::GET, url: question, fields, body: None, patience };
            let is_node = is_node(upstreams.send(request).await.ok()?).await?;
            hosts.0.insert(host, (clock.now(), is_node));
            Some(is_node)
        });
        asking.await.ok()?
    }
}

/// The URL that a request names by its path and `Host`, if it is one at port 80: clients name any other port there. Only a node has paths with a
/// server for HTTPS in them.
fn url_at_host(uri: &Uri, fields: &HeaderMap) -> Option<Url> {
    let is_any = |path: &&str| path.starts_with('/') && !path.starts_with("/HTTPS//");
    let path = uri.path_and_query().map(|path| path.as_str()).filter(is_any)?;
    let mut hosts = fields.get_all(HOST).iter();
    let (host, None) = (hosts.next()?.to_str().ok()?, hosts.next()) else { return None };
    let url = Url::from_parts(false, host, path).ok()?;
    (uri.authority().is_none() && url.port() == 80).then_some(url)
}

/// Does a node answer so? A parent proxy's own refusal says nothing.
async fn is_node(answer: Answer) -> Option<bool> {
    let is_refusal = answer.status.is_server_error() || matches!(answer.status.as_u16(), 403 | 407);
    let may_be_of_parent = is_refusal && matches!(answer.via, Hop::Parent(_));
    let page = small(answer).await.ok()?;
    let is_node = page.body.starts_with(b"ok\n") || page.body.starts_with(b"degraded\n");
    (is_node || !may_be_of_parent).then_some(is_node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn only_port_80_is_redirected() {
        let url = |uri: &'static str, hosts: &[&'static str]| {
            let fields = hosts.iter().map(|host| (HOST, HeaderValue::from_static(host))).collect();
            url_at_host(&Uri::from_static(uri), &fields).map(|url| url.to_string())
        };
        assert_eq!(url("/a?b", &["example.org"]).as_deref(), Some("http://example.org/a?b"));
        assert_eq!(url("/", &["192.0.2.1:80"]).as_deref(), Some("http://192.0.2.1/"));
        assert_eq!(url("/", &["[2001:db8::1]"]).as_deref(), Some("http://[2001:db8::1]/"));
        for (uri, hosts) in [
            ("/a", &["lab1:3142"][..]),
            ("/a", &["[2001:db8::1]:3142"]),
            ("/a", &["a", "b"]),
            ("/a", &["a, b"]),
            ("/a", &[]),
            ("*", &["example.org"]),
            ("/HTTPS///example.org/a", &["lab1"]),
            ("http://example.org/a", &["example.org"]),
            ("example.org:443", &["example.org"]),
        ] {
            assert_eq!(url(uri, hosts), None, "{uri} {hosts:?}");
        }
    }
}
