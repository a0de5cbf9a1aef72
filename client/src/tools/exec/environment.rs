//! The environment variables of the command, by name.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

pub(super) struct Environment(pub(super) BTreeMap<OsString, OsString>);

impl Environment {
    /// Returns the value of a variable, unless it is unset or empty.
    pub(super) fn get(&self, name: &str) -> Option<&OsStr> {
        self.0.get(OsStr::new(name)).map(OsString::as_os_str).filter(|value| !value.is_empty())
    }

    pub(super) fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.0.insert(name.into(), value.into());
    }

    /// Puts `directory` first in the list `name`, which is `default` if the variable is unset.
    pub(super) fn prepend_directory(&mut self, name: &str, directory: &str, default: &str) {
        let mut value = OsString::from(format!("{directory}:"));
        value.push(self.get(name).unwrap_or(default.as_ref()));
        self.set(name, value);
    }
}
