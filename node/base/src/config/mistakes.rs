//! Detects settings that are valid but probably do not do what the administrator intends.

use std::path::{Path, PathBuf};

use super::raw::{RawSettings, Setting, SettingOrigin};
use super::surroundings::drop_in_files;
use super::{Config, ThroughPeers};

/// File name suffixes of the backups that editors and package managers leave behind, and of files that were disabled on
/// purpose.
const BACKUP_FILE_SUFFIXES: [&str; 10] =
    ["~", ".bak", ".orig", ".old", ".swp", ".disabled", ".example", ".rpmnew", ".rpmsave", ".md"];

/// Returns a warning for each file in `dir/conf.d` that is ignored because of its name.
pub(super) fn ignored_drop_in_warnings(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir.join("conf.d")).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).filter(|path| path.is_file()).collect();
    paths.sort();
    let warning = |path: &Path| {
        let name = path.file_name()?.to_string_lossy();
        let is_intended = name.ends_with(".toml")
            || name.starts_with('.')
            || name == "README"
            || name.contains(".dpkg-")
            || BACKUP_FILE_SUFFIXES.iter().any(|ending| name.ends_with(ending));
        let renamed = path.with_extension("toml");
        let path = path.display();
        (!is_intended).then(|| {
            format!("{path} is ignored, because only *.toml files are read. Rename it to {}", renamed.display())
        })
    };
    paths.iter().filter_map(|path| warning(path)).collect()
}

/// Returns a warning for each `conf.d/*.toml` beside `file`, a configuration file that the user has named. Such a file
/// replaces all default files.
pub(super) fn drop_ins_beside_named_file_warnings(file: &Path) -> Vec<String> {
    let warning = |drop_in: &PathBuf| {
        let drop_in = drop_in.display();
        let file = file.display();
        format!(
            "{drop_in} is ignored, because only {file} is read if you name a configuration file. Move the settings to \
             that file, or use the default files."
        )
    };
    file.parent().map(drop_in_files).unwrap_or_default().iter().map(warning).collect()
}

/// Returns warnings if `[prefetch] prepopulate` has several package names in one string, or is set while the prefetcher
/// is disabled.
pub(super) fn prefetch_package_list_warnings(settings: &RawSettings, config: &Config) -> Vec<String> {
    let names = &config.prefetch.prepopulate;
    let key = "prefetch.prepopulate";
    let Some(origin) = settings.settings.get(key).map(|setting| &setting.origin) else { return Vec::new() };
    let is_separator = |c: char| c == ',' || c == ';' || c.is_whitespace();
    let joined = names.iter().filter(|name| name.contains(is_separator)).map(|name| {
        let separate: Vec<&str> = name.split(is_separator).filter(|part| !part.is_empty()).collect();
        format!(
            "{origin}: `{key}` has several package names in one string, {name:?}. Quote each package name separately: \
             {}",
            toml::Value::from(separate)
        )
    });
    let unused = (!names.is_empty() && !config.prefetch.enabled).then(|| {
        format!(
            "{origin}: `{key}` applies only to `imirror prefetch run` while prefetching is off. To prefetch these \
             packages automatically, set `enabled = true` under [prefetch]."
        )
    });
    joined.chain(unused).collect()
}

/// Returns a warning for each line whose value another file or a variable overrides. A flag applies only to one command.
pub(super) fn overridden_line_warnings(raw: &RawSettings) -> Vec<String> {
    let warning = |(key, line): &(String, Setting)| {
        let Setting { value, origin } = raw.settings.get(key)?;
        let is_overridden = *value != line.value && !matches!(origin, SettingOrigin::Flag(_));
        is_overridden
            .then(|| format!("{}: `{key}` has no effect, because {origin} overrides it. Change it there", line.origin))
    };
    raw.replaced.iter().filter_map(warning).collect()
}

/// Returns a warning if the settings leave the node no route to upstream.
pub(super) fn missing_route_warning(config: &Config) -> Option<String> {
    let warning = "`upstream.uplink` is false and `upstream.through_peers` is \"nothing\", so this node cannot download \
                   new files. Change one of these keys.";
    (!config.upstream.uplink && config.upstream.through_peers == Some(ThroughPeers::Nothing)).then(|| warning.into())
}

/// Returns advice if `text` has a character that was probably pasted from a web page or a word processor.
pub(super) fn pasted_character_hint(text: &str) -> Option<&'static str> {
    text.chars().find_map(|c| match c {
        '“' | '”' | '„' | '‘' | '’' => Some("has curly quotes, so replace them with \""),
        '\u{a0}' | '\u{2007}' | '\u{202f}' => Some("has a no-break space, so replace it with an ordinary space"),
        '\u{2000}'..='\u{200d}' | '\u{2060}' | '\u{3000}' | '\u{feff}' => {
            Some("has an invisible or unusual space character, so type it again")
        }
        _ => None,
    })
}
