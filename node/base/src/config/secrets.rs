//! Recognises the settings that contain a password or an access token.

use std::path::Path;

use imirror_common::privacy::is_private_mirror_list_url;

use super::raw::{RawSettings, RawValue};

/// Returns whether the configuration file with the content `text` must be hidden from other users.
pub fn contains_secret(text: &str) -> bool {
    let mut raw = RawSettings::default();
    raw.read_toml(Path::new(""), text);
    raw.settings.iter().any(|(key, setting)| is_secret(key, &setting.value))
}

pub(super) fn is_secret(key: &str, value: &RawValue) -> bool {
    value.texts().iter().any(|text| match key {
        "site.token" => true,
        "upstream.proxy" => text.contains('@'),
        _ => text.contains("://") && is_private_mirror_list_url(text),
    })
}
