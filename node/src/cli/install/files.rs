//! The files that `imirror install` and the distribution packages install. Each file is written atomically.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap::Command;
use clap_complete::Shell;
use flate2::Compression;
use flate2::write::GzEncoder;
use imirror_web::binary::{OTHER_ARCHITECTURES_DIR, binary_paths_by_architecture};
use imirror_web::setup;

use crate::cli::machine::INSTALLED_BINARY_PATH;
use crate::cli::service::{SYSTEMD_UNIT_PATH, write_file_atomically};

/// The main configuration file. It is never overwritten, because the administrator may have edited it.
const CONFIG_PATH: &str = "/etc/imirror/imirror.toml";

/// Embeds a file, given its path relative to the repository root.
macro_rules! source {
    ($path:literal) => {
        include_str!(concat!("../../../../", $path))
    };
}

const INSTALLED_TEXT_FILES: [(&str, &str); 14] = [
    (CONFIG_PATH, source!("deploy/etc/imirror.toml")),
    ("/etc/ufw/applications.d/imirror", source!("deploy/ufw/imirror")),
    ("/usr/lib/firewalld/services/imirror.xml", source!("deploy/firewalld/imirror.xml")),
    ("/usr/lib/sysctl.d/10-imirror.conf", source!("deploy/sysctl.d/10-imirror.conf")),
    (SYSTEMD_UNIT_PATH, source!("deploy/systemd/imirror.service")),
    ("/usr/lib/systemd/system/imirror-workstation.service", source!("deploy/systemd/imirror-workstation.service")),
    ("/usr/lib/systemd/system/imirror.socket", source!("deploy/systemd/imirror.socket")),
    ("/usr/lib/sysusers.d/imirror.conf", source!("deploy/sysusers.d/imirror.conf")),
    ("/usr/lib/tmpfiles.d/imirror.conf", source!("deploy/tmpfiles.d/imirror.conf")),
    ("/usr/share/doc/imirror/README.md", source!("deploy/installed-README.md")),
    ("/usr/share/doc/imirror/THIRD-PARTY-LICENSES.txt", source!("deploy/licenses/THIRD-PARTY-LICENSES.txt")),
    ("/usr/share/doc/imirror/copyright", source!("deploy/deb/copyright")),
    ("/usr/share/doc/imirror/examples/grafana/imirror.json", source!("deploy/grafana/imirror.json")),
    ("/usr/share/doc/imirror/examples/prometheus/alerts.yml", source!("deploy/prometheus/alerts.yml")),
];

const SHELL_COMPLETION_FILES: [(&str, Shell); 3] = [
    ("/usr/share/bash-completion/completions/imirror", Shell::Bash),
    ("/usr/share/fish/vendor_completions.d/imirror.fish", Shell::Fish),
    ("/usr/share/zsh/site-functions/_imirror", Shell::Zsh),
];

/// Returns the paths and contents of all files to install. Manual pages and shell completions are generated from
/// `command`.
pub(super) fn files_to_install(command: &Command) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let texts = INSTALLED_TEXT_FILES.iter().map(|(path, text)| (PathBuf::from(path), text.as_bytes().to_vec()));
    let completions = SHELL_COMPLETION_FILES.iter().map(|(path, shell)| {
        let mut script = Vec::new();
        clap_complete::generate(*shell, &mut command.clone(), "imirror", &mut script);
        (PathBuf::from(path), script)
    });
    let mut files: Vec<_> = texts.chain(completions).collect();
    let mut command = command.clone().disable_help_subcommand(true);
    command.build();
    add_manual_pages(command, &mut files)?;
    files.push((INSTALLED_BINARY_PATH.into(), fs::read("/proc/self/exe")?));
    Ok(files)
}

/// Writes all files of the node's deb or RPM package under `root`, the staging directory from which the package is
/// built.
pub(super) fn stage_node_package(root: &Path, command: &Command) -> io::Result<()> {
    for (path, bytes) in files_to_install(command)? {
        let target = root.join(path.strip_prefix("/").unwrap_or(&path));
        if path != Path::new(CONFIG_PATH) || !target.exists() {
            write_file_atomically(&target, &bytes)?;
        }
    }
    fs::create_dir_all(root.join("etc/imirror/conf.d"))
}

/// Writes the binary, the setup script and the configuration file of the `imirror-client` package under `root`.
pub(super) fn stage_client_package(root: &Path) -> io::Result<()> {
    // SELinux denies network access to a service whose binary is under `lib`, where earlier packages had it.
    write_file_atomically(&root.join("usr/libexec/imirror-client/imirror"), &fs::read("/proc/self/exe")?)?;
    for (link, target) in [
        ("usr/lib/imirror-client/imirror", "../../libexec/imirror-client/imirror"),
        ("usr/bin/imirror-exec", "../libexec/imirror-client/imirror"),
    ] {
        let link = root.join(link);
        link.parent().map_or(Ok(()), fs::create_dir_all)?;
        // Replace the link of an earlier run. If that fails, creating the link reports the error.
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(target, link)?;
    }
    write_file_atomically(
        &root.join("usr/sbin/imirror-setup"),
        setup::script_with_variable("IMIRROR_PACKAGED", "yes").as_bytes(),
    )?;
    write_file_atomically(
        &root.join("etc/imirror-client.conf"),
        source!("deploy/client/imirror-client.conf").as_bytes(),
    )
}

/// Returns whether the file at `path` has the same content as the running binary.
pub(super) fn matches_running_binary(path: &Path) -> bool {
    matches!((fs::read(path), fs::read("/proc/self/exe")), (Ok(other), Ok(own)) if other == own)
}

/// Adds the manual pages of a command and all of its visible subcommands to `files`.
fn add_manual_pages(command: Command, files: &mut Vec<(PathBuf, Vec<u8>)>) -> io::Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        add_manual_pages(subcommand.clone(), files)?;
    }
    let page = clap_mangen::Man::new(command);
    let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
    page.render(&mut gzip)?;
    files.push((format!("/usr/share/man/man1/{}.gz", page.get_filename()).into(), gzip.finish()?));
    Ok(())
}

/// The previous contents of the files written so far, for rolling back a failed installation.
#[derive(Default)]
pub(super) struct ReplacedFiles(Vec<(PathBuf, Option<Vec<u8>>)>);

impl ReplacedFiles {
    /// Returns whether the installation has changed no file, because every file was already up to date.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Installs the imirror binaries for other CPU architectures, which the node serves to clients, from the directory
    /// `source`. An upgrade first removes the old binaries, because clients download a binary together with the node's
    /// setup script, and both must have the same version.
    pub(super) fn install_other_architecture_binaries(&mut self, source: Option<&Path>) -> io::Result<()> {
        if self.0.iter().any(|(path, previous)| path == Path::new(INSTALLED_BINARY_PATH) && previous.is_some()) {
            for path in binary_paths_by_architecture(Path::new(OTHER_ARCHITECTURES_DIR)).into_values() {
                self.0.push((path.clone(), Some(fs::read(&path)?)));
                remove_file_and_empty_parents(&path)?;
            }
        }
        source.map(binary_paths_by_architecture).unwrap_or_default().into_values().try_for_each(|path| {
            self.install(
                Path::new(OTHER_ARCHITECTURES_DIR).join(path.file_name().unwrap_or_default()),
                &fs::read(&path)?,
            )
        })
    }

    /// Installs a file and records its previous contents. An existing configuration file is left unchanged.
    pub(super) fn install(&mut self, path: PathBuf, bytes: &[u8]) -> io::Result<()> {
        let previous = match fs::read(&path) {
            Ok(previous) => Some(previous),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        if previous.as_deref().is_some_and(|previous| previous == bytes || path == Path::new(CONFIG_PATH)) {
            return Ok(());
        }
        write_file_atomically(&path, bytes)?;
        self.0.push((path, previous));
        Ok(())
    }

    /// Restores the files that the installation replaced, and removes the files that it created.
    pub(super) fn roll_back(self) -> io::Result<()> {
        self.0.into_iter().rev().try_for_each(|(path, previous)| match previous {
            Some(bytes) => write_file_atomically(&path, &bytes),
            None => remove_file_and_empty_parents(&path),
        })
    }
}

/// Removes a file if it exists, and then any parent directories that are empty, as package managers do.
pub(super) fn remove_file_and_empty_parents(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    for dir in path.ancestors().skip(1) {
        if fs::remove_dir(dir).is_err() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_restores_old_files_and_removes_new_ones() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("etc/old");
        let new = dir.path().join("usr/share/new/file");
        write_file_atomically(&old, b"before").unwrap();
        let mut replaced = ReplacedFiles::default();
        replaced.install(old.clone(), b"after").unwrap();
        replaced.install(new.clone(), b"after").unwrap();
        assert_eq!((fs::read(&old).unwrap(), fs::read(&new).unwrap()), (b"after".to_vec(), b"after".to_vec()));
        replaced.roll_back().unwrap();
        assert_eq!(fs::read(&old).unwrap(), b"before");
        assert!(!dir.path().join("usr").exists(), "nor are folders left");
    }
}
