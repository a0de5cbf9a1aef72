//! TLS to upstream: rustls with ring, the platform's roots, verification never disabled. A missing CA bundle fails
//! only what needs it.

use std::io;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, Error, InvalidMessage};
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;

use super::certificates::Certificates;
use super::stream::Stream;
use crate::fault::{Cause, Fault};
use crate::os::tasks;

/// The trusted certificates, once they have been needed.
#[derive(Debug, Default)]
pub(super) struct Tls(Mutex<Option<Arc<ClientConfig>>>);

impl Tls {
    /// Trusts these certificates instead of the platform's, as a test needs it.
    #[cfg(test)]
    pub(super) fn trusting(certificates: Vec<CertificateDer<'static>>) -> Self {
        Self(Mutex::new(client_config(certificates).unwrap_or_default()))
    }

    /// The handshake, in which the server must prove to be `host`.
    ///
    /// # Errors
    /// `Tls` with the reason.
    pub(super) async fn handshake(&self, host: &str, stream: Stream) -> Result<Stream, Fault> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| fault(host, "the host name is not valid for a TLS certificate"))?;
        let config = self.config().await.map_err(|detail| fault(host, &detail))?;
        let error = match TlsConnector::from(config).connect(name, stream).await {
            Ok(stream) => return Ok(Stream::tls(stream)),
            Err(error) => error,
        };
        let reason = reason(&error);
        if matches!(reason, Some(Error::InvalidCertificate(_))) {
            // The next one looks whether the operator has added this certificate or its authority.
            *self.0.lock().await = None;
        }
        Err(fault(host, &explain(&error, reason)))
    }

    /// Loads the roots at first use; a failure is not remembered, so that mending it needs no restart.
    ///
    /// # Errors
    /// Says why there are none and what to do.
    pub(super) async fn config(&self) -> Result<Arc<ClientConfig>, String> {
        let mut known = self.0.lock().await;
        if let Some(config) = &*known {
            return Ok(config.clone());
        }
        let loaded = tasks::blocking("ca-roots", load).await;
        let config = loaded.unwrap_or_else(|_| Err("loading the CA certificates was interrupted".into()))?;
        Ok(known.insert(config).clone())
    }
}

/// Returns rustls' reason, if it was rustls that failed.
fn reason(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Explains the fault and the remedy.
fn explain(error: &io::Error, reason: Option<&Error>) -> String {
    use CertificateError::*;
    let advice = match reason {
        Some(Error::InvalidCertificate(Expired | ExpiredContext { .. })) => {
            "check this machine's clock; if it is correct, the server's administrator must renew the certificate"
        }
        Some(Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. })) => {
            "set this machine's clock; if it is correct, the server's clock is wrong"
        }
        Some(Error::InvalidCertificate(NotValidForNameContext { presented, .. })) if presented.is_empty() => {
            "the certificate has no subjectAltName, which the server's administrator must add. If you trust \
             the certificate, you can instead add the certificate itself to this machine's trust store \
             (update-ca-certificates, update-ca-trust) or to the file named by SSL_CERT_FILE"
        }
        Some(Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            "use a host name that the certificate is valid for"
        }
        Some(Error::InvalidCertificate(UnknownIssuer)) => {
            "if you trust the issuer, add its CA certificate to this machine's trust store \
             (update-ca-certificates, update-ca-trust) or to the file named by SSL_CERT_FILE"
        }
        Some(Error::InvalidCertificate(_)) => {
            "the server's administrator must reissue the certificate as a version 3 server certificate signed \
             with SHA-256. If you trust the certificate, you can instead add the certificate itself to this \
             machine's trust store (update-ca-certificates, update-ca-trust) or to the file named by \
             SSL_CERT_FILE"
        }
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => "the server does not use TLS on that port",
        _ => return error.to_string(),
    };
    match reason {
        // Not `Other(OtherError(CaUsedAsEndEntity))`.
        Some(Error::InvalidCertificate(Other(why))) => format!("invalid peer certificate: {why}; {advice}"),
        _ => format!("{error}; {advice}"),
    }
}

fn load() -> Result<Arc<ClientConfig>, String> {
    let found = rustls_native_certs::load_native_certs();
    client_config(found.certs).map_err(|e| e.to_string())?.ok_or_else(|| {
        let why = found.errors.first().map(|e| format!(" ({e})")).unwrap_or_default();
        format!(
            "this machine has no trusted CA certificates{why}: install the package ca-certificates or set SSL_CERT_FILE"
        )
    })
}

/// `None` if none of these certificates is usable.
fn client_config(trusted: Vec<CertificateDer<'static>>) -> Result<Option<Arc<ClientConfig>>, Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let Some(certificates) = Certificates::trusting(trusted, provider.clone()) else { return Ok(None) };
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(certificates))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Some(Arc::new(config)))
}

fn fault(host: &str, detail: &str) -> Fault {
    Fault::new(Cause::Tls { host: host.into(), detail: detail.into() })
}
