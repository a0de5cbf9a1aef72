//! TLS for upstream connections, using rustls with ring and the platform's trust store. Verification cannot be
//! disabled. A missing CA bundle affects only TLS connections.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use imirror_base::fault::{Cause, Fault, RetryPolicy};
use imirror_base::os::tasks;
use imirror_common::certificates::tls_client_config;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, Error, InvalidMessage};
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;

use super::stream::UpstreamStream;

/// The name of HTTP/2 in the TLS handshake (RFC 9113 section 3.2).
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";

/// The TLS client configuration, loaded on first use.
#[derive(Debug, Default)]
pub(crate) struct TlsClient(Mutex<Option<Arc<ClientConfig>>>);

/// The TLS settings of a login. Its connections serve no request with other settings.
#[derive(Clone)]
pub struct PrivateTls {
    config: Arc<ClientConfig>,
    /// A number that no other settings have had in this process.
    pub(crate) id: u64,
}

impl PrivateTls {
    pub fn new(config: ClientConfig) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Self { config: Arc::new(config), id: NEXT_ID.fetch_add(1, Ordering::Relaxed) }
    }
}

impl TlsClient {
    /// Trusts only these certificates instead of the platform's trust store.
    #[cfg(test)]
    pub(crate) fn trusting_only(certificates: Vec<rustls::pki_types::CertificateDer<'static>>) -> Self {
        Self(Mutex::new(tls_client_config(certificates).unwrap_or_default()))
    }

    /// Performs the TLS handshake and verifies the server's certificate for `host`.
    ///
    /// # Errors
    /// Fails with `Cause::Tls`, which contains the reason. If the server has only closed the connection, as some
    /// servers do at their connection limit, the fault allows a retry from the same source.
    pub(crate) async fn handshake(
        &self,
        host: &str,
        stream: UpstreamStream,
        offers_http2: bool,
        private: Option<&PrivateTls>,
    ) -> Result<UpstreamStream, Fault> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| tls_fault(host, "the host name is not valid for a TLS certificate"))?;
        let config = match private {
            Some(private) => private.config.clone(),
            None => self.config().await.map_err(|detail| tls_fault(host, &detail))?,
        };
        let mut protocols = config.alpn_protocols.clone();
        if offers_http2 {
            protocols.insert(0, ALPN_HTTP2.into());
        }
        let error = match TlsConnector::from(config).with_alpn(protocols).connect(name, stream).await {
            Ok(stream) => return Ok(UpstreamStream::tls(stream)),
            Err(error) => error,
        };
        let reason = underlying_rustls_error(&error);
        if matches!(reason, Some(Error::InvalidCertificate(_))) {
            // Reload the trust store next time, in case the administrator has added this certificate or its CA.
            *self.0.lock().await = None;
        }
        let fault = tls_fault(host, &explain_tls_error(&error, reason));
        Err(if reason.is_none() { Fault { retry: RetryPolicy::SameSource, ..fault } } else { fault })
    }

    /// Loads the trust store on first use. A failure is not cached, so fixing it requires no restart.
    ///
    /// # Errors
    /// If no certificates can be loaded, returns a message with the cause and the remedy.
    pub(crate) async fn config(&self) -> Result<Arc<ClientConfig>, String> {
        let mut cached = self.0.lock().await;
        if let Some(config) = &*cached {
            return Ok(config.clone());
        }
        let loaded = tasks::run_blocking("load CA certificates", config_from_system_trust_store).await;
        let config = loaded.unwrap_or_else(|_| Err("loading the CA certificates was interrupted".into()))?;
        Ok(cached.insert(config).clone())
    }
}

/// Returns the underlying rustls error, if there is one.
fn underlying_rustls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Describes a TLS error and, if one is known, its remedy.
fn explain_tls_error(error: &io::Error, reason: Option<&Error>) -> String {
    use CertificateError::*;
    let advice = match reason {
        Some(Error::InvalidCertificate(Expired | ExpiredContext { .. })) => {
            "check this machine's clock; if it is correct, the host's administrator must renew the certificate"
        }
        Some(Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. })) => {
            "set this machine's clock; if it is correct, the host's clock is wrong"
        }
        Some(Error::InvalidCertificate(NotValidForNameContext { presented, .. })) if presented.is_empty() => {
            "the certificate has no subjectAltName, which the host's administrator must add. If you trust \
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
            "the host's administrator must reissue the certificate as a version 3 server certificate signed \
             with SHA-256. If you trust the certificate, you can instead add the certificate itself to this \
             machine's trust store (update-ca-certificates, update-ca-trust) or to the file named by \
             SSL_CERT_FILE"
        }
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => "the host does not use TLS on that port",
        _ => return error.to_string(),
    };
    match reason {
        // Unwrap the reason, which would otherwise print as `Other(OtherError(CaUsedAsEndEntity))`.
        Some(Error::InvalidCertificate(Other(cause))) => format!("invalid peer certificate: {cause}; {advice}"),
        _ => format!("{error}; {advice}"),
    }
}

fn config_from_system_trust_store() -> Result<Arc<ClientConfig>, String> {
    let found = rustls_native_certs::load_native_certs();
    tls_client_config(found.certs).map_err(|e| e.to_string())?.ok_or_else(|| {
        let cause = found.errors.first().map(|e| format!(" ({e})")).unwrap_or_default();
        format!(
            "this machine has no trusted CA certificates{cause}: install the package ca-certificates or set SSL_CERT_FILE"
        )
    })
}

fn tls_fault(host: &str, detail: &str) -> Fault {
    Fault::new(Cause::Tls { host: host.into(), detail: detail.into() })
}
