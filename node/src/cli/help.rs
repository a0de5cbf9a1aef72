//! Groups the subcommands in `imirror --help`. clap can only print them as a single list.

use std::fmt::Write as _;

use clap::builder::StyledStr;
use clap::{Arg, Command, Subcommand};

/// The headings of `imirror --help`, each with the subcommands listed under it, in display order.
const SUBCOMMAND_GROUPS: [(&str, &[&str]); 5] = [
    ("Everyday commands", &["status", "top", "list", "why", "doctor", "nodes", "clients"]),
    (
        "Set up nodes and clients",
        &["demo", "run", "install", "uninstall", "site", "join", "login", "config", "client-config", "client"],
    ),
    ("Manage the cache", &["lookup", "purge", "verify", "prefetch", "offline", "drain"]),
    ("Integrate with Squid and apt", &["squid-config", "squid-rewrite", "squid-store-id", "apt-proxy-detect"]),
    ("Generate documentation and completions", &["man", "completions"]),
];

/// The global options that only a few subcommands use, each with those subcommands.
const RARE_OPTIONS: [(&str, &[&str]); 4] = [
    ("cache_dir", &["run", "install", "doctor", "config"]),
    ("cache_size", &["run", "install", "doctor", "config"]),
    ("proxy", &["run", "install", "doctor", "config", "login add"]),
    ("listen", &["run", "install", "doctor", "config", "site", "client-config", "apt-proxy-detect"]),
];

/// Hides the global options from the help of the subcommands that ignore them.
pub(super) fn hide_unused_options(root: Command) -> Command {
    let globals = Vec::from_iter(root.get_arguments().cloned());
    root.mut_subcommands(|command| hide_options_below("", command, &globals))
}

/// `parent` names the commands between `imirror` and `command`, each followed by a space.
fn hide_options_below(parent: &str, command: Command, globals: &[Arg]) -> Command {
    let path = format!("{parent}{} ", command.get_name());
    let is_user = |user: &&str| path.starts_with(&format!("{user} ")) || format!("{user} ").starts_with(&path);
    let is_unused = |id: &str| RARE_OPTIONS.iter().any(|(it, users)| *it == id && !users.iter().any(is_user));
    let is_own = |id: &clap::Id| command.get_arguments().any(|own| own.get_id() == id);
    let unused = globals.iter().filter(|option| is_unused(option.get_id().as_str()) && !is_own(option.get_id()));
    // A subcommand's own option takes the place of the global one with the same ID.
    let hidden = Vec::from_iter(unused.map(|option| option.clone().hide(true)));
    command.args(hidden).mut_subcommands(|below| hide_options_below(&path, below, globals))
}

/// Returns the clap template for the top-level help, which lists the subcommands of `S`.
pub(super) fn help_template<S: Subcommand>() -> StyledStr {
    let root = S::augment_subcommands(Command::new("imirror"));
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in SUBCOMMAND_GROUPS {
        let _ = writeln!(text, "\n{header}{heading}:{header:#}");
        for name in names {
            let summary = root.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            let _ = writeln!(text, "  {literal}{name:width$}{literal:#}  {summary}");
        }
    }
    text += "\nRun `imirror help COMMAND` for details and examples.\n";
    let _ = write!(text, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    text.into()
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::cli::Arguments;

    #[test]
    fn every_subcommand_is_in_exactly_one_group() {
        let command = Arguments::command();
        let mut defined: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<&str> = SUBCOMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn help_lists_a_rare_option_only_where_it_applies() {
        let lists_proxy = |words: &str| {
            let line = format!("imirror {words} --help");
            let help = hide_unused_options(Arguments::command()).try_get_matches_from(line.split(' ')).unwrap_err();
            help.to_string().contains("--proxy <URL>")
        };
        assert!(["run", "config show", "login add"].into_iter().all(lists_proxy));
        assert!(!["status", "site show", "login list", "login remove"].into_iter().any(lists_proxy));
    }

    #[test]
    fn every_subcommand_has_long_help_and_examples_that_parse() {
        let root = Arguments::command();
        let mut pending: Vec<&Command> = root.get_subcommands().collect();
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands());
            let name = command.get_name();
            assert!(command.get_long_about().is_some(), "{name} has no long help");
            let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(examples.lines().count() > 1, "{name} has no example");
            for example in examples.lines().skip(1) {
                let words: Vec<&str> = example.split_whitespace().skip_while(|word| *word == "sudo").collect();
                assert!(words.contains(&name), "{example} is not an example of {name}");
                Arguments::try_parse_from(words).unwrap_or_else(|error| panic!("{example}: {error}"));
            }
        }
    }
}
