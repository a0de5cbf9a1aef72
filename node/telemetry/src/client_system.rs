//! Infers a client's operating system from its requests. The result is only displayed, and is
//! untrusted text.

/// The maximum length of a system's name, in bytes.
const SYSTEM_NAME_BYTES_MAX: usize = 48;

/// The start of each package manager's `User-Agent`, and the name under which its clients are listed.
const PACKAGE_MANAGERS: [(&str, &str); 6] = [
    ("Debian APT-", "apt"),
    ("libdnf", "dnf"),
    ("ZYpp", "zypper"),
    ("pacman/", "pacman"),
    ("apk-tools", "apk"),
    ("libfetch", "apk"),
];

/// What one request reveals about a client's system.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SystemEvidence {
    /// The distribution and its release, such as `Fedora Linux 42` or `Ubuntu noble`.
    Release(String),
    /// The distribution whose repository the client uses, if the release is not known.
    Distribution(&'static str),
    /// The name of the client's package manager, if the distribution is not known.
    PackageManager(&'static str),
}

impl SystemEvidence {
    /// Returns `None` if the name cannot be displayed.
    pub(super) fn from_release_name(name: String) -> Option<Self> {
        let is_displayable =
            (1..=SYSTEM_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        is_displayable.then_some(Self::Release(name))
    }

    /// Returns the name of a system that was `known` before this evidence. A name never replaces a more precise one.
    pub(super) fn refine(self, known: Option<String>) -> String {
        let is_package_manager = |name: &str| PACKAGE_MANAGERS.iter().any(|(_, manager)| *manager == name);
        match self {
            Self::Release(name) => name,
            Self::Distribution(name) => known.filter(|it| !is_package_manager(it)).unwrap_or_else(|| name.into()),
            Self::PackageManager(name) => known.unwrap_or_else(|| name.into()),
        }
    }
}

/// Returns what a request for `url` reveals about the client's system, or `None` if no package manager sent it.
pub(super) fn infer_system(user_agent: &str, url: &str) -> Option<SystemEvidence> {
    let (_, manager) = PACKAGE_MANAGERS.into_iter().find(|(prefix, _)| user_agent.starts_with(prefix))?;
    let release = match manager {
        "apt" => release_from_apt_suite(url),
        // libdnf (Fedora Linux 42; workstation; Linux.x86_64)
        "dnf" => user_agent.split_once(" (").and_then(|(_, rest)| rest.split_once(';')).map(|(name, _)| name.into()),
        // ZYpp 17.31.8 (curl 8.0.1) openSUSE-Leap-15.5-x86_64
        "zypper" => (user_agent.split_once(") ").and_then(|(_, rest)| rest.rsplit_once('-')))
            .map(|(name, _)| name.replace('-', " ")),
        _ => None,
    };
    if let Some(release) = release.and_then(SystemEvidence::from_release_name) {
        return Some(release);
    }
    Some(
        distribution_of_apt_repository(url)
            .map_or(SystemEvidence::PackageManager(manager), SystemEvidence::Distribution),
    )
}

fn distribution_of_apt_repository(url: &str) -> Option<&'static str> {
    match url.split_once("/dists/")?.0.rsplit('/').next()? {
        "debian" | "debian-security" => Some("Debian"),
        "ubuntu" | "ubuntu-ports" => Some("Ubuntu"),
        _ => None,
    }
}

/// apt's `User-Agent` is the same on all distributions, so the release comes from the URL. Only the suites for updates
/// count, because third-party repositories use suites such as `stable` for every release.
fn release_from_apt_suite(url: &str) -> Option<String> {
    let (_, rest) = url.split_once("/dists/")?;
    let suite = rest.split('/').next()?;
    let codename = suite.strip_suffix("-updates").or(suite.strip_suffix("-security"))?;
    let distribution = distribution_of_apt_repository(url)?;
    codename.bytes().all(|byte| byte.is_ascii_lowercase()).then(|| format!("{distribution} {codename}"))
}

#[cfg(test)]
mod tests {
    use super::SystemEvidence::{Distribution, PackageManager, Release};
    use super::*;

    #[test]
    fn distribution_replaces_only_the_name_of_a_package_manager() {
        assert_eq!(Distribution("Debian").refine(Some("apt".into())), "Debian");
        assert_eq!(Distribution("Debian").refine(Some("Ubuntu noble".into())), "Ubuntu noble");
        assert_eq!(PackageManager("apt").refine(Some("Debian".into())), "Debian");
    }

    #[test]
    fn system_is_inferred_from_the_user_agent_and_the_suite() {
        let apt = "Debian APT-HTTP/1.3 (2.7.14)";
        for (agent, path, expected) in [
            (apt, "ubuntu/dists/noble-security/InRelease", Some(Release("Ubuntu noble".into()))),
            (apt, "debian-security/dists/trixie-security/InRelease", Some(Release("Debian trixie".into()))),
            (apt, "debian/dists/stable/InRelease", Some(Distribution("Debian"))),
            (apt, "debian/dists/trixie-proposed-updates/InRelease", Some(Distribution("Debian"))),
            (apt, "tools/dists/stable/InRelease", Some(PackageManager("apt"))),
            ("libdnf (Fedora Linux 42; workstation; Linux.x86_64)", "", Some(Release("Fedora Linux 42".into()))),
            ("libdnf (\x1b[2J; a; b)", "", Some(PackageManager("dnf"))),
            ("ZYpp 17.31.8 (curl 8.0.1) openSUSE-Leap-15.5-x86_64", "", Some(Release("openSUSE Leap 15.5".into()))),
            ("ZYpp 17.31.8 (curl 8.0.1)", "", Some(PackageManager("zypper"))),
            ("pacman/7.0.0 (Linux x86_64) libalpm/15.0.0", "", Some(PackageManager("pacman"))),
            ("curl/8.5.0", "ubuntu/dists/noble-security/InRelease", None),
        ] {
            assert_eq!(infer_system(agent, &format!("http://example.org/{path}")), expected, "{agent} {path}");
        }
    }
}
