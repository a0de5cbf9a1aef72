//! Lists the destinations that apt-cacher-ng's `PassThroughPattern` allows. The pattern is a regular expression for
//! `HOST:PORT`, but in practice it only enumerates hosts.

use std::iter::Peekable;
use std::str::Chars;

use imirror_base::config::units;

/// Limits the length of a pattern, and thereby the depth of its groups, and also the number of its alternatives.
const PATTERN_SIZE_MAX: usize = 2048;

/// Returns the values for `connect_hosts` that `pattern` allows, each with its port if the pattern names one. Returns
/// `None` if the pattern is more than a list of hosts and domains.
pub(super) fn destinations(pattern: &str) -> Option<Vec<(String, Option<u16>)>> {
    if pattern.len() > PATTERN_SIZE_MAX {
        return None;
    }
    let mut chars = pattern.chars().peekable();
    let mut destinations = Vec::new();
    for text in expand(&mut chars)?.iter().filter(|text| *text != "^$") {
        let text = text.trim_end_matches('$');
        let (host, port) = text.split_once(':').unwrap_or((text, ""));
        let port = if matches!(port, "" | "*") { None } else { Some(port.parse().ok()?) };
        let hosts = match host.trim_start_matches(['^', '*']) {
            "" => vec!["*".to_owned()],
            domain if domain.starts_with('.') => vec![format!("*{domain}")],
            name if host.strip_prefix('^') == Some(name) => vec![name.to_owned()],
            name => vec![name.to_owned(), format!("*.{name}")],
        };
        for host in hosts {
            destinations.push((units::parse_host_pattern(&host)?, port));
        }
    }
    chars.next().is_none().then_some(destinations)
}

/// Multiplies out the alternatives up to the end of the current group. `*` in the result stands for any text.
fn expand(chars: &mut Peekable<Chars<'_>>) -> Option<Vec<String>> {
    let mut finished = Vec::new();
    let mut current = vec![String::new()];
    while let Some(c) = chars.next_if(|c| *c != ')') {
        let mut endings = match c {
            '|' => {
                finished.extend(std::mem::replace(&mut current, vec![String::new()]));
                continue;
            }
            '(' => {
                let group = expand(chars)?;
                // Consume the closing parenthesis.
                chars.next()?;
                group
            }
            '.' if chars.next_if(|c| matches!(c, '*' | '+')).is_some() => vec!["*".into()],
            '\\' => vec![chars.next().filter(|c| ".-:".contains(*c))?.into()],
            '*' => return None,
            c => vec![c.into()],
        };
        endings.extend(chars.next_if_eq(&'?').map(|_| String::new()));
        if finished.len() + current.len() * endings.len() > PATTERN_SIZE_MAX {
            return None;
        }
        current = current.iter().flat_map(|start| endings.iter().map(move |end| format!("{start}{end}"))).collect();
    }
    Some([finished, current].concat())
}
