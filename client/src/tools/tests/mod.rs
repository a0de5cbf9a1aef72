//! Runs whole setups against a temporary directory, with simulated programs and a simulated proxy.

mod failures;
mod images;
mod languages;
mod migration;
mod python;
mod remotes;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use tempfile::TempDir;

use super::host::{Host, HttpResponse, RunningProxy};
use super::inventory::InstalledFiles;
use super::journal::JOURNAL_PATH;
use super::machine::Machine;
use super::refresh::refresh_tools;
use super::report::{Kind, Report};
use super::setup::SetupRun;
use super::{PROXY_ADDRESS, TOOLS};

const PIP_SOURCE: (&str, &str) = (
    "/usr/lib/python3/dist-packages/pip/_internal/models/index.py",
    "import os\nPyPI = PackageIndex(\n    'https://index.example.org/', file_storage_domain='files.example.org'\n)\n",
);
const PIP: (&str, &str) = ("/usr/bin/pip3", "");
const PODMAN: (&str, &str) = ("/etc/containers/registries.conf", "");
const CONTAINERD: (&str, &str) = ("/usr/bin/containerd", "");
const DOCKER: (&str, &str) = ("/usr/bin/dockerd", "");

const DROP_IN: &str = "/etc/containers/registries.conf.d/50-imirror.conf";
const CONFIG_TOML: &str = "/etc/containerd/config.toml";
const DAEMON_JSON: &str = "/etc/docker/daemon.json";
const FLATPAK_CONFIG: &str = "/var/lib/flatpak/repo/config";
const SOCKET_UNIT: &str = "/etc/systemd/system/imirror-proxy.socket";

/// A machine in a directory. It also does the setup script's part: it keeps the list of files and deletes the journal.
struct TestMachine {
    root: TempDir,
    file_list: RefCell<String>,
    commands: RefCell<Vec<String>>,
    /// Commands and URLs that contain one of these texts fail.
    failing: RefCell<Vec<&'static str>>,
    /// The bodies of upstream URLs.
    pages: RefCell<BTreeMap<&'static str, &'static str>>,
    is_port_taken: bool,
}

impl TestMachine {
    /// Creates a machine with a running systemd and the given files.
    fn with(files: &[(&str, &str)]) -> Self {
        let machine = Self {
            root: TempDir::new().unwrap(),
            file_list: RefCell::default(),
            commands: RefCell::default(),
            failing: RefCell::default(),
            pages: RefCell::default(),
            is_port_taken: false,
        };
        machine.write("/run/systemd/system/.keep", "");
        machine.write("/usr/lib/systemd/systemd", "");
        files.iter().for_each(|(path, text)| machine.write(path, text));
        machine
    }

    fn machine(&self) -> Machine<'_> {
        Machine { root: self.root.path().to_owned(), host: self, is_running_system: true }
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

    fn has(&self, path: &str) -> bool {
        self.path(path).symlink_metadata().is_ok()
    }

    /// Returns the text or the link target of every file.
    fn files(&self) -> BTreeMap<PathBuf, String> {
        fn collect(directory: &Path, files: &mut BTreeMap<PathBuf, String>) {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                match fs::read_link(&path) {
                    Ok(target) => drop(files.insert(path, format!("link to {}", target.display()))),
                    Err(_) if path.is_dir() => collect(&path, files),
                    Err(_) => {
                        drop(files.insert(path.clone(), String::from_utf8_lossy(&fs::read(path).unwrap()).into()))
                    }
                }
            }
        }
        let mut files = BTreeMap::new();
        collect(self.root.path(), &mut files);
        files
    }

    fn with_run<T>(&self, named: &[&str], is_dry_run: bool, action: impl FnOnce(&SetupRun) -> T) -> T {
        let named: Vec<String> = named.iter().map(|name| (*name).to_owned()).collect();
        let inventory = InstalledFiles::parse(&self.file_list.borrow());
        action(&SetupRun { machine: &self.machine(), inventory: &inventory, named: &named, is_dry_run })
    }

    fn commit_run(&self, report: Report) -> Report {
        let _ = fs::remove_file(self.path(JOURNAL_PATH));
        let lines = TOOLS.iter().flat_map(|tool| {
            report.texts(tool.name(), Kind::File).into_iter().map(|path| format!("{} {path}\n", tool.name()))
        });
        self.file_list.replace(lines.collect());
        report
    }

    fn set_up(&self, named: &[&str]) -> Report {
        self.commit_run(self.with_run(named, false, |run| run.set_up().unwrap().0))
    }

    fn undo(&self, named: &[&str]) -> Report {
        self.commit_run(self.with_run(named, false, |run| run.undo().unwrap().0))
    }

    fn refresh(&self) {
        let errors = refresh_tools(&self.machine(), &InstalledFiles::parse(&self.file_list.borrow()));
        assert!(errors.is_empty(), "{errors:?}");
    }

    /// Sets the machine up, and checks that a dry run predicts the changes, that a second run changes nothing, and that
    /// an undo restores every file. `inspect` runs while the machine is set up.
    fn assert_setup_and_undo_round_trip(&self, named: &[&str], inspect: impl FnOnce(&Report)) {
        let before = self.files();
        let predicted = self.with_run(named, true, |run| run.set_up().unwrap().0);
        assert_eq!(self.files(), before);
        let report = self.set_up(named);
        for tool in TOOLS.iter().map(|tool| tool.name()) {
            assert_eq!(report.texts(tool, Kind::Changed), predicted.texts(tool, Kind::Changed), "{report}");
        }
        inspect(&report);
        let after = self.files();
        let again = self.set_up(named).to_string();
        self.refresh();
        assert!(!again.contains(" changed "), "{again}");
        assert_eq!(self.files(), after);
        self.undo(&[]);
        assert_eq!(self.files(), before);
    }

    fn fail_if_simulated(&self, subject: &str) -> Result<()> {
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
        self.fail_if_simulated(&line)?;
        Ok(match command {
            ["systemctl", "show", "--property=Version"] => "Version=252\n".to_owned(),
            [_, "--config", path, "config", "dump"] => self.machine().read_lossy(path)?,
            _ => String::new(),
        })
    }

    fn get(&self, url: &str) -> Result<HttpResponse> {
        self.fail_if_simulated(url)?;
        let is_foreign_server = self.is_port_taken && url.contains(PROXY_ADDRESS);
        let body = match self.pages.borrow().get(url) {
            Some(page) => page,
            None if url.ends_with("/-/health") && !is_foreign_server => "imirror local proxy 1\n",
            None => "",
        };
        Ok(HttpResponse { status: 200, error: None, body: body.to_owned() })
    }

    fn is_listening(&self, _address: &str) -> bool {
        self.is_port_taken
    }

    fn start_temporary_proxy(&self) -> Result<RunningProxy> {
        self.commands.borrow_mut().push("temporary proxy".to_owned());
        Ok(RunningProxy { address: "127.0.0.1:1".to_owned(), _guard: None })
    }
}

/// Asserts that one of the report's lines of this kind contains `expected`.
#[track_caller]
fn assert_reported(report: &Report, tool: &str, kind: Kind, expected: &str) {
    assert!(report.texts(tool, kind).iter().any(|text| text.contains(expected)), "no {expected:?} in:\n{report}");
}

#[test]
fn setup_script_has_a_line_for_every_tool() {
    let lines = crate::scripts::setup_script().lines().filter_map(|line| line.strip_prefix("add_tool "));
    let names: Vec<&str> = lines.filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(names, TOOLS.iter().map(|tool| tool.name()).collect::<Vec<_>>());
}
