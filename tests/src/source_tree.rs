//! Reads the sources and documents of this repository.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub fn workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

pub fn source_tree_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join(name)
}

pub fn read_source(name: &str) -> String {
    std::fs::read_to_string(workspace_root().join(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
}

/// Returns the text of the matching files under `dir`, keyed by their path from the repository root.
pub fn files_under(dir: &str, is_wanted: impl Fn(&Path) -> bool) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![workspace_root().join(dir)];
    while let Some(dir) = dirs.pop() {
        for file in std::fs::read_dir(dir).unwrap() {
            let path = file.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap();
            if name == "target" || name == ".git" {
                continue;
            }
            if path.is_dir() {
                dirs.push(path);
            } else if is_wanted(&path) {
                // Treat binary files as empty.
                let text = std::fs::read_to_string(&path).unwrap_or_default();
                found.insert(path.strip_prefix(workspace_root()).unwrap().to_owned(), text);
            }
        }
    }
    assert!(!found.is_empty(), "no matching files in {dir}");
    found
}

pub fn rust_sources(dir: &str) -> BTreeMap<PathBuf, String> {
    files_under(dir, |path| path.extension().is_some_and(|extension| extension == "rs"))
}

/// Returns the numbered lines of a file, excluding comments and tests.
pub fn code_lines<'a>(path: &Path, text: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    let only_tests =
        path.file_name().unwrap() == "tests.rs" || path.components().any(|part| part.as_os_str() == "tests");
    // Test code is at the end of a file. It can include fixtures that other modules use.
    let are_tests = |rest: &str| rest.lines().next().is_some_and(|line| line.ends_with("mod tests {"));
    let mark = "#[cfg(test)]\n";
    let end =
        text.match_indices(mark).find(|(at, _)| are_tests(&text[at + mark.len()..])).map_or(text.len(), |(at, _)| at);
    let code = if only_tests { "" } else { &text[..end] };
    let numbered = code.lines().enumerate().map(|(i, line)| (i + 1, line));
    numbered.filter(|(_, line)| !line.trim_start().starts_with("//"))
}

/// Returns the spans of `text` that are enclosed in backticks.
pub fn backticked_words(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the fenced code blocks in `text` whose language is `kind`.
pub fn fenced_blocks<'a>(text: &'a str, kind: &str) -> Vec<&'a str> {
    text.split(&format!("```{kind}\n")).skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}
