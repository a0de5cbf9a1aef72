//! The keys with which this node proves to clients that it belongs to their site.
//!
//! The signing key, called the site key, is derived from the site token, so all servers have the same key. A server also
//! keeps the keys of its earlier tokens. After a token change, the node proves an earlier key to the clients that have
//! pinned it. Its node list names the new key, which those clients then adopt.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use imirror_common::node_list::SIGNATURES_PER_LIST_MAX;
use imirror_common::site_key::{InvalidKeySeed, SigningKey, SiteKey};
use imirror_protocol::token::Token;
use tokio_rustls::TlsAcceptor;

use super::identity::{save_site_token, site_token_path, write_private_file};
use super::web_ui_keys::WebUiSecret;

type Seed = [u8; 32];

/// The site key with its private half, and the keys of the site's earlier tokens.
pub struct SiteSigningKeys {
    pub current: SigningKey,
    former: Vec<SigningKey>,
    /// Belongs only to the current token, so that a token change revokes all links to the web UI.
    pub web_ui: WebUiSecret,
}

impl SiteSigningKeys {
    /// Returns the signing key that is derived from `token`, without the keys of any earlier tokens.
    ///
    /// # Errors
    ///
    /// See [`SigningKey::from_seed`].
    pub fn from_token(token: &Token) -> Result<Self, InvalidKeySeed> {
        let current = SigningKey::from_seed(&token.node_list_signing_seed())?;
        Ok(Self { current, former: Vec::new(), web_ui: WebUiSecret::from_token(token) })
    }

    /// Loads the signing keys of earlier tokens from `state_dir`, and saves the key of `token` there. The current key
    /// is saved now rather than when the token is replaced, because the token can also be changed in the configuration
    /// or the environment while the node is stopped.
    ///
    /// # Errors
    ///
    /// See [`SigningKey::from_seed`]. A file that cannot be read or written is not an error.
    pub fn load(state_dir: &Path, token: &Token) -> Result<Self, InvalidKeySeed> {
        let path = site_keys_path(state_dir);
        let current = token.node_list_signing_seed();
        let saved = read_signing_key_seeds(&path);
        let former = saved.iter().copied().filter(|seed| *seed != current);
        let seeds: Vec<Seed> = [current].into_iter().chain(former).take(SIGNATURES_PER_LIST_MAX).collect();
        if seeds != saved
            && let Err(error) = write_private_file(&path, seeds.as_flattened())
        {
            tracing::warn!(
                "cannot save the site's signing keys in {}: {error}. If the site token changes, clients that have \
                 pinned the current key will not accept the new key from this node",
                path.display()
            );
        }
        let former = seeds[1..].iter().map(SigningKey::from_seed).collect::<Result<_, _>>()?;
        Ok(Self { former, ..Self::from_token(token)? })
    }

    /// Returns the TLS acceptor for the client port.
    ///
    /// # Errors
    ///
    /// Fails if the TLS library rejects a key.
    pub fn tls_acceptor(&self) -> anyhow::Result<TlsAcceptor> {
        super::client_tls::acceptor([&self.current].into_iter().chain(&self.former))
    }

    /// Returns the keys of earlier tokens that sign the list for a client: all of them, unless it has named its key.
    pub fn former_keys_for(&self, trusted: Option<SiteKey>) -> impl Iterator<Item = &SigningKey> {
        self.former.iter().filter(move |former| trusted.is_none_or(|key| former.public_key() == key))
    }
}

/// Returns the public key that the clients of the site with `token` pin.
///
/// # Errors
///
/// See [`SigningKey::from_seed`].
pub fn site_public_key(token: &Token) -> Result<SiteKey, InvalidKeySeed> {
    Ok(SiteSigningKeys::from_token(token)?.current.public_key())
}

/// Returns whether a server has saved the signing key of `token` in `state_dir`.
pub fn has_saved_key_of(state_dir: &Path, token: &Token) -> bool {
    read_signing_key_seeds(&site_keys_path(state_dir)).contains(&token.node_list_signing_seed())
}

/// Deletes all site keys except the key of `token` from `state_dir`, and returns the number of deleted keys. A running
/// node keeps the deleted keys until it restarts.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn delete_former_keys_from_disk(state_dir: &Path, token: &Token) -> io::Result<usize> {
    let path = site_keys_path(state_dir);
    let current = token.node_list_signing_seed();
    let dropped = read_signing_key_seeds(&path).iter().filter(|seed| **seed != current).count();
    write_private_file(&path, &current).map(|()| dropped)
}

/// Removes the secrets of the servers from a workstation's `state_dir`: replaces a site token with the workstation
/// token, and deletes the saved signing keys. A former server has both, and so has a workstation up to version 0.15.0.
///
/// # Errors
///
/// Fails if a file cannot be replaced or deleted.
pub fn discard_server_secrets(state_dir: &Path) -> anyhow::Result<()> {
    let saved = std::fs::read_to_string(site_token_path(state_dir)).unwrap_or_default();
    if let Ok(token) = Token::parse(&saved)
        && !token.is_for_workstation()
    {
        save_site_token(state_dir, &token.for_workstation(), true)?;
    }
    let path = site_keys_path(state_dir);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot delete {}", path.display())),
    }
}

/// Returns the path of the file that holds the seeds of the site's signing keys, newest first.
fn site_keys_path(state_dir: &Path) -> PathBuf {
    state_dir.join("site.keys")
}

fn read_signing_key_seeds(path: &Path) -> Vec<Seed> {
    std::fs::read(path).unwrap_or_default().as_chunks().0.to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_site_token(n: u8) -> Token {
        Token::from_entropy([n; 20])
    }

    #[test]
    fn signing_keys_of_earlier_tokens_are_kept_until_explicitly_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let former = |current: u8| {
            let keys = SiteSigningKeys::load(dir.path(), &example_site_token(current)).unwrap();
            assert_eq!(keys.current.public_key(), site_public_key(&example_site_token(current)).unwrap());
            (1..20)
                .filter(|n| keys.former_keys_for(site_public_key(&example_site_token(*n)).ok()).count() == 1)
                .collect::<Vec<u8>>()
        };
        assert_eq!((former(1), former(2), former(2), former(1)), (vec![], vec![1], vec![1], vec![2]));
        (3..12).for_each(|n| drop(former(n)));
        assert_eq!(former(12), [5, 6, 7, 8, 9, 10, 11]);
        assert_eq!(
            delete_former_keys_from_disk(dir.path(), &example_site_token(12)).unwrap(),
            SIGNATURES_PER_LIST_MAX - 1
        );
        assert!(former(12).is_empty());
    }
}
