//! Describes the requests of clients and peers for the access rules, which admit or refuse them.

use std::net::IpAddr;

use http::{HeaderMap, Method};
use imirror_base::fault::Fault;
use imirror_cluster::description::decode_object_metadata;
use imirror_cluster::site::Site;
use imirror_content::family::{ContentClass, classify_url, has_maven_layout};
use imirror_content::repository::{KnownRepositories, MetadataGenerations, ResolvedUrl};
use imirror_content::rules::access::{AccessRequest, Admitted, Content, IMPORTED_PACKAGES_HOST, Referral, Route};
use imirror_content::rules::build_files::may_leave_its_directory;
use imirror_content::{KeyHash, Url};
use imirror_protocol::NodeId;
use imirror_protocol::transfer::DelegatedDownload;
use imirror_upstream::Routes;

use super::client::ClientService;

/// How a client has asked for a file.
pub(super) struct NamedFile {
    pub(super) route: Route,
    /// A URL on the server that the client has named.
    pub(super) named: Url,
    pub(super) resolved: ResolvedUrl,
}

impl NamedFile {
    pub(super) fn in_named_repository(resolved: ResolvedUrl) -> Self {
        Self { route: Route::NamedRepository, named: resolved.sources[0].clone(), resolved }
    }

    /// Returns the URL to contact. A repository's alias is never contacted, even for a request that bypasses the cache.
    pub(super) fn upstream_url(&self) -> Url {
        let sources = &self.resolved.sources;
        sources.iter().find(|source| **source == self.named).unwrap_or(&sources[0]).clone()
    }

    /// Returns whether the client has chosen one of the file's mirrors itself.
    pub(super) fn names_mirror(&self) -> bool {
        self.route != Route::NamedRepository && self.resolved.sources.contains(&self.named)
    }

    fn describe(
        &self,
        repos: &KnownRepositories,
        generations: &MetadataGenerations,
        client: Option<IpAddr>,
        method: &Method,
    ) -> AccessRequest {
        let key = &self.resolved.key;
        let file = self.resolved.sources.first().unwrap_or(key);
        // A repository's metadata can list packages outside its directory. No other file there belongs to it.
        let has_configured_prefix = repos.configured_name_for_url(file).is_some();
        let is_inside_repository = has_configured_prefix && !may_leave_its_directory(file);
        let names_repository = has_configured_prefix || self.route == Route::NamedRepository;
        let is_configured =
            is_inside_repository || (names_repository && classify_url(file).class == ContentClass::Package);
        // A client's own mirror list can name the host of imported packages.
        let imported = self.resolved.sources.iter().find(|source| source.host() == IMPORTED_PACKAGES_HOST);
        let (route, named) = if let Some(imported) = imported {
            (Route::MirrorUrl, imported)
        } else if is_configured {
            (Route::NamedRepository, key)
        } else if self.route == Route::NamedRepository {
            (Route::MirrorUrl, file)
        } else {
            (self.route, &self.named)
        };
        let access = AccessRequest::new(client, route, method, named, file);
        if access.content == Content::Repository || !matches!(*method, Method::GET | Method::HEAD) {
            return access;
        }
        let is_declared = is_configured && (repos.keep_fresh_for_url(file).is_some() || has_maven_layout(file));
        // A Python source archive cannot be recognised by its name, only by its link on an index page.
        let is_linked = generations.checksum_from_python_index_page(file).is_some();
        if is_declared || is_linked { AccessRequest { content: Content::Repository, ..access } } else { access }
    }
}

impl ClientService {
    /// Admits a client's request for a file.
    ///
    /// # Errors
    /// Fails if the access rules refuse the request.
    pub(super) fn admit(&self, client: IpAddr, method: &Method, file: &NamedFile) -> Result<Admitted, Fault> {
        let access = file.describe(&self.repos, &self.generations, Some(client), method);
        let admitted = self.routes.admit(access)?;
        let is_linked = self.generations.checksum_from_python_index_page(&file.named).is_some();
        Ok(if is_linked { admitted.referred_by(Referral::IndexPage) } else { admitted })
    }

    /// Returns whether `client` may use the server of `url`, and this node can reach it.
    pub(super) async fn can_reach_for(&self, client: IpAddr, url: &Url) -> bool {
        let Ok(admitted) = self.admit_lookup(client, Route::Probe, url) else { return false };
        self.uplink_checks.is_reachable(url, &admitted).await
    }

    /// Admits a request that makes the node fetch a mirror list or probe a server.
    ///
    /// # Errors
    /// Fails if the access rules refuse the request.
    pub(super) fn admit_lookup(&self, client: IpAddr, route: Route, url: &Url) -> Result<Admitted, Fault> {
        self.routes.admit(AccessRequest::for_lookup(Some(client), route, url))
    }
}

/// Admits a download for a client of `peer`. Returns `None` if the request is malformed or refused.
pub(super) fn admit_delegation(
    routes: &Routes,
    site: &Site,
    repos: &KnownRepositories,
    generations: &MetadataGenerations,
    peer: NodeId,
    key: &KeyHash,
    delegation: &DelegatedDownload,
) -> Option<Admitted> {
    let source = Url::parse(std::str::from_utf8(&delegation.source).ok()?).ok()?;
    let metadata = decode_object_metadata(key, &delegation.description)?;
    // A file's cache key has the host that the client has named, even if the source comes from a mirror list.
    let resolved = ResolvedUrl { key: metadata.url.clone(), sources: vec![source.clone()] };
    let file = NamedFile { route: Route::Proxy, named: metadata.url, resolved };
    let client = site.address_of_forwarded_client(peer, delegation.client);
    let access = file.describe(repos, generations, client, &Method::GET).sent_as(&source, &HeaderMap::new());
    routes.admit_for_peer(access).ok()
}
