//! Finds the links on an HTML index page (PEP 503), tolerating malformed HTML as browsers do.

use std::borrow::Cow;
use std::ops::Range;

use super::{Link, PageRewriteError, sha256_in_fragment};

/// Calls `visit` for the `href` of each `<a>` and `<base>` element, in order.
pub(super) fn visit_links(
    text: &[u8],
    mut visit: impl FnMut(Link<'_>) -> Result<(), PageRewriteError>,
) -> Result<(), PageRewriteError> {
    let mut at = 0;
    while let Some(tag) = text[at..].iter().position(|byte| *byte == b'<').map(|offset| at + offset + 1) {
        let rest = &text[tag..];
        if rest.starts_with(b"!--") {
            let end = rest.windows(3).position(|window| window == b"-->");
            at = end.map_or(text.len(), |end| tag + end + 3);
            continue;
        }
        let name_length = rest.iter().position(|byte| !byte.is_ascii_alphanumeric()).unwrap_or(rest.len());
        let is_base = rest[..name_length].eq_ignore_ascii_case(b"base");
        let is_link = is_base || rest[..name_length].eq_ignore_ascii_case(b"a");
        let ([href, metadata, old_metadata], end) =
            find_attributes(text, tag + name_length, ["href", "data-core-metadata", "data-dist-info-metadata"]);
        let value = |range: Range<usize>| std::str::from_utf8(&text[range]).ok();
        if is_link
            && let Some(range) = href
            && let Some(target) = value(range.clone())
        {
            let is_quoted = matches!(text[range.start - 1], b'"' | b'\'');
            let encode = if is_quoted { escape_attribute } else { escape_and_quote_attribute };
            let metadata_digest = metadata.or(old_metadata).and_then(value).and_then(sha256_in_fragment);
            visit(Link {
                range,
                target: unescape_attribute(target.trim()),
                hash: None,
                metadata_digest,
                is_base,
                encode,
            })?;
        }
        at = end;
    }
    Ok(())
}

/// Scans a tag whose attributes start at `at`. Returns the positions of the values of the `wanted` attributes,
/// without quotes, and the end of the tag.
fn find_attributes<const N: usize>(
    text: &[u8],
    mut at: usize,
    wanted: [&str; N],
) -> ([Option<Range<usize>>; N], usize) {
    let until = |from: usize, is_end: fn(u8) -> bool| {
        text[from..].iter().position(|byte| is_end(*byte)).map_or(text.len(), |offset| from + offset)
    };
    let mut found = [const { None }; N];
    loop {
        at = until(at, |byte| !byte.is_ascii_whitespace() && byte != b'/');
        if at >= text.len() || text[at] == b'>' {
            return (found, at);
        }
        let name_end = until(at + 1, |byte| byte.is_ascii_whitespace() || matches!(byte, b'=' | b'>' | b'/'));
        let name = at..name_end;
        at = until(name_end, |byte| !byte.is_ascii_whitespace());
        if text.get(at) != Some(&b'=') {
            continue;
        }
        let start = until(at + 1, |byte| !byte.is_ascii_whitespace());
        let value = match text.get(start) {
            Some(b'"') => start + 1..until(start + 1, |byte| byte == b'"'),
            Some(b'\'') => start + 1..until(start + 1, |byte| byte == b'\''),
            _ => start..until(start, |byte| byte.is_ascii_whitespace() || byte == b'>'),
        };
        at = (value.end + usize::from(value.start > start)).min(text.len());
        if let Some(index) = wanted.iter().position(|wanted| text[name.clone()].eq_ignore_ascii_case(wanted.as_bytes()))
        {
            found[index].get_or_insert(value);
        }
    }
}

/// The HTML character references that occur in links, in the order of their replacement. Only the last one yields
/// a bare ampersand, so that no reference is decoded twice.
const CHARACTER_REFERENCES: [(&str, &str); 6] =
    [("&#38;", "&amp;"), ("&#x27;", "'"), ("&#39;", "'"), ("&quot;", "\""), ("&#43;", "+"), ("&amp;", "&")];

fn unescape_attribute(value: &str) -> Cow<'_, str> {
    if !value.contains('&') {
        return value.into();
    }
    let replace = |text: String, (reference, character): &(&str, &str)| text.replace(reference, character);
    CHARACTER_REFERENCES.iter().fold(value.to_owned(), replace).into()
}

fn escape_attribute(link: &str) -> String {
    link.replace('&', "&amp;").replace('"', "&quot;").replace('\'', "&#39;")
}

fn escape_and_quote_attribute(link: &str) -> String {
    format!("\"{}\"", escape_attribute(link))
}
