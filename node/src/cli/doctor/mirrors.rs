//! Notices that clients use several mirrors of one pacman repository. Its databases are unsigned, so the node shares them
//! only between mirrors that the administrator has named together.

use std::collections::{BTreeMap, BTreeSet};

use imirror_content::Url;
use imirror_telemetry::status::RepositoryStatus;

use super::finding::{Finding, Verdict};

/// Returns a note, with the named repository to paste, for each group of unnamed mirrors among `repos`.
pub(super) fn suggest_named_repositories(repos: &[&RepositoryStatus]) -> Vec<Finding> {
    let unnamed = repos.iter().filter(|repo| repo.upstreams.is_empty() && repo.metalink.is_none());
    let urls: Vec<Url> = unnamed.flat_map(|repo| &repo.roots).filter_map(|root| Url::parse(&root.url).ok()).collect();
    let numbered = (2..).map(|number| format!("arch{number}"));
    let names =
        std::iter::once("arch".to_owned()).chain(numbered).filter(|name| repos.iter().all(|it| it.name != *name));
    let suggest = |(mirrors, name): (BTreeSet<&str>, String)| {
        let found =
            format!("clients use {} mirrors of one pacman repository, and each costs its own database", mirrors.len());
        let lines: String = mirrors.iter().map(|mirror| format!("  {mirror:?},\n")).collect();
        let advice = format!(
            "If these mirrors have the same packages and you trust them all, add this to each node's configuration:\n\
             [repos.{name}]\nupstreams = [\n{lines}]"
        );
        Finding { what: "mirrors", verdict: Verdict::Note, found, advice }
    };
    mirror_groups(&urls).into_iter().zip(names).map(suggest).collect()
}

/// Groups the base URLs of the mirrors that have a database at the same path, such as `core/os/x86_64/core.db`.
fn mirror_groups(urls: &[Url]) -> Vec<BTreeSet<&str>> {
    let mut by_path: BTreeMap<&str, BTreeMap<&str, &str>> = BTreeMap::new();
    for (url, (base, path)) in urls.iter().filter_map(|url| Some((url, split_database_url(url)?))) {
        // Two directories on one server are different branches or snapshots.
        by_path.entry(path).or_default().entry(url.authority()).or_insert(base);
    }
    let mut groups: Vec<BTreeSet<&str>> = Vec::new();
    for bases in by_path.into_values().filter(|bases| bases.len() > 1) {
        let mut group: BTreeSet<&str> = bases.into_values().collect();
        let overlapping: Vec<_> = groups.extract_if(.., |other| !other.is_disjoint(&group)).collect();
        group.extend(overlapping.into_iter().flatten());
        groups.push(group);
    }
    groups
}

/// Splits the URL of `NAME.db` before the last directory that is called NAME.
fn split_database_url(url: &Url) -> Option<(&str, &str)> {
    let name = url.path().rsplit('/').next()?.strip_suffix(".db")?;
    let path_start = url.as_str().len() - url.path_and_query().len();
    Some(url.as_str().split_at(path_start + url.path().rfind(&format!("/{name}/"))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_are_grouped_by_the_paths_of_their_databases() {
        let urls = [
            "https://a.example.org/arch/core/os/x86_64/core.db",
            "https://b.example.org/core/os/x86_64/core.db",
            "https://b.example.org/extra/os/x86_64/extra.db",
            "https://c.example.org/pub/extra/os/x86_64/extra.db",
            "https://d.example.org/stable/core/x86_64/core.db",
            "https://d.example.org/testing/core/x86_64/core.db",
            "https://a.example.org/core/repodata/repomd.xml",
            "https://b.example.org/core/repodata/repomd.xml",
        ]
        .map(|url| Url::parse(url).unwrap());
        let expected = ["https://a.example.org/arch", "https://b.example.org", "https://c.example.org/pub"];
        assert_eq!(mirror_groups(&urls), [BTreeSet::from(expected)]);
    }
}
