//! Reads TOML files.

use anyhow::{Result, anyhow};
use serde_json::Value;
use toml_edit::{Document, Item};

/// Parses the file at `path`. Keys are converted to lower case, because the Go programs that read these files ignore
/// the case of keys.
pub(in crate::tools) fn parse_toml(path: &str, text: &str) -> Result<Value> {
    let mut root = parse_document(path, text)?.into_item();
    root.make_value();
    Ok(root.as_value().map_or(Value::Null, to_json))
}

/// Parses the file at `path`, keeping the position of every item.
pub(in crate::tools) fn parse_document<'a>(path: &str, text: &'a str) -> Result<Document<&'a str>> {
    // The parser's own message would quote the line, which can contain a password.
    Document::parse(text).map_err(|error| {
        let line = error.span().map_or(0, |span| line_index_of_offset(text, span.start)) + 1;
        anyhow!("{path} is not valid TOML in line {line}: {}", error.message())
    })
}

/// Returns the index of the line in which `item` starts.
pub(in crate::tools) fn line_index_of_item(text: &str, item: &Item) -> Option<usize> {
    item.span().map(|span| line_index_of_offset(text, span.start))
}

fn line_index_of_offset(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

fn to_json(value: &toml_edit::Value) -> Value {
    match value {
        toml_edit::Value::String(text) => text.value().as_str().into(),
        toml_edit::Value::Integer(number) => (*number.value()).into(),
        toml_edit::Value::Float(number) => (*number.value()).into(),
        toml_edit::Value::Boolean(flag) => (*flag.value()).into(),
        toml_edit::Value::Datetime(time) => time.value().to_string().into(),
        toml_edit::Value::Array(values) => values.iter().map(to_json).collect(),
        toml_edit::Value::InlineTable(table) => {
            table.iter().map(|(key, value)| (key.to_lowercase(), to_json(value))).collect()
        }
    }
}
