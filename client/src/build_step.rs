//! Implements `imirror client build-step`, which adds the package manager hooks to one step of an image build. It edits
//! the step's OCI configuration before the runtime reads it. The mounts are under `/dev`, which never reaches a layer.
//!
//! The step must produce the image that it would produce without the hooks. Its command therefore keeps its `PATH`, and
//! no program runs in between. apt finds its hook through a variable, and dnf and apk get shell functions.
//!
//! Some traces remain. apt warns and bypasses the cache if `APT_CONFIG` reaches a chroot or the image. Without
//! `--no-cache`, a layer includes apk's unchanged indexes. dnf's logs and history can name the relay.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, openat2};
use serde_json::{Value, json};

use crate::INSTALL_DIRECTORY;
use crate::nodes::{NodeQuery, NodeSettingsSource, choose_node};

const CONFIG_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The kernel would refuse to start a step with an argument of 128 KiB.
const ARGUMENT_BYTES_MAX: usize = 120 * 1024;

/// The first three of `STEP_FILES` in `scripts/builds/setup.sh`, as a step sees them.
const APT_SETTINGS: &str = "/dev/.imirror/imirror1";
const FUNCTIONS: &str = "/dev/.imirror/imirror2";
const BASH_STARTUP_FILE: &str = "/dev/.imirror/imirror3";

/// The script that the runtime runs in the container before the step. The step would fail if this script did.
const WRITE_SETTINGS_SCRIPT: &str =
    r#"cd /dev/.imirror-run && printf %s "$2" >exclusions && printf %s "$1" >site; exit 0"#;

/// The package managers that get a function in `scripts/builds/functions.sh`.
const FUNCTION_NAMES: [&str; 5] = ["apk", "dnf", "dnf5", "microdnf", "yum"];

/// A mount at one of these paths can hide the image's shell or its libraries.
const SYSTEM_DIRECTORIES: [&str; 8] = ["/", "/bin", "/lib", "/lib64", "/usr", "/usr/bin", "/usr/lib", "/usr/lib64"];

#[derive(Debug, clap::Args)]
pub(crate) struct BuildStepArguments {
    /// The directory with the hooks for a step.
    #[arg(long, value_name = "DIR")]
    hooks: PathBuf,
    /// The directory with the binary and its libraries, with which a step runs a relay.
    #[arg(long, value_name = "DIR")]
    binary: PathBuf,
    /// The step's OCI bundle.
    bundle: PathBuf,
}

/// The programs in a step's image that decide which hooks it gets.
#[derive(Clone, Copy)]
struct ImagePrograms {
    has_apt: bool,
    has_dnf_or_apk: bool,
    has_bash: bool,
}

impl BuildStepArguments {
    /// Replaces the step's configuration atomically. After an error, the step is unchanged.
    pub(crate) fn run(self) -> Result<()> {
        for directory in [&self.hooks, &self.binary] {
            ensure!(directory.is_dir(), "{} is missing; run imirror-setup", directory.display());
        }
        let path = self.bundle.join("config.json");
        let original = File::open(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut config: Value = serde_json::from_reader(BufReader::new((&original).take(CONFIG_BYTES_MAX)))?;
        let root = File::open(self.bundle.join(config["root"]["path"].as_str().context("the step has no root")?))?;
        let programs = ImagePrograms::find(&root)?;
        let exclusions = match std::fs::read_to_string(format!("{INSTALL_DIRECTORY}/exclusions")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            result => result?,
        };
        ensure!(exclusions.len() <= ARGUMENT_BYTES_MAX, "the list of exclusions is too long");
        let choice = choose_node(&NodeSettingsSource::Installed, &NodeQuery::default());
        let (node, key) = choice.node().zip(choice.key).context("no node responds")?;
        let site = format!("key = {key}\nfixed = true\nnode = {node}\n");
        mount_hooks(&mut config, [&self.hooks, &self.binary], &site, &exclusions)
            .and_then(|()| activate_hooks(config.get_mut("process")?, programs))
            .context("the step has an unsupported configuration")?;
        let mut file = tempfile::NamedTempFile::new_in(&self.bundle)?;
        file.write_all(&serde_json::to_vec(&config)?)?;
        file.as_file().set_permissions(original.metadata()?.permissions())?;
        file.persist(path)?;
        Ok(())
    }
}

impl ImagePrograms {
    /// Fails if the image under `root` cannot use the hooks.
    fn find(root: &File) -> Result<Self> {
        let open = |path: &str| openat2(root, path, OFlags::PATH, Mode::empty(), ResolveFlags::IN_ROOT);
        let has = |name: &str| {
            let directories = ["/usr/bin", "/usr/sbin", "/bin", "/sbin", "/usr/local/sbin"];
            directories.iter().any(|directory| open(&format!("{directory}/{name}")).is_ok())
        };
        // The step can run as any user.
        let has_shell =
            open("/bin/sh").and_then(fstat).is_ok_and(|it| Mode::from_raw_mode(it.st_mode).contains(Mode::XOTH));
        let has_apt = has("apt-get");
        let has_dnf_or_apk = ["apk", "dnf", "dnf5", "microdnf"].into_iter().any(has);
        ensure!(has_shell && (has_apt || has_dnf_or_apk), "the image has no shell or no supported package manager");
        ensure!(!has("imirror-setup"), "the image is set up, and has its own hooks");
        Ok(Self { has_apt, has_dnf_or_apk, has_bash: has("bash") })
    }
}

/// Gives the step the hooks and their settings. Returns `None` if they could reach the image or make the step fail.
fn mount_hooks(config: &mut Value, [hooks, binary]: [&Path; 2], site: &str, exclusions: &str) -> Option<()> {
    // BuildKit mounts an emulator there if the kernel cannot run the image's programs, including its shell.
    (!config["process"]["args"][0].as_str()?.starts_with("/dev/")).then_some(())?;
    let mounts = config.get_mut("mounts")?.as_array_mut()?;
    let mount_at =
        |path: &str| mounts.iter().rfind(|mount| mount["destination"].as_str().map(Path::new) == Some(Path::new(path)));
    (mount_at("/dev")?["type"] == "tmpfs" && SYSTEM_DIRECTORIES.into_iter().find_map(mount_at).is_none())
        .then_some(())?;
    mounts.push(json!({
        "destination": "/dev/.imirror", "type": "bind", "source": hooks.to_str()?,
        "options": ["bind", "ro", "nosuid", "nodev"],
    }));
    mounts.push(json!({
        "destination": "/dev/.imirror-run", "type": "tmpfs", "source": "tmpfs",
        "options": ["nosuid", "nodev", "mode=1777", "size=16m"],
    }));
    mounts.push(json!({
        "destination": "/dev/.imirror-run/binary", "type": "bind", "source": binary.to_str()?,
        "options": ["bind", "ro", "nosuid", "nodev"],
    }));
    let runtime_hooks = config.as_object_mut()?.entry("hooks").or_insert(json!({})).as_object_mut()?;
    runtime_hooks.entry("startContainer").or_insert(json!([])).as_array_mut()?.push(json!({
        "path": "/bin/sh", "args": ["sh", "-c", WRITE_SETTINGS_SCRIPT, "sh", site, exclusions], "env": ["LC_ALL=C"],
    }));
    Some(())
}

/// Makes the step's package managers use the hooks. The step's own variables stay as they are.
fn activate_hooks(process: &mut Value, programs: ImagePrograms) -> Option<()> {
    let mut arguments: Vec<String> = serde_json::from_value(process["args"].clone()).ok()?;
    let may_add_variables = !shell_command_text(&mut arguments).is_some_and(|script| saves_environment(script));
    let environment = process.get_mut("env")?.as_array_mut()?;
    for (is_needed, prefix, path) in [
        (programs.has_apt, "APT_CONFIG=", APT_SETTINGS),
        (programs.has_dnf_or_apk && programs.has_bash, "BASH_ENV=", BASH_STARTUP_FILE),
    ] {
        let is_set = environment.iter().filter_map(Value::as_str).any(|variable| variable.starts_with(prefix));
        if is_needed && may_add_variables && !is_set {
            environment.push(format!("{prefix}{path}").into());
        }
    }
    if programs.has_dnf_or_apk {
        *process.get_mut("args")? = with_functions(arguments).into();
    }
    Some(())
}

/// Returns whether shell commands appear to redirect a list of all variables, as in `env >/etc/environment`. Many
/// Dockerfiles do that for cron or sshd.
fn saves_environment(script: &str) -> bool {
    let before_redirections = script.rsplit(['>', '|']).skip(1);
    let mut last_words =
        before_redirections.filter_map(|text| text.trim_end().rsplit([' ', '\t', '\n', ';', '&', '(']).next());
    last_words.any(|word| ["env", "printenv", "export", "set", "-p", "-x"].contains(&word))
}

/// Returns the command with the shell functions for dnf and apk, if it is one of them or a shell command that names one.
fn with_functions(mut arguments: Vec<String>) -> Vec<String> {
    // The command runs even if the file is unreadable or damaged, and its lines keep their numbers.
    let prelude = format!("{{ ! /bin/sh -n {FUNCTIONS} || . {FUNCTIONS}; }} 2>/dev/null; ");
    let program = arguments.first().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    if FUNCTION_NAMES.contains(&program) {
        let script = format!(r#"imirror_call() {{ "$@"; }}; {prelude}imirror_call "$@""#);
        arguments.splice(..0, ["/bin/sh", "-c", &script, "sh"].map(str::to_owned));
    } else if let Some(script) = shell_command_text(&mut arguments)
        && script.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| FUNCTION_NAMES.contains(&word))
        && script.len() <= ARGUMENT_BYTES_MAX
    {
        script.insert_str(0, &prelude);
    }
    arguments
}

/// Returns COMMANDS if the arguments are those of a shell, such as `bash -euo pipefail -c COMMANDS`.
fn shell_command_text(arguments: &mut [String]) -> Option<&mut String> {
    let mut rest = arguments.iter_mut();
    let mut has_command_option = false;
    ["sh", "ash", "bash", "dash"].contains(&rest.next()?.rsplit('/').next()?).then_some(())?;
    loop {
        let argument = rest.next()?;
        if !argument.starts_with(['-', '+']) {
            return has_command_option.then_some(argument);
        }
        if !argument.starts_with("--") {
            has_command_option |= argument.contains('c');
            for _option_name in argument.matches(['o', 'O']) {
                rest.next()?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexpected_step_gets_no_hooks() {
        let usual = json!({
            "process": {"args": ["make"], "env": ["A=b.c"]},
            "mounts": [{"destination": "/dev", "type": "tmpfs"}, {"destination": "/src"}],
            "hooks": {"prestart": []},
        });
        let mount = |config: &mut Value| mount_hooks(config, [Path::new("/hooks"); 2], "", "");
        assert!(mount(&mut usual.clone()).is_some());
        for (pointer, value) in [
            ("", "text"),
            ("/hooks", "text"),
            ("/process/args", "make"),
            ("/process/args/0", "/dev/.buildkit_qemu_emulator"),
            ("/mounts/0/type", "bind"),
            ("/mounts/1/destination", "/dev/"),
            ("/mounts/1/destination", "/usr"),
        ] {
            let mut config = usual.clone();
            *config.pointer_mut(pointer).unwrap() = value.into();
            assert!(mount(&mut config).is_none(), "{pointer}");
        }
    }

    #[test]
    fn step_gets_variables_unless_it_has_its_own_or_saves_them() {
        for (script, own, expected_count) in [
            ("env A=b make >log; . env/bin/activate || venv | env", json!([]), 2),
            ("make", json!(["APT_CONFIG=", "BASH_ENV=/own"]), 2),
            ("true;env>>/etc/environment", json!([]), 0),
            ("declare -x >file", json!([]), 0),
            ("printenv | sort >file", json!([]), 0),
        ] {
            let mut process = json!({"args": ["/bin/sh", "-c", script], "env": own});
            let programs = ImagePrograms { has_apt: true, has_dnf_or_apk: true, has_bash: true };
            activate_hooks(&mut process, programs).unwrap();
            assert_eq!(process["env"].as_array().unwrap().len(), expected_count, "{script}");
        }
    }

    #[test]
    fn only_shell_commands_that_name_a_package_manager_get_the_functions() {
        for (command, position) in [
            ("/bin/sh|-c|dnf install a", Some(2)),
            ("bash|--login|-euo|pipefail|-c|-x|true;apk add a|dnf", Some(6)),
            ("/usr/bin/microdnf|install|a", Some(2)),
            ("/bin/sh|-c|make yummy|dnf", None),
            ("/bin/sh|script|-c|dnf", None),
            ("/bin/sh|--norc|dnf", None),
            ("python3|-c|import dnf", None),
            ("/bin/sh|-c", None),
        ] {
            let arguments = with_functions(command.split('|').map(str::to_owned).collect());
            assert_eq!(arguments.iter().position(|argument| argument.contains(FUNCTIONS)), position, "{command}");
        }
    }
}
