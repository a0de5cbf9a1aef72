//! Converts the files of the vendors' tools to the lines of a login's URL file.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::logins::parse_url_file;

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
pub fn convert_to_url_file(input: &str) -> Result<String, String> {
    // Some Windows editors begin a file with a byte order mark, and the input can be several files.
    let lines = (1..).zip(input.lines().map(|line| line.trim_start_matches('\u{feff}').trim()));
    let lines: Vec<(usize, &str)> = lines.filter(|(_, text)| !text.is_empty() && !text.starts_with('#')).collect();
    let entries = if lines.iter().any(|(_, text)| is_section_header(text)) {
        read_repo_files(&lines)
    } else if lines.iter().any(|(_, text)| text.split_whitespace().next() == Some("machine")) {
        read_auth_conf(&lines)
    } else {
        lines.iter().map(|&(line, text)| Entry { line, url: text.into() }).collect()
    };

    let mut urls: Vec<String> = Vec::new();
    for Entry { line, url } in entries {
        parse_url_file(&url).map_err(|error| error.replacen("line 1", &format!("line {line}"), 1))?;
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    if urls.is_empty() {
        return Err("it names no enabled HTTPS repository with a login".into());
    }
    Ok(urls.join("\n") + "\n")
}

fn is_section_header(text: &str) -> bool {
    text.starts_with('[') && text.ends_with(']')
}

/// Returns the enabled repositories that have a token, a password in their URL, or a client certificate.
fn read_repo_files(lines: &[(usize, &str)]) -> Vec<Entry> {
    let mut entries = Vec::new();
    for section in lines.split(|(_, text)| is_section_header(text)) {
        let setting = |name: &str| {
            section.iter().rev().find_map(|&(line, text)| {
                let (key, value) = text.split_once('=')?;
                (key.trim() == name).then_some((line, value.trim()))
            })
        };
        let is_off = |value: &str| ["0", "no", "false", "off"].contains(&value.to_lowercase().as_str());
        if setting("enabled").is_some_and(|(_, value)| is_off(value)) {
            continue;
        }
        let Some((line, urls)) = setting("baseurl") else { continue };
        let url = base_url_of_repository(urls.split([' ', ',']).next().unwrap_or_default());
        if url.starts_with("https://") && (url.contains(['?', '@']) || setting("sslclientcert").is_some()) {
            entries.push(Entry { line, url });
        }
    }
    entries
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
fn read_auth_conf(lines: &[(usize, &str)]) -> Vec<Entry> {
    // Each machine has its line, its location, and its user and password.
    let mut machines: Vec<(usize, &str, [&str; 2])> = Vec::new();
    for &(line, text) in lines {
        let mut words = text.split_whitespace();
        while let Some(word) = words.next().filter(|word| !word.starts_with('#')) {
            match (word, machines.last_mut()) {
                ("machine", _) => machines.push((line, words.next().unwrap_or_default(), ["", ""])),
                ("login", Some((.., [user, _]))) => *user = words.next().unwrap_or_default(),
                ("password", Some((.., [_, password]))) => *password = words.next().unwrap_or_default(),
                _ => {}
            }
        }
    }
    machines.retain(|(_, location, login)| !location.starts_with("http://") && *login != ["", ""]);

    // Of two entries for one location, apt uses the first, and a node the last.
    let entries = machines.into_iter().rev().map(|(line, location, login)| {
        let [user, password] = login.map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC));
        Entry { line, url: format!("https://{user}:{password}@{}", location.trim_start_matches("https://")) }
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_conf_gives_each_https_machine_its_password() {
        let input = "machine example.org/apps/ubuntu/ login bearer password a/b@c  # password of a tool\n\
                     # machine example.org/old login a password b\n\
                     machine http://example.org/plain login a password b\n\
                     machine https://example.org:8443\n login key\n password #machine\n";
        let expected = "https://key:%23machine@example.org:8443\nhttps://bearer:a%2Fb%40c@example.org/apps/ubuntu/\n";
        assert_eq!(convert_to_url_file(input).unwrap(), expected);
        assert_eq!(convert_to_url_file(&format!("\u{feff}{input}")).unwrap(), expected);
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
        assert_eq!(convert_to_url_file(input).unwrap(), expected);
    }

    #[test]
    fn error_names_the_line_of_the_input_without_its_text() {
        for input in [
            "\n\nsesame\n",
            "https://example.org/?a\n\nhttp://a:sesame@example.org/\n",
            "[a]\nname=a\nbaseurl=https://example.org/../?sesame\n",
            "\n\nmachine example.org:sesame login a password sesame\n",
        ] {
            let error = convert_to_url_file(input).unwrap_err();
            assert!(error.starts_with("line 3: ") && !error.contains("sesame"), "{input}: {error}");
        }
        for input in ["", "[a]\nbaseurl=https://example.org/\n", "machine example.org\n"] {
            assert!(convert_to_url_file(input).is_err(), "{input}");
        }
    }
}
