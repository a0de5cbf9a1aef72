//! The list of all configuration keys. This module looks up keys by name, maps them to environment variables, suggests
//! corrections for misspelled keys, and generates the example configuration file.

use std::fmt::Write;

use super::{
    CentralProxy, Clients, Config, Freshness, Icp, Key, KeyScope, Log, Login, Prefetcher, Replication, Repo, Site,
    Upstream,
};

/// The keys of each configuration section, in the order in which `imirror config` shows them.
const KEYS_BY_SECTION: [&[Key]; 10] = [
    Config::KEYS,
    Site::KEYS,
    Clients::KEYS,
    Upstream::KEYS,
    Freshness::KEYS,
    Replication::KEYS,
    Prefetcher::KEYS,
    Icp::KEYS,
    CentralProxy::KEYS,
    Log::KEYS,
];

/// The sections `GROUP.NAME`, whose names the administrator chooses.
pub(super) struct SectionGroup {
    name: &'static str,
    /// What one section describes.
    pub(super) noun: &'static str,
    keys: &'static [Key],
}

static SECTION_GROUPS: [SectionGroup; 2] = [
    SectionGroup { name: "repos", noun: "repository", keys: Repo::KEYS },
    SectionGroup { name: "logins", noun: "login", keys: Login::KEYS },
];

pub(super) fn find_group(name: &str) -> Option<&'static SectionGroup> {
    SECTION_GROUPS.iter().find(|group| group.name == name)
}

/// Splits `GROUP.REST`.
pub(super) fn split_group(name: &str) -> Option<(&'static SectionGroup, &str)> {
    let (group, rest) = name.split_once('.')?;
    Some((find_group(group)?, rest))
}

/// Splits `GROUP.NAME.KEY` into the group, the section `GROUP.NAME` and the key.
fn split_key_in_group(name: &str) -> Option<(&'static SectionGroup, &str, &str)> {
    let (section, key) = name.rsplit_once('.')?;
    Some((split_group(section)?.0, section, key))
}

/// Returns all keys except those under `repos.NAME` and `logins.NAME`.
pub fn all_keys() -> impl Iterator<Item = &'static Key> {
    KEYS_BY_SECTION.into_iter().flatten()
}

/// Generates the example configuration file, which lists every key with its help text and default, commented out.
pub fn example_config_file() -> String {
    let mut file = "\
# imirror configuration. Every key is optional. Each setting below shows its default, or an example if it has none.
# To change a setting, remove the leading \"#\", edit the value and run \"systemctl restart imirror\".
# \"imirror config check\" reports errors, and \"imirror config\" shows the effective values.
# Files that match conf.d/*.toml in this directory are read after this file.
# A server that joins the site copies the keys that are marked as site-wide.
"
    .to_owned();
    for keys in KEYS_BY_SECTION {
        let section = keys.first().and_then(|key| key.name.split_once('.'));
        let heading = section.map(|(section, _)| format!("[{section}]\n")).unwrap_or_default();
        let _ = write!(file, "\n{heading}{}", format_commented_out_keys(keys));
    }
    let _ = write!(
        file,
        "\n# A named repository. This example is served at http://NODE:3142/fedora/. Add one section for each repository.\n#[repos.fedora]\n{}",
        format_commented_out_keys(Repo::KEYS)
    );
    let _ = write!(
        file,
        "\n# A login for repositories that need one (experimental). \"imirror login add\" writes this section.\n#[logins.vendor]\n{}",
        format_commented_out_keys(Login::KEYS)
    );
    file
}

fn format_commented_out_keys(keys: &[Key]) -> String {
    let mut lines = String::new();
    for key in keys {
        let name = key.name.rsplit('.').next().unwrap_or_default();
        for line in key.help {
            lines += &format!("#{line}\n");
        }
        if key.scope == KeyScope::Site {
            lines += "# Site-wide.\n";
        }
        // `stringify!` inserts line breaks into long values, so join the lines again.
        lines += &format!("#{name} = {}\n", key.default_or_example().replace('\n', " "));
    }
    lines
}

/// Looks up a key by its full name. Keys of the form `repos.NAME.KEY` are accepted for any `NAME`.
pub(crate) fn find_key(name: &str) -> Option<Key> {
    match split_key_in_group(name) {
        Some((group, _, key)) => group.keys.iter().find(|k| k.name == key).copied(),
        None => all_keys().find(|k| k.name == name).copied(),
    }
}

/// Returns whether `name` is a built-in configuration section such as `clients`, as opposed to a `repos.NAME` section.
pub(crate) fn is_section(name: &str) -> bool {
    all_keys().any(|k| k.name.strip_prefix(name).is_some_and(|rest| rest.starts_with('.')))
}

/// Returns the full names of the keys in a section, which can also be `repos.NAME`. The list is empty if `name` is not
/// a section.
pub(crate) fn keys_in_section(name: &str) -> Vec<String> {
    let section = match split_group(name) {
        Some((group, rest)) => (!rest.contains('.')).then(|| (group, name.to_owned())),
        None => find_group(name).map(|group| (group, format!("{name}.NAME"))),
    };
    match section {
        Some((group, section)) => group.keys.iter().map(|key| format!("{section}.{}", key.name)).collect(),
        None => {
            let is_in = |key: &&Key| key.name.strip_prefix(name).is_some_and(|rest| rest.starts_with('.'));
            all_keys().filter(is_in).map(|key| key.name.to_owned()).collect()
        }
    }
}

/// Returns `None` if there is no such key or section.
pub(super) fn parse_key_or_section(name: &str) -> Option<String> {
    Some(name.to_owned()).filter(|name| find_key(name).is_some() || !keys_in_section(name).is_empty())
}

/// Returns whether `names` contains `key` or one of the sections to which that key belongs.
pub fn is_covered_by(key: &str, names: &[String]) -> bool {
    names.iter().filter_map(|name| key.strip_prefix(name)).any(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns the environment variable that sets a key. For `clients.allow` it is `IMIRROR_CLIENTS_ALLOW`.
pub fn environment_variable_name(name: &str) -> String {
    format!("IMIRROR_{}", name.replace('.', "_").to_uppercase())
}

/// Suggests a replacement for an unknown key: a key of the same name in another section, or else the key or section
/// with the most similar spelling.
pub(crate) fn suggest_key(name: &str) -> Option<String> {
    if let Some((group, section, key)) = split_key_in_group(name) {
        return closest_spelling(key, group.keys.iter().map(|k| k.name)).map(|key| format!("{section}.{key}"));
    }
    let last = |name: &str| name.rsplit('.').next().unwrap_or_default().to_owned();
    let in_other_section = all_keys().map(|k| k.name).find(|key| last(key) == last(name));
    let sections =
        all_keys().filter_map(|k| Some(k.name.split_once('.')?.0)).chain(SECTION_GROUPS.iter().map(|it| it.name));
    in_other_section.map(str::to_owned).or_else(|| closest_spelling(name, all_keys().map(|k| k.name).chain(sections)))
}

/// Returns the candidate of which `name` is most likely a misspelling.
pub fn closest_spelling<'a>(name: &str, valid_keys: impl Iterator<Item = &'a str>) -> Option<String> {
    // Suggest the most similar key only if at most a third of its characters differ from the misspelled name.
    let closest = valid_keys.min_by_key(|key| strsim::osa_distance(name, key))?;
    (strsim::osa_distance(name, closest) <= name.len().max(closest.len()) / 3).then(|| closest.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_key_suggests_the_nearest_one() {
        for (misspelled, expected) in [
            ("lisen", Some("listen")),
            ("listen_on", Some("listen")),
            ("clients.alow", Some("clients.allow")),
            ("connect_ports", Some("clients.connect_ports")),
            ("upstream.metadata", Some("freshness.metadata")),
            ("repos.fedora.upstream", Some("repos.fedora.upstreams")),
            ("freshnes", Some("freshness")),
            ("colour_of_the_sky", None),
        ] {
            assert_eq!(suggest_key(misspelled).as_deref(), expected, "{misspelled}");
        }
    }

    #[test]
    fn no_two_keys_share_a_variable() {
        let mut variables: Vec<String> = all_keys().map(|k| environment_variable_name(k.name)).collect();
        variables.sort();
        variables.dedup();
        assert_eq!(variables.len(), all_keys().count());
        assert_eq!(environment_variable_name("clients.connect_ports"), "IMIRROR_CLIENTS_CONNECT_PORTS");
    }
    #[test]
    fn packaged_example_file_is_up_to_date() {
        let installed = include_str!("../../../../deploy/etc/imirror.toml");
        assert_eq!(example_config_file(), installed, "run: imirror config example > deploy/etc/imirror.toml");
    }
}
