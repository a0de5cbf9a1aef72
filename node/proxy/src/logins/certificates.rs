//! Turns a login's client certificate and CA file into TLS settings.

use std::sync::Arc;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_common::certificates::tls_client_config;
use imirror_common::ciphers::PreferredCipher;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};

/// Returns the certificates in a PEM file. Other sections, such as Red Hat's entitlement data, are skipped.
pub(super) fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().unwrap_or_default();
    if certificates.is_empty() { Err("expected a certificate in PEM format".into()) } else { Ok(certificates) }
}

/// Combines a certificate `chain` with its `key` in PEM format.
pub(super) fn parse_key(chain: Vec<CertificateDer<'static>>, key: &[u8]) -> Result<Arc<CertifiedKey>, String> {
    // The parser's own error can quote the file.
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| "expected an unencrypted private key in PEM format")?;
    match CertifiedKey::from_der(chain, key, &PreferredCipher::Aes.crypto_provider()) {
        Ok(certified) => Ok(Arc::new(certified)),
        Err(Error::InconsistentKeys(_)) => Err("the key belongs to another certificate; copy both files again".into()),
        Err(error) => Err(format!("the key or its certificate is not supported: {error}")),
    }
}

/// Builds settings that trust only `authorities`, and present the `client` certificate.
pub(super) fn tls_settings(
    authorities: Vec<CertificateDer<'static>>,
    client: Option<Arc<CertifiedKey>>,
) -> Option<ClientConfig> {
    let mut config = Arc::unwrap_or_clone(tls_client_config(authorities).ok()??);
    if let Some(client) = client {
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(client));
    }
    Some(config)
}

/// The dates of a certificate. They are `None` if it cannot be parsed, and the vendor then decides.
pub(super) struct ValidityPeriod {
    start: Option<Timestamp>,
    pub(super) end: Option<Timestamp>,
}

impl ValidityPeriod {
    pub(super) fn of(certificate: &CertificateDer<'static>) -> Self {
        // rustls reveals the dates only in the errors of a verification, which checks them first.
        let violated_date = |time| {
            let mut roots = RootCertStore::empty();
            roots.add(certificate.clone()).ok()?;
            let provider = PreferredCipher::Aes.crypto_provider().into();
            let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build().ok()?;
            let name = ServerName::try_from("invalid").ok()?;
            match verifier.verify_server_cert(certificate, &[], &name, &[], UnixTime::since_unix_epoch(time)).err()? {
                Error::InvalidCertificate(
                    CertificateError::NotValidYetContext { not_before: date, .. }
                    | CertificateError::ExpiredContext { not_after: date, .. },
                ) => Some(Timestamp(date.as_secs().saturating_mul(1000))),
                _ => None,
            }
        };
        Self { start: violated_date(Duration::ZERO), end: violated_date(Duration::MAX) }
    }

    /// Fails if the certificate has expired or is not valid yet.
    pub(super) fn check(&self, now: Timestamp) -> Result<(), String> {
        if let Some(end) = self.end.filter(|end| *end < now) {
            return Err(format!("the certificate expired on {}; renew it", end.format_local_to_minute()));
        }
        if let Some(start) = self.start.filter(|start| now < *start) {
            let start = start.format_local_to_minute();
            return Err(format!("the certificate is not valid before {start}; check this machine's clock"));
        }
        Ok(())
    }
}
