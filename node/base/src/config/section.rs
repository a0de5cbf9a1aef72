//! The `section!` macro, which defines the name, help text, default and parser of each configuration key in one place.

use std::net::SocketAddr;
use std::path::PathBuf;

use imirror_common::privacy::redact_secrets_in_urls;

use super::mistakes::pasted_character_hint;
use super::raw::{ConfigProblem, RawSettings, RawValue, SettingOrigin};
use super::{ClientNetwork, units};

/// The TOML type of a key's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueKind {
    Text,
    Number,
    Flag,
    Texts,
    Numbers,
}

/// To whom a key belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyScope {
    /// The servers of a site should agree on the value, so a server copies it when it joins.
    Site,
    Machine,
}

/// The definition of a configuration key.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    /// The name including the section, such as `clients.allow`. It omits a prefix such as `repos.NAME`.
    pub name: &'static str,
    pub scope: KeyScope,
    /// The lines of the help text.
    pub help: &'static [&'static str],
    /// The default in TOML syntax. It is empty if the key is unset by default or if the default depends on the machine.
    pub default: &'static str,
    /// A typical value in TOML syntax, for keys that have no default.
    pub example: &'static str,
}

impl Key {
    /// Returns the value that the example configuration file shows for this key: the default, or an example value if
    /// the key has no default.
    pub(crate) fn default_or_example(&self) -> &'static str {
        if self.default.is_empty() { self.example } else { self.default }
    }

    /// Infers the TOML type of this configuration key from its default or example value.
    pub(crate) fn kind(&self) -> ValueKind {
        match self.default_or_example().as_bytes() {
            [b'"', ..] => ValueKind::Text,
            [b'[', b'0'..=b'9', ..] => ValueKind::Numbers,
            [b'[', ..] => ValueKind::Texts,
            [b'0'..=b'9', ..] => ValueKind::Number,
            _ => ValueKind::Flag,
        }
    }
}

/// Defines a configuration section as a struct with one field per key:
///
/// ```text
/// /// The help text, which also appears in the example file.
/// SCOPE key: Type = DEFAULT, FUNCTION;
/// SCOPE key: Type = unset like EXAMPLE, FUNCTION;
/// ```
///
/// `SCOPE` is a [`KeyScope`], and `FUNCTION` parses the raw value into `Type`. Fields in the `also` block are not
/// configuration keys.
macro_rules! section {
    (
        $(#[$about:meta])*
        pub struct $section:ident in $prefix:literal {
            $(
                $(#[doc = $help:literal])+
                $scope:ident $key:ident: $type:ty = $default:tt $(like $example:tt)?, $read:expr;
            )+
        }
        $(also { $( $(#[$note:meta])* $field:ident: $field_type:ty = $make:expr; )+ })?
    ) => {
        $(#[$about])*
        #[derive(Debug, Clone)]
        pub struct $section {
            $( $(#[doc = $help])+ pub $key: $type, )+
            $($( $(#[$note])* pub $field: $field_type, )+)?
        }

        impl $section {
            pub const KEYS: &'static [Key] = &[$(Key {
                name: concat!($prefix, stringify!($key)),
                scope: KeyScope::$scope,
                help: &[$($help),+],
                default: $crate::config::section::default!($default),
                example: concat!($(stringify!($example))?),
            }),+];

            /// Parses the configuration section. All keys are read even after an invalid value, so that the user sees
            /// as many problems as possible at once. `key_prefix` is a prefix for the key names, such as `repos.NAME.`.
            fn read(raw: &mut RawSettings, key_prefix: &str) -> Result<Self, InvalidValue> {
                $( let $key = ConfigKeyReader::read::<$type>(
                    raw,
                    format!("{key_prefix}{}", concat!($prefix, stringify!($key))),
                    $read,
                ); )+
                $($(
                    let make: fn(&mut RawSettings) -> Result<$field_type, InvalidValue> = $make;
                    let $field = make(raw);
                )+)?
                Ok(Self { $($key: $key?,)+ $($($field: $field?,)+)? })
            }
        }
    };
}

macro_rules! default {
    (unset) => {
        ""
    };
    ($default:tt) => {
        stringify!($default)
    };
}

pub(super) use {default, section};

/// Signals that a configuration value is invalid. The details have already been added to `RawSettings::problems`.
pub(super) struct InvalidValue;

/// Gives the parser of one configuration key access to the key's raw value, and records an error if the value is
/// invalid.
pub(super) struct ConfigKeyReader<'a> {
    settings: &'a mut RawSettings,
    name: String,
}

impl<'a> ConfigKeyReader<'a> {
    pub(super) fn read<T>(
        raw: &'a mut RawSettings,
        name: String,
        read: impl FnOnce(&mut Self) -> Result<T, InvalidValue>,
    ) -> Result<T, InvalidValue> {
        read(&mut Self { settings: raw, name })
    }

    fn value(&self) -> Option<&RawValue> {
        self.settings.settings.get(&self.name).map(|setting| &setting.value)
    }

    /// Parses a string value. If `parse` fails, `expected` describes the valid values in the error message.
    pub(super) fn parse_string<T>(&mut self, parse: fn(&str) -> Option<T>, expected: &str) -> Result<T, InvalidValue> {
        let text = self.raw_text().unwrap_or_default();
        parse(&text).ok_or_else(|| self.report_invalid_value(&text, expected))
    }

    /// Parses a string value, or returns `None` if the key is unset.
    pub(super) fn parse_optional<T>(
        &mut self,
        parse: fn(&str) -> Option<T>,
        expected: &str,
    ) -> Result<Option<T>, InvalidValue> {
        self.raw_text().map(|_| self.parse_string(parse, expected)).transpose()
    }

    /// Parses each string in a list.
    pub(super) fn parse_text_list<T>(
        &mut self,
        parse: fn(&str) -> Option<T>,
        expected: &str,
    ) -> Result<Vec<T>, InvalidValue> {
        let texts = match self.value() {
            Some(RawValue::Texts(texts)) => texts.clone(),
            _ => Vec::new(),
        };
        let parsed: Result<Vec<T>, String> = texts.into_iter().map(|text| parse(&text).ok_or(text)).collect();
        parsed.map_err(|text| self.report_invalid_value(&text, expected))
    }

    /// Parses a string that may contain a password. The error message therefore omits the value. An empty string counts
    /// as unset.
    pub(super) fn parse_secret<T>(
        &mut self,
        parse: fn(&str) -> Option<T>,
        expected: &str,
    ) -> Result<Option<T>, InvalidValue> {
        match self.raw_text().filter(|text| !text.is_empty()).map(|text| parse(&text)) {
            None => Ok(None),
            Some(None) => Err(self.report_problem(format!("`{}`: expected {expected}", self.name))),
            Some(value) => Ok(value),
        }
    }

    pub(super) fn parse_integer<T>(&mut self, parse: fn(i64) -> Option<T>, expected: &str) -> Result<T, InvalidValue> {
        let number = match self.value() {
            Some(RawValue::Number(number)) => parse(*number),
            _ => None,
        };
        number.ok_or_else(|| self.report_problem(format!("`{}`: expected {expected}", self.name)))
    }

    pub(super) fn parse_ports(&mut self) -> Result<Vec<u16>, InvalidValue> {
        let numbers = match self.value() {
            Some(RawValue::Numbers(numbers)) => numbers.clone(),
            _ => Vec::new(),
        };
        let port = |number: i64| u16::try_from(number).ok().filter(|port| *port > 0).ok_or(number);
        let ports: Result<Vec<u16>, i64> = numbers.into_iter().map(port).collect();
        ports.map_err(|number| self.report_invalid_value(&number.to_string(), "ports from 1 to 65535"))
    }

    pub(super) fn parse_client_networks(&mut self) -> Result<Vec<ClientNetwork>, InvalidValue> {
        let expected = "\"private\", an address or a network such as \"192.0.2.0/24\"";
        Ok(self.parse_text_list(units::parse_client_networks, expected)?.concat())
    }

    pub(super) fn parse_host_patterns(&mut self) -> Result<Vec<String>, InvalidValue> {
        let expected = "a host without a port, such as \"apt.example.org\", \"*.example.org\" or \"*\"";
        self.parse_text_list(units::parse_host_pattern, expected)
    }

    pub(super) fn parse_bool(&mut self) -> Result<bool, InvalidValue> {
        Ok(self.value() == Some(&RawValue::Flag(true)))
    }

    pub(super) fn parse_dir(&mut self) -> Result<PathBuf, InvalidValue> {
        self.parse_string(units::parse_dir, "a directory path such as \"/srv/imirror\", without `~`")
    }

    /// Parses an optional absolute file path.
    pub(super) fn parse_file_path(&mut self) -> Result<Option<PathBuf>, InvalidValue> {
        self.parse_optional(units::parse_absolute_path, "an absolute file path")
    }

    pub(super) fn parse_size(&mut self) -> Result<u64, InvalidValue> {
        self.parse_string(units::parse_size, "a size with a unit, such as \"50GiB\" or \"200MB\"")
    }

    pub(super) fn parse_rate(&mut self) -> Result<Option<u64>, InvalidValue> {
        self.parse_string(units::parse_rate, "a rate such as \"50MiB/s\" or \"100Mbit/s\", or \"0\" for no limit")
    }

    pub(super) fn parse_address(&mut self) -> Result<SocketAddr, InvalidValue> {
        self.parse_string(|text| text.parse().ok(), EXPECTED_ADDRESS_FORMAT)
    }

    pub(super) fn parse_optional_address(&mut self) -> Result<Option<SocketAddr>, InvalidValue> {
        self.parse_optional(|text| text.parse().ok(), EXPECTED_ADDRESS_FORMAT)
    }

    fn raw_text(&self) -> Option<String> {
        match self.value() {
            Some(RawValue::Text(text)) => Some(text.clone()),
            _ => None,
        }
    }

    fn report_invalid_value(&mut self, value: &str, expected: &str) -> InvalidValue {
        let hint = pasted_character_hint(value).map(|hint| format!("; the value {hint}")).unwrap_or_default();
        // The whole list is checked, because a comma in a password splits a URL that comes from a flag or a variable.
        let has_login = self.value().is_some_and(|value| value.to_string().contains('@'));
        let shown = if has_login { String::new() } else { format!(" = {:?}", redact_secrets_in_urls(value)) };
        self.report_problem(format!("`{}`{shown}: expected {expected}{hint}", self.name))
    }

    fn report_problem(&mut self, message: String) -> InvalidValue {
        self.settings.report_problem(&self.name, message)
    }
}

const EXPECTED_ADDRESS_FORMAT: &str = "an address and port such as \"[::]:3142\" or \"192.0.2.1:3142\"";

impl RawSettings {
    /// Records a configuration error at the file and line, variable or flag that set `key`. If `key` belongs to a
    /// repository or a login and is not set, the error points at the header of its section.
    pub(super) fn report_problem(&mut self, key: &str, message: String) -> InvalidValue {
        let section = || self.named_sections.get(key.rsplit_once('.')?.0);
        let origin = self.settings.get(key).map(|setting| &setting.origin).or_else(section).cloned();
        self.problems.push(ConfigProblem { origin: origin.unwrap_or(SettingOrigin::Default), message });
        InvalidValue
    }
}
