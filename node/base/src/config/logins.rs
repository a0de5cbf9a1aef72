//! The `[logins.NAME]` sections. They contain only paths, and `imirror_proxy::logins` reads those files.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::raw::{RawSettings, RawValue};
use super::section::{ConfigKeyReader, InvalidValue, section};
use super::{ClientNetwork, Key, KeyScope, units};

section! {
    /// A login with which this server downloads private files for some of its clients.
    pub struct Login in "" {
        /// The networks that can download everything that this login can (required). They need clients.allow too.
        Machine clients: Vec<ClientNetwork> = unset like ["192.0.2.0/24"], ConfigKeyReader::parse_client_networks;
        /// A file with one HTTPS base URL on each line, which includes its password or query if it needs one (required).
        Machine url_file: PathBuf = unset like "/etc/imirror/logins/vendor",
            |key| key.parse_string(units::parse_absolute_path, "an absolute file path");
        /// A directory with exactly one client certificate NAME.pem and its key NAME-key.pem.
        Machine certificate_dir: Option<PathBuf> = unset like "/etc/pki/entitlement",
            |key| key.parse_optional(units::parse_absolute_path, "an absolute directory path");
        /// A file of CA certificates, which replace the machine's trust store for the base URLs.
        Machine ca_file: Option<PathBuf> = unset like "/etc/rhsm/ca/redhat-uep.pem", ConfigKeyReader::parse_file_path;
    }
}

impl Login {
    pub(super) fn read_all_logins(raw: &mut RawSettings) -> Result<BTreeMap<String, Self>, InvalidValue> {
        raw.names_in("logins.").into_iter().map(|name| Ok((name.clone(), Self::read_login(raw, &name)?))).collect()
    }

    fn read_login(raw: &mut RawSettings, name: &str) -> Result<Self, InvalidValue> {
        let value = |key: &str| raw.settings.get(key).map(|setting| &setting.value);
        let clients = format!("logins.{name}.clients");
        let url_file = format!("logins.{name}.url_file");

        let mistake = if !units::is_repo_name(name) {
            "a login name can contain only letters, digits, `-`, `_` and `+`, and cannot be `HTTPS`"
        } else if raw.is_workstation() {
            "a workstation cannot have a login; add it on a server"
        } else if value("upstream.uplink") == Some(&RawValue::Flag(false)) {
            "a server without an uplink cannot have a login; add it on another server"
        } else if value(&clients).is_none_or(|clients| clients.texts().is_empty()) {
            "`clients` must list the networks that can use this login"
        } else if value(&url_file).is_none() {
            "`url_file` must name a file with the base URLs"
        } else {
            return Self::read(raw, &format!("logins.{name}."));
        };
        let key = if value(&clients).is_some() { clients } else { url_file };
        Err(raw.report_problem(&key, format!("[logins.{name}]: {mistake}")))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const VALID: &str = "[logins.a]\nclients = ['192.0.2.0/24']\nurl_file = '/a'";

    fn problems_in(text: &str) -> String {
        let mut raw = RawSettings::defaults();
        raw.read_toml(Path::new("imirror.toml"), text);
        let _ = Login::read_all_logins(&mut raw);
        raw.problems.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn incomplete_or_misplaced_login_is_rejected() {
        assert_eq!(problems_in(VALID), "");
        for (text, expected) in [
            ("[logins.a]".into(), "imirror.toml:1: [logins.a]: `clients` must list"),
            (VALID.replace("'192.0.2.0/24'", ""), "`clients` must list"),
            (VALID.replace("url_file", "ca_file"), "`url_file` must name"),
            (VALID.replace("'/a'", "'a'"), "an absolute file path"),
            (format!("{VALID}\ncafile = '/b'"), "did you mean `logins.a.ca_file`?"),
            (VALID.replace(".a]", ".'a.b']"), "a login name cannot contain a dot"),
            (format!("role = 'workstation'\n{VALID}"), "a workstation cannot"),
            (format!("upstream.uplink = false\n{VALID}"), "without an uplink"),
        ] {
            assert!(problems_in(&text).contains(expected), "{text}: {}", problems_in(&text));
        }
    }

    #[test]
    fn no_key_is_shared_with_the_site() {
        assert!(Login::KEYS.iter().all(|key| key.scope == KeyScope::Machine));
    }
}
