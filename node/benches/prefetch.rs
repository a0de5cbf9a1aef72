//! Measures the prefetch plan with Debian's real package indexes: how well the plan predicts a desktop's upgrade, and
//! how much CPU time and memory the planning takes.
//!
//!     cargo bench -p imirror --bench prefetch
//!
//! The benchmark needs a Debian machine on which `apt-get update` has fetched the main and security suites. The desktop
//! is installed from the main suite, and is then upgraded from the security suite. apt computes both steps in a
//! temporary directory. Nothing is downloaded or installed.

mod measure;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use imirror::content::Url;
use imirror::family::{Family, package_name_from_path};
use imirror::os::clock::Timestamp;
use imirror::prefetch::plan::{PlanOptions, PrefetchPlan, RequestCounts, plan_prefetch};
use imirror::repository::RepositoryView;
use imirror::repository::catalogue::PackageCatalogue;
use measure::{cpu_seconds, peak_memory_kib, reset_peak_memory};

const DESKTOP: &str = "?essential ?priority(important) ?priority(standard) task-gnome-desktop linux-image-amd64";

/// The packages that a machine from a minimal disk image has without requesting them.
const DISK_IMAGE: &str = "?essential ?priority(important)";

/// The sizes of package files in bytes, by name and architecture.
type PackageSizes = BTreeMap<String, u64>;

fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let [main, security] =
        [("main", "Debian"), ("security", "Debian-Security")].map(|(name, label)| copy_index(dir, name, label));
    let main = main?;
    let security = security?;
    fs::write(dir.join("status"), "")?;
    let desktop = apt_downloads(dir, &["main"], &format!("install {DESKTOP}"))?;
    let image = apt_downloads(dir, &["main"], &format!("install {DISK_IMAGE}"))?;
    fs::write(dir.join("status"), dpkg_status(&main, &desktop))?;
    let upgrade = apt_downloads(dir, &["main", "security"], "dist-upgrade")?;
    let megabytes = |sizes: &PackageSizes| sizes.values().sum::<u64>() as f64 / 1e6;
    println!("desktop: {} packages; upgrade: {} files, {:.0} MB", desktop.len(), upgrade.len(), megabytes(&upgrade));

    let views = |copy: usize| -> Result<[RepositoryView; 2]> {
        let parse = |name: &str, text: &str| -> Result<_> {
            let path = dir.join(format!("{name}-{copy}.list"));
            PackageCatalogue::write(Family::Deb, text.as_bytes(), &path)?;
            Ok(vec![Arc::new(PackageCatalogue::open(&path)?)])
        };
        Ok([
            repository_view(&format!("release{copy}"), parse("main", &main)?, Vec::new())?,
            repository_view(&format!("release{copy}-security"), parse("security", &security)?, parse("empty", "")?)?,
        ])
    };
    let one_release = views(0)?;
    let named = ["task-gnome-desktop:all", "linux-image-amd64:amd64"];
    for (title, requests) in [
        ("every package of the desktop", requested_twice(desktop.keys())),
        ("all but a minimal disk image", requested_twice(desktop.keys().filter(|name| !image.contains_key(*name)))),
        ("only the desktop task and the kernel", requested_twice(named)),
    ] {
        let planned: PackageSizes =
            plan(&one_release, &requests).files.into_iter().map(|it| (it.name, it.size)).collect();
        let percent_of = |all: &PackageSizes, is_counted: &dyn Fn(&String) -> bool| {
            all.iter().filter(|(name, _)| is_counted(name)).map(|(_, size)| *size).sum::<u64>() as f64
                / 1e4
                / megabytes(all)
        };
        println!(
            "requested: {title} ({}); planned: {} files; {:.1} % of the upgrade covered, {:.1} % of the plan not needed",
            requests.len(),
            planned.len(),
            percent_of(&upgrade, &|name| planned.contains_key(name)),
            percent_of(&planned, &|name| !upgrade.contains_key(name))
        );
    }

    let ten_releases: Vec<_> = (0..10).map(views).collect::<Result<Vec<_>>>()?.into_iter().flatten().collect();
    let all_names: BTreeSet<String> = main.split("\n\n").filter_map(counted_name).collect();
    for (views, popular) in [(&one_release[..], 2000), (&one_release[..], 20_000), (&ten_releases[..], 2000)] {
        let others = all_names.iter().step_by(3).filter(|name| !desktop.contains_key(*name));
        let requests = requested_twice(desktop.keys().chain(others).take(popular));
        let idle = reset_peak_memory()?;
        let start = cpu_seconds();
        let planned = plan(views, &requests);
        let seconds = cpu_seconds() - start;
        let peak = peak_memory_kib()?.saturating_sub(idle);
        println!(
            "{} repositories, {} popular packages: {seconds:.2} s of CPU time, peak memory {:.0} MiB above idle{}",
            views.len(),
            requests.len(),
            peak as f64 / 1024.0,
            if planned.is_truncated { ", truncated" } else { "" }
        );
    }
    Ok(())
}

fn plan(views: &[RepositoryView], requests: &RequestCounts) -> PrefetchPlan {
    let options =
        PlanOptions { requests, popular_max: usize::MAX, listed: &[], is_for_outage: false, bytes_max: u64::MAX };
    plan_prefetch(views, options, Timestamp(0))
}

fn requested_twice(names: impl IntoIterator<Item = impl ToString>) -> RequestCounts {
    names.into_iter().map(|name| (name.to_string(), 2.0)).collect()
}

fn repository_view(
    suite: &str,
    catalogues: Vec<Arc<PackageCatalogue>>,
    earlier: Vec<Arc<PackageCatalogue>>,
) -> Result<RepositoryView> {
    Ok(RepositoryView {
        url: Url::parse(&format!("http://example.org/{suite}/dists/{suite}/InRelease"))?,
        base: format!("http://example.org/{suite}/"),
        requested_at: Timestamp(0),
        is_opt_in: false,
        origin: Some("Debian".into()),
        current_since: Timestamp(0),
        earlier_since: None,
        catalogues,
        earlier,
        missing: Vec::new(),
        images: Vec::new(),
    })
}

fn output_of(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Copies the largest of this machine's package indexes with this label into the flat repository `dir/name`, and
/// returns its text.
fn copy_index(dir: &Path, name: &str, label: &str) -> Result<String> {
    let query = ["indextargets", "--format", "$(FILENAME)", "Identifier: Packages", &format!("Label: {label}")];
    let files = output_of(Command::new("apt-get").args(query))?;
    let largest = files.lines().max_by_key(|file| fs::metadata(file).map_or(0, |it| it.len()));
    let file = largest.with_context(|| format!("apt has no package index with the label {label}"))?;
    let text = output_of(Command::new("/usr/lib/apt/apt-helper").args(["cat-file", file]))?;
    println!("{name}: {} packages", text.matches("\nFilename: ").count());
    fs::create_dir(dir.join(name))?;
    fs::write(dir.join(name).join("Packages"), &text)?;
    Ok(text)
}

/// Returns the files that the apt subcommand would download from the flat `repositories` under `dir`.
fn apt_downloads(dir: &Path, repositories: &[&str], subcommand: &str) -> Result<PackageSizes> {
    let root = dir.display();
    let sources: String =
        repositories.iter().map(|name| format!("deb [trusted=yes] copy:{root}/{name} ./\n")).collect();
    fs::write(dir.join("sources.list"), sources)?;
    let settings = format!(
        "Dir::Etc \"{root}\"; Dir::State \"{root}\"; Dir::State::status \"{root}/status\"; Dir::Cache \"{root}\"; \
         APT::Sandbox::User \"root\";"
    );
    fs::write(dir.join("settings"), settings)?;
    ["lists/partial", "archives/partial"].iter().try_for_each(|name| fs::create_dir_all(dir.join(name)))?;
    let apt = |arguments: &str| {
        output_of(Command::new("apt-get").env("APT_CONFIG", dir.join("settings")).args(arguments.split(' ')))
    };
    apt("update")?;
    let file = |line: &str| {
        let [_, name, size, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        Some((package_name_from_path(name)?, size.parse().ok()?))
    };
    Ok(apt(&format!("-qq --print-uris {subcommand}"))?.lines().filter_map(file).collect())
}

fn counted_name(paragraph: &str) -> Option<String> {
    package_name_from_path(paragraph.lines().find_map(|line| line.strip_prefix("Filename: "))?)
}

/// Returns the dpkg status file of a machine that has these packages of `index`.
fn dpkg_status(index: &str, installed: &PackageSizes) -> String {
    let paragraphs =
        index.split("\n\n").filter(|it| counted_name(it).is_some_and(|name| installed.contains_key(&name)));
    paragraphs.map(|paragraph| format!("{paragraph}\nStatus: install ok installed\n\n")).collect()
}
