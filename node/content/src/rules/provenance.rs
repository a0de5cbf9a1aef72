//! Describes who can have chosen the bytes of a download that no digest has confirmed yet.

use crate::{Url, is_same_origin};

/// Where the unverified bytes of a download come from, from the most to the least trusted source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Provenance {
    /// A trusted peer has cached the file, and each block is verified against the hash that the peer has reported.
    TrustedCopy,
    /// The bytes are requested upstream for the download's own URL, by this node or by a trusted peer.
    OwnServer,
    /// A trusted peer is downloading the file for this URL, which one of its clients has chosen.
    OtherServer(Url),
    /// An untrusted peer claims to have cached the file.
    UntrustedCopy,
    /// An untrusted peer claims to be downloading the file. Contains the peer's URL if that names another server.
    UntrustedDownload(Option<Url>),
}

impl Provenance {
    /// Returns the provenance of a file that a peer has cached completely.
    pub fn of_peer_copy(trusts_peer: bool) -> Self {
        if trusts_peer { Self::TrustedCopy } else { Self::UntrustedCopy }
    }

    /// Returns the provenance of a file that a peer is downloading for `url_at_peer`, and this node for `own_url`.
    pub fn of_peer_download(trusts_peer: bool, url_at_peer: &Url, own_url: &Url) -> Self {
        let other_server = (!is_same_origin(url_at_peer, own_url)).then(|| url_at_peer.clone());
        if trusts_peer {
            other_server.map_or(Self::OwnServer, Self::OtherServer)
        } else {
            Self::UntrustedDownload(other_server)
        }
    }

    /// Records that `source` has supplied bytes too. The less trusted of the two sources remains.
    pub fn add_source(&mut self, source: &Self) {
        if source.risk() > self.risk() {
            self.clone_from(source);
        }
    }

    fn risk(&self) -> u8 {
        match self {
            Self::TrustedCopy => 0,
            Self::OwnServer => 1,
            Self::OtherServer(_) => 2,
            Self::UntrustedCopy => 3,
            Self::UntrustedDownload(None) => 4,
            Self::UntrustedDownload(Some(_)) => 5,
        }
    }

    /// Returns whether a peer may have forged the bytes.
    pub fn is_untrusted_peer(&self) -> bool {
        matches!(self, Self::UntrustedCopy | Self::UntrustedDownload(_))
    }

    /// Returns whether the bytes come from a peer's cache, so that no client's choice of a server affects them.
    pub fn is_cached_copy(&self) -> bool {
        matches!(self, Self::TrustedCopy | Self::UntrustedCopy)
    }

    /// Returns the URL for which a peer is downloading the file, if that URL names another server than this node's.
    pub fn other_server(&self) -> Option<&Url> {
        match self {
            Self::OtherServer(url) | Self::UntrustedDownload(Some(url)) => Some(url),
            Self::TrustedCopy | Self::OwnServer | Self::UntrustedCopy | Self::UntrustedDownload(None) => None,
        }
    }

    /// Returns whether the length in an accepted response from this source is reliable. `listed_size` is the size in the
    /// repository's metadata, which an untrusted peer's offer must match.
    pub fn has_reliable_length(&self, listed_size: Option<u64>) -> bool {
        !self.is_untrusted_peer() || listed_size.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::Provenance::{OtherServer, OwnServer, TrustedCopy, UntrustedCopy};
    use super::*;

    #[test]
    fn least_trusted_source_remains_after_further_changes_of_source() {
        for worst in [OwnServer, OtherServer(Url::parse("http://example.org/a").unwrap()), UntrustedCopy] {
            let mut provenance = TrustedCopy;
            [&OwnServer, &worst, &OwnServer, &TrustedCopy].into_iter().for_each(|source| provenance.add_source(source));
            assert_eq!(provenance, worst);
        }
    }
}
