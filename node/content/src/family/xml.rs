//! Helper functions shared by the XML parsers.

use std::io;

use quick_xml::XmlVersion::Explicit1_0;
use quick_xml::events::{BytesRef, BytesStart};

/// Returns the unescaped value of an attribute, or `None` if the element does not have it.
pub(crate) fn attribute_value(element: &BytesStart<'_>, name: &str) -> io::Result<Option<String>> {
    let invalid_data = |error: String| io::Error::new(io::ErrorKind::InvalidData, error);
    let found = element.try_get_attribute(name).map_err(|e| invalid_data(e.to_string()))?;
    let value = found.map(|found| found.normalized_value(Explicit1_0)).transpose();
    Ok(value.map_err(|e| invalid_data(e.to_string()))?.map(|value| value.into_owned()))
}

/// Resolves a character reference or a predefined XML entity. Any other entity is an error.
pub(crate) fn resolve_entity(name: &BytesRef<'_>) -> io::Result<String> {
    let unknown = || io::Error::new(io::ErrorKind::InvalidData, format!("unknown XML entity &{};", &**name));
    match name.resolve_char_ref() {
        Ok(Some(character)) => Ok(character.to_string()),
        Ok(None) => quick_xml::escape::resolve_predefined_entity(name).map(str::to_owned).ok_or_else(unknown),
        Err(_) => Err(unknown()),
    }
}
