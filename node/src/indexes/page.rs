//! Rewrites the links on a Python project page to point to this node, and leaves the rest of the page unchanged. This
//! module does no I/O.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use crate::content::{Algorithm, Digest, Url};
use crate::upstream::{resolve_reference, same_server};

/// Maximum length of a rewritten page, in bytes. The same limit applies to the total length of the URLs that are
/// processed to resolve its links, which bounds the CPU time.
pub(super) const OUTPUT_MAX: usize = 128 * 1024 * 1024;

/// Maximum number of links on a page.
const LINKS_MAX: usize = 1_000_000;

/// Maximum nesting of JSON objects and arrays. PEP 691 needs four levels.
const DEPTH_MAX: usize = 64;

/// The limit that a page exceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Excess {
    Output,
    Links,
    Depth,
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Output => write!(f, "the index page and its resolved links exceed {OUTPUT_MAX} bytes"),
            Self::Links => write!(f, "the index page has more than {LINKS_MAX} links"),
            Self::Depth => write!(f, "the index page has more than {DEPTH_MAX} levels of JSON nesting"),
        }
    }
}

/// A rewritten page and the checksums that it lists for the linked files.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) text: Vec<u8>,
    pub(super) digests: Vec<(Url, Digest)>,
}

/// Rewrites the page at `base`, which is JSON (PEP 691) or else HTML (PEP 503).
///
/// If the client has sent credentials, `private_to` is the URL that they are for. Links to other servers then bypass
/// the node: an installer sends its credentials with every request to the node, which would forward them.
pub(super) fn rewrite_links(text: &[u8], base: &Url, private_to: Option<&Url>) -> Result<Page, Excess> {
    let links = match text.trim_ascii_start().starts_with(b"{") {
        true => json_links(text)?,
        false => html_links(text)?,
    };
    let (mut page, mut copied, mut base) = (Page::default(), 0, base.clone());
    let mut processed = 0;
    for Link { place, target, digest, is_base, written } in links {
        processed += base.as_str().len() + target.len();
        if processed.max(page.text.len()) > OUTPUT_MAX {
            return Err(Excess::Output);
        }
        let (address, fragment) = target.split_at(target.find('#').unwrap_or(target.len()));
        let Some(url) = resolve_reference(&base, address).filter(|_| !address.is_empty()) else { continue };
        // The base always leads to the node, because the rewritten links are relative to it.
        let bypasses = !is_base && private_to.is_some_and(|index| !same_server(index, &url));
        let address = if bypasses { url.to_string() } else { node_url(&url) };
        page.text.extend_from_slice(&text[copied..place.start]);
        page.text.extend_from_slice(written(&format!("{address}{fragment}")).as_bytes());
        copied = place.end;
        let digest = digest.or_else(|| digest_in(fragment));
        page.digests.extend(digest.map(|digest| (url.clone(), digest)));
        if is_base {
            base = url;
        }
    }
    page.text.extend_from_slice(&text[copied..]);
    if page.text.len() > OUTPUT_MAX { Err(Excess::Output) } else { Ok(page) }
}

/// Returns the path under which a client requests `url` from a node. It is absolute, because Python collapses the three
/// slashes when it resolves a relative link.
fn node_url(url: &Url) -> String {
    let scheme = if url.is_https() { "HTTPS///" } else { "" };
    format!("/{scheme}{}{}", url.authority(), url.path_and_query())
}

/// Extracts the `sha256=…` parameter from a URL fragment, which may have other parameters too.
fn digest_in(fragment: &str) -> Option<Digest> {
    let hex = fragment.trim_start_matches('#').split('&').find_map(|part| part.strip_prefix("sha256="))?;
    Digest::from_hex(Algorithm::Sha256, hex)
}

/// A link on a page, with its position and the function that escapes its replacement.
struct Link<'t> {
    place: Range<usize>,
    target: Cow<'t, str>,
    digest: Option<Digest>,
    /// Whether this is a `<base>` element, to which all later links are relative.
    is_base: bool,
    written: fn(&str) -> String,
}

fn add_link<'t>(links: &mut Vec<Link<'t>>, link: Link<'t>) -> Result<(), Excess> {
    if links.len() == LINKS_MAX {
        return Err(Excess::Links);
    }
    links.push(link);
    Ok(())
}

/// Finds the `href` of each `<a>` and `<base>` element, tolerating malformed HTML as browsers do.
fn html_links(text: &[u8]) -> Result<Vec<Link<'_>>, Excess> {
    let (mut links, mut at) = (Vec::new(), 0);
    while let Some(tag) = text[at..].iter().position(|byte| *byte == b'<').map(|offset| at + offset + 1) {
        let rest = &text[tag..];
        if rest.starts_with(b"!--") {
            let end = rest.windows(3).position(|window| window == b"-->");
            at = end.map_or(text.len(), |end| tag + end + 3);
            continue;
        }
        let name = rest.iter().position(|byte| !byte.is_ascii_alphanumeric()).unwrap_or(rest.len());
        let is_base = rest[..name].eq_ignore_ascii_case(b"base");
        let is_link = is_base || rest[..name].eq_ignore_ascii_case(b"a");
        let (href, end) = attribute(text, tag + name, b"href");
        if let Some(place) = href.filter(|_| is_link)
            && let Ok(value) = std::str::from_utf8(&text[place.clone()])
        {
            let is_quoted = matches!(text[place.start - 1], b'"' | b'\'');
            let written = if is_quoted { escaped } else { quoted };
            add_link(&mut links, Link { place, target: unescaped(value.trim()), digest: None, is_base, written })?;
        }
        at = end;
    }
    Ok(links)
}

/// Scans a tag whose attributes start at `at`. Returns the position of the value of `wanted`, without quotes, and the
/// end of the tag.
fn attribute(text: &[u8], mut at: usize, wanted: &[u8]) -> (Option<Range<usize>>, usize) {
    let until = |from: usize, is_end: fn(u8) -> bool| {
        text[from..].iter().position(|byte| is_end(*byte)).map_or(text.len(), |offset| from + offset)
    };
    let mut found = None;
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
        if found.is_none() && text[name].eq_ignore_ascii_case(wanted) {
            found = Some(value);
        }
    }
}

/// The HTML character references that occur in links.
const REFERENCES: [(&str, &str); 6] =
    [("&#38;", "&"), ("&#x27;", "'"), ("&#39;", "'"), ("&quot;", "\""), ("&#43;", "+"), ("&amp;", "&")];

fn unescaped(value: &str) -> Cow<'_, str> {
    if !value.contains('&') {
        return value.into();
    }
    let replace = |text: String, (reference, character): &(&str, &str)| text.replace(reference, character);
    REFERENCES.iter().fold(value.to_owned(), replace).into()
}

fn escaped(link: &str) -> String {
    link.replace('&', "&amp;").replace('"', "&quot;").replace('\'', "&#39;")
}

fn quoted(link: &str) -> String {
    format!("\"{}\"", escaped(link))
}

/// Finds the `url` and SHA-256 digest of each element of `files`.
fn json_links(text: &[u8]) -> Result<Vec<Link<'_>>, Excess> {
    let mut links: Vec<Link<'_>> = Vec::new();
    // This stack holds the most recent key of each open object or array.
    let mut keys: Vec<String> = Vec::new();
    let mut at = 0;
    let (mut first_of_file, mut sha256) = (0, None);
    while let Some(byte) = text.get(at) {
        at += 1;
        match byte {
            b'{' | b'[' if keys.len() == DEPTH_MAX => return Err(Excess::Depth),
            b'{' | b'[' => {
                keys.push(String::new());
                if is_file(&keys) {
                    (first_of_file, sha256) = (links.len(), None);
                }
            }
            b'}' | b']' => {
                if is_file(&keys) {
                    links[first_of_file..].iter_mut().for_each(|link| link.digest = sha256.clone());
                }
                keys.pop();
            }
            b'"' => {
                let place = at - 1..end_of_string(text, at);
                at = place.end;
                let Ok(value) = serde_json::from_slice::<String>(&text[place.clone()]) else { continue };
                let is_key = text[at..].trim_ascii_start().starts_with(b":");
                let is_in_file = keys.first().is_some_and(|first| first == "files");
                match &keys[..] {
                    _ if is_key => keys.iter_mut().last().into_iter().for_each(|last| last.clone_from(&value)),
                    [_, _, header] if is_in_file && header == "url" => {
                        let written = |link: &str| serde_json::Value::from(link).to_string();
                        add_link(
                            &mut links,
                            Link { place, target: value.into(), digest: None, is_base: false, written },
                        )?;
                    }
                    [_, _, header, algorithm] if is_in_file && header == "hashes" && algorithm == "sha256" => {
                        sha256 = Digest::from_hex(Algorithm::Sha256, &value);
                    }
                    _ => {}
                }
            }
            _ => {}
        }
    }
    Ok(links)
}

/// Returns whether the parser is directly inside an element of the `files` array.
fn is_file(keys: &[String]) -> bool {
    keys.len() == 3 && keys[0] == "files"
}

/// Returns the offset just past the closing quote of a JSON string.
fn end_of_string(text: &[u8], mut at: usize) -> usize {
    while let Some(byte) = text.get(at) {
        at += match byte {
            b'"' => return at + 1,
            b'\\' => 2,
            _ => 1,
        };
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHA256: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    fn page(text: &str) -> (String, Vec<(String, bool)>) {
        let base = Url::parse("https://index.example.org/simple/a/").unwrap();
        let page = rewrite_links(text.replace("SHA", SHA256).as_bytes(), &base, None).unwrap();
        let digests = page.digests.iter().map(|(url, digest)| (url.to_string(), digest.hex() == SHA256)).collect();
        (String::from_utf8(page.text).unwrap().replace(SHA256, "SHA"), digests)
    }

    #[test]
    fn links_in_unusual_markup_are_rewritten() {
        for (link, led_back) in [
            (
                r#"<a href="https://files.example.org/a-1.whl#sha256=SHA" data-yanked="">a</a>"#,
                r#"<a href="/HTTPS///files.example.org/a-1.whl#sha256=SHA" data-yanked="">a</a>"#,
            ),
            ("<A class=x HREF = '../../f/a-1.whl' >", "<A class=x HREF = '/HTTPS///index.example.org/f/a-1.whl' >"),
            ("<a href=a-1.whl>x</a>", r#"<a href="/HTTPS///index.example.org/simple/a/a-1.whl">x</a>"#),
            (r#"<a href="//b.example.org:81/?a=1&amp;b=2">"#, r#"<a href="/HTTPS///b.example.org:81/?a=1&amp;b=2">"#),
            (r#"<a href="http://b.example.org/a%2B.whl">"#, r#"<a href="/b.example.org/a%2B.whl">"#),
            (r#"<a data-x="a>b" href="/a.whl">"#, r#"<a data-x="a>b" href="/HTTPS///index.example.org/a.whl">"#),
            (
                r#"<base href="https://b.example.org/c/"><a href="a.whl">"#,
                r#"<base href="/HTTPS///b.example.org/c/"><a href="/HTTPS///b.example.org/c/a.whl">"#,
            ),
        ] {
            assert_eq!(page(link).0, led_back, "{link}");
        }
        for same in [
            r##"<a href="mailto:a@example.org">, <a href="#top">, <a name="x">, <a>, <a href"##,
            r#"<!-- <a href="/a.whl"> --><abbr href="/a.whl"><link href="/a.css">"#,
            "<a href=\"/a.whl",
            "",
            "< <a",
        ] {
            let expected = if same.ends_with("/a.whl") { "<a href=\"/HTTPS///index.example.org/a.whl" } else { same };
            assert_eq!(page(same), (expected.to_owned(), vec![]), "{same}");
        }
    }

    #[test]
    fn json_page_is_unchanged_except_for_links() {
        let text = r#"{"meta": {"url": "/x"}, "files": [
            {"url": "https:\/\/f.example.org/a-1.whl", "hashes": {"sha256": "SHA", "md5": "1"}, "size": 10.50},
            {"hashes": {}, "url": "../b/a-2.whl", "yanked": "\"url\": {"}], "url": "/y"}"#;
        let expected = text
            .replace(r"https:\/\/f.example.org", "/HTTPS///f.example.org")
            .replace("../b", "/HTTPS///index.example.org/simple/b");
        let digests = vec![("https://f.example.org/a-1.whl".to_owned(), true)];
        assert_eq!(page(text), (expected, digests));
    }

    #[test]
    fn page_beyond_a_limit_is_refused() {
        let url = Url::parse("https://index.example.org/simple/a/").unwrap();
        let base = format!("<base href='/{}/'>", "x".repeat(4000));
        for (text, excess) in [
            (format!("{{{}", "[".repeat(DEPTH_MAX)), Excess::Depth),
            ("<a href=a>".repeat(LINKS_MAX + 1), Excess::Links),
            // These links add nothing to the output, but the long base counts for each of them.
            (base + &"<a href=#>".repeat(OUTPUT_MAX / 4000), Excess::Output),
        ] {
            assert_eq!(rewrite_links(text.as_bytes(), &url, None).err(), Some(excess));
        }
    }

    #[test]
    fn private_page_leads_only_its_own_server_to_the_node() {
        let index = Url::parse("https://example.org/simple/a/").unwrap();
        let redirected = Url::parse("https://files.example.org/a/").unwrap();
        for (base, link, expected) in [
            (&index, "<a href='a.whl'>", "<a href='/HTTPS///example.org/simple/a/a.whl'>"),
            (&index, "<a href='https://files.example.org/a.whl#x'>", "<a href='https://files.example.org/a.whl#x'>"),
            (&index, "<a href='//example.org:8443/a.whl'>", "<a href='https://example.org:8443/a.whl'>"),
            (&index, "<a href='http://example.org/a.whl'>", "<a href='http://example.org/a.whl'>"),
            (&redirected, "<a href='a.whl'>", "<a href='https://files.example.org/a/a.whl'>"),
            (
                &index,
                "<base href='//b.example.org/'><a href='a.whl'>",
                "<base href='/HTTPS///b.example.org/'><a href='https://b.example.org/a.whl'>",
            ),
        ] {
            let page = rewrite_links(link.as_bytes(), base, Some(&index)).unwrap();
            assert_eq!(String::from_utf8(page.text).unwrap(), expected);
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_handled(text in "(<a |<base |href=|[\\[\\]{}<>\"'=#:/,]|url|files|\\PC){0,40}") {
            let base = Url::parse("https://index.example.org/simple/a/").unwrap();
            for text in [text.clone(), format!("{{{text}"), format!("{{\"files\": [{{{text}")] {
                rewrite_links(text.as_bytes(), &base, None).unwrap();
            }
        }
    }
}
