//! Collects raw settings from TOML files, `IMIRROR_*` variables and flags, and records the origin of each. Later
//! sources override earlier ones key by key. This module checks key names and value types, but does not interpret the
//! values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use toml::de::{DeTable, DeValue};

use super::mistakes::pasted_character_hint;
use super::surroundings::COPIED_SETTINGS_FILE;
use super::{Key, ValueKind, keys, no_proxy, units};

/// Where a configuration value was set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingOrigin {
    Default,
    /// A default that was computed for this machine. The string tells the user how it was computed, such as "the host
    /// name".
    Derived(String),
    File(Arc<Path>, usize),
    /// The environment variable with this name.
    Variable(String),
    Flag(String),
}

impl SettingOrigin {
    /// Returns whether the value was set for this machine, rather than by default or by a copy of the site's settings.
    pub(super) fn is_administrator(&self) -> bool {
        match self {
            Self::Default | Self::Derived(_) => false,
            Self::File(..) => !self.is_copy(),
            Self::Variable(_) | Self::Flag(_) => true,
        }
    }

    pub(super) fn is_copy(&self) -> bool {
        matches!(self, Self::File(path, _) if path.ends_with(COPIED_SETTINGS_FILE))
    }
}

/// A raw configuration value that has not been validated yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RawValue {
    Text(String),
    Number(i64),
    Flag(bool),
    Texts(Vec<String>),
    Numbers(Vec<i64>),
}

impl RawValue {
    /// Returns the string or the strings in this value.
    pub(super) fn texts(&self) -> &[String] {
        match self {
            Self::Text(text) => std::slice::from_ref(text),
            Self::Texts(texts) => texts,
            Self::Number(_) | Self::Flag(_) | Self::Numbers(_) => &[],
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Setting {
    pub value: RawValue,
    pub origin: SettingOrigin,
}

/// A configuration error with its location. `Display` gives a single line that contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigProblem {
    pub origin: SettingOrigin,
    pub message: String,
}

/// All raw settings by full key name, and the problems that were found while reading them.
#[derive(Debug, Clone, Default)]
pub(crate) struct RawSettings {
    pub settings: BTreeMap<String, Setting>,
    /// The location of each `repos.NAME` or `logins.NAME` section in the files, including empty sections.
    pub named_sections: BTreeMap<String, SettingOrigin>,
    pub problems: Vec<ConfigProblem>,
    /// Possible mistakes that do not prevent the node from starting.
    pub warnings: Vec<String>,
    /// The administrator's settings that a later source has replaced, with their keys.
    pub replaced: Vec<(String, Setting)>,
}

impl RawSettings {
    /// Returns the default settings, except those that depend on the machine, such as the node name and the
    /// directories.
    pub(crate) fn defaults() -> Self {
        let mut raw = Self::default();
        for key in keys::all_keys().filter(|key| !key.default.is_empty()) {
            match parse_flag_or_variable_value(key.kind(), key.default) {
                Some(value) => raw.set(key.name, value, SettingOrigin::Default),
                None => debug_assert!(false, "the default of {} is malformed", key.name),
            }
        }
        raw
    }

    pub(super) fn is_workstation(&self) -> bool {
        self.settings.get("role").is_some_and(|it| it.value == RawValue::Text("workstation".into()))
    }

    /// Returns each NAME of the keys and sections that start with `prefix`, such as `repos.`.
    pub(super) fn names_in(&self, prefix: &str) -> BTreeSet<String> {
        let from_keys = self.settings.keys().filter_map(|key| Some(key.strip_prefix(prefix)?.rsplit_once('.')?.0));
        let from_sections = self.named_sections.keys().filter_map(|section| section.strip_prefix(prefix));
        from_keys.chain(from_sections).map(str::to_owned).collect()
    }

    pub(crate) fn set(&mut self, key: &str, value: RawValue, origin: SettingOrigin) {
        let value = if key == no_proxy::KEY {
            RawValue::Texts(value.texts().iter().flat_map(|text| no_proxy::split_entries(text)).collect())
        } else {
            value
        };
        if let Some(earlier) = self.settings.insert(key.to_owned(), Setting { value, origin })
            && earlier.origin.is_administrator()
        {
            self.replaced.push((key.to_owned(), earlier));
        }
    }

    /// Adds the settings from the TOML document `text`. `path` is used only to record their origin.
    pub(crate) fn read_toml(&mut self, path: &Path, text: &str) {
        let path: Arc<Path> = path.into();
        let mut file = TomlReader { path, text, settings: self };
        match DeTable::parse(text) {
            Ok(table) => file.read_table("", table.get_ref()),
            Err(error) => {
                let at = error.span().map_or(text.len(), |span| span.start);
                let mut message = format!("invalid TOML: {}", error.message().lines().collect::<Vec<_>>().join(", "));
                if let Some(key) = error.span().and_then(|key| text.get(key))
                    && message.ends_with("duplicate key")
                {
                    message += &format!(" `{key}`");
                }
                let line_start = text.get(..at).and_then(|before| before.rfind('\n')).map_or(0, |end| end + 1);
                if let Some(hint) = text[line_start..].lines().next().and_then(pasted_character_hint) {
                    message += &format!("; the line {hint}");
                }
                file.report_problem(at, message);
            }
        }
    }

    /// Adds the settings from `IMIRROR_*` environment variables. An unknown variable causes only a warning, because
    /// another program may have set it. For example, Kubernetes derives `IMIRROR_PORT` from the name of a service.
    pub(crate) fn read_environment_variables(&mut self, variables: &BTreeMap<String, String>) {
        const VARIABLES_WITHOUT_CONFIG_KEY: [&str; 5] =
            ["IMIRROR_BIN", "IMIRROR_COMMIT", "IMIRROR_CONFIG", "IMIRROR_LOG", "IMIRROR_SOCKET"];
        let valid_keys: BTreeMap<String, &Key> =
            keys::all_keys().map(|key| (keys::environment_variable_name(key.name), key)).collect();
        for (variable, text) in variables.iter().filter(|(name, _)| name.starts_with("IMIRROR_")) {
            match valid_keys.get(variable) {
                Some(key) => self.read_flag_or_variable(key.name, text, SettingOrigin::Variable(variable.clone())),
                None if VARIABLES_WITHOUT_CONFIG_KEY.contains(&variable.as_str()) => {}
                None => self.read_repo_variable(variable, text),
            }
        }
    }

    /// Adds a repository setting from a variable such as `IMIRROR_REPOS_FEDORA_UPSTREAMS`.
    fn read_repo_variable(&mut self, variable: &str, text: &str) {
        let name = variable.strip_prefix("IMIRROR_REPOS_").and_then(|rest| rest.rsplit_once('_'));
        match name.map(|(repo, key)| format!("repos.{}.{}", repo.to_lowercase(), key.to_lowercase())) {
            Some(key) if keys::find_key(&key).is_some() => {
                self.read_flag_or_variable(&key, text, SettingOrigin::Variable(variable.into()))
            }
            _ => self.warnings.push(format!("ignoring the unknown environment variable {variable}")),
        }
    }

    /// Adds one setting from an environment variable or a command-line flag. The value can be TOML or plain text, with
    /// commas between list items.
    pub(crate) fn read_flag_or_variable(&mut self, name: &str, text: &str, origin: SettingOrigin) {
        let Some(key) = keys::find_key(name) else {
            let message = match &keys::keys_in_section(name)[..] {
                [] => unknown_key_message(name),
                keys => format!("`{name}` is a section, not a key. Its keys are: {}", keys.join(", ")),
            };
            return self.problems.push(ConfigProblem { origin, message });
        };
        match parse_flag_or_variable_value(key.kind(), text) {
            Some(value) => self.set(name, value, origin),
            None => {
                let message = format!("`{name}`: expected {}", describe_value_kind(key.kind()));
                self.problems.push(ConfigProblem { origin, message });
            }
        }
    }
}

/// The state for reading one configuration file.
struct TomlReader<'a> {
    path: Arc<Path>,
    text: &'a str,
    settings: &'a mut RawSettings,
}

impl TomlReader<'_> {
    /// Adds the settings in a TOML table whose full name is `section`.
    fn read_table(&mut self, section: &str, table: &DeTable<'_>) {
        for (name, value) in table {
            let at = name.span().start;
            let full_name = match section {
                // Configuration files of releases before 0.9.0 have this name for the section.
                "" if name.get_ref() == "helper" => "prefetch".to_owned(),
                "" => name.get_ref().to_string(),
                section => format!("{section}.{}", name.get_ref()),
            };
            let group = keys::find_group(section);
            if let Some(group) = group
                && name.get_ref().contains('.')
            {
                self.report_problem(at, format!("`{full_name}`: a {} name cannot contain a dot", group.noun));
                continue;
            }

            let is_section = group.is_some() || keys::find_group(&full_name).is_some() || keys::is_section(&full_name);
            match value.get_ref() {
                DeValue::Table(inner) if is_section => {
                    if group.is_some() {
                        let origin = self.file_and_line_at_offset(at);
                        self.settings.named_sections.insert(full_name.clone(), origin);
                    }
                    self.read_table(&full_name, inner);
                }
                other => self.read_setting(&full_name, other, at),
            }
        }
    }

    fn read_setting(&mut self, name: &str, value: &DeValue<'_>, at: usize) {
        let Some(key) = keys::find_key(name) else {
            let is_section = !keys::keys_in_section(name).is_empty();
            let mut message = if is_section {
                format!("`{name}` is a section, so write it as [{name}]")
            } else {
                unknown_key_message(name)
            };
            if keys::suggest_key(name).is_some_and(|key| name.split_once('.').is_some_and(|(_, last)| last == key)) {
                message += " Move it above the first [section]";
            }
            return self.report_problem(at, message);
        };
        let converted = match value.as_str() {
            // Administrators paste the value of the variable with the same name.
            Some(text) if name == no_proxy::KEY => parse_flag_or_variable_value(key.kind(), text),
            _ => convert_toml_value(key.kind(), value),
        };
        match converted {
            Some(value) => {
                let origin = self.file_and_line_at_offset(at);
                self.settings.set(name, value, origin);
            }
            None => {
                let found = value.type_str();
                self.report_problem(
                    at,
                    format!("`{name}`: expected {}, found {found}", describe_value_kind(key.kind())),
                );
            }
        }
    }

    fn report_problem(&mut self, at: usize, message: String) {
        let origin = self.file_and_line_at_offset(at);
        self.settings.problems.push(ConfigProblem { origin, message });
    }

    fn file_and_line_at_offset(&self, at: usize) -> SettingOrigin {
        let before = self.text.as_bytes().get(..at).unwrap_or(self.text.as_bytes());
        SettingOrigin::File(self.path.clone(), before.iter().filter(|b| **b == b'\n').count() + 1)
    }
}

/// Formats a setting as a line of a file, or returns `None` if a part is malformed. Both parts are parsed first, so
/// that a setting from a peer cannot smuggle in another key.
pub(super) fn toml_line(key: &str, value: &str) -> Option<String> {
    let quote = |part: &str| {
        units::is_repo_name(part).then(|| if part.contains('+') { format!("\"{part}\"") } else { part.into() })
    };
    let parts: Vec<String> = key.split('.').map(quote).collect::<Option<_>>()?;
    Some(format!("{} = {}\n", parts.join("."), value.parse::<toml::Value>().ok()?))
}

fn unknown_key_message(name: &str) -> String {
    match keys::suggest_key(name) {
        Some(nearest) => format!("unknown key `{name}`; did you mean `{nearest}`?"),
        None => format!("unknown key `{name}`; `imirror config` lists all keys"),
    }
}

fn describe_value_kind(kind: ValueKind) -> &'static str {
    match kind {
        ValueKind::Text => "a quoted string",
        ValueKind::Number => "a number",
        ValueKind::Flag => "true or false",
        ValueKind::Texts => "a list of strings, [\"…\", \"…\"]",
        ValueKind::Numbers => "a list of numbers, [1, 2]",
    }
}

/// Converts a TOML value, or returns `None` if it does not have the type `kind`.
fn convert_toml_value(kind: ValueKind, value: &DeValue<'_>) -> Option<RawValue> {
    let number = |value: &DeValue<'_>| {
        let number = value.as_integer()?;
        i64::from_str_radix(&number.as_str().replace('_', ""), number.radix()).ok()
    };
    match kind {
        ValueKind::Text => value.as_str().map(|text| RawValue::Text(text.to_owned())),
        ValueKind::Number => number(value).map(RawValue::Number),
        ValueKind::Flag => value.as_bool().map(RawValue::Flag),
        ValueKind::Texts => {
            let items = value.as_array()?.iter();
            items.map(|item| item.get_ref().as_str().map(str::to_owned)).collect::<Option<_>>().map(RawValue::Texts)
        }
        ValueKind::Numbers => {
            let items = value.as_array()?.iter();
            items.map(|item| number(item.get_ref())).collect::<Option<_>>().map(RawValue::Numbers)
        }
    }
}

/// Parses a configuration value from an environment variable or a flag. The value can use TOML syntax or be unquoted.
fn parse_flag_or_variable_value(kind: ValueKind, text: &str) -> Option<RawValue> {
    let text = text.trim();
    let in_toml = DeValue::parse(text).ok().and_then(|value| convert_toml_value(kind, value.get_ref()));
    let items = || text.split(',').map(str::trim).filter(|item| !item.is_empty());
    in_toml.or_else(|| match kind {
        ValueKind::Text => Some(RawValue::Text(text.to_owned())),
        ValueKind::Number => None,
        ValueKind::Flag => match text {
            "1" | "yes" | "on" => Some(RawValue::Flag(true)),
            "0" | "no" | "off" | "" => Some(RawValue::Flag(false)),
            _ => None,
        },
        ValueKind::Texts if text.starts_with('[') => None,
        ValueKind::Texts => Some(RawValue::Texts(items().map(str::to_owned).collect())),
        ValueKind::Numbers => items().map(|item| item.parse().ok()).collect::<Option<_>>().map(RawValue::Numbers),
    })
}

impl fmt::Display for SettingOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Derived(source) => write!(f, "default: {source}"),
            Self::File(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Variable(name) => write!(f, "environment {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.origin, self.message)
    }
}

/// Formats the value in TOML syntax.
impl fmt::Display for RawValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let toml = match self {
            Self::Text(text) => toml::Value::from(text.as_str()),
            Self::Number(number) => toml::Value::from(*number),
            Self::Flag(flag) => toml::Value::from(*flag),
            Self::Texts(texts) => toml::Value::from(texts.clone()),
            Self::Numbers(numbers) => toml::Value::from(numbers.clone()),
        };
        write!(f, "{toml}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn toml_error_messages(text: &str) -> Vec<String> {
        let mut raw = RawSettings::defaults();
        raw.read_toml(Path::new("imirror.toml"), text);
        raw.problems.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn errors_name_file_line_and_key() {
        for (text, problem) in [
            ("nmae = \"x\"", "imirror.toml:1: unknown key `nmae`; did you mean `name`?"),
            ("\n[clients]\nalow = []", "imirror.toml:3: unknown key `clients.alow`; did you mean `clients.allow`?"),
            (
                "# é\nconnect_ports = [1]",
                "imirror.toml:2: unknown key `connect_ports`; did you mean `clients.connect_ports`?",
            ),
            ("name = 1", "imirror.toml:1: `name`: expected a quoted string, found integer"),
            (
                "[clients]\nallow = [\"a\", 1]",
                "imirror.toml:2: `clients.allow`: expected a list of strings, [\"…\", \"…\"], found array",
            ),
            (
                "[upstream]\ncache_size = \"5GiB\"",
                "imirror.toml:2: unknown key `upstream.cache_size`; did you mean `cache_size`? Move it above the first [section]",
            ),
            ("clients = 5", "imirror.toml:1: `clients` is a section, so write it as [clients]"),
            ("[name]\nx = 1", "imirror.toml:1: `name`: expected a quoted string, found table"),
            ("[quux]\nx = 1", "imirror.toml:1: unknown key `quux`; `imirror config` lists all keys"),
            ("[repos]\nfedora = 1", "imirror.toml:2: `repos.fedora` is a section, so write it as [repos.fedora]"),
            ("[repos.\"a.b\"]\nupstreams = []", "imirror.toml:1: `repos.a.b`: a repository name cannot contain a dot"),
            (
                "[repos.a]\nupstream = []",
                "imirror.toml:2: unknown key `repos.a.upstream`; did you mean `repos.a.upstreams`?",
            ),
        ] {
            assert_eq!(toml_error_messages(text), [problem], "{text:?}");
        }
        assert!(
            toml_error_messages("\nname = \"x")[0].starts_with("imirror.toml:2: invalid TOML: "),
            "{:?}",
            toml_error_messages("\nname = \"x")
        );
        for text in ["# é\nname = “lab1”", "# é\n[clients]\nallow = [”private”]\n"] {
            let message = &toml_error_messages(text)[0];
            assert!(
                message.contains("invalid TOML") && message.ends_with("has curly quotes, so replace them with \""),
                "{message}"
            );
        }
        assert!(!toml_error_messages("# “x”\nname = x")[0].contains("curly"));
        assert_eq!(
            toml_error_messages("name = \"a\"\nname = \"b\""),
            ["imirror.toml:2: invalid TOML: duplicate key `name`"]
        );
        assert_eq!(toml_error_messages("[log]\n[log]"), ["imirror.toml:2: invalid TOML: duplicate key `log`"]);
        assert_eq!(toml_error_messages("a = 1\nb = 2\n").len(), 2, "all problems are reported together");
    }

    #[test]
    fn setting_a_section_name_lists_its_keys() {
        for (name, problem) in [
            ("log", "flag --set: `log` is a section, not a key. Its keys are: log.access"),
            (
                "repos.a",
                "flag --set: `repos.a` is a section, not a key. Its keys are: repos.a.upstreams, repos.a.metalink, repos.a.aliases, repos.a.keyring, repos.a.keep_fresh, repos.a.read_only",
            ),
            ("lag", "flag --set: unknown key `lag`; did you mean `log`?"),
        ] {
            let mut raw = RawSettings::default();
            raw.read_flag_or_variable(name, "zz", SettingOrigin::Flag("--set".into()));
            assert_eq!(raw.problems.iter().map(ToString::to_string).collect::<Vec<_>>(), [problem]);
        }
    }

    #[test]
    fn later_sources_override_earlier_ones_per_key() {
        let mut raw = RawSettings::defaults();
        raw.read_toml(Path::new("a"), "name = \"a\"\n[clients]\nconnect_ports = [1]\nallow = []");
        raw.read_toml(Path::new("b"), "[clients]\nconnect_ports = [0x10, 1_000]");
        let variables =
            [("IMIRROR_NAME", "c"), ("IMIRROR_REPOS_SUSE_UPSTREAMS", "http://a, http://b"), ("IMIRROR_X", "")];
        raw.read_environment_variables(&variables.map(|(n, v)| (n.to_owned(), v.to_owned())).into());
        raw.read_flag_or_variable("site.mdns", "no", SettingOrigin::Flag("--set".into()));
        let shown = |key: &str| {
            let setting = &raw.settings[key];
            format!("{} ({})", setting.value, setting.origin)
        };
        assert_eq!(shown("name"), "\"c\" (environment IMIRROR_NAME)");
        assert_eq!(shown("clients.connect_ports"), "[16, 1000] (b:2)");
        assert_eq!(shown("clients.allow"), "[] (a:4)");
        assert_eq!(
            shown("repos.suse.upstreams"),
            "[\"http://a\", \"http://b\"] (environment IMIRROR_REPOS_SUSE_UPSTREAMS)"
        );
        assert_eq!(shown("site.mdns"), "false (flag --set)");
        assert_eq!(shown("listen"), "\"[::]:3142\" (default)");
        assert_eq!(raw.warnings, ["ignoring the unknown environment variable IMIRROR_X"]);
        assert_eq!(raw.problems, []);
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text in "\\PC{0,60}", toml in "[\\[\\]a-z.=\"' \n0-9{},#é]{0,60}") {
            for text in [&text, &toml] {
                toml_error_messages(text);
                for kind in [ValueKind::Text, ValueKind::Number, ValueKind::Flag, ValueKind::Texts, ValueKind::Numbers] {
                    let _ = parse_flag_or_variable_value(kind, text);
                }
            }
        }

        #[test]
        fn displayed_value_parses_to_the_same_value(texts in proptest::collection::vec(".*", 0..4)) {
            let value = RawValue::Texts(texts);
            prop_assert_eq!(parse_flag_or_variable_value(ValueKind::Texts, &value.to_string()), Some(value));
        }
    }
}
