//! Formats the results of subcommands as human-readable text. This module does no I/O.

use std::fmt::Write;
use std::path::PathBuf;
use std::time::Duration;

use imirror_base::config::{DisplayedSetting, LoadedConfig};
use imirror_base::os::clock::Timestamp;
use imirror_telemetry::status::{
    CacheVerificationProgress, DownloadProgress, DrainProgress, FileStateAndHistory, PurgeSummary, UrlLookupResult,
    WhyCommandResult,
};
pub(super) use imirror_telemetry::text::format_bytes;
use imirror_telemetry::text::replace_control_characters;
pub(super) use imirror_web::web_ui::table::text::truncate;
use unicode_width::UnicodeWidthStr;

fn format_download(download: &DownloadProgress) -> String {
    let done = match download.total {
        Some(total) => format!("{} of {}", format_bytes(download.bytes), format_bytes(total)),
        None => format_bytes(download.bytes),
    };
    let readers = if download.readers == 1 { "1 reader".into() } else { format!("{} readers", download.readers) };
    let (host, role) = download.source_host_and_role();
    format!("{done}, {}/s from {role} {host}, {readers}  {}", format_bytes(download.rate), download.url)
}

/// Formats the output of `imirror why`, with one section per matching file.
pub(super) fn format_why_output(
    explanation: &WhyCommandResult,
    is_verbose: bool,
    now: Timestamp,
    width: usize,
) -> String {
    if explanation.found.is_empty() {
        return format!(
            "No client has requested {}, and no known repository lists it. Check the spelling. Private files are not listed.\n",
            replace_control_characters(&explanation.name)
        );
    }
    let ago = |at: Timestamp| format!("{} ago", format_duration(now.since(at)));
    let file = |found: &FileStateAndHistory| {
        let lines = found
            .describe_as_labelled_lines(is_verbose, ago, format_bytes)
            .into_iter()
            .map(|(name, line)| wrap_lines(&format!("  {name:<13} {}", replace_control_characters(&line)), width, 18));
        format!("{}\n\n{}", replace_control_characters(&found.now.url), lines.collect::<String>())
    };
    let mut screen = explanation.found.iter().map(file).collect::<Vec<_>>().join("\n");
    if explanation.more > 0 {
        let _ = writeln!(screen, "\nand {} more. Run `imirror list` to see all cached files.", explanation.more);
    }
    screen
}

pub(super) fn format_url_lookup(found: &UrlLookupResult, now: Timestamp) -> String {
    let mut screen = format!("{}\n\n", found.url);
    let mut row = |name: &str, text: &str| {
        let _ = writeln!(screen, "  {name:<9} {text}");
    };
    if found.key != found.url {
        row("cache key", &found.key);
    }
    row("class", &found.class);
    match &found.stored {
        None => row("this node", "not cached"),
        Some(stored) => {
            let location = if stored.in_memory { "in memory and on disk" } else { "on disk" };
            row("this node", &format!("{} {location}, BLAKE3 {}", format_bytes(stored.bytes), stored.object));
            let ago = |at: Timestamp| format!("{} ago", format_duration(now.since(at)));
            row("age", &format!("cached {}, revalidated {}", ago(stored.stored_at), ago(stored.confirmed_at)));
            row("digest", stored.digest.as_deref().unwrap_or("not listed in any repository metadata"));
        }
    }
    match (&found.nodes[..], found.copies_elsewhere) {
        ([], 0) => {}
        ([], 1) => row("site", "cached on 1 other node"),
        ([], nodes) => row("site", &format!("cached on {nodes} other nodes")),
        (nodes, _) => row("site", &format!("cached on {}", nodes.join(", "))),
    }
    if let Some(in_progress) = &found.download {
        row("download", &format_download(in_progress));
    }
    if let Some(listed) = &found.said {
        let verified = match listed.verified {
            Some(true) => "; the cached file matches",
            Some(false) => "; the cached file does not match",
            None => "",
        };
        let text = if listed.generation == "superseded" {
            "the repository now lists other versions instead of this file".to_owned()
        } else if let Some(digest) = &listed.digest {
            format!("the {} metadata lists {digest}{verified}", listed.generation)
        } else {
            format!("the {} metadata lists this file", listed.generation)
        };
        row("repo", &text);
        if !listed.root.is_empty() {
            row("", &listed.root);
        }
    }
    if let Some(popularity) = found.popularity {
        row("requested", &format!("{popularity:.0} times in recent weeks, counting all versions"));
    }
    row("next time", &found.would);
    for source in &found.sources {
        row("source", source);
    }
    screen
}

pub(super) fn format_verify_progress(report: &CacheVerificationProgress) -> String {
    let found = if report.dropped == 0 { String::new() } else { format!(", {} damaged", report.dropped) };
    format!("{} of {} objects, {} read{found}", report.objects, report.objects_total, format_bytes(report.bytes))
}

pub(super) fn format_verify_result(report: &CacheVerificationProgress) -> String {
    let dropped = report.dropped;
    let found = if report.failed {
        "some files could not be read; see the node's log".to_owned()
    } else if dropped == 0 {
        "no damage found".to_owned()
    } else {
        format!("{dropped} were damaged or missing and have been removed; they will be downloaded again on request")
    };
    format!("{} objects, {} read: {found}\n", report.objects, format_bytes(report.bytes))
}

pub(super) fn format_purge_result(purged: &PurgeSummary, repo: bool) -> String {
    if purged.forgotten == 0 && purged.unanswered.is_empty() {
        let hint = if repo { "" } else { " To purge every URL with this prefix, add --repo." };
        return format!("No node has cached this URL.{hint}\n");
    }
    let nodes = match purged.nodes {
        1 => "1 node".to_owned(),
        nodes => format!("{nodes} nodes"),
    };
    let files = if purged.forgotten == 1 { "file" } else { "files" };
    let mut text = format!("Purged {} {files} from {nodes}\n", purged.forgotten);
    if !purged.unanswered.is_empty() {
        let _ = writeln!(
            text,
            "The purge is incomplete: no response from {}. Run this command again when all nodes are up. To remove a \
             node that is gone for good, run `imirror nodes remove NAME`.",
            replace_control_characters(&purged.unanswered.join(", "))
        );
    }
    text
}

pub(super) fn format_drain_progress(report: &DrainProgress) -> String {
    format!("{} of {} files, {} handed over", report.objects, report.objects_total, report.handed)
}

pub(super) fn format_drain_result(report: &DrainProgress) -> String {
    let left = if report.failed {
        "the drain failed because the node cannot read its cache index. See the node's log, and run this command again"
            .to_owned()
    } else if report.left == 0 && report.skipped > 0 {
        format!("{} replaced or long unused files were skipped. This node can be stopped now", report.skipped)
    } else if report.left == 0 {
        "all files are also cached on other nodes, so this node can be stopped now".to_owned()
    } else {
        format!("{} could not be copied to another node and will be downloaded again on request", report.left)
    };
    format!("{} handed over; {left}\n", report.handed)
}

/// Formats the effective configuration as TOML, with the origin of each value in a comment.
pub(super) fn format_configuration(settings: &[DisplayedSetting], loaded: &LoadedConfig) -> String {
    let mut screen = String::new();
    for file in &loaded.files {
        let _ = writeln!(screen, "# loaded from: {}", file.display());
    }
    let _ = writeln!(screen, "# control socket: {}", loaded.config.socket.display());
    let mut section = "";
    for setting in settings {
        let (key_section, key) = setting.key.rsplit_once('.').unwrap_or(("", &setting.key));
        if key_section != section {
            section = key_section;
            let _ = write!(screen, "\n[{section}]\n");
        }
        let line = match &setting.value {
            Some(value) => format!("{key} = {value}"),
            None => format!("# {key} ="),
        };
        let _ = writeln!(screen, "{line:<39} # {}", setting.origin);
    }
    screen
}

pub(super) fn format_config_check_result(files: &[PathBuf]) -> String {
    match files {
        [] => "The configuration is valid. No file was found, so the defaults apply.\n".into(),
        files => {
            let names: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
            format!("The configuration is valid: {}\n", names.join(", "))
        }
    }
}

/// Formats a duration using at most its two largest units, such as `3 d 4 h`.
pub(super) fn format_duration(time: Duration) -> String {
    match time.as_secs() {
        s if s < 60 => format!("{s} s"),
        s if s < 3600 => format!("{} min {} s", s / 60, s % 60),
        s if s < 86_400 => format!("{} h {} min", s / 3600, s / 60 % 60),
        s => format!("{} d {} h", s / 86_400, s / 3600 % 24),
    }
}

/// Formats a fraction as a percentage, such as `87 %`, or as `-` if there is no value.
pub(super) fn format_percent(fraction: Option<f64>) -> String {
    fraction.map_or_else(|| "-".into(), |fraction| format!("{:.0} %", fraction * 100.0))
}

/// Wraps each line at `width`, and indents the continuation lines. A command in backticks stays on one line.
pub(super) fn wrap_lines(text: &str, width: usize, indent: usize) -> String {
    let mut wrapped = String::new();
    for line in text.lines() {
        let mut column = 0;
        let mut is_in_command = false;
        let ends_word = |c: char| {
            is_in_command ^= c == '`';
            c == ' ' && !is_in_command
        };
        for word in line.split_inclusive(ends_word) {
            if column > indent && column + word.trim_end().width() > width {
                wrapped = format!("{}\n{:indent$}", wrapped.trim_end(), "");
                column = indent;
            }
            wrapped += word;
            column += word.width();
        }
        wrapped.push('\n');
    }
    wrapped
}
