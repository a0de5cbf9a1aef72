//! The different ways in which clients percent-encode the same path. apt requests `g++` as `g%2b%2b`, dnf as `g%2B%2B`
//! and curl unchanged. The cache keeps these URLs apart, because only upstream knows whether they are the same file.
//! An operator who purges or looks up a file means all of them.

use std::fmt::Write;

use imirror_content::Url;

/// The characters in a path that only some clients percent-encode.
const OPTIONALLY_ENCODED: &str = "~+^:@,;=&$!*'()";

/// The sets of characters that clients encode: apt, clients that encode one character, URL libraries that follow
/// RFC 3986, and those that also encode the tilde.
const ENCODED_BY_CLIENTS: [&str; 5] = ["+~", "+", "^", "+^:@,;=&$!*'()", OPTIONALLY_ENCODED];

/// Returns `url` with the optional percent-encoding in its path removed. All spellings of a URL give the same result.
pub fn canonical_spelling(url: &str) -> String {
    let (path, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    let mut pieces = path.split('%');
    let mut canonical = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let hex = piece.get(..2).filter(|hex| hex.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let decoded = hex.and_then(|hex| u8::from_str_radix(hex, 16).ok()).map(char::from);
        match decoded.filter(|c| OPTIONALLY_ENCODED.contains(*c)) {
            Some(c) => canonical.push(c),
            None => canonical.extend(["%", &hex.unwrap_or_default().to_ascii_uppercase()]),
        }
        canonical.push_str(&piece[hex.map_or(0, str::len)..]);
    }
    canonical + query
}

/// Returns `url`, followed by the other spellings under which common clients request the same file.
pub fn common_spellings(url: &Url) -> Vec<Url> {
    let path = canonical_spelling(url.path());
    let query = &url.path_and_query()[url.path().len()..];
    let mut spellings = vec![url.clone()];
    for characters in std::iter::once("").chain(ENCODED_BY_CLIENTS) {
        let upper_case = percent_encode(&path, characters);
        for path in [with_lower_case_escapes(&upper_case), upper_case] {
            let spelling = url.with_path_and_query(&(path + query)).ok();
            spellings.extend(spelling.filter(|spelling| !spellings.contains(spelling)));
        }
    }
    spellings
}

fn percent_encode(path: &str, characters: &str) -> String {
    path.chars().fold(String::new(), |mut encoded, c| {
        // Writing to a `String` cannot fail.
        let _ = if characters.contains(c) { write!(encoded, "%{:02X}", u32::from(c)) } else { encoded.write_char(c) };
        encoded
    })
}

fn with_lower_case_escapes(path: &str) -> String {
    let mut path = path.to_owned();
    for at in path.match_indices('%').map(|(at, _)| at).collect::<Vec<_>>() {
        if let Some(hex) = path.get_mut(at + 1..at + 3) {
            hex.make_ascii_lowercase();
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_spelling_leads_to_all_others() {
        let urls = ["g++/a+1~2.deb", "g%2b%2b/a%2b1%7e2.deb", "g%2B%2B/a%2B1~2.deb", "g%2B%2B/a%2B1%7E2.deb"]
            .map(|path| Url::parse(&format!("http://example.org:81/{path}?a+%2b")).unwrap());
        for url in &urls {
            let spellings = common_spellings(url);
            assert!(spellings[0] == *url && urls.iter().all(|other| spellings.contains(other)), "{spellings:?}");
            assert_eq!(canonical_spelling(url.as_str()), urls[0].as_str());
        }
    }

    #[test]
    fn escapes_that_change_the_meaning_or_are_malformed_stay() {
        assert_eq!(canonical_spelling("/a%2fb%3F%25%2b%é%+1%"), "/a%2Fb%3F%25+%é%+1%");
        let plain = Url::parse("http://example.org/pool/a_1.0-1_all.deb").unwrap();
        assert_eq!(common_spellings(&plain), [plain]);
    }
}
