//! The proof that the access rules have admitted a request. Every upstream request needs one.

use std::sync::Arc;

use http::HeaderMap;
use imirror_base::config::ClientNetwork;

use super::{AccessRequest, AccessRules, Content, Referral, Route, Secret, Step};
use crate::family::classify_url;
use crate::{Digest, Url};

/// The facts about a request that the access rules have permitted.
#[derive(Debug, Clone)]
pub struct Admitted {
    facts: Arc<AccessRequest>,
    is_sent: bool,
    referral: Option<Arc<Referral>>,
}

impl AccessRules {
    /// Admits a request of this node or of its own client.
    ///
    /// # Errors
    /// The same as for [`Self::decide`].
    pub fn admit(&self, request: AccessRequest) -> Result<Admitted, String> {
        self.decide(Step::Serve(&request))?;
        Ok(Admitted { facts: Arc::new(request), is_sent: false, referral: None })
    }

    /// Admits a request with these `headers` to a login that is for the networks `clients`.
    ///
    /// # Errors
    /// The same as for [`Self::decide`].
    pub fn admit_to_login(
        &self,
        request: AccessRequest,
        headers: &HeaderMap,
        clients: &[ClientNetwork],
    ) -> Result<Admitted, String> {
        let request = AccessRequest { route: Route::Private, secret: Secret::Credentials, ..request };
        self.decide(Step::UseLogin { request: &request, headers, clients })?;
        Ok(Admitted { facts: Arc::new(request), is_sent: false, referral: None })
    }

    /// Admits a request for which a peer needs this node's uplink. The peer describes the request with its client's
    /// address, the host that the client has named, and the kind of content.
    ///
    /// # Errors
    /// The same as for [`Self::decide`].
    pub fn admit_for_peer(&self, request: AccessRequest) -> Result<Admitted, String> {
        self.decide(Step::ForwardForPeer(&request))?;
        Ok(Admitted { facts: Arc::new(request), is_sent: false, referral: None })
    }
}

impl Admitted {
    pub fn facts(&self) -> &AccessRequest {
        &self.facts
    }

    pub(super) fn referral(&self) -> Option<&Referral> {
        self.referral.as_deref()
    }

    /// Returns the digest in `url`, or else in the URL that has redirected to it.
    pub fn digest_in_url(&self, url: &Url) -> Option<Digest> {
        classify_url(url).digest.or_else(|| match self.referral()? {
            Referral::Redirect { from, .. } => classify_url(from).digest,
            _ => None,
        })
    }

    /// Returns the admission for a URL that upstream has named.
    #[must_use]
    pub fn referred_by(&self, referral: Referral) -> Self {
        Self { referral: Some(Arc::new(referral)), ..self.clone() }
    }

    /// Adds what the first upstream request shows. Later calls change nothing, because the signed URL in a redirect and a
    /// registry's anonymous token are not the client's secrets.
    #[must_use]
    pub fn sent_as(&self, url: &Url, headers: &HeaderMap, has_body: bool) -> Self {
        if self.is_sent {
            return self.clone();
        }
        let mut facts = self.facts().clone().sent_as(url, headers);
        if has_body {
            facts.content = Content::Other;
        }
        Self { facts: Arc::new(facts), is_sent: true, referral: self.referral.clone() }
    }

    /// Returns the admission for work that all clients share, which a peer must not refuse because of one client's address.
    #[must_use]
    pub fn for_all_clients(&self) -> Self {
        Self { facts: Arc::new(AccessRequest { client: None, ..self.facts().clone() }), ..self.clone() }
    }
}
