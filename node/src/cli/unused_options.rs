//! Finds the options on a command line that have no effect on its subcommand. They cause only a warning, because a
//! script may pass the same options to every subcommand.

use clap::ArgMatches;
use clap::parser::ValueSource;
use imirror_base::config::keys::is_covered_by;

use super::arguments::{Arguments, Command, ConfigCommand, SiteCommand, overrides};

/// The global options that a subcommand uses.
struct UsedOptions {
    /// The IDs of the options that set no configuration key.
    options: &'static [&'static str],
    /// The keys and sections, or `None` for all of them.
    keys: Option<&'static [&'static str]>,
}

impl UsedOptions {
    fn of(command: &Command) -> Self {
        const SELECT_NODE: &[&str] = &["config", "socket"];
        let (options, keys): (&[&str], Option<&[&str]>) = match command {
            Command::Run => (&["config", "socket", "log"], None),
            Command::Doctor { .. } | Command::Demo { node: true } => (SELECT_NODE, None),
            Command::Config { command: None | Some(ConfigCommand::Show), .. } => (SELECT_NODE, None),
            Command::Config { command: Some(ConfigCommand::Check { .. }), .. } => (&["config"], None),
            Command::Install(install) if install.installs_node() => (&[], None),
            Command::Install(install) if install.applies_role() => (&["config"], Some(&["role", "listen"])),
            Command::Site { command: SiteCommand::Show(_) } => {
                (SELECT_NODE, Some(&["state_dir", "site.token", "site.token_file", "role", "listen"]))
            }
            Command::Site { command: SiteCommand::CopySettings { .. } } => {
                (SELECT_NODE, Some(&["state_dir", "site.token", "site.token_file", "role", "site.own_settings"]))
            }
            Command::Site { .. } => (SELECT_NODE, Some(&["state_dir", "site.token", "site.token_file", "role"])),
            Command::Join { .. } => (SELECT_NODE, Some(&["state_dir", "role", "site.seeds", "site.own_settings"])),
            Command::Login { .. } => (&["config"], Some(&["state_dir", "upstream"])),
            Command::ClientConfig { options, .. } if options.uses_local_node() => {
                (SELECT_NODE, Some(&["state_dir", "listen"]))
            }
            Command::AptProxyDetect { .. } => (&["config"], Some(&["listen", "site.mdns"])),
            Command::SquidConfig(_) => (SELECT_NODE, Some(&["state_dir", "icp", "central_proxy"])),
            Command::Status(_)
            | Command::Nodes { .. }
            | Command::List(_)
            | Command::Clients { .. }
            | Command::Why { .. }
            | Command::Top
            | Command::Lookup { .. }
            | Command::Purge { .. }
            | Command::Verify(_)
            | Command::Drain { .. }
            | Command::Offline(_)
            | Command::Prefetch { .. } => (SELECT_NODE, Some(&["state_dir"])),
            Command::Demo { node: false }
            | Command::Config { command: Some(ConfigCommand::Example), .. }
            | Command::Install(_)
            | Command::Uninstall { .. }
            | Command::ClientConfig { .. }
            | Command::Client { .. }
            | Command::SquidRewrite(_)
            | Command::SquidStoreId(_)
            | Command::Completions { .. }
            | Command::Man { .. } => (&[], Some(&[])),
        };
        Self { options, keys }
    }
}

/// Returns the IDs of the subcommand's own options that another option or a further subcommand makes pointless.
fn unused_own_options(command: &Command) -> &'static [&'static str] {
    match command {
        Command::Config { command: Some(ConfigCommand::Example), .. } => &["json"],
        Command::Clients { command: Some(_), .. } => &["system", "outdated", "silent", "fixed_list", "sort", "reverse"],
        Command::Install(install) => install.unused_options(),
        _ => &[],
    }
}

/// Returns the options without effect, as the user has written them but without their values.
pub(super) fn find(matches: &ArgMatches, arguments: &Arguments) -> Vec<String> {
    let used = UsedOptions::of(&arguments.command);
    let global = ["log", "config", "socket"].into_iter().filter(|id| !used.options.contains(id));
    let mut own = unused_own_options(&arguments.command).to_vec();
    if let Command::SquidConfig(squid) = &arguments.command {
        own.extend(squid.unused_options());
    }
    let levels = || std::iter::successors(Some(matches), |level| level.subcommand().map(|(_, inner)| inner));
    let is_given = |id: &&str| {
        levels()
            .any(|level| level.try_contains_id(id).is_ok() && level.value_source(id) == Some(ValueSource::CommandLine))
    };
    let option_name = |id: &str| format!("--{}", if id == "by" { "match" } else { id }.replace('_', "-"));
    let mut unused: Vec<String> = global.chain(own).filter(is_given).map(option_name).collect();
    let used_keys = used.keys.map(|keys| Vec::from_iter(keys.iter().map(ToString::to_string)));
    for (flag, key, _) in overrides(&arguments.settings).map(|it| it.settings).unwrap_or_default() {
        if used_keys.as_ref().is_some_and(|used| !is_covered_by(&key, used)) {
            unused.push(if flag == "--set" { format!("--set {key}") } else { flag });
        }
    }
    unused
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, FromArgMatches};

    use super::*;

    fn unused_in(line: &str) -> Vec<String> {
        let matches = Arguments::command().try_get_matches_from(line.split_whitespace()).unwrap();
        find(&matches, &Arguments::from_arg_matches(&matches).unwrap())
    }

    /// Every other combination gets a warning. A new command or global option changes the snapshot, so that somebody
    /// has to confirm its effect.
    #[test]
    fn each_command_warns_of_the_global_options_that_it_does_not_use() {
        let root = Arguments::command();
        let options: Vec<&str> = root.get_arguments().filter_map(clap::Arg::get_long).collect();
        let mut pending = Vec::from_iter(root.get_subcommands());
        let mut table = Vec::new();
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands());
            let examples = command.get_after_help().unwrap().to_string();
            let example = examples.lines().nth(1).unwrap().split_once("imirror ").unwrap().1;
            let warnings = unused_in(&format!("imirror {example}"));
            assert_eq!(warnings, [""; 0], "{example}");
            let is_used = |option: &&str| unused_in(&format!("imirror --{option} name=a {example}")).is_empty();
            let used: Vec<&str> = options.iter().copied().filter(is_used).collect();
            let name = Vec::from_iter(example.split(' ').take_while(|word| *word != command.get_name())).join(" ");
            table.push(format!("{name} {}: {}", command.get_name(), used.join(" ")).trim().to_owned());
        }
        table.sort();
        insta::assert_snapshot!(table.join("\n"));
    }

    #[test]
    fn option_that_another_one_makes_pointless_is_named_without_its_value() {
        for (line, expected) in [
            ("join - --set upstream.proxy=ann:sesame@example.org --set state_dir=/a", "--set upstream.proxy"),
            ("install --convert-apt-cacher-ng --yes --proxy example.org", "--yes --proxy"),
            ("config example --json", "--json"),
            ("clients --fixed-list remove pc17", "--fixed-list"),
            ("client-config apt --node example.org --socket /a", "--socket"),
            ("squid-config --kind front --match hosts --icp-port 1 --front-port 2", "--match --icp-port"),
            ("squid-config --watch a --json --front-port 2", "--front-port --json"),
        ] {
            assert_eq!(unused_in(&format!("imirror {line}")).join(" "), expected, "{line}");
        }
    }
}
