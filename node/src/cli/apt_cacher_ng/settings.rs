//! Reads apt-cacher-ng's configuration files and mirror lists.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

const DEFAULT_CACHE_DIR: &str = "/var/cache/apt-cacher-ng";
const DEFAULT_SUPPORT_DIR: &str = "/usr/lib/apt-cacher-ng";

/// The settings in apt-cacher-ng's `*.conf` files.
pub(super) struct Settings {
    pub(super) config_dir: PathBuf,
    /// The name as it was written and the last value of each option, by lower-case name.
    pub(super) options: BTreeMap<String, (String, String)>,
    /// The values of the `Remap-NAME` options, by name. A rule can consist of several lines.
    pub(super) rules: BTreeMap<String, Vec<String>>,
}

impl Settings {
    pub(super) fn read(config_dir: &Path) -> Self {
        let files = matching_files(&config_dir.join("*.conf"));
        let mut options = BTreeMap::new();
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        for line in files.iter().flat_map(|path| lines_without_comments(path)) {
            let Some((name, value)) = line.split_once([':', '=']) else { continue };
            let name = name.trim();
            let value = value.trim().to_owned();
            match name.split_once('-').filter(|(prefix, _)| prefix.eq_ignore_ascii_case("remap")) {
                Some((_, rule)) => rules.entry(rule.to_owned()).or_default().push(value),
                None => drop(options.insert(name.to_ascii_lowercase(), (name.to_owned(), value))),
            }
        }
        Self { config_dir: config_dir.to_owned(), options, rules }
    }

    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }

    pub(super) fn cache_dir(&self) -> &str {
        self.option("cachedir").unwrap_or(DEFAULT_CACHE_DIR)
    }

    /// Returns the URLs that a word in a rule stands for: itself, or those in the files that it names.
    pub(super) fn urls(&self, word: &str) -> Vec<String> {
        let Some(file) = word.strip_prefix("file:") else { return vec![with_scheme(word)] };
        let dirs = [&self.config_dir, Path::new(self.option("supportdir").unwrap_or(DEFAULT_SUPPORT_DIR))];
        let paths =
            [file.to_owned(), format!("{file}.default")].into_iter().flat_map(|name| dirs.map(|dir| dir.join(&name)));
        paths.map(|path| urls_in_files(&path)).find(|urls| !urls.is_empty()).unwrap_or_default()
    }

    /// Returns whether a word in a rule names a file to which the operator has added URLs.
    pub(super) fn is_own_list(&self, word: &str) -> bool {
        word.strip_prefix("file:").is_some_and(|file| !urls_in_files(&self.config_dir.join(file)).is_empty())
    }
}

fn urls_in_files(pattern: &Path) -> Vec<String> {
    let mut urls = Vec::new();
    let mut site = String::new();
    for line in matching_files(pattern).iter().flat_map(|path| lines_without_comments(path)) {
        match line.split_once(':').map(|(name, value)| (name.to_ascii_lowercase(), value.trim())) {
            Some((name, _)) if name == "http" || name == "https" => urls.push(line.clone()),
            Some((name, host)) if name == "site" => site = host.to_owned(),
            Some((name, path)) if name == "archive-http" => urls.push(format!("http://{site}{path}")),
            _ => {}
        }
    }
    urls
}

/// Returns the sorted paths that match `pattern`, whose file name can contain one `*`.
fn matching_files(pattern: &Path) -> Vec<PathBuf> {
    let parts = pattern.file_name().and_then(|name| name.to_str()?.split_once('*'));
    let Some((dir, (start, end))) = pattern.parent().zip(parts) else { return vec![pattern.to_owned()] };
    let matches =
        |entry: &fs::DirEntry| entry.file_name().to_str().is_some_and(|it| it.starts_with(start) && it.ends_with(end));
    let mut files: Vec<_> =
        fs::read_dir(dir).into_iter().flatten().flatten().filter(matches).map(|it| it.path()).collect();
    files.sort();
    files
}

/// Returns the trimmed lines of a plain or gzip file, or nothing if it is unreadable. A comment starts with `#` at the
/// start of a word.
fn lines_without_comments(path: &Path) -> Vec<String> {
    let bytes = fs::read(path).unwrap_or_default();
    let mut unpacked = Vec::new();
    let is_gzip = flate2::read::MultiGzDecoder::new(&bytes[..]).read_to_end(&mut unpacked).is_ok();
    let without_comment = |line: &str| {
        let words = line.split_inclusive(char::is_whitespace).take_while(|word| !word.starts_with('#'));
        words.collect::<String>().trim().to_owned()
    };
    String::from_utf8_lossy(if is_gzip { &unpacked } else { &bytes }).lines().map(without_comment).collect()
}

fn with_scheme(url: &str) -> String {
    if url.contains("://") { url.to_owned() } else { format!("http://{url}") }
}
