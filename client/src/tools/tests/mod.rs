//! Runs whole setups against a temporary directory, with simulated programs and a simulated proxy.

mod choices;
mod failures;
mod images;
mod languages;
mod ownership;
mod python;
mod remotes;
mod results;
mod shared_rules;
mod snaps;
mod system_images;
mod uncached;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use tempfile::TempDir;

use super::SUPPORTED_TOOLS;
use super::host::{Host, HttpResponse, RunningProxy};
use super::inventory::{FILE_LIST_PATH, InstalledFiles};
use super::journal::ROLLBACK_JOURNAL_PATH;
use super::machine::Machine;
use super::refresh::regenerate_files_of_all_tools;
use super::report::{ReportLineKind, SetupReport};
use super::setup::SetupRun;
use crate::PROXY_ADDRESS;

const PIP_INDEX_SOURCE_FILE: (&str, &str) = (
    "/usr/lib/python3/dist-packages/pip/_internal/models/index.py",
    "import os\nPyPI = PackageIndex(\n    'https://index.example.org/', file_storage_domain='files.example.org'\n)\n",
);
const FAKE_PIP_BINARY: (&str, &str) = ("/usr/bin/pip3", "");
const EMPTY_REGISTRIES_CONF: (&str, &str) = ("/etc/containers/registries.conf", "");
const FAKE_CONTAINERD_BINARY: (&str, &str) = ("/usr/bin/containerd", "");
const FAKE_SNAPD_BINARY: (&str, &str) = ("/usr/lib/snapd/snapd", "");
const FAKE_DOCKERD_BINARY: (&str, &str) = ("/usr/bin/dockerd", "");

/// The tools that `--family containers --family flatpak` selects.
const CONTAINERS_AND_FLATPAK: &[&str] = &["podman", "containerd", "docker", "flatpak"];

const CONTAINERD_DROP_IN_PATH: &str = "/etc/containerd/conf.d/00-imirror.toml";
const PODMAN_DROP_IN_PATH: &str = "/etc/containers/registries.conf.d/50-imirror.conf";
const CONTAINERD_CONFIG_PATH: &str = "/etc/containerd/config.toml";
const DAEMON_JSON: &str = "/etc/docker/daemon.json";
const FLATPAK_CONFIG: &str = "/var/lib/flatpak/repo/config";
const PROXY_SOCKET_UNIT_PATH: &str = "/etc/systemd/system/imirror-proxy.socket";

/// The response body that the simulated network sends with an error status.
const FAILURE_BODY: &str = "failure";

/// A simulated machine whose root file system is a temporary directory. Each run is committed without messages.
struct TestMachine {
    root: TempDir,
    commands: RefCell<Vec<String>>,
    /// Commands and URLs that contain one of these texts fail.
    failing: RefCell<Vec<&'static str>>,
    /// The response body that the simulated network returns for each URL, and the output of each command line.
    responses: RefCell<BTreeMap<&'static str, &'static str>>,
    /// While this is set, the local proxy's service reaches no node. Stopping the service clears it.
    service_remembers_old_node: Cell<bool>,
    is_port_taken: bool,
}

impl TestMachine {
    /// Creates a machine with a running systemd and the given files.
    fn with_files(files: &[(&str, &str)]) -> Self {
        let machine = Self {
            root: TempDir::new().unwrap(),
            commands: RefCell::default(),
            failing: RefCell::default(),
            responses: RefCell::default(),
            service_remembers_old_node: Cell::default(),
            is_port_taken: false,
        };
        machine.write("/run/systemd/system/.keep", "");
        machine.write("/usr/lib/systemd/systemd", "");
        files.iter().for_each(|(path, text)| machine.write(path, text));
        machine
    }

    fn machine(&self) -> Machine<'_> {
        Machine { is_running_system: true, ..Machine::new(Some(self.root.path().to_owned()), self) }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(&path[1..])
    }

    fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), text).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    fn path_exists(&self, path: &str) -> bool {
        self.path(path).symlink_metadata().is_ok()
    }

    /// Returns the text or the link target of every file except the list of installed files, which the script deletes.
    fn snapshot_files(&self) -> BTreeMap<PathBuf, String> {
        fn collect_files(directory: &Path, files: &mut BTreeMap<PathBuf, String>) {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                match fs::read_link(&path) {
                    Ok(target) => drop(files.insert(path, format!("link to {}", target.display()))),
                    Err(_) if path.is_dir() => collect_files(&path, files),
                    Err(_) => {
                        drop(files.insert(path.clone(), String::from_utf8_lossy(&fs::read(path).unwrap()).into()))
                    }
                }
            }
        }
        let mut files = BTreeMap::new();
        collect_files(self.root.path(), &mut files);
        files.remove(&self.path(FILE_LIST_PATH));
        files
    }

    fn installed_files(&self) -> InstalledFiles {
        InstalledFiles::parse(&fs::read_to_string(self.path(FILE_LIST_PATH)).unwrap_or_default())
    }

    fn with_setup_run<T>(&self, requested_tools: &[&str], is_dry_run: bool, action: impl FnOnce(&SetupRun) -> T) -> T {
        let requested_tools: Vec<String> = requested_tools.iter().map(|name| (*name).to_owned()).collect();
        let inventory = self.installed_files();
        action(&SetupRun {
            machine: &self.machine(),
            inventory: &inventory,
            requested_tools: &requested_tools,
            is_dry_run,
            skips_failed_tools: false,
        })
    }

    fn commit(&self, report: SetupReport) -> SetupReport {
        let _ = fs::remove_file(self.path(ROLLBACK_JOURNAL_PATH));
        report
    }

    fn set_up(&self, requested_tools: &[&str]) -> SetupReport {
        self.commit(self.with_setup_run(requested_tools, false, |run| run.set_up().unwrap().0))
    }

    fn undo(&self, requested_tools: &[&str]) -> SetupReport {
        self.commit(self.with_setup_run(requested_tools, false, |run| run.undo().unwrap().0))
    }

    fn refresh(&self) {
        let errors = regenerate_files_of_all_tools(&self.machine(), &self.installed_files());
        assert!(errors.is_empty(), "{errors:?}");
    }

    /// Sets the machine up, and checks that a dry run predicts the changes, that a second run changes nothing, and that
    /// an undo restores every file. `inspect` runs while the machine is set up.
    fn assert_setup_and_undo_round_trip(&self, requested_tools: &[&str], inspect: impl FnOnce(&SetupReport)) {
        let before = self.snapshot_files();
        let predicted = self.with_setup_run(requested_tools, true, |run| run.set_up().unwrap().0);
        assert_eq!(self.snapshot_files(), before);
        let report = self.set_up(requested_tools);
        for tool in SUPPORTED_TOOLS.iter().map(|tool| tool.name()) {
            assert_eq!(
                report.line_texts(tool, ReportLineKind::Changed),
                predicted.line_texts(tool, ReportLineKind::Changed),
                "{report}"
            );
        }
        inspect(&report);
        let after = self.snapshot_files();
        let second_report = self.set_up(requested_tools).to_string();
        self.refresh();
        assert!(!second_report.contains(" changed "), "{second_report}");
        assert_eq!(self.snapshot_files(), after);
        self.undo(&[]);
        assert_eq!(self.snapshot_files(), before);
    }

    fn fail_if_failure_is_injected(&self, subject: &str) -> Result<()> {
        match self.failing.borrow().iter().find(|text| subject.contains(**text)) {
            Some(text) => bail!("simulated failure of {text}"),
            None => Ok(()),
        }
    }
}

impl Host for TestMachine {
    fn run(&self, command: &[&str]) -> Result<String> {
        let line = command.join(" ");
        self.commands.borrow_mut().push(line.clone());
        self.fail_if_failure_is_injected(&line)?;
        if line.contains(" stop ") && line.contains("imirror-proxy.service") {
            self.service_remembers_old_node.set(false);
        }
        Ok(match command {
            ["systemctl", "show", "--property=Version"] => "Version=252\n".to_owned(),
            [.., "config", "dump"] if self.path_exists(CONTAINERD_DROP_IN_PATH) => self.read(CONTAINERD_DROP_IN_PATH),
            [_, "--config", path, "config", "dump"] => self.machine().read_lossy(path)?,
            _ => self.responses.borrow().get(line.as_str()).copied().unwrap_or_default().to_owned(),
        })
    }

    fn get(&self, url: &str) -> Result<HttpResponse> {
        self.fail_if_failure_is_injected(url)?;
        let is_foreign_server = self.is_port_taken && url.contains(PROXY_ADDRESS);
        let body = match self.responses.borrow().get(url) {
            Some(response) => response,
            None if url.ends_with("/-/health") && !is_foreign_server => "imirror local proxy 1\n",
            None if self.service_remembers_old_node.get()
                && url.contains(PROXY_ADDRESS)
                && url.contains("/-/check/") =>
            {
                FAILURE_BODY
            }
            None => "",
        };
        let status = if body == FAILURE_BODY { 502 } else { 200 };
        let error = url.contains("/-/check/hosts/").then(|| body.to_owned());
        Ok(HttpResponse { status, error, body: body.to_owned() })
    }

    fn sleep(&self, _duration: std::time::Duration) {}

    fn is_listening(&self, _address: &str) -> bool {
        self.is_port_taken
    }

    fn start_temporary_proxy(&self) -> Result<RunningProxy> {
        self.commands.borrow_mut().push("temporary proxy".to_owned());
        Ok(RunningProxy { address: "127.0.0.1:1".to_owned(), _guard: None })
    }
}

impl Display for SetupReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (tool, kind, text) in self.lines() {
            writeln!(formatter, "{tool} {} {text}", format!("{kind:?}").to_lowercase())?;
        }
        Ok(())
    }
}

/// Asserts that one of the report's lines of this kind contains `expected`.
#[track_caller]
fn assert_reported(report: &SetupReport, tool: &str, kind: ReportLineKind, expected: &str) {
    assert!(report.line_texts(tool, kind).iter().any(|text| text.contains(expected)), "no {expected:?} in:\n{report}");
}
