//! Parsers for the configuration files of tools such as Docker and pip: JSON, INI, TOML and shell variables.

pub(super) mod ini;
pub(super) mod shell;
pub(super) mod toml;

use anyhow::{Context, Result};
use serde_json::Value;

/// Parses the JSON object in the file at `path`. An empty file has no settings.
pub(super) fn parse_json(path: &str, text: &str) -> Result<Value> {
    let text = if text.trim().is_empty() { "{}" } else { text };
    serde_json::from_str(text).map(Value::Object).with_context(|| format!("{path} is not a valid JSON object"))
}

/// Returns the elements of an array, or nothing for another value.
pub(super) fn array_elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the strings in an array, or nothing for another value.
pub(super) fn array_strings(value: &Value) -> impl Iterator<Item = &str> {
    array_elements(value).filter_map(Value::as_str)
}

/// Returns the entries of an object, or nothing for another value.
pub(super) fn object_entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
