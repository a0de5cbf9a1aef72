//! The keys in the links that open the whole web UI.
//!
//! A browser sends its key over plain HTTP, so a key permits only reading, expires, and reveals nothing about the site
//! token. A key consists of its expiry time and a keyed hash of that time. Every node of the site can therefore check
//! it, and none needs to store it.

use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_protocol::token::Token;

const KEY_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The secret with which a site issues and checks keys for its web UI.
pub struct WebUiSecret([u8; 32]);

impl WebUiSecret {
    pub fn from_token(token: &Token) -> Self {
        Self(blake3::derive_key("imirror 2027 web UI secret", &token.node_list_signing_seed()))
    }

    /// Returns a URL with a new key for the web UI at `address`, which is a `HOST:PORT`.
    pub fn link(&self, address: &str, now: Timestamp) -> String {
        format!("http://{address}/-/?key={}", self.key_until((now + KEY_LIFETIME).unix_seconds()))
    }

    /// Returns how long `key` remains valid, or `None` if it has expired or is not from this site.
    pub fn remaining_lifetime(&self, key: &str, now: Timestamp) -> Option<Duration> {
        let expiry = u64::from_str_radix(key.split_once('-')?.0, 16).ok()?;
        // Hashes are compared in constant time, unlike strings.
        let is_genuine = blake3::hash(key.as_bytes()) == blake3::hash(self.key_until(expiry).as_bytes());
        let seconds = expiry.saturating_sub(now.unix_seconds());
        (is_genuine && seconds > 0).then(|| Duration::from_secs(seconds))
    }

    /// Returns a name for `url` that is the same on all nodes, and against which a visitor cannot test a guess.
    pub fn pseudonym(&self, url: &str) -> String {
        self.hash(&format!("pseudonym {url}"))[..16].to_owned()
    }

    fn key_until(&self, expiry: u64) -> String {
        format!("{expiry:x}-{}", &self.hash(&format!("key {expiry}"))[..32])
    }

    fn hash(&self, text: &str) -> String {
        blake3::keyed_hash(&self.0, text.as_bytes()).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_valid_only_unchanged_at_its_own_site_and_for_a_day() {
        let [own, other] = [1, 2].map(|n| WebUiSecret::from_token(&Token::from_entropy([n; 20])));
        let now = Timestamp(1_793_526_185_000);
        let link = own.link("192.0.2.1:3142", now);
        let key = link.strip_prefix("http://192.0.2.1:3142/-/?key=").unwrap();
        assert_eq!(own.remaining_lifetime(key, now), Some(KEY_LIFETIME));
        assert_eq!(own.remaining_lifetime(key, now + KEY_LIFETIME), None);
        assert_eq!(other.remaining_lifetime(key, now), None);
        for changed in [&format!("1{key}"), &key[..key.len() - 1], "ffffffffffffffff-", "-", ""] {
            assert_eq!(own.remaining_lifetime(changed, now), None, "{changed}");
        }
        assert_ne!(own.pseudonym("a"), other.pseudonym("a"));
    }
}
