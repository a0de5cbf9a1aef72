//! This node's identity, and mutual TLS authentication between the nodes of a site.
//!
//! Every node derives a certificate authority from its token and issues its own certificate, so a site has one authority
//! for its servers and one for its workstations. Nobody without a token can complete the handshake.
//!
//! A server can derive both authorities, and accepts either. The issuer of a peer's certificate shows whether that peer
//! is a server. A workstation knows only its own authority, so a server also presents the servers' authority with a
//! signature from that of the workstations. A workstation could forge such a chain, but only for other workstations,
//! which trust no peer.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use imirror_base::config::Role;
use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_common::ciphers::PreferredCipher;
use imirror_protocol::NodeId;
use imirror_protocol::token::{SiteId, Token};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ED25519, PublicKeyData, SerialNumber,
};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::X25519;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore, ServerConfig, version::TLS13};

/// The name in every node's certificate. Nodes are identified by their public keys, not by name.
pub(crate) const TLS_SERVER_NAME: &str = "node.imirror";

/// The ALPN protocol name.
const ALPN: &[u8] = b"imirror/1";

/// Certificates are validated as if it were always this time, given as a duration since the Unix epoch. Site membership
/// must not depend on the clock: a machine whose clock starts in 1970 must still accept the certificates of earlier
/// imirror versions, which are valid only from 2020.
const FIXED_CERTIFICATE_VALIDATION_TIME: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The file in the state directory that holds the node's private key.
const KEY_FILE_NAME: &str = "node.key";

/// The maximum number of bytes read from the key file. A key takes about 80 bytes.
const KEY_FILE_BYTES_MAX: u64 = 4096;

/// The DER prefix before the 32 bytes of an Ed25519 private key in PKCS #8 version 1 (RFC 8410, section 7).
const ED25519_PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// This node's ID, its site, and its TLS configurations.
pub struct Identity {
    pub node: NodeId,
    pub site: SiteId,
    /// The TLS configuration for outgoing connections.
    pub client: Arc<ClientConfig>,
    /// The TLS configuration for incoming connections.
    pub server: Arc<ServerConfig>,
    /// `None` on a workstation.
    pub(super) role_verifier: Option<RoleVerifier>,
}

/// Tells the certificates of a site's servers from those of its workstations.
#[derive(Clone)]
pub(super) struct RoleVerifier(Arc<dyn ClientCertVerifier>);

impl RoleVerifier {
    /// Returns the role of a peer that has completed a handshake with `certificate`.
    pub(super) fn role_of(&self, certificate: &CertificateDer<'_>) -> Role {
        let now = UnixTime::since_unix_epoch(FIXED_CERTIFICATE_VALIDATION_TIME);
        if self.0.verify_client_cert(certificate, &[], now).is_ok() { Role::Server } else { Role::Workstation }
    }
}

impl Identity {
    /// Loads the node's private key from `state_dir`, or generates and saves one if there is none.
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be read or written, or is corrupt. A corrupt key is not replaced, so that the node never
    /// changes its identity by accident.
    pub fn load(state_dir: &Path, token: &Token) -> anyhow::Result<Self> {
        let path = state_dir.join(KEY_FILE_NAME);
        let key = match read_key_file(&path) {
            Ok(bytes) => decode_key(bytes).with_context(|| {
                format!(
                    "{} is not a valid Ed25519 key. Remove the file to start this node with a new identity",
                    path.display()
                )
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Self::generate(state_dir, token);
            }
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        Self::new(token, &key)
    }

    /// Generates a new private key, and saves it in `state_dir` in place of any existing key.
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be generated or written.
    pub fn generate(state_dir: &Path, token: &Token) -> anyhow::Result<Self> {
        let path = state_dir.join(KEY_FILE_NAME);
        let key = KeyPair::generate_for(&PKCS_ED25519).context("cannot generate this node's private key")?;
        write_private_file(&path, &key.serialize_der())
            .with_context(|| format!("cannot save this node's key in {}", path.display()))?;
        Self::new(token, &key)
    }

    /// Generates an identity that is not saved, for a single connection.
    pub(super) fn temporary(token: &Token) -> anyhow::Result<Self> {
        Self::new(token, &KeyPair::generate_for(&PKCS_ED25519).context("cannot generate a private key")?)
    }

    fn new(token: &Token, key: &KeyPair) -> anyhow::Result<Self> {
        let leaf = node_certificate_params()?.signed_by(key, &SiteCertificateAuthority::from_token(token)?.issuer)?;
        Self::with_certificate(token, key, leaf.der(), PreferredCipher::detect())
    }

    fn with_certificate(
        token: &Token,
        key: &KeyPair,
        leaf: &CertificateDer<'static>,
        cipher: PreferredCipher,
    ) -> anyhow::Result<Self> {
        let mut chain = vec![leaf.clone()];
        let secret = || PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));

        // With a choice, a rustls server spends a round trip to ask for P-384, which takes many times the CPU time.
        let provider = Arc::new(CryptoProvider { kx_groups: vec![X25519], ..cipher.crypto_provider() });
        let authority = SiteCertificateAuthority::from_token(token)?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.certificate.clone())?;
        let mut role_verifier = None;
        if !token.is_for_workstation() {
            let of_servers = WebPkiClientVerifier::builder_with_provider(Arc::new(roots.clone()), provider.clone());
            role_verifier = Some(RoleVerifier(of_servers.build()?));
            let of_workstations = SiteCertificateAuthority::from_token(&token.for_workstation())?;
            chain.push(authority.params.signed_by(authority.issuer.key(), &of_workstations.issuer)?.der().clone());
            roots.add(of_workstations.certificate)?;
        }
        let roots = Arc::new(roots);

        let mut client = ClientConfig::builder_with_details(provider.clone(), Arc::new(FixedTimeProvider))
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots.clone())
            .with_client_auth_cert(chain.clone(), secret())?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        // Disable TLS session resumption. Session tickets would be extra state and bring no measurable benefit.
        client.resumption = rustls::client::Resumption::disabled();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone()).build()?;
        let mut server = ServerConfig::builder_with_details(provider, Arc::new(FixedTimeProvider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, secret())?;
        server.alpn_protocols = vec![ALPN.to_vec()];
        server.send_tls13_tickets = 0;
        // A server normally follows the client's preference. Use ChaCha20 if either node lacks AES instructions.
        server.ignore_client_order = cipher == PreferredCipher::ChaCha20;

        let node = NodeId::of_public_key(&key.subject_public_key_info());
        Ok(Self { node, site: token.site_id(), client: Arc::new(client), server: Arc::new(server), role_verifier })
    }
}

/// Saves a predictable private key in `state_dir`, so that a test's node has the same ID in every run.
#[cfg(debug_assertions)]
pub fn save_key_from_seed(state_dir: &Path, seed: [u8; 32]) -> io::Result<()> {
    write_private_file(&state_dir.join(KEY_FILE_NAME), &[&ED25519_PKCS8_PREFIX[..], &seed].concat())
}

/// A time provider that always returns [`FIXED_CERTIFICATE_VALIDATION_TIME`].
#[derive(Debug)]
struct FixedTimeProvider;

impl TimeProvider for FixedTimeProvider {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(FIXED_CERTIFICATE_VALIDATION_TIME))
    }
}

/// Returns the node ID for a certificate. The caller must have verified the certificate.
pub(crate) fn node_id_from_certificate(certificate: &CertificateDer<'_>) -> Option<NodeId> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    Some(NodeId::of_public_key(&parsed.subject_public_key_info()))
}

/// The certificate authority of a site's servers or of its workstations, depending on the token.
struct SiteCertificateAuthority {
    params: CertificateParams,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl SiteCertificateAuthority {
    fn from_token(token: &Token) -> anyhow::Result<Self> {
        let mut pkcs8 = ED25519_PKCS8_PREFIX.to_vec();
        pkcs8.extend_from_slice(&token.ca_key_seed());
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(pkcs8), &PKCS_ED25519)?;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let name = if token.is_for_workstation() { "imirror workstations" } else { "imirror site" };
        set_name_serial_and_validity(&mut params, name);
        let certificate = params.self_signed(&key)?.der().clone();
        Ok(Self { certificate, issuer: Issuer::new(params.clone(), key), params })
    }
}

fn node_certificate_params() -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(vec![TLS_SERVER_NAME.to_owned()])?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    set_name_serial_and_validity(&mut params, "imirror node");
    // Make the certificate valid from 1970, because earlier imirror versions validate certificates against their system
    // clock, which can start in 1970.
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 12, 31);
    Ok(params)
}

/// Sets a certificate's name, serial number and validity period explicitly, because the defaults can differ between
/// versions of the `rcgen` crate.
fn set_name_serial_and_validity(params: &mut CertificateParams, name: &str) {
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(SerialNumber::from(1));
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2120, 1, 1);
}

/// Generates the token for a new site. The token is the secret that all servers of the site share.
///
/// # Errors
///
/// Fails if the system cannot provide random numbers.
pub fn generate_site_token() -> anyhow::Result<Token> {
    let mut secret = [0; 20];
    let provider: CryptoProvider = PreferredCipher::Aes.crypto_provider();
    provider
        .secure_random
        .fill(&mut secret)
        .map_err(|_| anyhow!("cannot get random numbers from the operating system"))?;
    Ok(Token::from_entropy(secret))
}

/// Returns the path of the token file that is used if the configuration specifies no token.
pub fn site_token_path(state_dir: &Path) -> PathBuf {
    state_dir.join("token")
}

/// Saves the token in `state_dir`. An existing token is overwritten only if `replace` is set.
///
/// # Errors
///
/// Fails if a token exists and `replace` is not set, or if the file cannot be written.
pub fn save_site_token(state_dir: &Path, token: &Token, replace: bool) -> anyhow::Result<()> {
    let path = site_token_path(state_dir);
    if !replace && path.exists() {
        bail!("{} already contains a site token. Add --force to leave that site", path.display());
    }
    std::fs::create_dir_all(state_dir).with_context(|| format!("cannot create {}", state_dir.display()))?;
    write_private_file(&path, format!("{}\n", token.to_text()).as_bytes())
        .with_context(|| format!("cannot save the site token in {}", path.display()))
}

/// Atomically writes a file that only its owner can read. When run as root, makes the directory's owner the owner of
/// the file, so that the service user can read the file.
pub fn write_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_file(path, bytes, FileMode::Private, Durability::Synced)
}

/// Returns whether `state_dir` has a node's valid private key.
pub fn has_node_key(state_dir: &Path) -> bool {
    read_key_file(&state_dir.join(KEY_FILE_NAME)).ok().and_then(decode_key).is_some()
}

fn decode_key(bytes: Vec<u8>) -> Option<KeyPair> {
    KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(bytes), &PKCS_ED25519).ok()
}

fn read_key_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(KEY_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use rustls::{ClientConnection, ServerConnection};

    use super::*;

    impl Identity {
        /// Returns an identity that trusts `site` but presents a certificate signed by `issuer`. If `expired` is set,
        /// the certificate was valid only during 2019.
        pub(crate) fn with_certificate_issued_by(site: &Token, issuer: &Token, expired: bool) -> Self {
            let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
            let mut params = node_certificate_params().unwrap();
            if expired {
                params.not_before = rcgen::date_time_ymd(2019, 1, 1);
                params.not_after = rcgen::date_time_ymd(2020, 1, 1);
            }
            let leaf = params.signed_by(&key, &SiteCertificateAuthority::from_token(issuer).unwrap().issuer).unwrap();
            Self::with_certificate(site, &key, leaf.der(), PreferredCipher::Aes).unwrap()
        }
    }

    fn example_site_token(n: u8) -> Token {
        Token::from_entropy([n; 20])
    }

    fn example_identity(token: &Token) -> Identity {
        Identity::new(token, &KeyPair::generate_for(&PKCS_ED25519).unwrap()).unwrap()
    }

    /// Runs a TLS handshake in memory.
    fn connect(
        client: Arc<ClientConfig>,
        server: Arc<ServerConfig>,
    ) -> Result<(ClientConnection, ServerConnection), rustls::Error> {
        let mut client = ClientConnection::new(client, TLS_SERVER_NAME.try_into().unwrap())?;
        let mut server = ServerConnection::new(server)?;
        for _ in 0..4 {
            let mut wire = Vec::new();
            while client.wants_write() {
                client.write_tls(&mut wire).unwrap();
            }
            let mut wire = &wire[..];
            while !wire.is_empty() {
                server.read_tls(&mut wire).unwrap();
                server.process_new_packets()?;
            }
            let mut wire = Vec::new();
            while server.wants_write() {
                server.write_tls(&mut wire).unwrap();
            }
            let mut wire = &wire[..];
            while !wire.is_empty() {
                client.read_tls(&mut wire).unwrap();
                client.process_new_packets()?;
            }
        }
        assert!(!client.is_handshaking() && !server.is_handshaking());
        Ok((client, server))
    }

    /// Runs a TLS handshake in memory. Returns the peer IDs seen by the client and by the server.
    fn run_tls_handshake(
        client: Arc<ClientConfig>,
        server: Arc<ServerConfig>,
    ) -> Result<(NodeId, NodeId), rustls::Error> {
        let (client, server) = connect(client, server)?;
        let node_id_of =
            |certificates: Option<&[CertificateDer<'_>]>| node_id_from_certificate(&certificates.unwrap()[0]).unwrap();
        Ok((node_id_of(client.peer_certificates()), node_id_of(server.peer_certificates())))
    }

    #[test]
    fn same_token_always_yields_the_same_certificate_authority() {
        let certificate = || SiteCertificateAuthority::from_token(&example_site_token(7)).unwrap().certificate;
        assert_eq!(certificate(), certificate());
        let golden = "71a129b0e97b11646d6f3727a257918900fcb8bf6281df4800d8f8ca0215121c";
        assert_eq!(blake3::hash(&certificate()).to_hex().as_str(), golden);
    }

    #[test]
    fn handshake_within_a_site_yields_both_node_ids() {
        let a = example_identity(&example_site_token(1));
        let b = example_identity(&example_site_token(1));
        assert_ne!(a.node, b.node);
        assert_eq!(run_tls_handshake(a.client.clone(), b.server.clone()), Ok((b.node, a.node)));
        assert_eq!(run_tls_handshake(a.client, a.server), Ok((a.node, a.node)));
    }

    #[test]
    fn nodes_use_chacha20_if_either_lacks_aes_instructions() {
        use PreferredCipher::{Aes, ChaCha20};
        let token = example_site_token(1);
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let authority = SiteCertificateAuthority::from_token(&token).unwrap();
        let leaf = node_certificate_params().unwrap().signed_by(&key, &authority.issuer).unwrap();
        let identity = |cipher| Identity::with_certificate(&token, &key, leaf.der(), cipher).unwrap();
        for (client, server, name) in [(Aes, Aes, "AES"), (ChaCha20, Aes, "CHACHA20"), (Aes, ChaCha20, "CHACHA20")] {
            let (connection, _) = connect(identity(client).client, identity(server).server).unwrap();
            let suite = format!("{:?}", connection.negotiated_cipher_suite());
            assert!(suite.contains(name), "{client:?} to {server:?}: {suite}");
        }
    }

    #[test]
    fn client_and_server_both_refuse_a_node_of_another_site() {
        let ours = example_identity(&example_site_token(1));
        let theirs = example_identity(&example_site_token(2));
        assert!(run_tls_handshake(ours.client.clone(), theirs.server.clone()).is_err());
        assert!(run_tls_handshake(theirs.client.clone(), ours.server.clone()).is_err());
        // Build a TLS client that trusts the server, so that only the server's check of the client certificate can
        // fail.
        let trusting_client = |certificate: Option<&Identity>| {
            let mut roots = RootCertStore::empty();
            roots.add(SiteCertificateAuthority::from_token(&example_site_token(1)).unwrap().certificate).unwrap();
            let builder = ClientConfig::builder_with_provider(Arc::new(PreferredCipher::Aes.crypto_provider()))
                .with_protocol_versions(&[&TLS13])
                .unwrap()
                .with_root_certificates(roots);
            let mut config = match certificate {
                Some(identity) => builder.with_client_cert_resolver(identity.client.client_auth_cert_resolver.clone()),
                None => builder.with_no_client_auth(),
            };
            config.alpn_protocols = vec![ALPN.to_vec()];
            Arc::new(config)
        };
        assert!(run_tls_handshake(trusting_client(Some(&theirs)), ours.server.clone()).is_err());
        assert!(run_tls_handshake(trusting_client(None), ours.server.clone()).is_err());
        assert!(run_tls_handshake(trusting_client(Some(&ours)), ours.server.clone()).is_ok());
    }

    #[test]
    fn certificate_with_wrong_validity_or_key_usage_is_refused() {
        let token = example_site_token(1);
        let valid = example_identity(&token);
        let handshake_with = |change: &dyn Fn(&mut CertificateParams)| {
            let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
            let mut params = node_certificate_params().unwrap();
            change(&mut params);
            let leaf = params.signed_by(&key, &SiteCertificateAuthority::from_token(&token).unwrap().issuer).unwrap();
            let modified = Identity::with_certificate(&token, &key, leaf.der(), PreferredCipher::Aes).unwrap();
            run_tls_handshake(modified.client, valid.server.clone())
        };
        assert!(handshake_with(&|_| {}).is_ok());
        assert!(handshake_with(&|params| params.not_after = rcgen::date_time_ymd(2021, 1, 1)).is_err());
        assert!(handshake_with(&|params| params.not_before = rcgen::date_time_ymd(2119, 1, 1)).is_err());
        assert!(
            handshake_with(&|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]).is_err()
        );
    }

    #[test]
    fn certificates_are_accepted_regardless_of_the_clock() {
        let token = example_site_token(1);
        let key = || KeyPair::generate_for(&PKCS_ED25519).unwrap();
        // Certificates are accepted regardless of the system clock, whether they start in 2020 (as in earlier versions)
        // or in the future.
        for first_year in [2020, 2060] {
            let key = key();
            let mut params = node_certificate_params().unwrap();
            params.not_before = rcgen::date_time_ymd(first_year, 1, 1);
            params.not_after = rcgen::date_time_ymd(2120, 1, 1);
            let leaf = params.signed_by(&key, &SiteCertificateAuthority::from_token(&token).unwrap().issuer).unwrap();
            let other = Identity::with_certificate(&token, &key, leaf.der(), PreferredCipher::Aes).unwrap();
            let own = example_identity(&token);
            assert_eq!(run_tls_handshake(own.client, other.server), Ok((other.node, own.node)));
            assert_eq!(run_tls_handshake(other.client, own.server), Ok((own.node, other.node)));
        }
    }

    #[test]
    fn a_node_keeps_its_key_and_refuses_a_damaged_one() {
        let dir = tempfile::tempdir().unwrap();
        let first = Identity::load(dir.path(), &example_site_token(1)).unwrap();
        assert_eq!(Identity::load(dir.path(), &example_site_token(1)).unwrap().node, first.node);
        let path = dir.path().join("node.key");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(&path, b"nonsense").unwrap();
        let error = Identity::load(dir.path(), &example_site_token(1)).err().unwrap().to_string();
        assert!(error.contains("node.key") && error.contains("Remove the file"), "{error}");
    }

    #[test]
    fn existing_site_token_is_replaced_only_if_forced() {
        let dir = tempfile::tempdir().unwrap();
        let first = generate_site_token().unwrap();
        let second = generate_site_token().unwrap();
        assert_ne!(first, second);
        save_site_token(dir.path(), &first, false).unwrap();
        assert!(save_site_token(dir.path(), &second, false).is_err());
        let saved_token = || Token::parse(&std::fs::read_to_string(site_token_path(dir.path())).unwrap()).unwrap();
        assert_eq!(saved_token(), first);
        save_site_token(dir.path(), &second, true).unwrap();
        assert_eq!(saved_token(), second);
        assert_eq!(std::fs::metadata(site_token_path(dir.path())).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
