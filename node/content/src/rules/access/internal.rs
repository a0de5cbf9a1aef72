//! Decides which upstream requests can reach an internal address, which is a private one or one of the node's own. A
//! client may have no route to such an address, so the node fetches only repository files from it.
//!
//! Each request is judged by its own URL, because any client can run a server that redirects to an internal page.
//! `upstream/src/routes/withholding.rs` then judges the content of the response.

use std::net::IpAddr;

use http::Method;
use imirror_base::config::ClientNetwork;
use percent_encoding::percent_decode_str;

use super::{AccessRules, Admitted, Route, is_private_address, normalise};
use crate::family::{
    ContentClass, Family, RegistryPath, classify_url, is_python_project_page, matches_wildcard_pattern,
};
use crate::rules::build_files::may_leave_its_directory;
use crate::{Url, is_same_origin};

/// Patterns for the names of repository files that no family recognises, in lower case and separated by spaces. A name
/// that also suits a backup or a private key must be an `AmbiguousFile` in `family/magic.rs`.
const NAME_PATTERNS: &str = "*rpm-gpg-key* gpg-key* *.asc *.gpg *.pgp *.pub *.key gpg gpgkey pubkey gpg_key_content \
                             *.repo *.sources repoindex.xml metalink metalink.xml mirrorlist mirrorlist.* mirror.list \
                             mirrors.txt mirrors.lst meta-release* *_changelog contents-*.gz \
                             summary.idx summary.idx.sig summary.sig *.commitmeta *.flatpakref *.flatpakrepo \
                             *.conda *repodata.json* *.snap";

/// The same for whole paths.
const PATH_PATTERNS: &str = "/v2/ /-/health */repo/config */repo/summary */repo/refs/heads/* */summaries/*.gz \
                             */delta-indexes/*.index */deltas/*/superblock */@v/*.zip */@v/*.mod */@v/*.info \
                             */linux-*/*-*.tar.bz2 */noarch/*-*.tar.bz2 */packages/*-*.tar.gz */simple/*/*-*.tar.gz \
                             */+f/*-*.tar.gz */@v/list */dist-upgrader-all/* */api/gpg/key/public";

/// The same for paths that lead to a script. `.pl` and `.py` are missing, because mirrors name directories after hosts.
const SCRIPT_PATTERNS: &str = "*/cgi-bin/* *.cgi/* *.fcgi/* *.php/* *.asp/* *.aspx/* *.ashx/* *.jsp/*";

/// The query parameters of mirror lists and registries. With any other, a web application could select a page.
const QUERY_PARAMETERS: &str = "repo arch release infra content protocol country countme cookies ns n last";

/// Some storage servers name a file by its SHA-1.
const DIGEST_DIGITS_MIN: usize = 40;

/// The internal addresses that one upstream request can reach without an entry in `[upstream] allow`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InternalReach {
    Everywhere,
    /// Only the server that has redirected the request. Its name does not count, because it could now resolve differently.
    OnlyAt(IpAddr),
    Nowhere,
}

/// How the node has learned the URL of an upstream request from upstream.
#[derive(Debug, Clone)]
pub enum Referral {
    /// A download of `from` was redirected. `server` is unknown behind a proxy.
    Redirect { from: Url, server: Option<IpAddr> },
    /// A container registry has named its token service.
    TokenService,
    /// A Python index page on the same server links to the file.
    IndexPage,
    /// The server has failed, and the node tests whether it has recovered. No client receives the response.
    Outage,
}

impl AccessRules {
    /// Returns the reach of one upstream request that the `admitted` request has caused.
    pub fn reach_of_request(&self, admitted: &Admitted, method: &Method, url: &Url, has_body: bool) -> InternalReach {
        let route = admitted.facts().route;
        // No client receives the response to a probe.
        let is_probe =
            (route == Route::Probe || (route == Route::Node && method == Method::HEAD)) && url.query().is_none();
        if route == Route::Private || is_probe || self.is_in_named_repository(url) {
            return InternalReach::Everywhere;
        }
        if has_body || !matches!(*method, Method::GET | Method::HEAD) {
            return InternalReach::Nowhere;
        }
        if is_repository_file(url) {
            return InternalReach::Everywhere;
        }

        let name = if may_leave_its_directory(url) { "" } else { file_name(url) };
        let is_expected = match admitted.referral() {
            Some(Referral::Redirect { .. }) => {
                self.is_redirect_of_named_repository(admitted) || is_named_by_digest(url)
            }
            Some(Referral::TokenService) => is_token_service(url),
            Some(Referral::IndexPage) => name.ends_with(".tar.gz") || name.ends_with(".zip"),
            Some(Referral::Outage) => true,
            None => false,
        };
        if is_expected {
            return InternalReach::Everywhere;
        }
        match admitted.referral() {
            Some(Referral::Redirect { server: Some(server), .. }) => InternalReach::OnlyAt(*server),
            _ => InternalReach::Nowhere,
        }
    }

    /// Returns whether the response for `url` may have any content, because the administrator has named its source or no
    /// client receives it.
    pub fn is_exempt_from_content_test(&self, admitted: &Admitted, url: &Url) -> bool {
        matches!(admitted.facts().route, Route::Private | Route::NamedRepository | Route::Probe)
            || matches!(admitted.referral(), Some(Referral::Outage | Referral::TokenService))
            || self.is_in_named_repository(url)
            || self.is_redirect_of_named_repository(admitted)
    }

    /// Returns whether `address` is this machine's own, or is in a network of its clients. A campus can have public
    /// addresses, but an entry that admits most of the internet is not a campus.
    pub fn is_in_own_network(&self, address: IpAddr) -> bool {
        const CAMPUS_PREFIX_BITS_MIN: u8 = 8;
        let is_campus = |network: &ClientNetwork| matches!(network, ClientNetwork::Net(net) if net.prefix_len() >= CAMPUS_PREFIX_BITS_MIN && net.contains(&address));
        self.clients.allow.iter().any(is_campus) || ClientNetwork::DirectlyConnected.contains(address)
    }

    /// Returns the reach of a client's tunnel to `host`. A wildcard in `[clients] connect_hosts` opens no internal host.
    pub fn reach_of_tunnel(&self, host: &str) -> InternalReach {
        let is_named = self.clients.connect_hosts.contains(&normalise(host));
        if is_named { InternalReach::Everywhere } else { InternalReach::Nowhere }
    }

    fn is_redirect_of_named_repository(&self, admitted: &Admitted) -> bool {
        let Some(Referral::Redirect { from, server }) = admitted.referral() else { return false };
        server.is_some_and(is_private_address) && self.is_in_named_repository(from)
    }

    fn is_in_named_repository(&self, url: &Url) -> bool {
        let is_under = |base: &Url| {
            let rest = url.path().strip_prefix(base.path().trim_end_matches('/'));
            is_same_origin(base, url) && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.repository_urls.iter().any(is_under) && !may_leave_its_directory(url)
    }
}

fn is_repository_file(url: &Url) -> bool {
    let name = file_name(url).to_ascii_lowercase();
    let classified = classify_url(url);
    // A server can decode the slash or ignore what follows a semicolon, and then serve a file with another name.
    if name.contains("%2f") || name.contains("%5c") || name.contains(['\\', ';']) {
        return false;
    }
    if may_reach_application(url) {
        return false;
    }
    if may_leave_its_directory(url) {
        // Metadata can list packages outside its repository's directory.
        let is_of_distribution = matches!(classified.family, Some(Family::Rpm | Family::Deb | Family::Arch));
        let is_package = classified.class == ContentClass::Package && !classified.is_installer;
        return is_of_distribution && is_package && url.query().is_none();
    }

    let matches = |patterns: &str, text: &str| patterns.split(' ').any(|it| matches_wildcard_pattern(it, text));
    let is_known = |parameter: &str| matches(QUERY_PARAMETERS, parameter.split('=').next().unwrap_or_default());
    if url.path() == "/" || url.query().is_some_and(|query| !query.split('&').all(is_known)) {
        return false;
    }
    classified.class.is_repository_content()
        || RegistryPath::parse(url.path()).is_some()
        || is_python_project_page(url)
        || matches(NAME_PATTERNS, &name)
        || matches(PATH_PATTERNS, url.path())
}

/// Returns whether `url` continues after a script, whose output need not be labelled as text, or has a control character,
/// which would make a page that repeats its URL look binary.
fn may_reach_application(url: &Url) -> bool {
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().to_ascii_lowercase();
    // Some servers ignore what follows a semicolon.
    let path = decode(url.path()).replace(';', "/");
    decode(url.as_str()).contains(char::is_control)
        || SCRIPT_PATTERNS.split(' ').any(|it| matches_wildcard_pattern(it, &path))
}

/// The node sends a field of the response to the registry, which any client can run. Other URLs must not qualify.
fn is_token_service(url: &Url) -> bool {
    let name = url.path().trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    matches!(name, "token" | "auth" | "authenticate") && !may_leave_its_directory(url)
}

/// Returns whether `url` has the form under which registries keep a layer on a separate storage server.
fn is_named_by_digest(url: &Url) -> bool {
    let name = url.path().trim_end_matches("/data").rsplit(['/', ':', '-']).next().unwrap_or_default();
    let is_digest = name.len() >= DIGEST_DIGITS_MIN && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_digest && !may_leave_its_directory(url)
}

fn file_name(url: &Url) -> &str {
    url.path().rsplit('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_for_an_application_is_no_repository_file() {
        let is_file = |path: &str| is_repository_file(&Url::parse(&format!("http://example.org{path}")).unwrap());
        assert!(is_file("/ftp.example.pl/a_1_all.deb"));
        for path in [
            "/export.PHP/a_1_all.deb",
            "/export.jsp;a/a_1_all.deb",
            "/cgi-bin/export/a_1_all.deb",
            "/%01/a_1_all.deb",
            "/mirrorlist?repo=%01",
        ] {
            assert!(!is_file(path), "{path}");
        }
    }
}
