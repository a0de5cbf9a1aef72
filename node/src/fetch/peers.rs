//! From the site, before upstream is asked: a node that has it or is getting it; else the permission to fetch it for all, or the duty to ask
//! for all whether it is current. [`Turns`] chooses whom to ask, for the first byte of a content and for each gap in it.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use http::header::{ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderName};
use imirror_protocol::{self as protocol, NodeId};
use tokio::sync::watch;

use super::mirrors::in_order;
use super::offers::Revalidation;
use super::request::for_one;
use super::{Download, Fetch, Fetched, Fetcher, Holder, NewDownload, NextRoot, Source};
use crate::cluster::site::{Asking, Claimed, Confirmation, Grant, Site};
use crate::cluster::source::{Offer, PeerSource};
use crate::cluster::transfer::Known;
use crate::config::Window;
use crate::content::{Digest, KeyHash};
use crate::family::{Class, classify};
use crate::repository::Named;
use crate::rules::packages::Demand;
use crate::rules::version::Comparison;
use crate::rules::{Reuse, Version};
use crate::store::{GroupList, ObjectId};

/// Peers to which the site sends this node in turn, when one after the other breaks off.
const FOLLOWED_MAX: usize = 4;

/// Peers that one download tries.
const PEERS_MAX: usize = 8;

/// For the first words of a peer that the site has named; while it waits itself it says so.
pub(super) const FIRST_BYTE: Duration = Duration::from_millis(500);

/// Longest package that is copied whole before a client gets the first byte, in bytes: on a site's slowest wires it takes some seconds.
const COMPARED_MAX: u64 = 64 * 1024 * 1024;

/// The duties and permissions that the site has given this node.
#[derive(Default)]
pub(crate) struct Permission {
    /// To fetch.
    pub(super) grant: Option<Grant>,
    /// To ask whether it is current.
    asking: Option<Asking>,
    /// Peers wait until the download has begun.
    _announcement: Option<watch::Sender<()>>,
}

impl Permission {
    /// The others learn what upstream has said.
    pub(crate) fn learned(&mut self, fetch: &Fetch, fetched: &Fetched) {
        let version = match (fetched, &fetch.cached) {
            (Fetched::Confirmed, Some(entry)) | (Fetched::Replaced(entry), _) => version_name(&entry.head.fields),
            (Fetched::Download(download), _) => version_name(&download.plan().head.fields),
            _ => None,
        };
        if let (Some(asking), Some(version)) = (self.asking.take(), version) {
            asking.learned(version);
        }
    }
}

/// A peer that probably has something, or is getting it.
struct Candidate {
    peer: NodeId,
    /// The peer's name for it.
    name: KeyHash,
    /// For its first words.
    patience: Duration,
    /// Is it worth storing here, too?
    keep: bool,
}

impl Candidate {
    /// One to which the site has sent this node.
    fn named(peer: NodeId, name: KeyHash) -> Self {
        Self { peer, name, patience: FIRST_BYTE, keep: true }
    }
}

/// The order in which a content is asked for: nodes that probably have it, then those to which the site sends this one, then upstream.
struct Turns {
    key: KeyHash,
    known: VecDeque<Candidate>,
    follows: usize,
}

impl Turns {
    /// The next node, else upstream's turn, with the site's permission if it has given one. `broken` is the peer that has been asked last, in vain.
    async fn next(&mut self, site: &Site, broken: Option<NodeId>) -> Result<Candidate, Option<Grant>> {
        if let Some(candidate) = self.known.pop_front() {
            return Ok(candidate);
        }
        if self.follows == 0 {
            return Err(None);
        }
        self.follows -= 1;
        match site.claim(&self.key, broken).await {
            Claimed::Granted(grant) => Err(Some(grant)),
            Claimed::Follow(peer) => Ok(Candidate::named(peer, self.key)),
        }
    }
}

/// Returns the nodes that probably have what is known by these names, or are getting it, the best first.
fn candidates(site: &Site, names: impl IntoIterator<Item = KeyHash>) -> VecDeque<Candidate> {
    let of_name = |name| {
        let plan = site.plan(&name);
        plan.sources.into_iter().map(move |source| {
            let patience = source.hedge_after.max(FIRST_BYTE);
            Candidate { peer: source.peer, name, patience, keep: plan.keep }
        })
    };
    names.into_iter().flat_map(of_name).collect()
}

impl Fetcher {
    /// Fetches from the site, or returns the lease to fetch from upstream. A peer's copy of mutable metadata is stored
    /// first and becomes `fetch.cached`, so that it can be served stale and replaced generation by generation.
    pub(super) async fn fetch_from_site(&self, fetch: &mut Fetch) -> Result<Fetched, Permission> {
        if fetch.cached.is_none() {
            let download = match self.fetch_from_peers(fetch).await? {
                Fetched::Download(download) if is_unconfirmed_metadata(fetch, &download) => download,
                fetched => return Ok(fetched),
            };
            let Some(entry) = download.stored().await else {
                if !download.was_refused_by_store() {
                    return Err(Permission::default());
                }
                return match self.revalidate_peer_copy(fetch, download.version()).await {
                    Revalidation::Current | Revalidation::Unconfirmed => Ok(Fetched::Download(download)),
                    Revalidation::Outdated(fetched) => fetched.ok_or_else(Permission::default),
                };
            };
            let demand = Demand { revalidate: fetch.insist, ..Demand::default() };
            let decision = self.decide(&fetch.wanted, Some(&entry), demand);
            fetch.cached = Some(entry);
            if decision == Reuse::Serve {
                return Ok(Fetched::Confirmed);
            }
        }
        self.confirm_with_site(fetch).await
    }

    /// Fetches from a peer that has the content or is downloading it, or returns the lease to fetch from upstream.
    async fn fetch_from_peers(&self, fetch: &Fetch) -> Result<Fetched, Permission> {
        // An object at a single node may be wanted by others in this very moment: the site says who reads from whom.
        let is_sole = self.site.plan(&fetch.key).is_sole();
        let known = if is_sole { VecDeque::new() } else { candidates(&self.site, fetch.names()) };
        let mut turns = Turns { key: fetch.key, known, follows: FOLLOWED_MAX };
        let (mut broken, mut announcement) = (None, None);
        loop {
            if turns.known.is_empty() {
                announcement.get_or_insert_with(|| self.downloads.announce(fetch.key));
            }
            match turns.next(&self.site, broken).await {
                Ok(candidate) => {
                    if let Some((source, mut offer)) = self.open_at_peer(fetch, &candidate).await {
                        if self.needs_revalidation(fetch, &offer) {
                            let copy =
                                Version { fields: &offer.described.head.fields, total: offer.total, digest: None };
                            match self.revalidate_peer_copy(fetch, copy).await {
                                Revalidation::Current => offer.confirmed_age = Duration::ZERO,
                                Revalidation::Unconfirmed => {}
                                Revalidation::Outdated(fetched) => return fetched.ok_or_else(Permission::default),
                            }
                        }
                        if let Some(download) = self.accept_offer(fetch, &candidate, source, offer).await {
                            return Ok(Fetched::Download(download));
                        }
                    }
                    broken = Some(candidate.peer).filter(|_| candidate.name == fetch.key).or(broken);
                }
                Err(None) => return Err(Permission::default()),
                Err(grant) => return Err(Permission { grant, asking: None, _announcement: announcement }),
            }
        }
    }

    /// Has anybody in the site asked upstream about what is stored here, or is anybody asking?
    async fn confirm_with_site(&self, fetch: &Fetch) -> Result<Fetched, Permission> {
        let Some(entry) = fetch.cached.as_ref().filter(|_| !self.site.is_alone()) else {
            return Err(Permission::default());
        };
        let freshness = &self.options.freshness;
        let window = if fetch.wanted.may_change() { freshness.metadata } else { freshness.package };
        let age = match (&fetch.ahead, window) {
            (Some(ahead), _) => ahead.age,
            (None, Window::For(window)) if !fetch.insist => window,
            _ => Duration::ZERO,
        };
        match self.site.confirm(&fetch.key, age).await {
            Confirmation::Ask(asking) => Err(Permission { asking: Some(asking), ..Permission::default() }),
            Confirmation::Known { version, age, .. } if Some(version) == version_name(&entry.head.fields) => {
                self.store.confirm_as_of(entry, self.clock.now().before(age));
                Ok(Fetched::Confirmed)
            }
            // A version that a peer has got from upstream, and this node has not.
            Confirmation::Known { version, by, .. } => {
                let newer = self.open_at_peer(fetch, &Candidate::named(by, fetch.key)).await;
                // A peer that could not store the new version still offers its old one.
                let newer = newer.filter(|(_, offer)| version_name(&offer.described.head.fields) == Some(version));
                let (source, offer) = newer.ok_or_else(Permission::default)?;
                let download = self.download_from_peer(fetch, fetch.key, source, offer);
                if self.is_next_root(fetch).await {
                    let (from, permission) = (Holder::Peer(by), Permission::default());
                    return Ok(Fetched::NextRoot(for_one(NextRoot { download, from, permission })));
                }
                self.start(download).map(Fetched::Download).map_err(|_| Permission::default())
            }
        }
    }

    /// A download from a peer that has it, or is getting it, already. Upstream is not asked.
    pub(crate) async fn fetch_only_from_peers(&self, fetch: &Fetch) -> Option<Arc<Download>> {
        // A signed file comes only from nodes that have been asked for its signature, too.
        if self.options.keyring(&fetch.url).is_some() {
            return None;
        }
        for candidate in candidates(&self.site, fetch.names()) {
            let got = match self.open_at_peer(fetch, &candidate).await {
                Some((source, offer)) => self.accept_offer(fetch, &candidate, source, offer).await,
                None => None,
            };
            // Somebody else may have been quicker.
            if let Some(download) = got.or_else(|| self.downloads.join(&fetch.key)) {
                return Some(download);
            }
        }
        None
    }

    /// Asks peers about it, and returns the first answer with its peer. No content is moved.
    pub(crate) async fn head_from_peers(&self, fetch: &Fetch) -> Option<(NodeId, Offer)> {
        for candidate in candidates(&self.site, fetch.names()) {
            let offer = self.site.head(candidate.peer, &candidate.name, candidate.patience).await;
            if let Some(offer) = offer.filter(|offer| self.will_do(fetch, &candidate.name, offer)) {
                return Some((candidate.peer, offer));
            }
        }
        None
    }

    /// Reads what a key names from a peer into the store; says whether it is there now. Upstream is not asked.
    pub async fn copy(&self, key: KeyHash, from: NodeId) -> bool {
        if self.store.lookup(key).await.is_ok_and(|entry| entry.is_some()) {
            return true;
        }
        let range = 0..u64::MAX;
        let Some((mut source, offer)) = self.site.get(from, &key, Known::Nothing, range, FIRST_BYTE).await else {
            return false;
        };
        source.limit(self.0.copies.clone());
        let url = offer.described.url.clone();
        if self.is_forgotten(&url, key, &url, offer.confirmed_age) {
            return false;
        }
        let Named { sources, .. } = self.options.repos.resolve(&url);
        let wanted = classify(&url).wanted();
        let fetch = Fetch { key, ..Fetch::new(Named { key: url, sources }, wanted) };
        let mut copy = self.download_from_peer(&fetch, key, source, offer);
        copy.terms.is_copy = true;
        match self.start(copy) {
            Ok(download) => download.stored().await.is_some(),
            Err(_) => false,
        }
    }

    /// Starts the download of a peer's offer. Returns `None` if it cannot start or turns out to be other content.
    async fn accept_offer(
        &self,
        fetch: &Fetch,
        candidate: &Candidate,
        source: PeerSource,
        offer: Offer,
    ) -> Option<Arc<Download>> {
        // It may be an earlier content of the same name and length: then nobody gets a byte of it before it has been compared.
        let is_sure = is_same(fetch, &candidate.name, &offer) || offer.object.is_none();
        let mut download = self.download_from_peer(fetch, candidate.name, source, offer);
        // Metadata is small, and asked for by everybody.
        download.terms.keep = candidate.keep || !is_sure || fetch.wanted.class != Class::Package;
        let download = self.start(download).ok()?;
        if !is_sure && download.stored().await.is_none() {
            // That says nothing of upstream.
            self.contradicted.remove(&fetch.key);
            return None;
        }
        Some(download)
    }

    async fn open_at_peer(&self, fetch: &Fetch, candidate: &Candidate) -> Option<(PeerSource, Offer)> {
        let Candidate { peer, name, patience, .. } = candidate;
        let got = self.site.get(*peer, name, Known::Nothing, 0..u64::MAX, *patience).await;
        got.filter(|(_, offer)| self.will_do(fetch, name, offer))
    }

    /// May what a peer has under a name be what is wanted? It may not have heard yet that it is to be forgotten.
    fn will_do(&self, fetch: &Fetch, name: &KeyHash, offer: &Offer) -> bool {
        (is_same(fetch, name, offer) || may_be_same(fetch, offer))
            && !self.is_forgotten(&fetch.url, *name, &offer.described.url, offer.confirmed_age)
    }

    fn download_from_peer(&self, fetch: &Fetch, peer_key: KeyHash, source: PeerSource, offer: Offer) -> NewDownload {
        let mut download = self.new_download(fetch, offer.described.head, offer.total, Source::Peer(Box::new(source)));
        download.terms.sources = in_order(&self.upstreams, &fetch.sources);
        download.plan.digest = download.plan.digest.or(offer.described.digest);
        download.plan.confirmed_at = Some(self.clock.now().before(offer.confirmed_age));
        NewDownload { object: offer.object, peer_key: Some(peer_key), ..download }
    }
}

/// Returns whether a download is a peer's stored copy of metadata that may have changed upstream since.
fn is_unconfirmed_metadata(fetch: &Fetch, download: &Download) -> bool {
    let may_be_outdated = fetch.wanted.may_change() || fetch.insist && fetch.wanted.digest().is_none();
    fetch.wanted.class != Class::Package && may_be_outdated && download.expected().is_some()
}

/// Is it surely what is wanted? What a peer has by its URL is, if the peer has checked it against the same digest.
fn is_same(fetch: &Fetch, name: &KeyHash, offer: &Offer) -> bool {
    *name == fetch.key || offer.described.digest.as_ref() == fetch.wanted.digest()
}

/// A peer that has not read the repository's list knows no digest of a package, or one of another kind.
fn may_be_same(fetch: &Fetch, offer: &Offer) -> bool {
    let kind = |digest: &Digest| digest.algorithm();
    fetch.wanted.class == Class::Package
        && offer.described.digest.as_ref().map(kind) != fetch.wanted.digest().map(kind)
        && offer.total.is_some_and(|total| Some(total) == fetch.wanted.size() && total <= COMPARED_MAX)
}

/// A name for what upstream has, that all nodes give it alike; `None` where upstream has no validators.
fn version_name(fields: &HeaderMap) -> Option<protocol::Version> {
    let value = |name: HeaderName| fields.get(name).map_or(&b""[..], |value| value.as_bytes());
    let (tag, date) = (value(ETAG), value(LAST_MODIFIED));
    if tag.is_empty() && date.is_empty() {
        return None;
    }
    let mut name = [0; 16];
    name.copy_from_slice(&blake3::hash(&[tag, b"\n", date].concat()).as_bytes()[..16]);
    Some(protocol::Version(name))
}

/// The links between a download and the site.
#[derive(Default)]
pub(super) struct Ties {
    /// The permission to fetch it from upstream, which also tells the others that the download goes on.
    pub(super) grant: Option<Grant>,
    /// The object that it is, if a peer has said so.
    object: Option<ObjectId>,
    /// How to check parts of it from other peers.
    list: Option<Arc<GroupList>>,
    /// From whom it comes, and came in vain: they are not asked again.
    pub(super) peers: BTreeSet<NodeId>,
    last: Option<NodeId>,
    /// The peer that the download started with, and the key under which that peer has the content.
    first: Option<(NodeId, KeyHash)>,
}

impl Ties {
    pub(super) fn begin(
        source: &Source,
        grant: Option<Grant>,
        object: Option<ObjectId>,
        peer_key: Option<KeyHash>,
    ) -> Self {
        let mut ties = Self { grant, object, ..Self::default() };
        if let Source::Peer(peer) = source {
            ties.peers.insert(peer.peer());
            ties.last = Some(peer.peer());
            ties.first = peer_key.map(|key| (peer.peer(), key));
            ties.list = peer.list().cloned();
        }
        ties
    }

    /// Returns the facts that a peer's answer has to agree with.
    fn known(&self) -> Known {
        match (&self.list, self.object) {
            (Some(list), _) => Known::List(list.clone()),
            (None, Some(object)) => Known::Object(object),
            (None, None) => Known::Nothing,
        }
    }
}

impl Download {
    /// The node of the site that it comes from, if any.
    pub fn peer(&self) -> Option<NodeId> {
        let ties = self.ties.lock();
        ties.last.filter(|_| ties.grant.is_none())
    }

    /// Returns the object that it has to be, if a peer has said so: one that has all of it.
    pub fn expected(&self) -> Option<ObjectId> {
        self.ties.lock().object
    }

    /// The missing bytes from a peer that has them, or is getting them. `None`: from upstream, with the permission of the site.
    pub(super) async fn ask_peers(&self, gap: &Range<u64>) -> Option<PeerSource> {
        if !self.plan().class.is_ours() {
            return None;
        }
        let site = &self.fetcher.site;
        // With the permission of the site nobody else is followed.
        let follows = if self.ties.lock().grant.is_some() { 0 } else { FOLLOWED_MAX };
        let mut turns = Turns { key: self.key(), known: candidates(site, [self.key()]), follows };
        loop {
            let (last, is_known) = (self.ties.lock().last, !turns.known.is_empty());
            let candidate = match turns.next(site, last).await {
                Ok(candidate) => candidate,
                Err(grant) => {
                    let mut ties = self.ties.lock();
                    ties.grant = grant.or(ties.grant.take());
                    return None;
                }
            };
            if !is_known {
                // A peer that has sent bytes before may have been cut off for a moment only.
                self.ties.lock().peers.remove(&candidate.peer);
            }
            if let Some(found) = self.try_peer(&candidate, gap).await {
                return Some(found);
            }
        }
    }

    async fn try_peer(&self, candidate: &Candidate, gap: &Range<u64>) -> Option<PeerSource> {
        {
            let mut ties = self.ties.lock();
            if ties.peers.len() >= PEERS_MAX || !ties.peers.insert(candidate.peer) {
                return None;
            }
            ties.last = Some(candidate.peer);
        }
        let (source, offer) = self.open_at_peer(candidate.peer, gap, candidate.patience).await?;
        let mut ties = self.ties.lock();
        ties.object = ties.object.or(offer.object);
        ties.list = source.list().cloned().or(ties.list.take());
        Some(source)
    }

    /// A part of this very version from a peer.
    pub(super) async fn open_at_peer(
        &self,
        peer: NodeId,
        part: &Range<u64>,
        patience: Duration,
    ) -> Option<(PeerSource, Offer)> {
        self.open_candidate(&Candidate { patience, ..Candidate::named(peer, self.key_at(peer)) }, part).await
    }

    async fn open_candidate(&self, candidate: &Candidate, part: &Range<u64>) -> Option<(PeerSource, Offer)> {
        let known = self.ties.lock().known();
        let got = self.fetcher.site.get(candidate.peer, &candidate.name, known, part.clone(), candidate.patience).await;
        got.filter(|(_, offer)| self.is_same_version(offer))
    }

    /// Returns the key under which `peer` is expected to have the content.
    pub(super) fn key_at(&self, peer: NodeId) -> KeyHash {
        let first = self.ties.lock().first;
        first.filter(|(first, _)| *first == peer).map_or_else(|| self.key(), |(_, key)| key)
    }

    /// Opens a part of this version for a relay, at a peer that is not in `tried`, and adds the peers that it tries.
    pub(super) async fn open_at_untried_peer(
        &self,
        part: Range<u64>,
        tried: &mut BTreeSet<NodeId>,
    ) -> Option<PeerSource> {
        if !self.plan().class.is_ours() {
            return None;
        }
        // Gossip may not have reported yet that the download's own peer has the content.
        let own = self.peer().map(|peer| Candidate::named(peer, self.key_at(peer)));
        for candidate in own.into_iter().chain(candidates(&self.fetcher.site, [self.key(), self.plan().url.key_hash()]))
        {
            if tried.len() < PEERS_MAX
                && tried.insert(candidate.peer)
                && let Some((source, _)) = self.open_candidate(&candidate, &part).await
            {
                return Some(source);
            }
        }
        None
    }

    /// Two versions are never spliced: it is the same object, or has the same validators and length.
    fn is_same_version(&self, offer: &Offer) -> bool {
        match (self.expected(), offer.object) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => {
                let (fields, digest) = (&offer.described.head.fields, offer.described.digest.as_ref());
                let theirs = Version { fields, total: offer.total, digest };
                self.version().compare(theirs, false) == Comparison::Same && self.version().total == offer.total
            }
        }
    }

    /// Returns the peers with the whole object: the one that sends it already, then others, best first.
    pub(super) fn holders(&self, first: NodeId) -> Vec<protocol::Source> {
        let mut holders = self.fetcher.site.plan(&self.key()).sources;
        let known = holders.iter().find(|holder| holder.peer == first).copied();
        let first = known.unwrap_or(protocol::Source { peer: first, hedge_after: FIRST_BYTE / 2 });
        // A copy is in nobody's hurry.
        holders.retain(|holder| holder.peer != first.peer && !self.terms.is_copy);
        let mut ties = self.ties.lock();
        ties.peers.remove(&first.peer);
        holders.retain(|holder| !ties.peers.contains(&holder.peer));
        holders.truncate(PEERS_MAX.saturating_sub(ties.peers.len() + 1));
        holders.insert(0, first);
        holders
    }

    /// A peer is about to be asked for a part; what its answer has to be about.
    pub(super) fn use_peer(&self, peer: NodeId) -> Known {
        let mut ties = self.ties.lock();
        ties.last = Some(peer);
        ties.known()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_named_by_its_validators() {
        let of = |fields: &[(&str, &str)]| {
            let fields = fields.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            version_name(&fields.collect::<HeaderMap>())
        };
        assert_eq!(of(&[("content-length", "5")]), None);
        let (tag, date) = (("etag", "\"a\""), ("last-modified", "Mon, 02 Jan 2023 03:04:05 GMT"));
        assert_eq!(of(&[tag, ("content-length", "5")]), of(&[tag]));
        let all = [of(&[tag]), of(&[date]), of(&[tag, date]), of(&[("etag", "\"b\"")])];
        assert!(all.iter().enumerate().all(|(i, a)| a.is_some() && all[..i].iter().all(|b| a != b)));
    }
}
