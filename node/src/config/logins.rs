//! The `[logins.NAME]` sections. They contain only paths, and `crate::logins` reads those files.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::raw::{RawSettings, RawValue};
use super::section::{ConfigKeyReader, InvalidValue, section};
use super::{ClientNetwork, Key, KeyScope, units};

section! {
    /// A login with which this server downloads private files for some of its clients.
    pub struct Login in "" {
        /// The networks that can download everything that this login can (required). They must be in [clients] allow too.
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
