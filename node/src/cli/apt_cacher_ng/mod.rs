//! Recognises an apt-cacher-ng on the node's port, and describes how to switch from it. This module never changes
//! apt-cacher-ng's files.

mod conversion;
mod settings;
#[cfg(test)]
mod tests;
mod tunnel_pattern;

use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use imirror_base::os::net;
use imirror_telemetry::text::{quote_for_shell, replace_control_characters};

use super::service::write_file_atomically;
use super::usage::UsageError;
use conversion::Conversion;
use settings::Settings;

pub(super) const CONFIG_DIR: &str = "/etc/apt-cacher-ng";

/// The file for the converted settings. `deploy/tmpfiles.d/imirror.conf` sets its group.
pub(super) const DROP_IN_PATH: &str = "/etc/imirror/conf.d/apt-cacher-ng.toml";

pub(super) const SWITCH_ADVICE: &str = "apt-cacher-ng is using the node's port. Run `sudo imirror install` for the steps that replace it, or set `listen`.";

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The start of apt-cacher-ng's response to a request for `/`. That response has no `Server` header.
const ROOT_PAGE_STATUS: &[u8] = b"HTTP/1.1 406 Usage Information";

/// Returns whether apt-cacher-ng responds on this machine at the address on which the node would listen.
pub(super) fn is_listening(listen: SocketAddr) -> bool {
    let addresses = if listen.ip().is_unspecified() {
        [Some(Ipv4Addr::LOCALHOST.into()), net::primary_own_address()]
    } else {
        [Some(listen.ip()), None]
    };
    let probe = |ip| -> io::Result<bool> {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::new(ip, listen.port()), PROBE_TIMEOUT)?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut status = [0; ROOT_PAGE_STATUS.len()];
        stream.read_exact(&mut status)?;
        Ok(status == ROOT_PAGE_STATUS)
    };
    addresses.into_iter().flatten().any(|ip| probe(ip).unwrap_or(false))
}

/// Turns the `error` of a node that could not start into a usage error if apt-cacher-ng has its port. systemd does not
/// retry after that error, so the node does not take the port, without the old settings, when apt-cacher-ng restarts.
pub(super) fn explain_port_conflict(error: anyhow::Error, listen: SocketAddr) -> anyhow::Error {
    let is_in_use = error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    if is_in_use && is_listening(listen) { UsageError(SWITCH_ADVICE.into()).into() } else { error }
}

/// Returns the steps for replacing the apt-cacher-ng whose configuration is in `config_dir`. `install_command` is the
/// command that installs the node, or `None` if a package has installed it.
pub(super) fn switching_steps(config_dir: &Path, install_command: Option<&str>) -> String {
    let settings = Settings::read(config_dir);
    let (start, undo) = match install_command {
        Some(command) => (
            format!("Install imirror. Add any options that you have just used, such as --join:\n\n{command}"),
            "imirror uninstall",
        ),
        None => ("Start imirror:\n\nsudo systemctl enable --now imirror".into(), "systemctl disable --now imirror"),
    };
    let install_command = install_command.unwrap_or("sudo imirror install");
    let steps = [
        format!("Carry over its settings:\n\n{install_command} --convert-apt-cacher-ng"),
        "Stop apt-cacher-ng:\n\nsudo systemctl disable --now apt-cacher-ng".to_owned(),
        start,
        format!(
            "Copy the packages from its cache:\n\nsudo imirror prefetch import {}",
            quote_for_shell(settings.cache_dir())
        ),
        "Run `apt-get update` on a client of each release. The node serves the copied packages once it has their \
         repository's metadata."
            .to_owned(),
    ];
    let mut text = "apt-cacher-ng is using the node's port, so nothing was installed or changed. imirror can replace \
                    apt-cacher-ng without any change on the clients.\n"
        .to_owned();
    // Writing to a `String` cannot fail.
    for (step, number) in steps.iter().zip(1..) {
        let _ = write!(text, "\n{number}. {step}\n");
    }

    format!("{text}\nTo go back, run `sudo {undo}` and `sudo systemctl enable --now apt-cacher-ng`.")
}

/// Converts the settings in `config_dir`, writes them to `file`, and returns a message for the user.
///
/// # Errors
/// Fails without a change if there are no settings, because `file` may have those of an earlier conversion.
pub(super) fn write_converted_settings(config_dir: &Path, file: &Path) -> anyhow::Result<String> {
    let settings = Settings::read(config_dir);
    ensure!(
        !settings.options.is_empty() || !settings.rules.is_empty(),
        "nothing was changed, because {}/*.conf has no settings. Run this command on the machine that has the \
         configuration of apt-cacher-ng, or copy that directory to this machine.",
        config_dir.display()
    );
    let Conversion { toml, warnings, notes } = Conversion::of(&settings);
    write_file_atomically(file, toml.as_bytes()).with_context(|| format!("cannot write {}", file.display()))?;
    let list = |label: &str, lines: Vec<String>| -> String {
        lines.iter().map(|line| format!("{label}: {}\n", replace_control_characters(line))).collect()
    };
    let warnings = list("Warning", warnings);
    let notes = list("Note", notes);
    Ok(format!("Wrote the settings of apt-cacher-ng to {}.\n{warnings}{notes}", file.display()))
}
