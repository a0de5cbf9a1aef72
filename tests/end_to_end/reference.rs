//! Keeps the pages in `docs/reference/` in line with the binary and its source. With `IMIRROR_UPDATE_REFERENCE=1`, the
//! tests rewrite the generated pages instead of comparing them.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use imirror_tests::node::{Node, imirror_binary};
use imirror_tests::source_tree::{backticked_words, code_lines, read_source, rust_sources, workspace_root};

const GENERATED_SECTION_MARKER: &str =
    "<!-- The rest of this page is generated. CONTRIBUTING.md explains how to update it. -->\n";
const UPDATE_PAGES_ENV_VAR: &str = "IMIRROR_UPDATE_REFERENCE";

/// The limits that the reference documents. Each entry has the table row in the documentation, and the source file and
/// constant that define the limit.
const DOCUMENTED_LIMITS: [(&str, &str, &str); 11] = [
    ("client connections | 8,192", "node/server/src/client.rs", "CONNECTIONS_MAX: usize = 8192;"),
    ("CONNECT tunnels | 8,192", "node/server/src/client.rs", "TUNNELS_MAX: usize = 8192;"),
    ("central proxy | 16,384", "node/server/src/front/mod.rs", "CONNECTIONS_MAX: usize = 16 * 1024;"),
    ("headers in a request | 64", "node/server/src/client.rs", "HEADERS_MAX: usize = 64;"),
    ("request's headers | 64 KiB", "node/server/src/client.rs", "HEAD_BYTES_MAX: usize = 64 * 1024;"),
    (
        "headers | 60 seconds",
        "node/server/src/connection_limit.rs",
        "REQUEST_HEADERS_TIMEOUT: Duration = Duration::from_secs(60)",
    ),
    ("length of a URL | 16 KiB", "protocol/common/src/url.rs", "LEN_MAX: usize = 16 * 1024;"),
    ("response | 600 seconds", "node/server/src/client.rs", "WRITE_TIMEOUT: Duration = Duration::from_secs(600)"),
    ("upstream connection | 32", "node/upstream/src/limits/limiter/lane.rs", "LANE_REQUESTS_MAX: usize = 32;"),
    (
        "is tracked | 4,096",
        "node/content/src/repository/generations/state.rs",
        "TRACKED_REPOSITORIES_MAX: usize = 4096;",
    ),
    ("`access.log` | 256 MiB", "node/telemetry/src/access_log.rs", "LOG_FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;"),
];

fn read_reference_page(name: &str) -> String {
    read_source(&format!("docs/reference/{name}"))
}

/// Asserts that the text after `GENERATED_SECTION_MARKER` in a reference page equals `generated`. With
/// `IMIRROR_UPDATE_REFERENCE=1`, overwrites that text instead.
fn check_generated_page(name: &str, generated: &str) {
    let page = read_reference_page(name);
    let (introduction, _) = page.split_once(GENERATED_SECTION_MARKER).expect("the page has the marker");
    let expected = format!("{introduction}{GENERATED_SECTION_MARKER}{generated}");
    if std::env::var_os(UPDATE_PAGES_ENV_VAR).is_some() {
        return std::fs::write(workspace_root().join("docs/reference").join(name), expected).unwrap();
    }
    let difference = page.lines().zip(expected.lines()).find(|(old, new)| old != new);
    assert!(
        page == expected,
        "{name} is out of date; run `{UPDATE_PAGES_ENV_VAR}=1 tests/run --end-to-end reference::`\n{difference:?}"
    );
}

/// Runs a command with an empty environment, because help texts show the values of variables.
fn output_of(command: &mut Command) -> String {
    let output = command.env_clear().env("PATH", "/usr/bin:/bin").output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

fn fetch_text(node: &Node, path: &str) -> String {
    String::from_utf8(node.request("GET", path, &node.address(), &[]).body).unwrap()
}

/// Returns the first cell of each table row in `text` that starts with `prefix`, up to its first space or backtick.
fn first_table_cells<'a>(text: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    let cells = text.lines().filter_map(|line| line.strip_prefix("| ")).filter(|cell| cell.starts_with(prefix));
    cells.filter_map(|cell| cell.trim_start_matches('`').split([' ', '`']).next()).collect()
}

/// Returns the subcommands that a help text lists. Their names are the only lower-case words that are indented by two
/// spaces and followed by a column of descriptions.
fn subcommands_in(help: &str) -> impl Iterator<Item = &str> {
    let names = help.lines().filter_map(|line| Some(line.strip_prefix("  ")?.split_once("  ")?.0));
    names.filter(|name| name.starts_with(|c: char| c.is_ascii_lowercase()) && !name.contains(' ') && *name != "help")
}

/// Removes the options that all commands share: `--log`, `--help` and the section `Configuration:`.
fn without_shared_options(help: &str) -> String {
    let mut is_in_shared_section = false;
    let mut is_in_shared_option = false;
    let mut kept = String::new();
    for line in help.lines() {
        let text = line.trim_start();
        if !line.is_empty() && text == line {
            (is_in_shared_section, is_in_shared_option) = (line == "Configuration:", false);
        } else if text.starts_with('-') && line.len() - text.len() <= 6 {
            is_in_shared_option = text.starts_with("--log ") || text.starts_with("-h, ");
        }
        if !is_in_shared_section && !is_in_shared_option {
            kept.extend([line, "\n"]);
        }
    }
    // Drop the heading of a section that has become empty.
    let has_options = kept.split_once("Options:\n").is_some_and(|(_, options)| options.starts_with(' '));
    if has_options { kept } else { kept.replacen("Options:\n", "", 1) }
}

/// Removes the description of `--json`, which the introduction gives once, and lines that only repeat `command`.
fn without_repetitions(help: &str, command: &str) -> String {
    let json_description = "          Print JSON. A failure is printed as an object with an `error` field\n";
    let usage = format!("\nUsage: {command} [OPTIONS]\n");
    let example = format!("\nExample:\n  {command}\n");
    help.replace(json_description, "").replace(&usage, "").replace(&example, "")
}

/// Appends a section for the command with this path, and for each of its subcommands.
fn append_command_section(path: &[&str], page: &mut String) {
    // Only the setup script, the hooks and the systemd units run the other subcommands of `imirror client`.
    let path: &[&str] = if matches!(path, ["client"]) { &["client", "exec"] } else { path };
    let help = output_of(Command::new(imirror_binary()).args(path).arg("--help"));
    let text = if path.is_empty() { help.clone() } else { without_shared_options(&help) };
    let title = [&["imirror"], path].concat().join(" ");
    let text = without_repetitions(&text, &title);
    page.push_str(&format!("\n## {title}\n\n```text\n{}\n```\n", text.trim_end()));
    for name in subcommands_in(&help) {
        append_command_section(&[path, &[name]].concat(), page);
    }
}

#[test]
fn commands_page_matches_the_help_texts() {
    let mut page = String::new();
    append_command_section(&[], &mut page);
    assert!(page.contains("## imirror status\n") && page.contains("## imirror client exec\n"));
    assert!(!page.contains("imirror client choose"));
    check_generated_page("commands.md", &page);
}

#[test]
fn configuration_page_matches_the_example_file() {
    let example = output_of(Command::new(imirror_binary()).args(["config", "example"]));
    let header = "| key | default or example | meaning |\n|---|---|---|\n";
    let mut page = format!("\n## Top-level keys\n\n{header}");
    let mut meaning = Vec::new();
    // The first paragraph of the file explains the file itself.
    for line in example.split_once("\n\n").unwrap().1.lines() {
        let setting = line.trim_start_matches('#');
        if let Some(comment) = line.strip_prefix("# ") {
            meaning.push(comment);
        } else if setting.starts_with('[') {
            let introduction = if meaning.is_empty() { String::new() } else { meaning.join(" ") + "\n\n" };
            page.push_str(&format!("\n## `{setting}`\n\n{introduction}{header}"));
            meaning.clear();
        } else if let Some((key, value)) = setting.split_once(" = ") {
            page.push_str(&format!("| `{key}` | `{value}` | {} |\n", meaning.join(" ")));
            meaning.clear();
        }
    }
    check_generated_page("configuration-keys.md", &page);
}

#[test]
fn metrics_page_matches_a_running_node() {
    let metrics = fetch_text(&Node::start(&[], ""), "/-/metrics");
    let mut page = String::from("\n| metric | type | labels | meaning |\n|---|---|---|---|\n");
    let families: BTreeSet<&str> = metrics.split("# HELP ").skip(1).collect();
    for family in families {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        let mut labels: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for pairs in lines.filter_map(|sample| Some(sample.split_once('{')?.1.rsplit_once('}')?.0)) {
            for (label, value) in pairs.split(',').filter_map(|pair| pair.split_once('=')) {
                labels.entry(label).or_default().insert(value.trim_matches('"'));
            }
        }
        // A label with a single value, such as the node's ID, differs between nodes.
        let describe = |(label, values): (&str, BTreeSet<&str>)| match values.len() {
            1 => format!("`{label}`"),
            _ => format!("`{label}` ({})", Vec::from_iter(values).join(", ")),
        };
        let labels: Vec<String> = labels.into_iter().map(describe).collect();
        page.push_str(&format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", ")));
    }
    check_generated_page("metrics.md", &page);
}

#[test]
fn documentation_lists_the_options_exit_codes_and_tools_of_the_setup_script() {
    let node = Node::start(&[], "");
    let script = node.dir().join("setup.sh");
    std::fs::write(&script, fetch_text(&node, "/-/setup.sh")).unwrap();
    let help = output_of(Command::new("sh").arg(script).arg("--root").arg(node.dir()).arg("--help"));
    let page = read_reference_page("setup-script.md");

    let options = help.lines().filter(|line| line.starts_with("  --"));
    let options: BTreeSet<&str> = options.filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(first_table_cells(&page, "`--"), options);

    let is_number = |word: &&str| word.parse::<u8>().is_ok();
    let codes: BTreeSet<&str> =
        help.split_once("Exit codes:").unwrap().1.split_whitespace().filter(is_number).collect();
    assert_eq!(first_table_cells(&page, "").into_iter().filter(is_number).collect::<BTreeSet<_>>(), codes);

    let tools = help.lines().find_map(|line| line.split_once(", one of ")).unwrap().1;
    assert_eq!(first_table_cells(&read_reference_page("tools.md"), "`"), tools.split(' ').collect());
}

#[test]
fn api_page_lists_exactly_the_paths_in_the_source() {
    // Returns `/-/NAME` or `/-/api/NAME` for the text that follows `/-/`.
    let endpoint = |rest: &str| {
        let (directory, rest) = rest.strip_prefix("api/").map_or(("/-/", rest), |rest| ("/-/api/", rest));
        let name = rest.split(|c: char| !c.is_ascii_lowercase() && !".-".contains(c)).next().unwrap();
        format!("{directory}{name}")
    };
    let mut in_source = BTreeSet::new();
    for (path, text) in ["node/web/src", "node/server/src", "node/proxy/src", "node/content/src/rules/access"]
        .into_iter()
        .flat_map(rust_sources)
    {
        in_source.extend(code_lines(&path, &text).flat_map(|(_, line)| line.split("/-/").skip(1)).map(endpoint));
    }
    let page = read_reference_page("http-api.md");
    let documented = backticked_words(&page).filter_map(|words| words.split_once("/-/"));
    assert_eq!(documented.map(|(_, rest)| endpoint(rest)).collect::<BTreeSet<_>>(), in_source);
}

#[test]
fn documented_limits_and_state_files_match_the_source() {
    let page = read_reference_page("ports-files-limits.md");
    for (row, file, constant) in DOCUMENTED_LIMITS {
        assert!(page.contains(&format!("{row} |")), "the page has no row with {row}");
        assert!(read_source(file).contains(constant), "{file} no longer has {constant}; update the page");
    }
    let sources = rust_sources("node");
    let table = page.split("\n\n").find(|table| table.starts_with("| file in the state directory")).unwrap();
    for name in backticked_words(table) {
        assert!(sources.values().any(|text| text.contains(&format!("\"{name}\""))), "the node has no file {name}");
    }
}
