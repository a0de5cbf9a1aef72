//! Verifies server certificates against the machine's trust store. A certificate is accepted if a trusted CA issued it
//! or if it is in the trust store itself. Internal servers often use a self-signed certificate from `openssl req
//! -x509`, and curl and the package managers accept those.

use std::collections::HashSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::ciphers::PreferredCipher;

/// Builds a TLS client configuration that trusts `trusted`. Returns `None` if none of the certificates is usable.
pub fn tls_client_config(trusted: Vec<CertificateDer<'static>>) -> Result<Option<Arc<ClientConfig>>, Error> {
    let provider = Arc::new(PreferredCipher::detect().crypto_provider());
    let Some(verifier) = CertificateVerifier::from_trusted_certificates(trusted, provider.clone()) else {
        return Ok(None);
    };
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Some(Arc::new(config)))
}

/// A verifier that accepts both CA-issued and directly trusted certificates.
#[derive(Debug)]
struct CertificateVerifier {
    authorities: Arc<WebPkiServerVerifier>,
    trusted: HashSet<CertificateDer<'static>>,
}

impl CertificateVerifier {
    /// Trusts these certificates and any that they issued. Returns `None` if none of them is usable.
    fn from_trusted_certificates(trusted: Vec<CertificateDer<'static>>, provider: Arc<CryptoProvider>) -> Option<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let authorities = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build().ok()?;
        Some(Self { authorities, trusted: trusted.into_iter().collect() })
    }
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::*;
        match self.authorities.verify_server_cert(certificate, intermediates, name, ocsp_response, now) {
            // Reject an expired, not yet valid or malformed certificate even if it is in the trust store. webpki checks
            // the validity period first, so any other error implies that the certificate is currently valid.
            Err(Error::InvalidCertificate(
                error @ (Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } | BadEncoding),
            )) => Err(error.into()),
            Err(_) if self.trusted.contains(certificate) => {
                check_certificate_matches_host(certificate, name).map(|()| ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}

/// Checks that a trusted certificate is valid for `host`. Falls back to the common name if there are no alternative
/// names.
fn check_certificate_matches_host(trusted: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
    match verify_server_name(&ParsedCertificate::try_from(trusted)?, host) {
        Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }))
            if presented.is_empty() && has_common_name(trusted, &host.to_str()) =>
        {
            Ok(())
        }
        verified => verified,
    }
}

fn has_common_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    // Match the DER encoding: the object identifier 2.5.4.3, the string type, the length, and the string.
    const COMMON_NAME_OID: [u8; 3] = [0x55, 0x04, 0x03];
    let mut subjects = RootCertStore::empty();
    subjects.add_parsable_certificates([certificate.clone()]);
    let is_common_name = |part: &[u8]| {
        part.starts_with(&COMMON_NAME_OID)
            && usize::from(part[4]) == name.len()
            && part[5..].eq_ignore_ascii_case(name.as_bytes())
    };
    subjects.roots.iter().any(|root| root.subject.windows(name.len() + 5).any(is_common_name))
}
