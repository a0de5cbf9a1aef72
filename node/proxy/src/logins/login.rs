//! Reads and validates the files of one login.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use imirror_base::config;
use imirror_base::os::clock::Timestamp;
use imirror_content::Url;
use imirror_upstream::{Credentials, PrivateTls};

use super::base_url::{BaseUrl, parse_url_file};
use super::certificates::{ValidityPeriod, parse_certificates, parse_key, tls_settings};

/// An entitlement certificate lists all repositories of its account, which can take a megabyte.
const FILE_BYTES_MAX: u64 = 8 << 20;

const KEY_SUFFIX: &str = "-key.pem";

/// Linux can give a file the same change time after two writes within one tick, which takes at most 10 ms.
const CHANGE_TIME_RESOLUTION_MS: u64 = 20;

/// The inode, the length and the change time of each file of a login.
#[derive(PartialEq, Eq)]
pub(super) struct FileVersions(Vec<(u64, u64, i64)>);

/// Why a login's files cannot be used. It never quotes their contents.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct LoginError {
    pub path: PathBuf,
    pub reason: String,
}

/// The contents of a login's files at one moment.
#[derive(PartialEq, Eq)]
pub struct LoginFiles {
    urls: FileContents,
    /// The client certificate and its key.
    certificate: Option<(FileContents, FileContents)>,
    authorities: Option<FileContents>,
}

#[derive(PartialEq, Eq)]
struct FileContents {
    path: PathBuf,
    bytes: Vec<u8>,
}

/// A login that is ready for use.
pub struct LoadedLogin {
    bases: Vec<BaseUrl>,
    certificate: Option<(PathBuf, ValidityPeriod)>,
    /// For a redirect to a URL that no base URL covers. It has no secret.
    pub(super) anonymous: Credentials,
}

impl LoginFiles {
    /// Reads the files that `settings` names. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if a file is unreadable, or if the directory does not have exactly one certificate.
    pub fn read(settings: &config::Login) -> Result<Self, LoginError> {
        Self::read_with_urls(settings, FileContents::read(&settings.url_file)?.bytes)
    }

    /// Like [`Self::read`], for a URL file that has not been written yet.
    ///
    /// # Errors
    /// The same as for [`Self::read`].
    pub fn read_with_urls(settings: &config::Login, urls: Vec<u8>) -> Result<Self, LoginError> {
        Ok(Self {
            urls: FileContents { path: settings.url_file.clone(), bytes: urls },
            certificate: settings.certificate_dir.as_deref().map(read_certificate_and_key).transpose()?,
            authorities: settings.ca_file.as_deref().map(FileContents::read).transpose()?,
        })
    }

    /// Validates the files. Blocks on the disk if it needs the machine's trust store.
    ///
    /// # Errors
    /// Fails if a file is malformed, or if the certificate is not valid at `now`.
    pub fn parse(&self, now: Timestamp) -> Result<LoadedLogin, LoginError> {
        let mut login = LoadedLogin {
            bases: self.urls.parse(|bytes| {
                parse_url_file(str::from_utf8(bytes).map_err(|_| "the file is not UTF-8; save it in that encoding")?)
            })?,
            certificate: None,
            anonymous: Credentials::default(),
        };

        let mut client = None;
        if let Some((certificate, key)) = &self.certificate {
            let chain = certificate.parse(parse_certificates)?;
            login.certificate = chain.first().map(|own| (certificate.path.clone(), ValidityPeriod::of(own)));
            client = Some(key.parse(|key| parse_key(chain, key))?);
        }
        login.check_certificate(now)?;

        let settings = match (&self.authorities, &self.certificate) {
            (None, None) => return Ok(login),
            (Some(file), _) => file.parse(|pem| {
                tls_settings(parse_certificates(pem)?, client).ok_or("there is no usable CA certificate".into())
            })?,
            (None, Some((file, _))) => file.parse(|_| {
                tls_settings(rustls_native_certs::load_native_certs().certs, client)
                    .ok_or("this machine has no trusted CA certificates; set `ca_file`".into())
            })?,
        };
        let tls = PrivateTls::new(settings);
        for base in &mut login.bases {
            base.credentials.tls = Some(tls.clone());
        }
        // The vendor's storage can have a certificate from the vendor's CA, or from a public one.
        if let Some(file) = &self.authorities {
            let authorities = [file.parse(parse_certificates)?, rustls_native_certs::load_native_certs().certs];
            login.anonymous.tls = tls_settings(authorities.concat(), None).map(PrivateTls::new);
        }
        Ok(login)
    }
}

impl LoadedLogin {
    pub fn base_urls(&self) -> &[BaseUrl] {
        &self.bases
    }

    /// Returns the longest base URL that covers `url`. Of two equal ones, the later line counts.
    pub fn base_of(&self, url: &Url) -> Option<&BaseUrl> {
        self.bases.iter().filter(|base| base.covers(url)).max_by_key(|base| base.url.as_str().len())
    }

    /// Returns when the client certificate expires.
    pub fn expiry(&self) -> Option<Timestamp> {
        self.certificate.as_ref()?.1.end
    }

    pub(super) fn has_certificate(&self) -> bool {
        self.certificate.is_some()
    }

    /// Fails if the client certificate is not valid at `now`.
    pub(super) fn check_certificate(&self, now: Timestamp) -> Result<(), LoginError> {
        let Some((path, period)) = &self.certificate else { return Ok(()) };
        period.check(now).map_err(|reason| LoginError { path: path.clone(), reason })
    }
}

impl FileContents {
    fn read(path: &Path) -> Result<Self, LoginError> {
        let read = || {
            let metadata = fs::metadata(path)?;
            if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
                return Err(io::Error::other(format!("not a regular file of at most {FILE_BYTES_MAX} bytes")));
            }
            let mut bytes = Vec::new();
            fs::File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
            Ok(Self { path: path.into(), bytes })
        };
        read().map_err(|error| unreadable(path, &error))
    }

    fn parse<T>(&self, parse: impl FnOnce(&[u8]) -> Result<T, String>) -> Result<T, LoginError> {
        parse(&self.bytes).map_err(|reason| LoginError { path: self.path.clone(), reason })
    }
}

/// Returns `None` if a file is missing, or is so new that a further change might go unnoticed. Blocks on the disk.
pub(super) fn file_versions(settings: &config::Login, now: Timestamp) -> Option<FileVersions> {
    let certificate = settings.certificate_dir.as_deref().map(find_certificate_and_key).transpose().ok()?;
    let paths = certificate.iter().flatten().chain(&settings.ca_file).chain([&settings.url_file]);
    let version = |path| {
        let file = fs::metadata(path).ok()?;
        let changed_at = file.ctime().saturating_mul(1000).saturating_add(file.ctime_nsec() / 1_000_000);
        let is_settled = changed_at.abs_diff(now.0.cast_signed()) > CHANGE_TIME_RESOLUTION_MS;
        is_settled.then_some((file.ino(), file.len(), changed_at))
    };
    paths.map(version).collect::<Option<_>>().map(FileVersions)
}

fn read_certificate_and_key(dir: &Path) -> Result<(FileContents, FileContents), LoginError> {
    let [certificate, key] = find_certificate_and_key(dir)?;
    Ok((FileContents::read(&certificate)?, FileContents::read(&key)?))
}

/// Finds `NAME.pem` and `NAME-key.pem`. subscription-manager changes NAME at each renewal.
fn find_certificate_and_key(dir: &Path) -> Result<[PathBuf; 2], LoginError> {
    let files = fs::read_dir(dir).map_err(|error| unreadable(dir, &error))?;
    let names =
        files.flatten().filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(KEY_SUFFIX)?.to_owned()));
    let certificate = |name: &str| dir.join(format!("{name}.pem"));
    let names: Vec<String> = names.filter(|name| certificate(name).exists()).take(2).collect();

    let [name] = &names[..] else {
        let found = if names.is_empty() { "none" } else { "several" };
        let reason =
            format!("expected exactly one certificate NAME.pem with its key NAME{KEY_SUFFIX}, but found {found}");
        return Err(LoginError { path: dir.into(), reason });
    };
    Ok([certificate(name), dir.join(format!("{name}{KEY_SUFFIX}"))])
}

fn unreadable(path: &Path, error: &io::Error) -> LoginError {
    LoginError { path: path.into(), reason: format!("cannot be read: {error}") }
}
