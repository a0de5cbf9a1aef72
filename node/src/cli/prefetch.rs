//! Implements `imirror prefetch`, which shows the prefetcher's progress, runs the prefetcher once, or imports packages
//! from a directory.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Subcommand;
use imirror_prefetch::PackageDirectory;
use imirror_telemetry::status::{ImportProgress, PrefetchPackageStatus, PrefetcherStatus, Status};
use imirror_telemetry::text::replace_control_characters;
use imirror_web::endpoint::Endpoint;

use super::control::{self, request_node_api};
use super::output::{OutputFormat, print_text_or_json};
use super::progress::ProgressDisplay;
use super::screen::{format_bytes, format_duration};
use super::{offline, prepare};

#[derive(Debug, Subcommand)]
pub(super) enum PrefetchCommand {
    /// Download packages now, for example to prepare for an outage.
    ///
    /// With names, every server gets these packages with their dependencies and metadata, protects them from eviction,
    /// and follows their new versions. Exits with 4 unless every server can then serve them offline.
    ///
    /// Without names, runs this node's prefetcher once, even if it is disabled or the time is outside `[prefetch]
    /// window`.
    #[command(after_help = "Examples:\n  sudo imirror prefetch run vlc gimp --for 14d\n  imirror prefetch run")]
    Run {
        /// A package name, or a pattern with `*`.
        #[arg(value_name = "PACKAGE", value_parser = prepare::parse_package_name)]
        packages: Vec<String>,
        /// Keep the packages for this long. `0s` ends their protection.
        #[arg(long = "for", value_name = "TIME", default_value = "7d", value_parser = offline::parse_period, requires = "packages")]
        period: Duration,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// List the packages selected for prefetching.
    ///
    /// Packages are listed in order of priority, with their state, the reason they were selected and any download
    /// error.
    #[command(after_help = "Example:\n  imirror prefetch list")]
    List(OutputFormat),
    /// Show the prefetcher's progress.
    ///
    /// Shows how many of the selected packages are cached, the current download, any configured packages that were not
    /// found, and how much of the prefetched data clients have later requested.
    #[command(after_help = "Example:\n  imirror prefetch status")]
    Status(OutputFormat),
    /// Import packages from a directory.
    ///
    /// Use this to fill the cache from installation media, a client's package cache or the cache of another proxy. The
    /// deb, RPM and pacman packages under the directory are copied, and each is served once a repository's metadata
    /// lists its digest. Only replaced and long unused files are evicted to make space.
    #[command(after_help = "Example:\n  imirror prefetch import /var/cache/apt/archives")]
    Import {
        /// The directory that contains the packages.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
        #[command(flatten)]
        output: OutputFormat,
    },
}

/// The maximum number of missing packages, or of rejected files, that `imirror prefetch` lists in its output.
const LISTED_PROBLEM_FILES_MAX: usize = 10;

/// The hint that is shown while the prefetcher is disabled and therefore runs only on request.
const PREFETCHER_DISABLED_HINT: &str = "The prefetcher is disabled and runs only on request. To run it \
    automatically, add these lines to the configuration and restart the node:\n\x20 [prefetch]\n\x20 enabled = true\n";

/// The exit code of `imirror prefetch` if some packages could not be downloaded or imported.
const EXIT_CODE_PACKAGES_FAILED: u8 = 4;

pub(super) fn dispatch(subcommand: PrefetchCommand, socket: &Path) -> anyhow::Result<ExitCode> {
    match subcommand {
        PrefetchCommand::Run { packages, period, output } if !packages.is_empty() => {
            return prepare::run(socket, &packages, period, output);
        }
        PrefetchCommand::Run { output, .. } => {
            let prefetcher = run_prefetch(socket, output)?;
            print_text_or_json(&prefetcher, output, format_status)?;
            return Ok(ExitCode::from(if prefetcher.failed == 0 && prefetcher.missing.is_empty() {
                0
            } else {
                EXIT_CODE_PACKAGES_FAILED
            }));
        }
        PrefetchCommand::List(output) => {
            let prefetches: Vec<PrefetchPackageStatus> = request_node_api(socket, "GET", Endpoint::Prefetch.path())?;
            print_text_or_json(&prefetches, output, |prefetches| format_prefetch_list(prefetches))?;
        }
        PrefetchCommand::Status(output) => {
            let status: Status = request_node_api(socket, "GET", Endpoint::Status.path())?;
            print_text_or_json(&status.helper, output, |own| {
                let readiness = status.readiness().as_ref().map(prepare::format_readiness).unwrap_or_default();
                readiness + &format_status(own) + &format_site_usage(&status)
            })?;
        }
        PrefetchCommand::Import { folder: dir, output } => {
            let report = run_import(socket, &dir, output)?;
            print_text_or_json(&report, output, format_import_result)?;
            return Ok(ExitCode::from(match report {
                ImportProgress { error: Some(_), .. } => 1,
                ImportProgress { refused_total: 1.., .. } => EXIT_CODE_PACKAGES_FAILED,
                ImportProgress { imported: 0, known: 0, .. } => 1,
                ImportProgress { no_space: 1.., .. } => EXIT_CODE_PACKAGES_FAILED,
                _ => 0,
            }));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Makes the prefetcher check for new package versions and download them now, and waits until it has finished. The node
/// continues prefetching even if this process exits.
fn run_prefetch(socket: &Path, output: OutputFormat) -> anyhow::Result<PrefetcherStatus> {
    let target_round: u64 = request_node_api(socket, "POST", Endpoint::Prefetch.path())?;
    let mut progress = ProgressDisplay::new();
    loop {
        let status: Status = request_node_api(socket, "GET", Endpoint::Status.path())?;
        let prefetcher = status.helper;
        if prefetcher.rounds >= target_round {
            progress.erase_line();
            return Ok(prefetcher);
        }
        if !output.json {
            let done = prefetcher.bytes_present + prefetcher.current.as_ref().map_or(0, |current| current.bytes);
            progress.show(done, prefetcher.bytes_wanted, &format_progress_line(&prefetcher));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Sends the packages under a directory to the node, and returns the result of their import.
fn run_import(socket: &Path, dir: &Path, output: OutputFormat) -> anyhow::Result<ImportProgress> {
    let dir = dir.canonicalize().with_context(|| format!("cannot find {}", dir.display()))?;
    let packages = PackageDirectory::scan(&dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut progress = ProgressDisplay::new();
    let total = packages.package_count();
    let show_progress = |count: u64, bytes| {
        if !output.json {
            progress.show(count, total, &format!("{count} of {total} packages, {}", format_bytes(bytes)));
        }
    };
    let report = control::upload(socket, Endpoint::Import.path(), |body| packages.write_stream(body, show_progress));
    progress.erase_line();
    serde_json::from_value(report?).context("the node sent an invalid response")
}

/// Formats the progress line: a bar, the amount downloaded, the rate and the remaining time.
fn format_progress_line(prefetcher: &PrefetcherStatus) -> String {
    let Some(current) = &prefetcher.current else {
        return format!("{} ({} of {} packages cached)", prefetcher.doing, prefetcher.present, prefetcher.wanted);
    };
    let done = prefetcher.bytes_present + current.bytes;
    let left = prefetcher
        .seconds_left
        .map_or_else(String::new, |seconds| format!(", {} left", format_duration(Duration::from_secs(seconds))));
    let name = current.url.rsplit('/').next().unwrap_or_default();
    format!(
        "{} {} of {}, {}/s{left}  {name}",
        progress_bar(done, prefetcher.bytes_wanted),
        format_bytes(done),
        format_bytes(prefetcher.bytes_wanted),
        format_bytes(current.rate)
    )
}

/// Draws a progress bar such as `[#####-----]`.
fn progress_bar(done: u64, total: u64) -> String {
    const BAR_WIDTH: u64 = 20;
    let filled = (done.saturating_mul(BAR_WIDTH) / total.max(1)).min(BAR_WIDTH) as usize;
    format!("[{}{}]", "#".repeat(filled), "-".repeat(BAR_WIDTH as usize - filled))
}

fn format_status(prefetcher: &PrefetcherStatus) -> String {
    let mut screen = format!(
        "{}: {} of {} packages cached, {} of {}",
        prefetcher.doing,
        prefetcher.present,
        prefetcher.wanted,
        format_bytes(prefetcher.bytes_present),
        format_bytes(prefetcher.bytes_wanted)
    );
    if prefetcher.failed > 0 {
        // The results of `write!` are ignored in this function, because writing to a `String` cannot fail.
        let _ = write!(screen, "; {} failed (see `imirror prefetch list`)", prefetcher.failed);
    }
    screen.push('\n');
    if !prefetcher.enabled {
        screen.push_str(PREFETCHER_DISABLED_HINT);
    }
    if let Some(current) = &prefetcher.current {
        let total = current.total.map_or_else(String::new, |total| format!(" of {}", format_bytes(total)));
        let _ = writeln!(
            screen,
            "Downloading: {}{total}, {}/s  {}",
            format_bytes(current.bytes),
            format_bytes(current.rate),
            current.url
        );
    }
    if prefetcher.is_cut {
        screen.push_str(
            "The selected packages exceed a quarter of the cache size, so the packages with the lowest priority are \
             skipped.\n",
        );
    }
    if !prefetcher.missing.is_empty() {
        screen.push_str("Not found in any repository that clients use:\n");
    }
    for missing in prefetcher.missing.iter().take(LISTED_PROBLEM_FILES_MAX) {
        let _ = writeln!(screen, "  {missing}");
    }
    if prefetcher.missing.len() > LISTED_PROBLEM_FILES_MAX {
        let _ = writeln!(screen, "  and {} more", prefetcher.missing.len() - LISTED_PROBLEM_FILES_MAX);
    }
    if let Some(usage) = prefetcher.prefetched_bytes.describe(format_bytes) {
        let _ = writeln!(screen, "Prefetched by this node: {usage}");
    }
    screen
}

/// Formats the usage of what all nodes that are up have prefetched. Returns nothing for a node without peers.
fn format_site_usage(status: &Status) -> String {
    if !status.has_peers() {
        return String::new();
    }
    let usage = status.site_prefetched_bytes().describe(format_bytes);
    usage.map_or_else(String::new, |usage| format!("Prefetched by the site:  {usage}\n"))
}

fn format_prefetch_list(prefetches: &[PrefetchPackageStatus]) -> String {
    if prefetches.is_empty() {
        return "No packages are selected for prefetching.\n".into();
    }
    let width = |field: fn(&PrefetchPackageStatus) -> &str| {
        prefetches.iter().map(|it| field(it).chars().count()).max().unwrap_or(0)
    };
    let name_width = width(|it| &it.name);
    let version_width = width(|it| &it.version);
    let line = |it: &PrefetchPackageStatus| {
        let error = it.error.as_ref().map_or_else(String::new, |error| format!("  {error}"));
        let size = format_bytes(it.bytes);
        let reason = match (&it.needed_by, it.requests) {
            (Some(dependent), _) => format!("  needed by {dependent}"),
            (None, Some(requests)) => format!("  {requests:.0} recent requests"),
            (None, None) => String::new(),
        };
        let line = format!(
            "{:<8}  {:<7}  {:<name_width$}  {:<version_width$}  {size:>10}{reason}{error}",
            it.state, it.why, it.name, it.version
        );
        replace_control_characters(&line) + "\n"
    };
    prefetches.iter().map(line).collect()
}

fn format_import_result(report: &ImportProgress) -> String {
    let mut lines = vec![format!(
        "{} files: {} imported ({}), {} already cached, {} skipped (not deb, RPM or pacman packages), {} rejected",
        report.files_total,
        report.imported,
        format_bytes(report.bytes),
        report.known,
        report.unknown,
        report.refused_total
    )];
    lines.extend(report.refused.iter().take(LISTED_PROBLEM_FILES_MAX).map(|refused| format!("  {refused}")));
    if report.no_space > 0 {
        lines.push(format!(
            "The cache is full, so {} did not fit. Increase `cache_size` or free disk space, and import again.",
            report.no_space
        ));
    }
    match &report.error {
        Some(error) => lines.push(format!("The import failed: {error}")),
        None if report.imported + report.known == 0 => lines.push("Nothing was imported.".into()),
        None => {}
    }
    lines.iter().map(|line| replace_control_characters(line) + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_telemetry::status::{DownloadProgress, PrefetchedBytes};

    fn example_prefetcher_status() -> PrefetcherStatus {
        let url = "http://example.org/d/pool/vlc_3_amd64.deb".into();
        let total = Some(20 << 20);
        let source = "example.org".into();
        PrefetcherStatus {
            enabled: true,
            doing: "fetching".into(),
            wanted: 12,
            present: 7,
            bytes_wanted: 100 << 20,
            bytes_present: 40 << 20,
            failed: 1,
            current: Some(DownloadProgress { url, bytes: 10 << 20, total, readers: 0, source, rate: 2 << 20 }),
            seconds_left: Some(25),
            missing: vec!["vcl".into(), "libx (needed by vlc, bookworm amd64)".into()],
            ..PrefetcherStatus::default()
        }
    }

    #[test]
    fn output_of_each_prefetch_subcommand_is_formatted() {
        assert_eq!(
            format_progress_line(&example_prefetcher_status()),
            "[##########----------] 50.0 MiB of 100.0 MiB, 2.0 MiB/s, 25 s left  vlc_3_amd64.deb"
        );
        let checking = PrefetcherStatus { doing: "looking for new metadata".into(), ..PrefetcherStatus::default() };
        assert_eq!(format_progress_line(&checking), "looking for new metadata (0 of 0 packages cached)");
        assert_eq!(
            format_status(&example_prefetcher_status()),
            "fetching: 7 of 12 packages cached, 40.0 MiB of 100.0 MiB; 1 failed (see `imirror prefetch list`)\n\
             Downloading: 10.0 MiB of 20.0 MiB, 2.0 MiB/s  http://example.org/d/pool/vlc_3_amd64.deb\n\
             Not found in any repository that clients use:\n  vcl\n  libx (needed by vlc, bookworm amd64)\n"
        );
        let off = format_status(&PrefetcherStatus { doing: "off".into(), ..PrefetcherStatus::default() });
        assert!(
            off.starts_with("off: 0 of 0 packages cached") && off.ends_with("  [prefetch]\n  enabled = true\n"),
            "{off}"
        );
        let prefetch = |name: &str, state: &str, error: Option<&str>| PrefetchPackageStatus {
            name: name.into(),
            version: "3".into(),
            bytes: 2048,
            url: String::new(),
            why: "listed".into(),
            requests: None,
            needed_by: None,
            state: state.into(),
            error: error.map(ToOwned::to_owned),
        };
        let both = [prefetch("vlc:amd64", "present", None), prefetch("mc:all", "failed", Some("it is gone"))];
        assert_eq!(
            format_prefetch_list(&both),
            "present   listed   vlc:amd64  3     2.0 KiB\nfailed    listed   mc:all     3     2.0 KiB  it is gone\n"
        );
        let popular = PrefetchPackageStatus { requests: Some(2.9), ..both[0].clone() };
        let needed = PrefetchPackageStatus { needed_by: Some("vlc\x1b".into()), ..both[0].clone() };
        let list = format_prefetch_list(&[popular, needed]);
        assert!(list.contains("KiB  3 recent requests\n") && list.ends_with("KiB  needed by vlc\u{fffd}\n"), "{list}");
        let prefetched_bytes = PrefetchedBytes { requested: 3072, waiting: 0, never_used: 1024 };
        assert!(format_status(&PrefetcherStatus { prefetched_bytes, ..PrefetcherStatus::default() }).ends_with(
            "this node: 4.0 KiB, of which 3.0 KiB (75 %) later requested, 0 B not requested yet, 1.0 KiB never used\n"
        ));
        assert_eq!(format_prefetch_list(&[]), "No packages are selected for prefetching.\n");
        let report = ImportProgress {
            files_total: 9,
            imported: 2,
            bytes: 4096,
            known: 3,
            unknown: 3,
            refused_total: 1,
            ..ImportProgress::default()
        };
        let expected = "9 files: 2 imported (4.0 KiB), 3 already cached, 3 skipped (not deb, RPM or pacman packages), 1 rejected\n  /a: torn\n";
        assert_eq!(format_import_result(&ImportProgress { refused: vec!["/a: torn".into()], ..report }), expected);
    }
}
