//! The TLS between a client and a node. The node proves the site key by signing the handshake. Its certificate is ignored,
//! so no certificate authority, host name or clock is involved.

use std::io;
use std::sync::Arc;

use imirror_common::ciphers::PreferredCipher;
use imirror_common::site_key::SiteKey;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The explanation for a server that does not prove the key.
pub(super) const OTHER_KEY_MESSAGE: &str = "has another site key, so it belongs to another site or has another token. \
    To trust its key, undo the setup and repeat it";

/// Starts TLS sessions with the nodes of one site.
#[derive(Clone)]
pub(crate) struct NodeTls {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

/// Accepts only a server that has this key, or any server if there is none.
#[derive(Debug)]
struct PinnedKey(Option<SiteKey>);

impl NodeTls {
    /// Without a `key`, the sessions are encrypted but not authenticated. That is only for a node that the user has
    /// just named without its key.
    pub(crate) fn new(key: Option<SiteKey>) -> io::Result<Self> {
        let provider = PreferredCipher::detect().crypto_provider();
        let mut salt = [0; 8];
        provider.secure_random.fill(&mut salt).map_err(|_| io::Error::other("cannot get random numbers"))?;
        let name = key.map_or_else(|| "imirror".to_owned(), |key| key.server_name(&salt));

        let builder = ClientConfig::builder_with_provider(provider.into()).with_protocol_versions(&[&TLS13]);
        let builder = builder.map_err(io::Error::other)?.dangerous();
        let mut config = builder.with_custom_certificate_verifier(Arc::new(PinnedKey(key))).with_no_client_auth();
        config.resumption = Resumption::disabled();
        Ok(Self { config: config.into(), name: name.try_into().map_err(io::Error::other)? })
    }

    /// Returns a session that the caller drives. It sends no data until the node has proved its key.
    pub(super) fn start_session(&self) -> io::Result<ClientConnection> {
        ClientConnection::new(self.config.clone(), self.name.clone()).map_err(io::Error::other)
    }

    pub(crate) async fn handshake(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        TlsConnector::from(self.config.clone()).connect(self.name.clone(), stream).await
    }
}

/// Describes why a connection to a node has failed.
pub(super) fn describe_error(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(_)) => OTHER_KEY_MESSAGE.to_owned(),
        Some(_) => {
            "does not speak a node's TLS. Upgrade a node of 0.15.0 or earlier, and check the firewall".to_owned()
        }
        None => error.kind().to_string(),
    }
}

impl ServerCertVerifier for PinnedKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        _: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.0.is_none_or(|key| key.has_signed(message, signed.signature())) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
