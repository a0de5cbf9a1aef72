//! Reads variable assignments from environment files and shell profiles, without running them.

use std::collections::BTreeMap;

pub(crate) type Variables = BTreeMap<String, String>;

/// Parses a file for systemd's `EnvironmentFile=` or for `pam_env`. A value extends to the end of its line, or to its
/// closing quote.
pub(crate) fn parse_environment_file(text: &str) -> Variables {
    let text = join_continued_lines(text);
    let mut variables = Variables::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some((name, value)) = split_assignment(line.trim().trim_start_matches("export ")) else { continue };
        let mut value = value.to_owned();
        if let Some(quote) = value.chars().next().filter(|first| matches!(first, '"' | '\'')) {
            let mut is_closed = value[1..].contains(quote);
            while !is_closed && let Some(next) = lines.next() {
                value.extend([" ", next]);
                is_closed = next.contains(quote);
            }
            value = split_words(&value).join(" ");
        }
        variables.insert(name.to_owned(), value);
    }
    variables
}

/// Adds the assignments in a shell script to `variables`, whatever conditions surround them. An assignment whose value
/// is empty or unknown is ignored.
pub(in crate::tools) fn collect_script_assignments(text: &str, variables: &mut Variables) {
    for word in join_continued_lines(text).lines().flat_map(split_words) {
        if let Some((name, value)) = split_assignment(&word) {
            let value = expand_variables(value.trim_end_matches(';'), variables);
            if !value.is_empty() {
                variables.insert(name.to_owned(), value);
            }
        }
    }
}

/// Joins lines that end with a backslash. Comment lines are dropped, as systemd does.
pub(in crate::tools) fn join_continued_lines(text: &str) -> String {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with(['#', ';']));
    lines.flat_map(|line| line.strip_suffix('\\').map_or([line, "\n"], |start| [start, " "])).collect()
}

/// Splits a line into words and removes quotes. If a quote is not closed, the line is split at all white space.
pub(in crate::tools) fn split_words(line: &str) -> Vec<String> {
    shlex::split(line).unwrap_or_else(|| line.split_whitespace().map(str::to_owned).collect())
}

/// Splits `NAME=VALUE`.
pub(in crate::tools) fn split_assignment(word: &str) -> Option<(&str, &str)> {
    let (name, value) = word.split_once('=')?;
    let name = name.trim_end();
    (!name.is_empty() && name.chars().all(is_variable_name_character)).then_some((name, value.trim_start()))
}

/// Replaces `$NAME` and `${NAME}`. Unknown variables and command substitutions become empty.
pub(in crate::tools) fn expand_variables(text: &str, variables: &Variables) -> String {
    let mut parts = text.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = match part.strip_prefix(['{', '(']) {
            Some(enclosed) => enclosed.split_once(['}', ')']).unwrap_or((enclosed, "")),
            None => part.split_at(part.find(|character| !is_variable_name_character(character)).unwrap_or(part.len())),
        };
        expanded.extend([variables.get(name).map_or("", String::as_str), rest]);
    }
    expanded
}

fn is_variable_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}
