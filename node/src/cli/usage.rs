//! The usage error, and hints for common command-line mistakes: subcommands from other programs, and curly quotes.

use std::io::{self, Write};

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};
use imirror_common::privacy::redact_login;

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct UsageError(pub(super) String);

/// Subcommands that users know from other programs, each with a hint that names the imirror equivalent.
const UNKNOWN_SUBCOMMAND_HINTS: [(&[&str], &str); 12] = [
    (
        &["upgrade", "update", "self-update"],
        "to upgrade, run the install command again or install a newer package; both keep the configuration, identity and cache",
    ),
    (
        &["start", "enable"],
        "`sudo systemctl start imirror` starts the service, and `imirror run` starts a node in the foreground",
    ),
    (
        &["stop", "quit", "shutdown", "disable"],
        "`sudo systemctl stop imirror` stops the service, and Ctrl-C stops a node in the foreground; run `imirror \
         drain` first to copy its files to other nodes",
    ),
    (
        &["restart", "reload"],
        "`sudo systemctl restart imirror` restarts the service, and `sudo systemctl reload imirror` reopens its log",
    ),
    (
        &["log", "logs", "journal"],
        "`sudo journalctl -u imirror` shows the log, and `imirror why NAME` explains how a package was served",
    ),
    (&["peer", "peers", "node", "members", "cluster"], "`imirror nodes` shows the nodes of the site"),
    (
        &["ls", "search", "find"],
        "`imirror list NAME` lists the cached files, and `imirror why NAME` explains how a package was served",
    ),
    (
        &["clean", "clear", "flush", "delete"],
        "`imirror purge URL` removes a file from the cache, and `imirror purge --repo URL` removes everything under a URL",
    ),
    (&["remove"], "`imirror purge URL` removes a file from the cache, and `imirror uninstall` removes the service"),
    (
        &["setup", "set-up"],
        "`imirror site show` prints the command that sets up a client, and `imirror install` installs a node",
    ),
    (
        &["version", "about"],
        "`imirror status` shows the version of the running node, and the option -V shows the version of this binary",
    ),
    (&["info", "show", "stats"], "`imirror status` shows cache usage, hit rates and current problems"),
];

/// Typographic quotes, as pasted from word processors and web pages. Shells and TOML do not treat them as quotes.
const CURLY_QUOTES: [char; 7] = ['“', '”', '„', '‟', '‘', '’', '‚'];

/// Adds a hint to a clap error if the unknown subcommand is one of `UNKNOWN_SUBCOMMAND_HINTS`.
pub(super) fn add_subcommand_hint(mut error: clap::Error) -> clap::Error {
    let typed = match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(typed)) => typed.to_lowercase(),
        _ => return error,
    };
    if let Some((_, hint)) = UNKNOWN_SUBCOMMAND_HINTS.iter().find(|(words, _)| words.contains(&typed.as_str())) {
        // Remove clap's "did you mean" suggestion. It is based only on spelling, so it would contradict the hint.
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(*hint)]));
    }
    error
}

pub(super) fn print_curly_quote_hint() {
    let arguments = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    if let Some(hint) = curly_quote_hint(arguments) {
        let _ = writeln!(io::stderr(), "imirror: {hint}");
    }
}

/// Returns a hint to print after an error if one of the arguments contains curly quotes.
fn curly_quote_hint(mut arguments: impl Iterator<Item = String>) -> Option<String> {
    let argument = arguments.find(|argument| argument.contains(CURLY_QUOTES))?;
    let argument = redact_login(&argument);
    Some(format!("{argument} has curly quotes, which the shell does not treat as quotes. Use \" or ' instead."))
}

#[cfg(test)]
mod tests {
    use super::super::Arguments;
    use super::*;
    use clap::{CommandFactory, Parser};

    #[test]
    fn subcommands_of_other_programs_get_a_hint() {
        let subcommands: Vec<String> =
            Arguments::command().get_subcommands().map(|subcommand| subcommand.get_name().into()).collect();
        for (word, hint) in
            UNKNOWN_SUBCOMMAND_HINTS.iter().flat_map(|(words, hint)| words.iter().map(move |word| (word, hint)))
        {
            assert!(!subcommands.iter().any(|subcommand| subcommand == word), "{word} is a verb");
            let output = add_subcommand_hint(Arguments::try_parse_from(["imirror", word]).unwrap_err()).to_string();
            assert!(output.contains(&format!("tip: {hint}")) && !output.contains("similar"), "{output}");
            for mentioned in hint.split("`imirror ").skip(1).map(|rest| rest.split([' ', '`']).next().unwrap()) {
                assert!(
                    subcommands.iter().any(|subcommand| subcommand == mentioned),
                    "{word}: there is no {mentioned}"
                );
            }
        }
        let output = add_subcommand_hint(Arguments::try_parse_from(["imirror", "stauts"]).unwrap_err()).to_string();
        assert!(output.contains("a similar subcommand exists: 'status'"), "{output}");
    }

    #[test]
    fn curly_quotes_are_pointed_out() {
        let hint_for = |line: &str| curly_quote_hint(line.split(' ').map(ToOwned::to_owned));
        assert!(
            hint_for("purge “http://example.org/a”").unwrap().starts_with("“http://example.org/a” has curly quotes")
        );
        assert_eq!(hint_for("purge \"http://example.org/a\""), None);
    }
}
