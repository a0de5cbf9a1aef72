//! Asks the user for confirmation.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};

/// Asks a question on the controlling terminal, because standard input may carry a script or a token. An empty reply
/// means `default`. Returns `None` if the process has no terminal.
pub(super) fn confirm(question: &str, default: bool) -> Option<bool> {
    let mut terminal = File::options().read(true).write(true).open("/dev/tty").ok()?;
    write!(terminal, "{question} {} ", if default { "[Y/n]" } else { "[y/N]" }).ok()?;
    let mut reply = String::new();
    let has_replied = BufReader::new(terminal.take(100)).read_line(&mut reply).is_ok_and(|length| length > 0);
    Some(match reply.trim().to_lowercase().as_str() {
        "" => has_replied && default,
        reply => matches!(reply, "y" | "yes"),
    })
}
