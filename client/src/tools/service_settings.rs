//! Reads the flags and the environment with which systemd starts a daemon. The unit files are read directly, because
//! `systemctl show` does not work in a chroot or an image.

use std::collections::BTreeMap;

use anyhow::{Context, Result};

use super::formats::ini::parse_ini;
use super::formats::shell::{
    Variables, expand_variables, join_continued_lines, parse_environment_file, split_assignment, split_words,
};
use super::machine::{Machine, PROXY_DEPENDENT_SETTINGS_LINK, split_path};

/// The directories in which systemd looks for units, in order of precedence.
const UNIT_DIRECTORIES: [&str; 5] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

#[derive(Debug, Default)]
pub(super) struct ServiceFlagsAndEnvironment {
    /// The daemon's command-line arguments from `ExecStart=`, with variables expanded.
    pub(super) arguments: Vec<String>,
    pub(super) variables: Variables,
}

impl ServiceFlagsAndEnvironment {
    /// Reads `unit` with its drop-ins and environment files, except imirror's own. A missing unit has no settings.
    ///
    /// # Errors
    /// Fails if the unit starts something else than `program`, such as a script that may add flags.
    pub(super) fn read(machine: &Machine, unit: &str, program: &str) -> Result<Self> {
        let directives = read_service_directives(machine, unit)?;
        let values = |key: &str| directives.get(key).into_iter().flatten();
        let mut variables = Variables::new();
        for word in values("Environment").flat_map(|line| split_words(line)) {
            variables.extend(split_assignment(&word).map(|(name, value)| (name.to_owned(), value.to_owned())));
        }
        let paths = values("EnvironmentFile").flat_map(|pattern| machine.glob(pattern.trim_start_matches('-')));
        for path in paths.filter(|path| !path.starts_with(PROXY_DEPENDENT_SETTINGS_LINK)) {
            variables.extend(parse_environment_file(&machine.read_lossy(&path)?));
        }
        let Some(command) = values("ExecStart").last() else { return Ok(Self { arguments: Vec::new(), variables }) };
        // Each word of `ExecStart=` is split again, to find the flags inside `sh -c '…'` too.
        let words: Vec<String> =
            split_words(&expand_variables(command, &variables)).iter().flat_map(|word| split_words(word)).collect();
        let position = (words.iter().position(|word| split_path(word).1.starts_with(program))).with_context(|| {
            format!("{unit} does not start {program} directly, so its flags are unknown to the setup")
        })?;
        Ok(Self { arguments: words[position + 1..].to_vec(), variables })
    }

    /// Returns the values of all flags with one of these names, which are given without dashes.
    pub(super) fn flag_values(&self, names: &[&str]) -> Vec<&str> {
        let value_at = |(index, word): (usize, &'_ String)| -> Option<(usize, usize)> {
            let name = word.strip_prefix('-')?.trim_start_matches('-').split('=').next()?;
            names.contains(&name).then(|| word.find('=').map_or((index + 1, 0), |equals| (index, equals + 1)))
        };
        let positions = self.arguments.iter().enumerate().filter_map(value_at);
        positions.map(|(index, start)| self.arguments.get(index).map_or("", |word| &word[start..])).collect()
    }
}

/// Returns the values of each key in the `[Service]` sections. An empty value resets the key's list.
fn read_service_directives(machine: &Machine, unit: &str) -> Result<BTreeMap<String, Vec<String>>> {
    let mut main_text = String::new();
    let mut drop_ins = BTreeMap::new();
    for directory in UNIT_DIRECTORIES {
        // A masked unit file reads as empty, so the next directory is tried. The real unit's flags matter, because they
        // apply again once the unit is unmasked.
        if main_text.is_empty() {
            main_text = machine.read_lossy(&format!("{directory}/{unit}"))?;
        }
        for path in [unit, "service"].iter().flat_map(|name| machine.glob(&format!("{directory}/{name}.d/*.conf"))) {
            drop_ins.entry(split_path(&path).1.to_owned()).or_insert(path);
        }
    }
    let mut directives: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for text in std::iter::once(Ok(main_text)).chain(drop_ins.values().map(|path| machine.read_lossy(path))) {
        let text = join_continued_lines(&text?);
        let lines = parse_ini(&text, &['=']);
        for (key, value) in
            lines.iter().filter(|line| line.section == "Service").filter_map(|line| line.key_and_value())
        {
            let values = directives.entry(key.to_owned()).or_default();
            if value.is_empty() { values.clear() } else { values.push(value.to_owned()) }
        }
    }
    Ok(directives)
}
