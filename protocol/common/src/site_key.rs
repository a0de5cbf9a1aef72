//! The Ed25519 key with which the nodes of a site (cluster) identify themselves to clients.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

/// The prefix of a site key's text form. The prefix distinguishes this public key from the secret token with which
/// nodes join a site, and keeps the text from starting with a dash.
const SITE_KEY_PREFIX: &str = "imk_";

/// A site's public key, which clients pin. It is not a secret. Its text form is one word of `[A-Za-z0-9_-]`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct SiteKey([u8; 32]);

/// The error for a string that is not a site key. The error omits the string, because the user may have entered the
/// site's secret token by mistake.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a site key has 47 characters and begins with {SITE_KEY_PREFIX}. `imirror site show` on a node prints it")]
pub struct InvalidSiteKey;

/// The error for a seed from which no key can be derived.
#[derive(Debug, thiserror::Error)]
#[error("cannot derive the site's signing key from the site token")]
pub struct InvalidKeySeed;

/// The private half of a [`SiteKey`]. Only nodes have it.
pub struct SigningKey(Ed25519KeyPair);

impl SiteKey {
    /// Returns whether `signature`, as returned by [`SigningKey::sign`], is this key's signature of `message`.
    pub(crate) fn is_valid_signature(&self, message: &[u8], signature: &str) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, &self.0);
        URL_SAFE_NO_PAD.decode(signature).is_ok_and(|signature| key.verify(message, &signature).is_ok())
    }
}

impl SigningKey {
    /// Derives a key from a secret seed.
    ///
    /// # Errors
    ///
    /// Fails if the cryptography library rejects the seed.
    pub fn from_seed(seed: &[u8; 32]) -> Result<Self, InvalidKeySeed> {
        Ed25519KeyPair::from_seed_unchecked(seed).map(Self).map_err(|_| InvalidKeySeed)
    }

    /// Returns the site's public key, which clients store and use to verify signed node lists.
    pub fn public_key(&self) -> SiteKey {
        let mut key = [0; 32];
        key.copy_from_slice(self.0.public_key().as_ref());
        SiteKey(key)
    }

    /// Returns the signature of `message` in URL-safe base64.
    pub(crate) fn sign(&self, message: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(self.0.sign(message))
    }
}

impl FromStr for SiteKey {
    type Err = InvalidSiteKey;

    fn from_str(text: &str) -> Result<Self, InvalidSiteKey> {
        let bytes = text.strip_prefix(SITE_KEY_PREFIX).and_then(|encoded| URL_SAFE_NO_PAD.decode(encoded).ok());
        bytes.and_then(|bytes| bytes.try_into().ok()).map(Self).ok_or(InvalidSiteKey)
    }
}

impl TryFrom<String> for SiteKey {
    type Error = InvalidSiteKey;

    fn try_from(text: String) -> Result<Self, InvalidSiteKey> {
        text.parse()
    }
}

impl From<SiteKey> for String {
    fn from(key: SiteKey) -> Self {
        key.to_string()
    }
}

impl fmt::Display for SiteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SITE_KEY_PREFIX}{}", URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl fmt::Debug for SiteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips_through_text_and_other_text_is_rejected() {
        let key = SigningKey::from_seed(&[1; 32]).unwrap().public_key();
        let text = key.to_string();
        assert_eq!((text.len(), text.parse()), (47, Ok(key)));
        for wrong in ["", SITE_KEY_PREFIX, &text[..46], &text[SITE_KEY_PREFIX.len()..], &format!("{text}AAAA")] {
            assert_eq!(wrong.parse::<SiteKey>(), Err(InvalidSiteKey), "{wrong}");
        }
    }
}
