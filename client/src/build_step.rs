//! Implements `imirror client build-step`, which adds the package manager hooks to one step of an image build. It edits
//! the step's OCI configuration before the runtime reads it. The mounts are under `/dev`, which never reaches a layer.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, openat2};
use serde_json::{Value, json};

use crate::INSTALL_DIRECTORY;

const CONFIG_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The kernel would refuse to start a step with a much longer argument.
const EXCLUSIONS_BYTES_MAX: usize = 64 * 1024;

/// The script that comes before the step's command. The command runs even if the hooks are unreadable or damaged.
const PRELUDE: &str = r#"{ eval "shift 2; $(/dev/.imirror/enter "$1" "$2" "$3" </dev/null)"; } 2>/dev/null; exec "$@""#;

const PACKAGE_MANAGERS: [&str; 6] =
    ["/usr/bin/apt-get", "/usr/bin/dnf", "/usr/bin/dnf5", "/usr/bin/microdnf", "/usr/bin/apk", "/sbin/apk"];

/// A mount at one of these paths can hide the image's shell or its libraries.
const SYSTEM_DIRECTORIES: [&str; 8] = ["/", "/bin", "/lib", "/lib64", "/usr", "/usr/bin", "/usr/lib", "/usr/lib64"];

#[derive(Debug, clap::Args)]
pub(crate) struct BuildStepArguments {
    /// The step's OCI bundle.
    bundle: PathBuf,
    /// The node for this step, as HOST:PORT.
    node: String,
}

impl BuildStepArguments {
    /// Replaces the step's configuration atomically. After an error, the step is unchanged.
    pub(crate) fn run(self) -> Result<()> {
        let path = self.bundle.join("config.json");
        let original = File::open(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut config: Value = serde_json::from_reader(BufReader::new((&original).take(CONFIG_BYTES_MAX)))?;
        let root = File::open(self.bundle.join(config["root"]["path"].as_str().context("the step has no root")?))?;
        let open = |path| openat2(&root, path, OFlags::PATH, Mode::empty(), ResolveFlags::IN_ROOT);
        // The step can run as any user.
        let has_shell =
            open("/bin/sh").and_then(fstat).is_ok_and(|it| Mode::from_raw_mode(it.st_mode).contains(Mode::XOTH));
        ensure!(
            has_shell && PACKAGE_MANAGERS.into_iter().any(|path| open(path).is_ok()),
            "the image has no shell or no supported package manager"
        );
        let exclusions = match std::fs::read_to_string(format!("{INSTALL_DIRECTORY}/exclusions")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            result => result?,
        };
        ensure!(exclusions.len() <= EXCLUSIONS_BYTES_MAX, "the list of exclusions is too long");
        add_hooks(&mut config, &self.node, &exclusions).context("the step has an unsupported configuration")?;
        let mut file = tempfile::NamedTempFile::new_in(&self.bundle)?;
        file.write_all(&serde_json::to_vec(&config)?)?;
        file.as_file().set_permissions(original.metadata()?.permissions())?;
        file.persist(path)?;
        Ok(())
    }
}

/// Returns `None` if the hooks could reach the image or change what the step does.
fn add_hooks(config: &mut Value, node: &str, exclusions: &str) -> Option<()> {
    // Some shells drop variables whose names they cannot use, and all of them interpret `OPTIND`.
    let survives_shell = |variable: &Value| {
        let name = variable.as_str().and_then(|text| text.split('=').next()).unwrap_or_default();
        name != "OPTIND"
            && name.starts_with(|c: char| !c.is_ascii_digit())
            && name.chars().all(|c| c == '_' || c.is_ascii_alphanumeric())
    };
    let program = config["process"]["args"][0].as_str()?;
    (program == "/bin/sh" || config["process"]["env"].as_array()?.iter().all(survives_shell)).then_some(())?;
    // BuildKit mounts an emulator there if the kernel cannot run the image's programs, including its shell.
    (!program.starts_with("/dev/")).then_some(())?;

    let mounts = config.get_mut("mounts")?.as_array_mut()?;
    let mount_at =
        |path: &str| mounts.iter().rfind(|mount| mount["destination"].as_str().map(Path::new) == Some(Path::new(path)));
    (mount_at("/dev")?["type"] == "tmpfs" && SYSTEM_DIRECTORIES.into_iter().find_map(mount_at).is_none())
        .then_some(())?;
    mounts.push(json!({
        "destination": "/dev/.imirror", "type": "bind", "source": format!("{INSTALL_DIRECTORY}/builds/hooks"),
        "options": ["bind", "ro", "nosuid", "nodev"],
    }));
    mounts.push(json!({
        "destination": "/dev/.imirror-run", "type": "tmpfs", "source": "tmpfs",
        "options": ["nosuid", "nodev", "mode=1777", "size=16m"],
    }));
    let prefix = ["/bin/sh", "-c", PRELUDE, "sh", node, exclusions].map(Value::from);
    config.pointer_mut("/process/args")?.as_array_mut()?.splice(..0, prefix);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexpected_step_gets_no_hooks() {
        let usual = json!({
            "process": {"args": ["make"], "env": ["A=b.c"]},
            "mounts": [{"destination": "/dev", "type": "tmpfs"}, {"destination": "/src"}],
        });
        assert!(add_hooks(&mut usual.clone(), "lab1:3142", "").is_some());
        for (pointer, value) in [
            ("", "text"),
            ("/process/args", "make"),
            ("/process/args/0", "/dev/.buildkit_qemu_emulator"),
            ("/process/env/0", "a.b=c"),
            ("/process/env/0", "OPTIND=z"),
            ("/mounts/0/type", "bind"),
            ("/mounts/1/destination", "/dev/"),
            ("/mounts/1/destination", "/usr"),
        ] {
            let mut config = usual.clone();
            *config.pointer_mut(pointer).unwrap() = value.into();
            assert!(add_hooks(&mut config, "lab1:3142", "").is_none(), "{pointer}");
        }
    }
}
