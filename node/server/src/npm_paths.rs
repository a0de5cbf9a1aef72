//! Finds the named repository of an npm tarball. A registry's metadata and a lock file have upstream's URLs, in which npm
//! replaces the host. The path therefore keeps upstream's prefix, and npm adds `/NAME` only for some versions, commands
//! and package names.

use http::HeaderMap;
use imirror_content::family::NpmTarball;
use imirror_content::repository::KnownRepositories;
use imirror_content::{Url, is_same_origin};
use imirror_proxy::privacy::has_credentials;
use imirror_proxy::target::ParsedTarget;

/// The repository with this name serves the requests that fit several repositories.
const DEFAULT_REPOSITORY: &str = "npm";

/// `npm audit signatures` joins the URLs under this path as it does those of tarballs.
const ATTESTATIONS_PATH: &str = "/-/npm/v1/attestations/";

/// Returns the target of a request to the node, if it is for a tarball or an attestation in a named repository.
pub(super) fn parse_npm_target(target: &str, headers: &HeaderMap, repos: &KnownRepositories) -> Option<ParsedTarget> {
    let path = target.split('?').next()?;
    let prefix = match path.split_once(ATTESTATIONS_PATH) {
        Some((prefix, _)) => prefix,
        None => NpmTarball::parse(path)?.registry_path,
    };
    let name = find_repository(prefix, headers, repos)?;
    Some(ParsedTarget::Repo { name: name.to_owned(), rest: target.strip_prefix(prefix)?.to_owned() })
}

fn find_repository<'r>(prefix: &str, headers: &HeaderMap, repos: &'r KnownRepositories) -> Option<&'r str> {
    let has_upstream_path =
        |name: &str, path: &str| repos.mirrors(name).iter().any(|base| base.path().trim_end_matches('/') == path);
    let fits = |name: &&str| (prefix.is_empty() && *name == DEFAULT_REPOSITORY) || has_upstream_path(name, prefix);
    // A mirror's metadata can keep the URLs of the original registry, which say nothing about the repository.
    if let Some(name) = original_url(headers).and_then(|url| repos.configured_name_for_url(&url)) {
        return fits(&name).then_some(name);
    }
    let is_named_in_prefix = |name: &&str| {
        let rest = prefix.strip_prefix('/').and_then(|prefix| prefix.strip_prefix(*name));
        rest.is_some_and(|rest| rest.is_empty() || has_upstream_path(name, rest))
    };
    if let Some(name) = repos.configured_repository_names().find(is_named_in_prefix) {
        return Some(name);
    }
    if let Some(name) = find_repository_on_same_server(prefix, repos) {
        return Some(name);
    }
    // A token for one registry must never reach another.
    if has_credentials(headers) {
        return None;
    }
    match repos.configured_repository_names().filter(fits).collect::<Vec<_>>()[..] {
        [only] => Some(only),
        ref several => several.iter().copied().find(|name| *name == DEFAULT_REPOSITORY),
    }
}

/// Resolves the prefix `/NAME/PATH`, where `PATH` belongs to another repository on the server of `NAME`. npm adds the name
/// of its main registry to every tarball on that server, even if the package's scope has a registry of its own.
fn find_repository_on_same_server<'r>(prefix: &str, repos: &'r KnownRepositories) -> Option<&'r str> {
    let (main_name, path) = prefix.strip_prefix('/')?.split_once('/')?;
    let main_bases = repos.mirrors(main_name);
    let is_on_same_server = |base: &Url| main_bases.iter().any(|main| is_same_origin(main, base));
    repos.configured_repository_names().find(|name| {
        let bases = repos.mirrors(name);
        // The request can carry a token for the main registry, which must not reach another server.
        bases.iter().all(is_on_same_server) && bases.iter().any(|base| base.path().trim_matches('/') == path)
    })
}

/// Returns upstream's URL of the tarball, which commands such as `npm pack` send as `registry:PACKAGE@URL`.
fn original_url(headers: &HeaderMap) -> Option<Url> {
    let package = headers.get("pacote-pkg-id")?.to_str().ok()?.strip_prefix("registry:")?;
    Url::parse(package.trim_start_matches('@').split_once('@')?.1).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_base::config::Repo;

    #[test]
    fn tarball_is_found_however_npm_joins_its_path() {
        let upstreams = [
            ("npm", "a.example.org"),
            ("other", "b.example.org"),
            ("manager", "c.example.org/api/all"),
            ("scope", "c.example.org/api/own"),
        ];
        let repos = upstreams.map(|(name, base)| {
            let upstreams = vec![format!("https://{base}")];
            (
                name.to_owned(),
                Repo {
                    upstreams,
                    aliases: Vec::new(),
                    metalink: None,
                    keyring: None,
                    keep_fresh: None,
                    read_only: false,
                },
            )
        });
        let repos = KnownRepositories::new(&repos.into()).unwrap();
        let stated = ("pacote-pkg-id", "registry:@lab/a@https://b.example.org/@lab/a/-/a-1.tgz");
        let unknown = ("pacote-pkg-id", "registry:@lab/a@https://e.example.org/@lab/a/-/a-1.tgz");
        let token = ("authorization", "Bearer 1");
        for (prefix, headers, expected) in [
            ("", &[][..], Some("npm")),
            ("", &[token], None),
            ("", &[token, stated], Some("other")),
            ("", &[unknown], Some("npm")),
            ("", &[token, unknown], None),
            ("/other", &[token], Some("other")),
            ("/api/all", &[], Some("manager")),
            ("/manager/api/all", &[token], Some("manager")),
            ("/manager/api/own", &[token], Some("scope")),
            ("/other/api/own", &[token], None),
            ("/manager/more", &[], None),
            ("/d.example.org", &[], None),
        ] {
            let headers: HeaderMap =
                headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            for file in
                ["/npm/-/npm-1.tgz", "/a.b/-/a.b-1.tgz?c=d", "/@lab/a/-/@lab/a-1.tgz", "/-/npm/v1/attestations/a@1"]
            {
                let expected = expected.map(|name| ParsedTarget::Repo { name: name.into(), rest: file.into() });
                assert_eq!(parse_npm_target(&format!("{prefix}{file}"), &headers, &repos), expected, "{prefix}{file}");
            }
        }
    }
}
