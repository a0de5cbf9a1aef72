//! An HTTPS server whose files need a login, as those of RHEL, Ubuntu Pro and SLES do.

use std::collections::HashMap;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use tempfile::TempDir;

use crate::origin::{Misbehaviour, Origin, Page, RecordedRequest};
use crate::tls::CertificateAuthority;

/// The directory that contains the vendor's files.
pub const BASE_PATH: &str = "/content/";

/// Every password and token starts with this text.
pub const SECRET_PREFIX: &str = "sesame";

/// Candlepin appends these sections to each entitlement certificate.
const ENTITLEMENT_SECTIONS: &str = "-----BEGIN ENTITLEMENT DATA-----\neJw=\n-----END ENTITLEMENT DATA-----\n\
                                    -----BEGIN RSA SIGNATURE-----\nAAAA\n-----END RSA SIGNATURE-----\n";

/// How an account proves itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// A client certificate, as for RHEL.
    Certificate,
    /// The user `bearer` and a password, as for Ubuntu Pro. Files under `dists/` need none.
    Password,
    /// A token that is the whole query, as for SLES.
    Token,
}

impl Proof {
    pub const ALL: [Self; 3] = [Self::Certificate, Self::Password, Self::Token];
}

/// A vendor with its own certificate authority. It asks every client for a certificate.
pub struct Vendor {
    /// Records the requests, whose paths include the query. Publish files with [`Self::put`].
    pub origin: Origin,
    pub authority: CertificateAuthority,
    proof: Proof,
    /// The host and port in the vendor's URLs.
    server: String,
    state: Arc<Mutex<VendorState>>,
    dir: TempDir,
}

#[derive(Default)]
struct VendorState {
    pages: HashMap<String, Page>,
    /// What each account must present.
    accounts: HashMap<String, Vec<u8>>,
}

/// The files of an account, as its `[logins.NAME]` section names them.
pub struct Account {
    pub name: String,
    /// The base URL with the password or token, which is also the content of `url_file`.
    pub url: String,
    /// The password, the token, or a line of the private key.
    pub secret: String,
    pub url_file: PathBuf,
    pub certificate_dir: Option<PathBuf>,
    pub ca_file: PathBuf,
}

impl Vendor {
    pub fn start(proof: Proof) -> Self {
        Self::start_on(TcpListener::bind("127.0.0.1:0").unwrap(), "127.0.0.1", proof)
    }

    /// Starts a vendor that clients reach as `host`.
    pub fn start_on(listener: TcpListener, host: &str, proof: Proof) -> Self {
        let port = listener.local_addr().unwrap().port();
        let server = if port == 443 { host.to_owned() } else { format!("{host}:{port}") };
        let authority = CertificateAuthority::default();
        let origin = Origin::start_tls_on(listener, authority.server_config_asking_for_certificate(host));

        let state: Arc<Mutex<VendorState>> = Arc::default();
        let handler_state = state.clone();
        origin.set_handler(move |request| handler_state.lock().unwrap().respond(proof, request));
        Self { origin, authority, proof, server, state, dir: tempfile::tempdir().unwrap() }
    }

    /// Returns the URL of `path`, without a secret.
    pub fn url(&self, path: &str) -> String {
        format!("https://{}{path}", self.server)
    }

    /// Returns the path at which a node serves `path`.
    pub fn private_path(&self, path: &str) -> String {
        format!("/-/private/{}{path}", self.server)
    }

    /// Publishes a file. It needs a login if `path` starts with [`BASE_PATH`].
    pub fn put(&self, path: &str, page: Page) {
        self.state.lock().unwrap().pages.insert(path.into(), page);
    }

    /// Publishes all files under `root`, at their relative paths under [`BASE_PATH`].
    pub fn serve_directory(&self, root: &Path) {
        for file in crate::find_files(root, "") {
            let path = format!("{BASE_PATH}{}", file.strip_prefix(root).unwrap().display());
            self.put(&path, Page::new(fs::read(&file).unwrap()));
        }
    }

    /// Opens an account, or replaces its secret and its files. The old secret stops working.
    pub fn issue(&self, name: &str) -> Account {
        self.issue_valid_until(name, 2100)
    }

    /// Like [`Self::issue`]. A certificate expires at the start of `year`.
    pub fn issue_valid_until(&self, name: &str, year: i32) -> Account {
        static NEXT_SERIAL: AtomicU64 = AtomicU64::new(1000);
        let serial = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
        let dir = self.dir.path().join(name);
        fs::create_dir_all(&dir).unwrap();
        let mut account = Account {
            name: name.into(),
            url: self.url(BASE_PATH),
            secret: format!("{SECRET_PREFIX}{serial}"),
            url_file: dir.join("urls"),
            certificate_dir: None,
            ca_file: dir.join("ca.pem"),
        };

        let presented = match self.proof {
            Proof::Certificate => {
                let (certificate, key) = self.authority.issue(&[name], (2000, year));
                let dir = account.certificate_dir.insert(dir.join("entitlement"));
                let _ = fs::remove_dir_all(&dir);
                fs::create_dir(&dir).unwrap();
                fs::write(dir.join(format!("{serial}-key.pem")), key.serialize_pem()).unwrap();
                fs::write(dir.join(format!("{serial}.pem")), certificate.pem() + ENTITLEMENT_SECTIONS).unwrap();
                account.secret = key.serialize_pem().lines().nth(2).unwrap().into();
                certificate.der().to_vec()
            }
            Proof::Password => {
                account.url = format!("https://bearer:{}@{}{BASE_PATH}", account.secret, self.server);
                format!("Basic {}", BASE64.encode(format!("bearer:{}", account.secret))).into()
            }
            Proof::Token => {
                account.url += &format!("?{}", account.secret);
                account.secret.clone().into()
            }
        };
        fs::write(&account.url_file, format!("{}\n", account.url)).unwrap();
        fs::write(&account.ca_file, self.authority.pem()).unwrap();
        self.state.lock().unwrap().accounts.insert(name.into(), presented);
        account
    }

    pub fn revoke(&self, name: &str) {
        self.state.lock().unwrap().accounts.remove(name);
    }

    /// Returns the requests for `path`, with any query.
    pub fn requests(&self, path: &str) -> Vec<RecordedRequest> {
        self.origin.all_requests().into_iter().filter(|request| split_query(&request.path).0 == path).collect()
    }

    /// Returns how often the content of `path` has been sent.
    pub fn download_count(&self, path: &str) -> usize {
        self.requests(path).iter().filter(|request| request.sent > 0).count()
    }

    /// Returns the account whose current secret `request` has presented.
    pub fn account_of(&self, request: &RecordedRequest) -> Option<String> {
        self.state.lock().unwrap().account_of(self.proof, request)
    }
}

impl VendorState {
    fn account_of(&self, proof: Proof, request: &RecordedRequest) -> Option<String> {
        let presented = match proof {
            Proof::Certificate => request.client_certificate.as_deref()?,
            Proof::Password => request.headers.get("authorization")?.as_bytes(),
            Proof::Token => split_query(&request.path).1.as_bytes(),
        };
        self.accounts.iter().find(|(_, expected)| *expected == presented).map(|(name, _)| name.clone())
    }

    fn respond(&self, proof: Proof, request: &RecordedRequest) -> Page {
        let error = |status| Page::new(Vec::new()).with_misbehaviour(Misbehaviour::Status(status));
        let path = split_query(&request.path).0;
        let is_public = !path.starts_with(BASE_PATH) || (proof == Proof::Password && path.contains("/dists/"));
        if is_public || self.account_of(proof, request).is_some() {
            return self.pages.get(path).cloned().unwrap_or_else(|| error(404));
        }
        if proof != Proof::Password {
            return error(403);
        }
        Page::new(Vec::new()).without_validators().with_status(401).with_header("WWW-Authenticate: Basic realm=\"lab\"")
    }
}

impl Account {
    /// Returns the section that gives a node this login for the network `clients`.
    pub fn settings(&self, clients: &str) -> String {
        let Self { name, url_file, ca_file, .. } = self;
        let certificate = self.certificate_dir.as_ref().map(|dir| format!("certificate_dir = {dir:?}\n"));
        format!(
            "[logins.{name}]\nclients = [{clients:?}]\nurl_file = {url_file:?}\nca_file = {ca_file:?}\n{}",
            certificate.unwrap_or_default()
        )
    }
}

fn split_query(target: &str) -> (&str, &str) {
    target.split_once('?').unwrap_or((target, ""))
}
