//! Creates certificate authorities and server certificates for tests.

use std::sync::Arc;

use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, ServerConfig};

use crate::sha256_hex;

/// A certificate authority that exists only for one test.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Default for CertificateAuthority {
    fn default() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // Derive the name from the key, so that every authority has a unique one.
        params.distinguished_name.push(DnType::CommonName, sha256_hex(key.public_key_raw()));
        let pem = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }
}

impl CertificateAuthority {
    /// Returns the authority's certificate in PEM format.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Returns a new server certificate for `name`, followed by its private key, in PEM format.
    pub fn server_pem(&self, name: &str) -> String {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &self.issuer).unwrap();
        certificate.pem() + &key.serialize_pem()
    }

    /// Returns a TLS server configuration whose certificate is for `name` and is valid between the two `years`.
    pub fn server_config(&self, name: &str, years: (i32, i32)) -> Arc<ServerConfig> {
        self.server_config_for_names(&[name], years)
    }

    /// Returns a TLS server configuration whose certificate is for all of `names` and is valid between the two `years`.
    pub fn server_config_for_names(&self, names: &[&str], years: (i32, i32)) -> Arc<ServerConfig> {
        self.server_config_with_verifier(names, years, WebPkiClientVerifier::no_client_auth())
    }

    /// Like [`Self::server_config`], for a server that accepts clients without a certificate or with one of this authority.
    pub fn server_config_asking_for_certificate(&self, name: &str) -> Arc<ServerConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.pem.as_bytes()).unwrap()).unwrap();
        let provider = imirror_common::ciphers::PreferredCipher::Aes.crypto_provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.into());
        self.server_config_with_verifier(&[name], (2000, 2100), verifier.allow_unauthenticated().build().unwrap())
    }

    /// Returns a new certificate for `names` that is valid between the two `years`, and its key.
    pub fn issue(&self, names: &[&str], years: (i32, i32)) -> (Certificate, KeyPair) {
        let key = KeyPair::generate().unwrap();
        let mut params =
            CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
        // apk matches an IP address only against the common name.
        params.distinguished_name.push(DnType::CommonName, names[0]);
        params.not_before = rcgen::date_time_ymd(years.0, 1, 1);
        params.not_after = rcgen::date_time_ymd(years.1, 1, 1);
        (params.signed_by(&key, &self.issuer).unwrap(), key)
    }

    fn server_config_with_verifier(
        &self,
        names: &[&str],
        years: (i32, i32),
        verifier: Arc<dyn ClientCertVerifier>,
    ) -> Arc<ServerConfig> {
        let (certificate, key) = self.issue(names, years);
        let provider = Arc::new(imirror_common::ciphers::PreferredCipher::Aes.crypto_provider());
        let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        Arc::new(
            config.with_client_cert_verifier(verifier).with_single_cert(vec![certificate.der().clone()], key).unwrap(),
        )
    }
}
