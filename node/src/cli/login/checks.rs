//! Tests a new login before anything is saved.

use std::fs;
use std::path::Path;

use anyhow::{Context, bail};
use http::StatusCode;
use imirror_base::config::{Config, Login};
use imirror_common::privacy::redact_secrets_in_urls;
use imirror_content::Url;
use imirror_proxy::logins::{BaseUrl, LoadedLogin, test_login};

use crate::cli::machine;
use crate::cli::usage::UsageError;

/// The directories that `ProtectHome` and `PrivateTmp` hide from the service.
const HIDDEN_DIRS: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// Fails if the service could not read the certificates of `login`.
pub(super) fn check_service_can_read(login: &Login) -> anyhow::Result<()> {
    let mut paths: Vec<_> = login.ca_file.iter().chain(&login.certificate_dir).cloned().collect();
    if let Some(dir) = &login.certificate_dir {
        let files = fs::read_dir(dir)?.flatten().map(|file| file.path());
        paths.extend(files.filter(|path| path.extension().is_some_and(|it| it == "pem")));
    }
    let is_hidden = |path: &Path| HIDDEN_DIRS.iter().any(|dir| path.starts_with(dir));
    for path in paths {
        let remedy = if is_hidden(&path) || path.canonicalize().is_ok_and(|target| is_hidden(&target)) {
            "It has no access to home and temporary directories, so copy the files to a directory under /etc"
        } else if machine::is_unreadable_for_service(&path) {
            "Let the group imirror read it, and enter its directories"
        } else {
            continue;
        };
        bail!(UsageError(format!("the service cannot read {}. {remedy}", path.display())));
    }
    Ok(())
}

/// Requests `test_url`, or else one URL below each base URL. Returns a line about each response.
///
/// # Errors
/// Fails if the vendor refuses the login or does not respond.
pub(super) fn check_vendor_accepts(
    config: &Config,
    login: &LoadedLogin,
    test_url: Option<&Url>,
) -> anyhow::Result<String> {
    let urls = match test_url {
        Some(url) if login.base_of(url).is_none() => bail!(UsageError("--test-url is not below a base URL".into())),
        Some(url) => vec![url.clone()],
        None => login.base_urls().iter().map(usual_test_url).collect::<Result<_, _>>()?,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    let mut report = String::new();
    for url in urls {
        let shown = redact(&url);
        let status = runtime.block_on(test_login(config, login, &url));
        let status = status.with_context(|| format!("cannot test the login at {shown}"))?;
        report += &match status {
            _ if status.is_success() => format!("Tested {shown}: {status}\n"),
            StatusCode::NOT_FOUND if test_url.is_none() => {
                format!("Tested {shown}: not refused, but not found. To be sure, name a file with --test-url.\n")
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => bail!(
                "the vendor refuses the login for {shown} ({status}). Check that the subscription is active and the \
                 files are current. If the vendor forbids only this URL, leave that repository out, or name a package \
                 with --test-url"
            ),
            _ => bail!("cannot test the login, because {shown} responds with {status}"),
        };
    }
    Ok(report)
}

/// Returns a URL that usually needs the login. Tokens are for RPM repositories, and passwords for apt's, whose metadata
/// can be public.
fn usual_test_url(base: &BaseUrl) -> anyhow::Result<Url> {
    let path = if base.has_query() {
        "repodata/repomd.xml"
    } else if base.has_password() {
        "pool/"
    } else {
        ""
    };
    Ok(Url::parse(&format!("{}{path}", base.url.as_str()))?)
}

/// Hides a token in the path of a URL.
pub(super) fn redact(url: &Url) -> String {
    redact_secrets_in_urls(url.as_str()).into_owned()
}
