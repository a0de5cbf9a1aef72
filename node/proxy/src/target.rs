//! Parses request targets in all the forms that clients use.

use std::net::{IpAddr, SocketAddr};

use http::header::{HOST, VIA};
use http::uri::Uri;
use http::{HeaderMap, HeaderValue, Method};
use imirror_base::fault::Fault;
use imirror_common::by_digest::{self, DigestRequest};
use imirror_common::privacy::redact_login;
use imirror_content::{Algorithm, Digest, Url};

use super::hook_target::HookTarget;

/// The resource that a request addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ParsedTarget {
    /// An upstream URL.
    Resource(Url),
    /// `GET /NAME/path` for a configured repository. `rest` starts with a slash.
    Repo { name: String, rest: String },
    /// A path and query that starts with neither a repository name nor a qualified host name. It may be a file outside
    /// a repository, such as `/NAME/../pool/a.rpm` after the client has normalised it. Otherwise it starts with an
    /// unqualified host name; see [`url_for_unqualified_host`].
    AboveRepo(String),
    /// A path and query under `/v2/`. It addresses the container registry mirror, unless it turns out to be a package
    /// outside its repository's directory, such as `/NAME/../v2/a.rpm` after normalisation.
    Registry(String),
    /// `GET /-/list/SCHEME/HOST/PATH/-/rest?QUERY` for the repository whose mirror list is at
    /// `SCHEME://HOST/PATH?QUERY`. `rest` starts with a slash, and is just `/` in a request for the mirror list itself.
    MirrorList { list: Url, rest: String },
    /// One of the URLs in `hook_target.rs`, such as `GET /-/live/…`.
    Hook(HookTarget),
    /// `GET /by-digest/ALGORITHM:HEX/HOST/PATH`, with the URL under which that file is cached.
    ByDigest(Url),
    /// `CONNECT host:port`.
    Tunnel { host: String, port: u16 },
    /// One of the node's own endpoints, with its path and query. `is_own_host` is false if the `Host` header names
    /// neither an IP address nor this node, which may be an attempt at DNS rebinding.
    Own { path: String, is_own_host: bool },
    /// `OPTIONS *`: the node itself.
    Server,
}

/// Parses the request line and `Host`. `is_repo` recognises the names of configured repositories, and `is_own_name`
/// recognises this node's host names. `local` is the address on which the request arrived.
pub fn parse_target(
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
    is_repo: impl Fn(&str) -> bool,
    is_own_name: impl Fn(&str) -> bool,
    local: Option<SocketAddr>,
) -> Result<ParsedTarget, Fault> {
    let mut hosts = headers.get_all(HOST).iter();
    let host = hosts.next();
    if hosts.next().is_some() {
        return Err(Fault::bad_request("more than one Host header"));
    }
    let host = host.map(HeaderValue::to_str).transpose();
    let host = host.map_err(|_| Fault::bad_request("the Host header is malformed"))?;
    reject_malformed_method(method)?;
    if method == Method::CONNECT {
        return parse_connect_target(uri);
    }
    if uri.scheme().is_some() || uri.authority().is_some() {
        return parse_absolute_form(uri);
    }
    let path = uri.path_and_query().map_or("", |p| p.as_str());
    if path == "*" {
        return match *method {
            Method::OPTIONS => Ok(ParsedTarget::Server),
            _ => Err(Fault::bad_request("the request target `*` is allowed only with OPTIONS")),
        };
    }
    let Some(rest) = path.strip_prefix('/') else { return Err(Fault::bad_request("the request target is malformed")) };
    // apt-cacher-ng accepts `//HOST/PATH`, which results from joining its URL and a path that both have a slash.
    let (name, after_name) = split_first_segment(rest.trim_start_matches('/'));
    let names_upstream = name.contains('.') || name == "HTTPS" || is_repo(name);
    let (first, tail) =
        if names_upstream && !headers.contains_key(VIA) { (name, after_name) } else { split_first_segment(rest) };
    if (first.is_empty() || first == "-")
        && let Some(target) = parse_mirror_list_path(path)
    {
        return target;
    }
    if let Some(target) = HookTarget::parse(path) {
        return target.map(ParsedTarget::Hook);
    }
    let is_root = first.is_empty() && !rest.starts_with('/');
    if is_root || first == "-" {
        let is_own_host = host.is_none_or(|host| is_ip_or_own_hostname(host, &is_own_name));
        return Ok(ParsedTarget::Own { path: path.to_owned(), is_own_host });
    }
    if host.is_some_and(|host| Url::from_parts(false, host, "/").is_err()) {
        return Err(Fault::bad_request("the Host header is malformed"));
    }
    if first == "HTTPS" {
        return parse_https_prefixed_path(tail);
    }
    if first == by_digest::REQUEST_PATH_SEGMENT {
        match DigestRequest::parse(tail) {
            Ok(request) => return Ok(ParsedTarget::ByDigest(request.cache_url()?)),
            // A configured repository may be called `by-digest` too. Its paths do not parse as a digest request,
            // because none of its directories is named like a digest.
            Err(_) if is_repo(first) => {}
            Err(error) => return Err(Fault::bad_request(error.to_string())),
        }
    }
    if is_repo(first) {
        let slash = if tail.starts_with('/') { "" } else { "/" };
        return Ok(ParsedTarget::Repo { name: first.to_owned(), rest: format!("{slash}{tail}") });
    }
    // In `/http://USER:PASSWORD@HOST`, the scheme would pass for a host, and the login would be logged as its path.
    if first.ends_with(':') && tail.starts_with("//") {
        return Err(unknown_path_error(path));
    }
    if first.contains(['.', ':']) {
        return upstream_url_target(false, first, tail);
    }
    // Another proxy is treating this node as the origin server. Squid does this on parent connections that were opened
    // before it reloaded its configuration.
    if let Some(host) = host.filter(|host| headers.contains_key(VIA) && !is_this_node(host, &is_own_name, local)) {
        return upstream_url_target(false, host, path);
    }
    match first {
        "" => Err(unknown_path_error(path)),
        "v2" => Ok(ParsedTarget::Registry(path.to_owned())),
        _ => Ok(ParsedTarget::AboveRepo(path.to_owned())),
    }
}

fn split_first_segment(path: &str) -> (&str, &str) {
    path.find(['/', '?']).map_or((path, ""), |at| path.split_at(at))
}

/// Parses `/HOST/PATH` for an unqualified host name, which the DNS search domain completes.
pub fn url_for_unqualified_host(path: &str) -> Option<Url> {
    let (host, rest) = path.strip_prefix('/')?.split_once('/')?;
    Url::from_parts(false, host, &format!("/{rest}")).ok()
}

/// Returns the error for a path that matches no repository or host.
pub fn unknown_path_error(path: &str) -> Fault {
    let path = redact_login(path);
    let first = path.trim_start_matches('/').split(['/', '?']).next().unwrap_or_default();
    Fault::bad_request(format!(
        "/{first} is neither a configured repository nor a host name. Request /HOST/PATH or \
         /HTTPS///HOST/PATH, or configure [repos.NAME]"
    ))
}

/// Rejects overlong methods and standard methods in the wrong case. Methods are case-sensitive (RFC 9110, section 9.1),
/// so a server that treats `get` as GET would disagree with the cache. No registered method is longer than 17 letters.
fn reject_malformed_method(method: &Method) -> Result<(), Fault> {
    const KNOWN_METHODS: [&str; 9] = ["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "TRACE", "PATCH", "CONNECT"];
    let name = method.as_str();
    let has_wrong_case = KNOWN_METHODS.iter().any(|known| name != *known && name.eq_ignore_ascii_case(known));
    if has_wrong_case || name.len() > 32 { Err(Fault::bad_request("unknown request method")) } else { Ok(()) }
}

fn parse_absolute_form(uri: &Uri) -> Result<ParsedTarget, Fault> {
    let (Some(scheme), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err(Fault::bad_request("a request target with only a host and port is allowed only with CONNECT"));
    };
    let tail = uri.path_and_query().map_or("", |p| p.as_str());
    // Accept `http://HTTPS///host/path`, with which a client requests `https://host/path` over plain HTTP.
    if authority.as_str().eq_ignore_ascii_case("HTTPS") && tail.starts_with("//") {
        return parse_https_prefixed_path(tail);
    }
    let https = match scheme {
        "http" => false,
        "https" => true,
        _ => return Err(Fault::bad_request("the scheme is neither http nor https, so the URL is not supported")),
    };
    upstream_url_target(https, authority.as_str(), tail)
}

/// Parses the `///host/path` that follows `HTTPS` in a target such as `/HTTPS///host/path`, with which a client
/// requests an HTTPS URL over plain HTTP.
fn parse_https_prefixed_path(tail: &str) -> Result<ParsedTarget, Fault> {
    Ok(ParsedTarget::Resource(Url::from_https_request_path(tail)?))
}

/// The parameter in which a hook states the newest version in the metalink that its client has just downloaded.
const REPOMD_PARAMETER: &str = "imirror-repomd=";

/// The parameter in which a hook states the `HOST[:PORT]` of the first mirror in that metalink.
const MIRROR_PARAMETER: &str = "imirror-mirror=";

/// The parameter that marks a further entry for the same node, through which dnf only opens more connections.
const SPARE_PARAMETER: &str = "imirror-spare";

/// Returns whether a `/-/list/` URL with this query is a further entry for the same node in dnf's metalink.
pub fn is_spare_entry(query: &str) -> bool {
    query.split('&').any(|part| part == SPARE_PARAMETER)
}

/// Returns the client's first mirror that the query of a `/-/list/` URL states.
pub fn stated_first_mirror(query: &str) -> Option<&str> {
    query.split('&').find_map(|part| part.strip_prefix(MIRROR_PARAMETER))
}

/// Returns the SHA-256 of `repomd.xml` that the query of a `/-/list/` URL states.
pub fn stated_repomd_digest(query: &str) -> Option<Digest> {
    Digest::from_hex(Algorithm::Sha256, query.split('&').find_map(|part| part.strip_prefix(REPOMD_PARAMETER))?)
}

/// Returns whether the query of a `/-/list/` URL refuses an old copy, without stating a version.
pub fn requires_current_repomd(query: &str) -> bool {
    query.split('&').any(|part| part.strip_prefix(REPOMD_PARAMETER) == Some("current"))
}

/// Parses a target under `/-/list/`, which stands for a mirror list. dnf and zypper insert the file's path before the
/// query, so the query belongs to the mirror list.
fn parse_mirror_list_path(target: &str) -> Option<Result<ParsedTarget, Fault>> {
    let (path, query) = target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
    // Clients that join a base URL and a path may have two slashes between them.
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let ["-", "list", list_path @ ..] = &segments[..] else { return None };
    let malformed = || {
        Fault::bad_request(
            "expected /-/list/https/HOST/PATH-OF-THE-LIST/-/FILE, or the same path with http instead of https",
        )
    };
    // Split at the last `-` segment, because the mirror list's own path may contain one too.
    let parts =
        list_path.iter().rposition(|segment| *segment == "-").map(|at| (&list_path[..at], &list_path[at + 1..]));
    let Some((["http" | "https", host, list @ ..], rest)) = parts else { return Some(Err(malformed())) };
    let is_for_upstream = |part: &&str| {
        !["countme=", REPOMD_PARAMETER, MIRROR_PARAMETER, SPARE_PARAMETER].iter().any(|own| part.starts_with(own))
    };
    let query = query.map(|query| query.split('&').filter(is_for_upstream).collect::<Vec<_>>().join("&"));
    let query = query.filter(|query| !query.is_empty()).map(|query| format!("?{query}")).unwrap_or_default();
    let list = Url::from_parts(list_path[0] == "https", host, &format!("/{}{query}", list.join("/")));
    let slash = if path.ends_with('/') && !rest.is_empty() { "/" } else { "" };
    Some(
        list.map(|list| ParsedTarget::MirrorList { list, rest: format!("/{}{slash}", rest.join("/")) })
            .map_err(Fault::from),
    )
}

fn upstream_url_target(https: bool, authority: &str, tail: &str) -> Result<ParsedTarget, Fault> {
    Url::from_parts(https, authority, tail).map(ParsedTarget::Resource).map_err(Fault::from)
}

fn parse_connect_target(uri: &Uri) -> Result<ParsedTarget, Fault> {
    let authority =
        uri.authority().ok_or_else(|| Fault::bad_request("CONNECT requires a target of the form HOST:PORT"))?;
    let port = authority
        .port_u16()
        .filter(|port| *port != 0)
        .ok_or_else(|| Fault::bad_request("CONNECT requires a port, as in example.org:443"))?;
    let url = Url::from_parts(false, authority.as_str(), "/").map_err(|e| Fault::bad_request(e.to_string()))?;
    Ok(ParsedTarget::Tunnel { host: url.host().to_owned(), port })
}

fn is_ip_or_own_hostname(host: &str, is_own_name: impl Fn(&str) -> bool) -> bool {
    match Url::from_parts(false, host, "/") {
        Ok(url) => url.host().parse::<IpAddr>().is_ok() || is_own_name(url.host()),
        Err(_) => false,
    }
}

/// Returns whether this host and port refer to this node.
fn is_this_node(host: &str, is_own_name: impl Fn(&str) -> bool, local: Option<SocketAddr>) -> bool {
    let Ok(url) = Url::from_parts(false, host, "/") else { return true };
    match url.host().parse::<IpAddr>() {
        Ok(ip) => local.is_none_or(|local| local.ip().to_canonical() == ip && local.port() == url.port()),
        Err(_) => is_own_name(url.host()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(method: &str, uri: &str, hosts: &[&'static str]) -> Result<ParsedTarget, String> {
        let mut headers = HeaderMap::new();
        for host in hosts {
            headers.append(HOST, HeaderValue::from_static(host));
        }
        let method: Method = method.parse().unwrap();
        let uri: Uri = uri.parse().map_err(|e| format!("uri: {e}"))?;
        let local = "192.0.2.1:3142".parse().ok();
        parse_target(&method, &uri, &headers, |n| n == "fedora", |n| n == "lab1" || n == "localhost", local)
            .map_err(|f| f.to_string())
    }

    #[test]
    fn bare_path_from_another_proxy_is_resolved_with_host_header() {
        let by_proxy = |host: &'static str, path: &'static str| {
            let headers = [(HOST, HeaderValue::from_static(host)), (VIA, HeaderValue::from_static("1.1 squid"))];
            let headers = headers.into_iter().collect();
            let local = "192.0.2.1:3142".parse().ok();
            parse_target(&Method::GET, &Uri::from_static(path), &headers, |n| n == "fedora", |n| n == "lab1", local)
                .ok()
        };
        let resource = |url: &str| Some(ParsedTarget::Resource(Url::parse(url).unwrap()));
        assert_eq!(by_proxy("example.org", "/pool/a.deb?x"), resource("http://example.org/pool/a.deb?x"));
        assert_eq!(by_proxy("192.0.2.1:80", "/pool/a.deb"), resource("http://192.0.2.1/pool/a.deb"));
        assert_eq!(by_proxy("192.0.2.9:3142", "/pool/a.deb"), resource("http://192.0.2.9:3142/pool/a.deb"));
        for own in ["lab1:3142", "192.0.2.1:3142"] {
            assert_eq!(by_proxy(own, "/pool/a.deb"), Some(ParsedTarget::AboveRepo("/pool/a.deb".into())), "{own}");
        }
        assert_eq!(by_proxy("example.org", "//a.b/c.deb"), resource("http://example.org//a.b/c.deb"));
        // A path that starts with a host or repository name takes precedence over `Host`.
        assert_eq!(by_proxy("example.org", "/example.net/a.deb"), resource("http://example.net/a.deb"));
        assert!(matches!(by_proxy("example.org", "/fedora/a"), Some(ParsedTarget::Repo { .. })));
    }

    #[test]
    fn unqualified_host_in_path_is_parsed_as_url() {
        let url = |path| url_for_unqualified_host(path).map(|url| url.to_string());
        assert_eq!(url("/repo/debian/a?b").as_deref(), Some("http://repo/debian/a?b"));
        assert_eq!(url("/repo//a").as_deref(), Some("http://repo//a"));
        assert!([url("/repo"), url("/repo?a"), url("/")].iter().all(Option::is_none));
    }

    #[test]
    fn every_supported_target_form_is_parsed() {
        let resource = |url: &str| Ok(ParsedTarget::Resource(Url::parse(url).unwrap()));
        let own = |path: &str| Ok(ParsedTarget::Own { path: path.to_owned(), is_own_host: true });
        let list = |url: &str, rest: &str| {
            Ok(ParsedTarget::MirrorList { list: Url::parse(url).unwrap(), rest: rest.to_owned() })
        };
        for (method, uri, host, target) in [
            ("GET", "http://Example.org/a?b", "evil.example.org", resource("http://example.org/a?b")),
            ("GET", "http://example.org", "example.org", resource("http://example.org/")),
            ("GET", "https://example.org/a", "x", resource("https://example.org/a")),
            ("GET", "/example.org/a", "lab1:3142", resource("http://example.org/a")),
            ("GET", "//example.org/a", "lab1:3142", resource("http://example.org/a")),
            ("GET", "//HTTPS///example.org/a", "lab1:3142", resource("https://example.org/a")),
            ("GET", "http://https///example.org/a", "https", resource("https://example.org/a")),
            ("GET", "//fedora/a", "lab1", Ok(ParsedTarget::Repo { name: "fedora".into(), rest: "/a".into() })),
            ("GET", "/127.0.0.1:18080/debian/x", "lab1:3142", resource("http://127.0.0.1:18080/debian/x")),
            ("GET", "/HTTPS///example.org/a?b", "lab1:3142", resource("https://example.org/a?b")),
            ("GET", "/HTTPS///example.org%3A81/a%3Ab", "lab1:3142", resource("https://example.org:81/a%3Ab")),
            ("GET", "/fedora/a/b", "lab1", Ok(ParsedTarget::Repo { name: "fedora".into(), rest: "/a/b".into() })),
            ("GET", "/fedora", "lab1", Ok(ParsedTarget::Repo { name: "fedora".into(), rest: "/".into() })),
            ("GET", "/nothing/here?x", "lab1", Ok(ParsedTarget::AboveRepo("/nothing/here?x".into()))),
            ("GET", "/v2/", "lab1", Ok(ParsedTarget::Registry("/v2/".into()))),
            ("GET", "/v2/a/tags/list?ns=b", "lab1", Ok(ParsedTarget::Registry("/v2/a/tags/list?ns=b".into()))),
            ("GET", "/fedora?x", "lab1", Ok(ParsedTarget::Repo { name: "fedora".into(), rest: "/?x".into() })),
            (
                "GET",
                "/-/list/https/example.org/metalink/-/?repo=lab&arch=x",
                "any",
                list("https://example.org/metalink?repo=lab&arch=x", "/"),
            ),
            (
                "GET",
                "/-/list/https/example.org/metalink/-?repo=lab&countme=1",
                "any",
                list("https://example.org/metalink?repo=lab", "/"),
            ),
            (
                "GET",
                "//-/list//http/127.0.0.1:81/a//b/-//repodata//repomd.xml",
                "any",
                list("http://127.0.0.1:81/a/b", "/repodata/repomd.xml"),
            ),
            (
                "GET",
                "/-/list/https/example.org/x/-/raw/list/-/a/b/?q",
                "any",
                list("https://example.org/x/-/raw/list?q", "/a/b/"),
            ),
            ("GET", "/-/list/https/example.org/-/a.rpm", "any", list("https://example.org/", "/a.rpm")),
            ("GET", "/", "10.0.0.1:3142", own("/")),
            ("GET", "/-/api/status", "lab1", own("/-/api/status")),
            (
                "CONNECT",
                "example.org:443",
                "example.org",
                Ok(ParsedTarget::Tunnel { host: "example.org".into(), port: 443 }),
            ),
            ("OPTIONS", "*", "lab1", Ok(ParsedTarget::Server)),
        ] {
            assert_eq!(parse(method, uri, &[host]), target, "{method} {uri}");
        }
    }

    #[test]
    fn own_path_under_an_unknown_host_name_is_marked() {
        let expected = ParsedTarget::Own { path: "/-/metrics?x".into(), is_own_host: false };
        assert_eq!(parse("GET", "/-/metrics?x", &["lab1.example.org:3142"]), Ok(expected));
    }

    #[test]
    fn malformed_targets_are_rejected() {
        for (method, uri, hosts) in [
            ("GET", "http://example.org/a", &["a", "b"][..]),
            ("GET", "http://example.org/a", &["a", "a"]),
            ("GET", "http://user:secret@example.org/", &["a"]),
            ("GET", "ftp://example.org/", &["a"]),
            ("GET", "http://example.org:0/", &["a"]),
            ("GET", "example.org:80", &["a"]),
            ("GET", "*", &["a"]),
            ("GET", "/example.org/a", &["a, b"]),
            ("get", "http://example.org/", &["a"]),
            ("GETGETGETGETGETGETGETGETGETGETGET", "http://example.org/", &["a"]),
            ("GET", "/HTTPS///", &["lab1"]),
            ("GET", "//", &["lab1"]),
            ("GET", "/-/list/", &["lab1"]),
            ("GET", "/-/list/https/example.org/metalink", &["lab1"]),
            ("GET", "/-/list/https/-/a", &["lab1"]),
            ("GET", "/-/list/ftp/example.org/metalink/-/a", &["lab1"]),
            ("GET", "/-/list/http/user:x@example.org/metalink/-/a", &["lab1"]),
            ("CONNECT", "example.org:0", &["a"]),
            ("CONNECT", "user@example.org:443", &["a"]),
        ] {
            assert!(parse(method, uri, hosts).is_err(), "{method} {uri} {hosts:?}");
        }
    }
}
