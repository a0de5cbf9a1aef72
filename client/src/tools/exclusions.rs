//! The hosts and repositories that the administrator has excluded from the cache with `imirror-setup --exclude`.

pub(super) const EXCLUDED_REASON: &str = "it is excluded with `imirror-setup --exclude`";

/// A list whose entries are a repository's name, a host, or a URL prefix without its scheme. Upper and lower
/// case are equivalent.
#[derive(Debug, Default)]
pub(crate) struct Exclusions(Vec<String>);

impl Exclusions {
    pub(crate) fn parse(text: &str) -> Self {
        Self(text.split_whitespace().map(str::to_ascii_lowercase).collect())
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Returns whether the repository `name` at `url` is excluded. `is_excluded` in `scripts/shared/urls.sh` implements
    /// the same rule.
    pub(crate) fn covers(&self, name: &str, url: &str) -> bool {
        let name = name.to_ascii_lowercase();
        let location = url.split_once("://").map_or(url, |(_, rest)| rest).to_ascii_lowercase();
        let is_boundary = |rest: &str| rest.is_empty() || rest.starts_with(['/', ':', '?', '&']);
        self.entries().any(|entry| entry == name || location.strip_prefix(entry).is_some_and(is_boundary))
    }
}
