//! The Ed25519 key with which the nodes of a site (cluster) identify themselves to clients.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde::{Deserialize, Serialize};

/// The prefix of a site key's text form. The prefix distinguishes this public key from the secret token with which
/// nodes join a site, and keeps the text from starting with a dash.
const SITE_KEY_PREFIX: &str = "imk_";

/// The DER encodings of an Ed25519 public key and of its seed, up to the 32 bytes of the key (RFC 8410).
const PUBLIC_KEY_DER_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
const SEED_DER_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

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
pub struct SigningKey {
    pair: Ed25519KeyPair,
    seed: [u8; 32],
}

impl SiteKey {
    /// Returns whether `signature` is this key's signature of `message`.
    pub fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.0).verify(message, signature).is_ok()
    }

    /// Returns the value for curl's `--pinnedpubkey`.
    pub fn curl_pin(&self) -> String {
        format!("sha256//{}", STANDARD.encode(digest(&SHA256, &[PUBLIC_KEY_DER_PREFIX, &self.0].concat())))
    }

    /// Returns the TLS server name with which a client asks a node for this key. The name is not encrypted, and can
    /// reach a stranger on another network. With a random `salt`, it reveals neither the site nor the client.
    pub fn server_name(&self, salt: &[u8]) -> String {
        let hash = blake3::keyed_hash(&self.0, salt).to_hex();
        format!("{}.{}.imirror", HEXLOWER.encode(salt), &hash[..16])
    }

    /// Returns whether `name` is one of this key's [server names](Self::server_name).
    pub fn has_server_name(&self, name: &str) -> bool {
        let salt = name.split_once('.').and_then(|(salt, _)| HEXLOWER.decode(salt.as_bytes()).ok());
        salt.is_some_and(|salt| self.server_name(&salt) == name)
    }
}

impl SigningKey {
    /// Derives a key from a secret seed.
    ///
    /// # Errors
    ///
    /// Fails if the cryptography library rejects the seed.
    pub fn from_seed(seed: &[u8; 32]) -> Result<Self, InvalidKeySeed> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| InvalidKeySeed)?;
        Ok(Self { pair, seed: *seed })
    }

    /// Returns the site's public key, which clients pin.
    pub fn public_key(&self) -> SiteKey {
        let mut key = [0; 32];
        key.copy_from_slice(self.pair.public_key().as_ref());
        SiteKey(key)
    }

    /// Returns the private key in the form that TLS libraries read.
    pub fn to_pkcs8(&self) -> PrivatePkcs8KeyDer<'static> {
        [SEED_DER_PREFIX, &self.seed].concat().into()
    }

    /// Returns the signature of `message` in URL-safe base64.
    pub(crate) fn sign(&self, message: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(self.pair.sign(message))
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
    fn server_name_selects_one_key_and_changes_with_its_salt() {
        let [key, other] = [1, 2].map(|seed| SigningKey::from_seed(&[seed; 32]).unwrap().public_key());
        let [name, next_name] = [b"one", b"two"].map(|salt| key.server_name(salt));
        assert!(key.has_server_name(&name) && key.has_server_name(&next_name));
        assert_ne!(name.split('.').nth(1), next_name.split('.').nth(1));
        assert!(!other.has_server_name(&name) && !key.has_server_name("cache.example.org"));
    }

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
