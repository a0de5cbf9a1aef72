//! The TLS that a node offers to its clients. They pin the site key, so the certificates are self-signed, and their
//! names and dates mean nothing.

use std::sync::Arc;

use imirror_common::ciphers::PreferredCipher;
use imirror_common::site_key::{SigningKey, SiteKey};
use rcgen::{CertificateParams, KeyPair, PKCS_ED25519};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use tokio_rustls::TlsAcceptor;

/// The certificates for the site's current key and for its earlier keys, in that order.
#[derive(Debug)]
struct SiteCertificates(Vec<(SiteKey, Arc<CertifiedKey>)>);

/// Returns an acceptor that proves the key for which a client asks. Any other client gets the first of `keys`. curl
/// cannot ask for a key, so its pin stops working when the token changes.
pub(super) fn acceptor<'a>(keys: impl Iterator<Item = &'a SigningKey>) -> anyhow::Result<TlsAcceptor> {
    let provider = Arc::new(PreferredCipher::detect().crypto_provider());
    let mut certificates = Vec::new();
    for key in keys {
        let pair = KeyPair::from_pkcs8_der_and_sign_algo(&key.to_pkcs8(), &PKCS_ED25519)?;
        let certificate = CertificateParams::new(["imirror".to_owned()])?.self_signed(&pair)?;
        let certified = CertifiedKey::from_der(vec![certificate.into()], key.to_pkcs8().into(), &provider)?;
        certificates.push((key.public_key(), Arc::new(certified)));
    }

    let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
    let mut config = builder.with_no_client_auth().with_cert_resolver(Arc::new(SiteCertificates(certificates)));
    // A client's process ends with its command, so it would never resume a session.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config).into())
}

impl ResolvesServerCert for SiteCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().unwrap_or_default();
        let named = self.0.iter().find(|(key, _)| key.has_server_name(name));
        named.or(self.0.first()).map(|(_, certified)| certified.clone())
    }
}
