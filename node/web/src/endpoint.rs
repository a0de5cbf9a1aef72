//! The node's own endpoints under `/-/`, with the rules for who can use each. The URLs of repository content, such as
//! `/-/list/`, are missing here, because `proxy::target` parses them.

use bytes::Bytes;
use http::{Method, Response, StatusCode};

use super::queries::form_parameter;
use super::response::{method_not_allowed, text_response};
use super::web_ui::AutoUpdatingPage;

macro_rules! endpoints {
    ($($name:ident $path:literal, $methods:expr, $callers:ident, $hosts:ident;)*) => {
        /// A page or an API endpoint of the node itself.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Endpoint {
            $(#[doc = concat!("`", $path, "`")] $name,)*
        }

        impl Endpoint {
            const ALL: &[Self] = &[$(Self::$name,)*];

            const fn rule(self) -> AccessRule {
                use Methods::{Offered, Unlisted};
                match self {
                    $(Self::$name => AccessRule {
                        path: $path, methods: $methods, callers: Callers::$callers, hosts: HostNames::$hosts,
                    },)*
                }
            }
        }
    };
}

// A path that ends with `*` also matches everything under it. `LivePage` stands for each `AutoUpdatingPage`.
endpoints! {
    // name         path                  methods                             callers   host names
    LivePage        "/-/",                Offered("GET, HEAD"),               Anyone,   Own;
    FilesPage       "/-/files",           Offered("GET, HEAD"),               Anyone,   Own;
    ClientsPage     "/-/machines",        Offered("GET, HEAD"),               Anyone,   Own;
    WhyPage         "/-/why",             Offered("GET, HEAD"),               Anyone,   Own;
    SetupPage       "/-/clients",         Offered("GET, HEAD"),               Anyone,   Any;
    Events          "/-/api/events",      Offered("GET"),                     Network,  Own;
    Assets          "/-/assets/*",        Unlisted("GET, HEAD"),              Network,  Any;

    Status          "/-/api/status",      Offered("GET, HEAD"),               Anyone,   Own;
    HealthReport    "/-/api/health",      Offered("GET, HEAD"),               Anyone,   Own;
    History         "/-/api/history",     Offered("GET, HEAD"),               Anyone,   Own;
    FileList        "/-/api/list",        Offered("GET, HEAD"),               Anyone,   Own;
    ClientActivity  "/-/api/client",      Offered("GET, HEAD"),               Anyone,   Own;
    StoreIds        "/-/api/store-ids",   Offered("GET, HEAD"),               Anyone,   Own;
    HealthCheck     "/-/health",          Offered("GET, HEAD"),               Anyone,   Any;
    Metrics         "/-/metrics",         Offered("GET, HEAD"),               Anyone,   Any;

    SetupScript     "/-/setup",           Unlisted("GET, HEAD"),              Network,  Any;
    BareSetupScript "/-/setup.sh",        Unlisted("GET, HEAD"),              Network,  Any;
    Binaries        "/-/program/*",       Unlisted("GET, HEAD"),              Network,  Any;
    SignedNodeList  "/-/nodes",           Offered("GET, HEAD"),               Network,  Any;
    Machine         "/-/machine",         Unlisted("GET"),                    Network,  Any;
    SetupReport     "/-/setup-report",    Unlisted("GET"),                    Network,  Any;
    ProxyPac        "/-/proxy.pac",       Offered("GET, HEAD"),               Network,  Any;
    Mirrorlist      "/-/mirrorlist/*",    Offered("GET, HEAD"),               Network,  Any;
    Metalink        "/-/metalink/*",      Offered("GET, HEAD"),               Network,  Any;
    AptMirrors      "/-/mirrors/*",       Offered("GET, HEAD"),               Network,  Any;
    Freshness       "/-/freshness/*",     Offered("GET, HEAD"),               Network,  Any;
    LiveUrlCheck    "/-/live/",           Offered("GET, HEAD"),               Network,  Any;
    RunReport       "/-/run/*",           Offered("GET, HEAD"),               Network,  Any;
    Resolves        "/-/resolves/*",      Offered("GET, HEAD"),               Network,  Any;
    Tunnels         "/-/tunnels/*",       Offered("GET, HEAD"),               Network,  Any;

    Lookup          "/-/api/lookup",      Unlisted("GET, HEAD"),              Local,    Own;
    Why             "/-/api/why",         Unlisted("GET, HEAD"),              Local,    Own;

    BinaryInfo      "/-/api/program",     Unlisted("GET, HEAD"),              Operator, Own;
    CheckUplink     "/-/api/check-uplink", Unlisted("POST"),                  Operator, Own;
    RemoveNode      "/-/api/remove-node", Unlisted("POST"),                   Operator, Own;
    RemoveClient    "/-/api/remove-client", Unlisted("POST"),                 Operator, Own;
    Purge           "/-/api/purge",       Unlisted("POST"),                   Operator, Own;
    Offline         "/-/api/offline",     Unlisted("POST"),                   Operator, Own;
    Verify          "/-/api/verify",      Unlisted("GET, HEAD, POST"),        Operator, Own;
    Prefetch        "/-/api/prefetch",    Unlisted("GET, HEAD, POST"),        Operator, Own;
    Prepare         "/-/api/prepare",     Unlisted("POST"),                   Operator, Own;
    Import          "/-/api/import",      Unlisted("GET, HEAD, POST"),        Operator, Own;
    Drain           "/-/api/drain",       Unlisted("GET, HEAD, POST, DELETE"), Operator, Own;
}

/// The query that reduces [`Endpoint::Status`] to the members of the site.
pub const MEMBERS_QUERY: &str = "members";

struct AccessRule {
    path: &'static str,
    methods: Methods,
    callers: Callers,
    hosts: HostNames,
}

/// The methods that an endpoint allows, written as in an `Allow` header.
enum Methods {
    /// Any other method gets a 405 response that lists these methods.
    Offered(&'static str),
    /// Any other method gets a 404 response.
    Unlisted(&'static str),
}

/// The callers that can use an endpoint. All other callers get a 404 response.
enum Callers {
    /// Permitted clients on the network, and the users of both Unix sockets.
    Anyone,
    /// Permitted clients on the network.
    Network,
    /// The users of both Unix sockets.
    Local,
    /// The users of the control socket.
    Operator,
}

/// The values of the `Host` header for which a network client is served.
#[derive(PartialEq, Eq)]
enum HostNames {
    /// Only an IP address or one of the node's names. This protects details of the site against DNS rebinding.
    Own,
    /// Any name, because clients, load balancers and Prometheus often reach a node under an alias.
    Any,
}

/// The way in which a request has reached the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// A permitted client on the network.
    Network,
    /// Any user of this machine, on the public Unix socket.
    LocalUser,
    /// Root or the node's user, on the control socket.
    Operator,
}

/// The reason why a request for one of the node's own paths is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    NotFound,
    /// The endpoint supports only these methods.
    MethodNotAllowed(&'static str),
}

/// A request target that names an endpoint.
#[derive(Debug, Clone, Copy)]
pub struct EndpointTarget<'a> {
    pub endpoint: Endpoint,
    /// The whole path, without the query string.
    pub path: &'a str,
    /// The query string without its `?`.
    pub query: Option<&'a str>,
}

impl Endpoint {
    /// Returns the endpoint's URL path. For an endpoint that serves a directory, the path ends with a slash.
    pub fn path(self) -> &'static str {
        self.rule().path.trim_end_matches('*')
    }

    /// Returns the endpoint's URL path, followed by `query`, which must already be percent-encoded.
    pub fn with_query(self, query: &str) -> String {
        format!("{}?{query}", self.path())
    }

    /// Returns whether the endpoint is also served if the `Host` header does not name this node.
    pub fn is_served_under_any_host_name(self) -> bool {
        self.rule().hosts == HostNames::Any
    }

    fn matches(self, path: &str) -> bool {
        match self.rule().path.strip_suffix('*') {
            Some(dir) => path.starts_with(dir),
            None if self == Self::LivePage => AutoUpdatingPage::at_path(path).is_some(),
            None => path == self.path(),
        }
    }
}

impl<'a> EndpointTarget<'a> {
    /// Parses a path with an optional query string. Returns `None` if the node has no such endpoint.
    pub fn parse(target: &'a str) -> Option<Self> {
        let (path, query) = target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
        let endpoint = Endpoint::ALL.iter().copied().find(|endpoint| endpoint.matches(path))?;
        Some(Self { endpoint, path, query })
    }

    /// Returns this target if `caller` may request it with `method`.
    pub fn authorise(self, method: &Method, caller: Caller) -> Result<Self, Refusal> {
        let AccessRule { methods, callers, .. } = self.endpoint.rule();
        let is_permitted = match callers {
            Callers::Anyone => true,
            Callers::Network => caller == Caller::Network,
            Callers::Local => caller != Caller::Network,
            Callers::Operator => caller == Caller::Operator,
        };
        if !is_permitted {
            return Err(Refusal::NotFound);
        }
        let (allowed, refusal) = match methods {
            Methods::Offered(allowed) => (allowed, Refusal::MethodNotAllowed(allowed)),
            Methods::Unlisted(allowed) => (allowed, Refusal::NotFound),
        };
        if allowed.split(", ").any(|name| name == method.as_str()) { Ok(self) } else { Err(refusal) }
    }

    /// Returns whether the target reveals what the site does, so that its response depends on the viewer.
    pub fn is_for_monitoring(&self) -> bool {
        use Endpoint::*;
        match self.endpoint {
            Status => self.query != Some(MEMBERS_QUERY),
            Assets | StoreIds | HealthCheck | SetupScript | BareSetupScript | Binaries | SignedNodeList | Machine
            | SetupReport | ProxyPac | Mirrorlist | Metalink | AptMirrors | Freshness | LiveUrlCheck | RunReport
            | Resolves | Tunnels => false,
            _ => true,
        }
    }

    /// Returns whether visitors get a response with totals. All other monitoring targets are only for administrators.
    pub(crate) fn has_visitor_view(&self) -> bool {
        use Endpoint::*;
        match self.endpoint {
            LivePage => AutoUpdatingPage::at_path(self.path).is_some_and(AutoUpdatingPage::has_public_sections),
            Status => form_parameter(self.query.unwrap_or_default(), "clients").is_none(),
            SetupPage | Events | HealthReport | History | Metrics => true,
            _ => false,
        }
    }

    /// Returns the part of the path that follows the directory of an endpoint such as `/-/assets/`.
    pub fn subpath(&self) -> &'a str {
        self.path.strip_prefix(self.endpoint.path()).unwrap_or_default()
    }
}

impl Refusal {
    pub fn into_response(self) -> Response<Bytes> {
        match self {
            Self::NotFound => {
                text_response(StatusCode::NOT_FOUND, "text/plain", "Page not found. The web UI is at /-/\n")
            }
            Self::MethodNotAllowed(methods) => {
                method_not_allowed(methods, format!("This page supports only {}.\n", methods.replace(", ", " and ")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row has paths, whether they are served under any host name, and the results for a network client, a local
    /// user and the operator. A result has one character each for GET, HEAD, POST and DELETE: `+` if the request is
    /// served, `4` for status 404, and `5` for status 405.
    const RELEASED_RULES: [(&str, bool, [&str; 3]); 12] = [
        ("/ /- /-/ /-/activity /-/machines /-/site /-/savings /-/repositories", false, ["++55"; 3]),
        (
            "/-/files /-/why?name=a /-/api/status /-/api/health /-/api/history /-/api/list /-/api/store-ids",
            false,
            ["++55"; 3],
        ),
        ("/-/clients /-/health?x /-/metrics", true, ["++55"; 3]),
        ("/-/api/events", false, ["+555", "4444", "4444"]),
        ("/-/assets/page.css /-/setup /-/setup.sh?x /-/program/install", true, ["++44", "4444", "4444"]),
        ("/-/nodes /-/proxy.pac /-/mirrorlist/a /-/metalink/a /-/mirrors/a.txt", true, ["++55", "4444", "4444"]),
        ("/-/api/lookup?a /-/api/why?a", false, ["4444", "++44", "++44"]),
        ("/-/api/program", false, ["4444", "4444", "++44"]),
        ("/-/api/remove-node?self /-/api/purge?a", false, ["4444", "4444", "44+4"]),
        ("/-/api/verify /-/api/prefetch /-/api/import", false, ["4444", "4444", "+++4"]),
        ("/-/api/drain", false, ["4444", "4444", "++++"]),
        ("/-/healthy /-/assets /-/setup/x /-/programs /-/api /-/api/drain/ /mirrorlist/a", false, ["4444"; 3]),
    ];

    #[test]
    fn each_path_method_and_caller_gets_the_released_status() {
        for (paths, is_for_any_host, expected) in RELEASED_RULES {
            for path in paths.split(' ') {
                let target = EndpointTarget::parse(path);
                let results = [Caller::Network, Caller::LocalUser, Caller::Operator].map(|caller| {
                    let result = |method| match target.map(|target| target.authorise(&method, caller)) {
                        Some(Ok(_)) => '+',
                        Some(Err(Refusal::MethodNotAllowed(_))) => '5',
                        Some(Err(Refusal::NotFound)) | None => '4',
                    };
                    String::from_iter([Method::GET, Method::HEAD, Method::POST, Method::DELETE].map(result))
                });
                assert_eq!(results, expected, "{path}");
                assert_eq!(
                    target.is_some_and(|it| it.endpoint.is_served_under_any_host_name()),
                    is_for_any_host,
                    "{path}"
                );
            }
        }
    }

    #[test]
    fn path_of_each_endpoint_is_parsed_as_that_endpoint() {
        for endpoint in Endpoint::ALL {
            assert_eq!(EndpointTarget::parse(&endpoint.with_query("a")).map(|it| it.endpoint), Some(*endpoint));
        }
        assert_eq!(Endpoint::SignedNodeList.path(), imirror_common::node_list::NODE_LIST_PATH);
        assert_eq!(Endpoint::Machine.path(), imirror_common::node_list::MACHINE_PATH);
    }
}
