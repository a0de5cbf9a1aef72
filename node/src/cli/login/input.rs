//! Converts the files of the vendors' tools to the lines of a login's URL file.

use std::collections::HashSet;

use imirror_proxy::logins::parse_url_file;
use percent_encoding::{CONTROLS, NON_ALPHANUMERIC, percent_encode};

use crate::cli::machine::dnf_settings::{Section, parse_sections};

/// The beginnings of the query parameters that configure libzypp. No server receives them.
const LIBZYPP_PARAMETERS: [&str; 4] = ["proxy", "credentials=", "auth=", "ssl_"];

/// A base URL with its secrets, and the number of the input line that names it.
struct Entry {
    line: usize,
    url: String,
}

/// Converts `.repo` files, apt's `auth.conf` or a list of URLs to the content of a URL file.
///
/// # Errors
/// Returns a message that never quotes the input.
pub fn convert_to_url_file(input: &[u8]) -> Result<String, String> {
    if input.contains(&0) {
        return Err("it is not UTF-8, so save the file in that encoding".into());
    }
    // A URL can express any byte, and keeps its meaning.
    let text: String =
        input.utf8_chunks().map(|it| format!("{}{}", it.valid(), percent_encode(it.invalid(), CONTROLS))).collect();
    let sections = parse_sections(&text);
    let is_auth_conf = numbered_lines(input).any(|(_, line)| words_of(line).next() == Some(b"machine"));
    let entries = if !sections.is_empty() {
        sections.iter().filter_map(entry_of_repository).collect()
    } else if is_auth_conf {
        read_auth_conf(input)
    } else {
        let lines = numbered_lines(text.as_bytes()).filter(|(_, url)| !url.is_empty() && !url.starts_with(b"#"));
        lines.map(|(line, url)| Entry { line, url: String::from_utf8_lossy(url).into() }).collect()
    };

    let mut file = String::new();
    for Entry { line, url } in without_repetitions(entries) {
        parse_url_file(&url).map_err(|error| error.replacen("line 1", &format!("line {line}"), 1))?;
        file += &format!("{url}\n");
    }
    if file.is_empty() {
        return Err("it names no enabled HTTPS repository with a login".into());
    }
    parse_url_file(&file)?;
    Ok(file)
}

/// Keeps the last of several equal entries, because a node uses the last line for a URL.
fn without_repetitions(entries: Vec<Entry>) -> impl Iterator<Item = Entry> {
    let mut seen = HashSet::new();
    let unique: Vec<_> = entries.into_iter().rev().filter(|entry| seen.insert(entry.url.clone())).collect();
    unique.into_iter().rev()
}

/// Some Windows editors begin a file with a byte order mark, and the input can be several files.
fn numbered_lines(input: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let lines = input.split(|byte| *byte == b'\n');
    (1..).zip(lines.map(|line| line.strip_prefix(b"\xef\xbb\xbf").unwrap_or(line).trim_ascii()))
}

/// apt separates words only by spaces and tabs.
fn words_of(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| b" \t".contains(byte)).filter(|word| !word.is_empty())
}

/// Returns an enabled repository's first URL that has a token, a password, or a client certificate.
fn entry_of_repository(section: &Section) -> Option<Entry> {
    if !section.is_enabled() {
        return None;
    }
    let has_certificate = section.options.get("sslclientcert").is_some_and(|path| !path.is_empty());
    let mut urls = section.list("baseurl").map(base_url_of_repository);
    let url = urls.find(|url| url.starts_with("https://") && (has_certificate || url.contains(['?', '@'])))?;
    Some(Entry { line: section.baseurl_line, url })
}

/// Cuts a `baseurl` before the directory with its first variable, and removes libzypp's own parameters.
fn base_url_of_repository(url: &str) -> String {
    let (location, query) = url.split_once('?').unwrap_or((url, ""));
    let (login, mut location) = location.split_at(location.rfind('@').unwrap_or(0));
    if let Some((fixed_part, _)) = location.split_once('$') {
        location = fixed_part.trim_end_matches(|character| character != '/');
    }
    let is_for_server = |parameter: &&str| !LIBZYPP_PARAMETERS.iter().any(|name| parameter.starts_with(name));
    let query = query.split('&').filter(is_for_server).collect::<Vec<_>>().join("&");
    if query.is_empty() { format!("{login}{location}") } else { format!("{login}{location}?{query}") }
}

/// Returns the `machine` entries of apt's `auth.conf` that apply to HTTPS. An entry can span several lines.
fn read_auth_conf(input: &[u8]) -> Vec<Entry> {
    // Each machine has its line, its location, and its user and password.
    type Machine<'a> = (usize, &'a [u8], [&'a [u8]; 2]);
    let mut machines: Vec<Machine<'_>> = Vec::new();
    let mut keyword: Option<&[u8]> = None;
    for (line, text) in numbered_lines(input) {
        for word in words_of(text) {
            match (keyword.take(), machines.last_mut()) {
                (Some(b"machine"), _) => machines.push((line, word, [b"", b""])),
                (Some(b"login"), Some((.., [user, _]))) => *user = word,
                (Some(b"password"), Some((.., [_, password]))) => *password = word,
                _ if word.starts_with(b"#") => break,
                _ => keyword = Some(word),
            }
        }
    }
    machines.retain(|(_, location, login)| !location.starts_with(b"http://") && *login != [b"", b""]);

    // Of two entries for one location, apt uses the first, and a node the last.
    let entries = machines.into_iter().rev().map(|(line, location, login)| {
        let [user, password] = login.map(|bytes| percent_encode(bytes, NON_ALPHANUMERIC));
        let location = percent_encode(location.strip_prefix(b"https://").unwrap_or(location), CONTROLS);
        Entry { line, url: format!("https://{user}:{password}@{location}") }
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(input: impl AsRef<[u8]>) -> Result<String, String> {
        convert_to_url_file(input.as_ref())
    }

    #[test]
    fn auth_conf_gives_each_https_machine_its_password() {
        let input = "machine example.org/apps/ubuntu/ login bearer password a/b@c  # password of a tool\n\
                     # machine example.org/old login a password b\n\
                     machine http://example.org/plain login a password b\n\
                     machine https://example.org:8443\n login key\n password #machine\n";
        let expected = "https://key:%23machine@example.org:8443\nhttps://bearer:a%2Fb%40c@example.org/apps/ubuntu/\n";
        assert_eq!(convert(input).unwrap(), expected);
        assert_eq!(convert(format!("\u{feff}{input}")).unwrap(), expected);
    }

    #[test]
    fn repo_files_give_only_enabled_repositories_with_a_login() {
        let input = "[token]\nenabled=1\nbaseurl=https://example.org/a/?exp=1~hmac=2&proxy=_none_\n\
                     [off]\nenabled=0\nbaseurl=https://example.org/off?token\n\
                     [public]\nbaseurl=https://example.org/public\n\
                     [saved]\nbaseurl=https://example.org/saved?credentials=file\n\
                     [os]\nbaseurl = https://example.org/dist/v$releasever/os\nsslclientcert = /a.pem\n\
                     [apps]\nbaseurl = https://example.org/dist/$releasever/apps\nsslclientcert = /a.pem\n\
                     [password]\nbaseurl=https://me:pa$$@example.org/b/$basearch\n";
        let expected =
            "https://example.org/a/?exp=1~hmac=2\nhttps://example.org/dist/\nhttps://me:pa$$@example.org/b/\n";
        assert_eq!(convert(input).unwrap(), expected);
    }

    #[test]
    fn error_names_the_line_of_the_input_without_its_text() {
        for input in [
            "\n\nsesame\n",
            "https://example.org/?a\n\nhttp://a:sesame@example.org/\n",
            "[a]\nname=a\nbaseurl=https://example.org/../?sesame\n",
            "\n\nmachine example.org:sesame login a password sesame\n",
        ] {
            let error = convert(input).unwrap_err();
            assert!(error.starts_with("line 3: ") && !error.contains("sesame"), "{input}: {error}");
        }
        for input in ["", "[a]\nbaseurl=https://example.org/\n", "machine example.org\n"] {
            assert!(convert(input).is_err(), "{input}");
        }
    }

    #[test]
    fn repo_files_are_read_as_dnf_reads_them() {
        let url = "https://example.org/a/?token";
        for input in [
            format!("[a]\nbaseurl=\"{url}\"\n"),
            format!("[a]\r\nbaseurl=\r\n\t{url}\r\n"),
            format!("[a]\nbaseurl='https://example.org/public\n {url}'\n;enabled=0\n"),
            format!("[a]\nbaseurl={url}\n[debug] # rarely needed\nenabled=0\nbaseurl=https://example.org/b/?token\n"),
            format!("[off]\nenabled=0\n\u{feff}[a]\nbaseurl={url}\n"),
        ] {
            assert_eq!(convert(&input).unwrap(), format!("{url}\n"), "{input}");
        }
    }

    #[test]
    fn password_keeps_its_bytes() {
        for (input, password) in [
            (&b"machine example.org login a password s\xe9%41"[..], "s%E9%2541"),
            (b"machine example.org login a password\n\xc2\xa0s\xc2\xa0\r\n", "%C2%A0s%C2%A0"),
            (b"# caf\xe9\n[a]\nbaseurl=https://a:s\xe9%41@example.org", "s%E9%41"),
            (b"https://a:s\xe9@example.org", "s%E9"),
        ] {
            assert_eq!(convert(input).unwrap(), format!("https://a:{password}@example.org\n"));
        }
    }

    #[test]
    fn only_different_urls_count_towards_the_limit() {
        let urls = |kinds| (0..40_000).map(|n| format!("https://example.org/{}/?a\n", n % kinds)).collect::<String>();
        assert_eq!(convert(urls(1024)).unwrap().lines().count(), 1024);
        assert!(convert(urls(40_000)).unwrap_err().contains("more than 1024"));
    }
}
