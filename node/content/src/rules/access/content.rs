//! Recognises repository content and secrets by a request's URL and headers.

use std::borrow::Cow;

use http::HeaderMap;
use imirror_common::privacy::redact_secrets_in_urls;
use serde::{Deserialize, Serialize};

use crate::Url;
use crate::family::{Family, RegistryPath, classify_url, matches_wildcard_pattern};
use crate::rules::carries_credentials;

/// Patterns for the paths that package managers and installers download, but that no family recognises. They are
/// separated by spaces, and include the files that apt-cacher-ng serves by default.
const OTHER_PATH_PATTERNS: [&str; 6] = [
    // Key directories and key servers
    "*/RPM-GPG-KEY* /pks/lookup /vks/v1/by-*",
    // Changelogs, and Ubuntu's installer and release upgrader
    "*changelog */changelog.txt *copyright *NEWS.Debian */meta-release* */ReleaseAnnouncement* */dist-upgrader-all/* \
     /connectivity-check.html",
    // Indexes, mirror lists and repository definitions
    "*/simple/*/ */Translation-* */Contents-* */repoindex.xml */mirrors.txt */mirrors.lst */mirrorlist* */metalink \
     *.list *.sources *.repo",
    // OSTree and Flatpak
    "*/repo/config */summary */summary.idx */summaries/* */refs/heads/* */deltas/* */delta-indexes/* *.commitmeta \
     *.flatpak *.flatpakref *.flatpakrepo",
    // Cygwin and Gentoo
    "*/setup.ini */setup.bz2 *.tar.?z *.tar.bz2 *.tar.lzma *.tar.zst",
    // Snaps, debdelta, jigdo and the installer of the core fonts
    "*.snap *.debdelta *.jigdo *.template *fonts/*32.exe",
];

/// Patterns for the file names of signing keys and signatures, in lower case and separated by spaces.
const KEY_NAME_PATTERNS: &str = "*.asc *gpg *.pgp *.pem *.pub *.sig *.sign *.key key keys *gpgkey* *gpg?key* *pgp?key* \
                                 *pubkey* *publickey* *public?key* *signing?key* *keyring*";

/// Patterns for the paths of conda packages, Go modules and models, separated by spaces.
const LANGUAGE_PATH_PATTERNS: &str = "*.conda */repodata.json* */@v/*.zip */@v/*.mod */resolve/*/*";

/// What a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Content {
    Repository,
    /// A conda package, a Go module or a model, which `[clients] repositories_only` refuses.
    LanguagePackage,
    /// A web page, an upload or a tunnel.
    #[serde(other)]
    Other,
}

impl Content {
    pub(super) fn of_download(url: &Url) -> Self {
        let matches = |patterns: &str| patterns.split(' ').any(|it| matches_wildcard_pattern(it, url.path()));
        if classify_url(url).class.is_repository_content()
            || RegistryPath::parse(url.path()).is_some()
            || looks_like_signing_key(url)
            || OTHER_PATH_PATTERNS.into_iter().any(matches)
        {
            Self::Repository
        } else if matches(LANGUAGE_PATH_PATTERNS) {
            Self::LanguagePackage
        } else {
            Self::Other
        }
    }
}

/// The most sensitive secret in a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Secret {
    Nothing,
    /// The URL seems to contain an access token.
    InUrl,
    #[serde(other)]
    Credentials,
}

impl Secret {
    pub fn of(url: &Url, headers: &HeaderMap) -> Self {
        // The paths of other families contain hashes, which look like tokens.
        let is_of_distribution =
            || matches!(classify_url(url).family, Some(Family::Rpm | Family::Deb | Family::Arch | Family::Alpine));
        if headers.keys().any(carries_credentials) {
            Self::Credentials
        } else if has_secret(url.as_str()) && (is_of_distribution() || has_secret_in_query(url)) {
            Self::InUrl
        } else {
            Self::Nothing
        }
    }

    /// Like [`Self::of`], but a name such as `RedHatEnterpriseServer` does not count as a token. The URL of a named
    /// repository can still contain a real one.
    pub(super) fn in_named_repository(url: &Url, headers: &HeaderMap) -> Self {
        let secret = Self::of(url, headers);
        if secret != Self::InUrl || url.query().is_some() {
            return secret;
        }
        let lower_name = |it: &str| if consists_of_words(it) { it.to_ascii_lowercase() } else { it.to_owned() };
        let lowered: String = url.as_str().split_inclusive(['/', '-', '_', '.']).map(lower_name).collect();
        if has_secret(&lowered) { secret } else { Self::Nothing }
    }
}

fn has_secret(url: &str) -> bool {
    matches!(redact_secrets_in_urls(url), Cow::Owned(_))
}

/// Returns whether the query string of `url` seems to contain a password or an access token.
pub fn has_secret_in_query(url: &Url) -> bool {
    url.query().is_some_and(|query| has_secret(&format!("http://host/?{query}")))
}

/// Returns whether `name` has only words of at least three letters, and perhaps a number or a separator at its end.
fn consists_of_words(name: &str) -> bool {
    let letters = name.trim_end_matches(|c: char| !c.is_ascii_alphabetic());
    let mut word_endings = letters.split(|c: char| c.is_ascii_uppercase()).skip(1);
    letters.bytes().all(|byte| byte.is_ascii_alphabetic()) && word_endings.all(|ending| ending.len() >= 2)
}

fn looks_like_signing_key(url: &Url) -> bool {
    let name = url.path().rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    !name.ends_with(".html") && KEY_NAME_PATTERNS.split(' ').any(|pattern| matches_wildcard_pattern(pattern, &name))
}
