//! Counts the bytes that each repository has saved. A node may serve a repository's packages without knowing its
//! metadata, so it counts by *account*, and the accounts are assigned to the site's repositories when they are shown.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::redaction::RedactSecrets;

/// Beyond this number, the smaller half of the accounts is dropped. Their savings then belong to no repository.
const ACCOUNTS_MAX: usize = 1024;

/// The saved bytes by account, which is the name of a `[repos.NAME]` section or the URL of a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySavings(BTreeMap<String, u64>);

impl RepositorySavings {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn add(&mut self, account: &str, bytes: u64) {
        if let Some(sum) = self.0.get_mut(account) {
            *sum = sum.saturating_add(bytes);
            return;
        }
        if self.0.len() >= ACCOUNTS_MAX {
            let mut accounts = Vec::from_iter(std::mem::take(&mut self.0));
            accounts.sort_by_key(|(_, bytes)| *bytes);
            self.0 = accounts.into_iter().skip(ACCOUNTS_MAX / 2).collect();
        }
        self.0.insert(account.into(), bytes);
    }

    pub fn add_all(&mut self, other: &Self) {
        other.0.iter().for_each(|(account, bytes)| self.add(account, *bytes));
    }

    /// Returns the savings of each of the repositories with these `names`. An account counts only for the innermost
    /// repository that contains it.
    pub fn by_repository<'a>(&self, names: &[&'a str]) -> BTreeMap<&'a str, u64> {
        let mut sums = BTreeMap::from_iter(names.iter().map(|name| (*name, 0_u64)));
        for (account, bytes) in &self.0 {
            let contains = |name: &str| {
                let rest = account.strip_prefix(name.trim_end_matches('/'));
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            };
            let containing = sums.iter_mut().filter(|(name, _)| contains(name));
            if let Some((_, sum)) = containing.max_by_key(|(name, _)| name.len()) {
                *sum = sum.saturating_add(*bytes);
            }
        }
        sums
    }
}

impl RedactSecrets for RepositorySavings {
    fn hide(&mut self) {
        for (account, bytes) in std::mem::take(&mut self.0) {
            self.add(&account.hidden(), bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_content::Url;
    use imirror_content::repository::KnownRepositories;

    #[test]
    fn many_small_accounts_do_not_displace_a_large_one() {
        let mut savings = RepositorySavings::default();
        savings.add("debian", 1000);
        (0..10 * ACCOUNTS_MAX).for_each(|number| savings.add(&number.to_string(), 1));
        assert!(savings.0.len() <= ACCOUNTS_MAX);
        assert_eq!(savings.by_repository(&["debian"])["debian"], 1000);
    }

    /// Each repository, and the path of a package in it. Two repositories are nested, and one name begins with another.
    const REPOSITORIES: [(&str, &str); 5] = [
        ("http://example.org/debian/", "pool/main/N/p_1_amd64.deb"),
        ("http://example.org/debian-security/", "pool/updates/N/p_1_amd64.deb"),
        ("http://example.org/debian/extra/", "pN_1_amd64.deb"),
        ("http://example.org/pool/fedora/", "Packages/N/p-1-1.noarch.rpm"),
        ("http://example.org/unlisted/", "x86_64/pN-1-1.x86_64.rpm"),
    ];

    proptest::proptest! {
        #[test]
        fn each_repository_gets_exactly_its_own_savings_from_all_nodes(
            hits in proptest::collection::vec((0..3_usize, 0..5_usize, 0..5000_u32, 0..1_000_000_u64), 0..300),
        ) {
            let repos = KnownRepositories::new(&BTreeMap::new()).unwrap();
            let names = Vec::from_iter(REPOSITORIES[..4].iter().map(|(name, _)| *name));
            let mut expected = BTreeMap::from_iter(names.iter().map(|name| (*name, 0)));
            let mut nodes = [(); 3].map(|()| RepositorySavings::default());
            for (node, repository, package, bytes) in hits {
                let (name, path) = REPOSITORIES[repository];
                let url = Url::parse(&format!("{name}{}", path.replace('N', &package.to_string()))).unwrap();
                nodes[node].add(&repos.savings_account_for(&url).unwrap(), bytes);
                expected.entry(name).and_modify(|sum| *sum += bytes);
            }
            let mut site = RepositorySavings::default();
            nodes.iter().for_each(|node| site.add_all(node));
            proptest::prop_assert_eq!(site.by_repository(&names), expected);
        }
    }
}
