//! Short text from another node that is safe to display.

use alloc::string::String;
use core::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::message::NODE_NAME_BYTES_MAX;
use crate::wire::BoundedBytes;

/// Text of at most [`NODE_NAME_BYTES_MAX`] bytes without control characters, because it is shown in terminals and in
/// the web UI. It is encoded as a byte string.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BoundedBytes<NODE_NAME_BYTES_MAX>", into = "BoundedBytes<NODE_NAME_BYTES_MAX>")]
pub struct SanitisedText(String);

impl SanitisedText {
    /// Creates a label from untrusted bytes. Removes control characters and truncates the rest.
    pub fn from_untrusted_bytes(bytes: &[u8]) -> Self {
        let mut clean = String::new();
        for character in String::from_utf8_lossy(bytes).chars().filter(|character| !character.is_control()) {
            if clean.len() + character.len_utf8() > NODE_NAME_BYTES_MAX {
                break;
            }
            clean.push(character);
        }
        Self(clean)
    }
}

impl Deref for SanitisedText {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl From<&str> for SanitisedText {
    fn from(text: &str) -> Self {
        Self::from_untrusted_bytes(text.as_bytes())
    }
}

impl From<BoundedBytes<NODE_NAME_BYTES_MAX>> for SanitisedText {
    fn from(bytes: BoundedBytes<NODE_NAME_BYTES_MAX>) -> Self {
        Self::from_untrusted_bytes(&bytes)
    }
}

impl From<SanitisedText> for BoundedBytes<NODE_NAME_BYTES_MAX> {
    fn from(label: SanitisedText) -> Self {
        Self::truncated(label.as_bytes())
    }
}
