//! Assembles the setup script from the files in `client/scripts/`. Nodes serve the script, and `imirror client-config`
//! runs it. `client/README.md` lists where each file is installed.

use std::sync::LazyLock;

/// Includes files from `client/scripts/` and joins them.
macro_rules! sources {
    ($($path:literal),+ $(,)?) => {
        concat!($(include_str!(concat!("../scripts/", $path))),+)
    };
}

/// The beginning of the setup script, with its `#!` line.
const SETUP_SCRIPT_START: &str = sources!("setup/frame.sh");

/// The shell files that make up the setup script after its beginning. They only define functions and variables. Package
/// managers are set up in the order of their files in this list.
const SETUP_SCRIPT_DEFINITIONS: &str = sources!(
    "setup/options.sh",
    "setup/manual.sh",
    "setup/safety.sh",
    "setup/package.sh",
    "setup/messages.sh",
    "setup/nodes.sh",
    "setup/binary.sh",
    "setup/files.sh",
    "setup/file_list.sh",
    "setup/status.sh",
    "setup/bypass.sh",
    "setup/path.sh",
    "setup/services.sh",
    "setup/proxies.sh",
    "apt/setup.sh",
    "dnf/setup.sh",
    "dnf/remove_result.sh",
    "zypper/setup.sh",
    "pacman/setup.sh",
    "apk/setup.sh",
    "setup/tools.sh",
    "builds/setup.sh",
    "builds/jobs.sh",
    "builds/binary.sh",
);

/// The name and text of each hook, plugin and wrapper script that the setup script can install. `environment.sh` and
/// `client.sh` are the common prefix of all shell programs, and the setup script uses the functions of `client.sh` too.
pub const INSTALLABLE_SCRIPTS: &[(&str, &str)] = &[
    ("client.sh", sources!("shared/client.sh", "shared/urls.sh", "shared/hosts.sh", "shared/mirrors.sh")),
    ("environment.sh", sources!("shared/environment.sh")),
    (
        "apt.pl",
        sources!(
            "apt/state.pl",
            "apt/routing.pl",
            "apt/hosts.pl",
            "apt/nodes.pl",
            "apt/processes.pl",
            "apt/metadata.pl",
            "apt/retries.pl",
            "apt/mirror_lists.pl",
            "apt/transport.pl"
        ),
    ),
    (
        "dnf-repositories",
        sources!(
            "shared/files.sh",
            "shared/logins.sh",
            "shared/login_checks.sh",
            "dnf/command_line.sh",
            "dnf/url_hashes.sh",
            "dnf/network_use.sh",
            "dnf/proxy.sh",
            "dnf/mirror_list.sh",
            "dnf/map_repositories.sh"
        ),
    ),
    ("dnf-cache", sources!("dnf/repair_cache.sh")),
    ("dnf4.py", sources!("dnf/dnf4_plugin.py")),
    ("dnf5", sources!("dnf/dnf5_action.sh")),
    ("dnf5-no-proxy", sources!("dnf/dnf5_no_proxy.sh")),
    ("dnf5-in-front", sources!("dnf/dnf5_options.sh", "dnf/dnf5_wrapper.sh")),
    (
        "dnf-copies",
        sources!(
            "shared/files.sh",
            "shared/write_back.sh",
            "dnf/parse_config.sh",
            "dnf/service_changes.sh",
            "dnf/repo_copies.sh"
        ),
    ),
    ("microdnf", sources!("dnf/microdnf_wrapper.sh")),
    (
        "zypper",
        sources!(
            "shared/files.sh",
            "shared/wrapper.sh",
            "shared/logins.sh",
            "shared/login_checks.sh",
            "zypper/run_directory.sh",
            "zypper/proxy.sh",
            "zypper/logins.sh",
            "zypper/repositories.sh",
            "zypper/copies.sh",
            "zypper/service.sh",
            "zypper/wrapper.sh"
        ),
    ),
    (
        "zypper-url",
        sources!(
            "shared/wrapper.sh",
            "shared/logins.sh",
            "zypper/run_directory.sh",
            "zypper/proxy.sh",
            "zypper/url_resolver.sh"
        ),
    ),
    ("pacman", sources!("shared/wrapper.sh", "shared/write_back.sh", "pacman/wrapper.sh")),
    ("apk", sources!("shared/wrapper.sh", "apk/wrapper.sh")),
    ("build-runtime", sources!("builds/runtime.sh")),
    ("build-prepare", sources!("builds/prepare.sh")),
    ("build-functions", sources!("builds/functions.sh")),
    ("build-bash-env", sources!("builds/bash_env.sh")),
    ("build-job-env", sources!("builds/job_env.sh")),
    ("build-run", sources!("shared/wrapper.sh", "dnf/remove_result.sh", "dnf/dnf5_options.sh", "builds/run.sh")),
    ("build-dnf4.py", sources!("builds/dnf4_launcher.py")),
];

/// The wrapper that `imirror client exec` puts in front of go, pixi, conda and hf, with placeholders for its settings.
pub const EXEC_WRAPPER_SCRIPT: &str = sources!("exec/wrapper.sh");

/// Returns the setup script, whose text is the same on all nodes that run the same imirror binary. Only its last line
/// starts the setup, so a truncated download changes nothing.
pub fn setup_script() -> &'static str {
    static SCRIPT: LazyLock<String> = LazyLock::new(|| {
        let generated = embed_installable_scripts() + &crate::tools::tool_lists_for_setup_script();
        [SETUP_SCRIPT_START, &generated, SETUP_SCRIPT_DEFINITIONS, "\n{ main \"$@\"; }\n"].concat()
    });
    &SCRIPT
}

/// Generates the shell function `program`, which prints one of [`INSTALLABLE_SCRIPTS`] by name.
fn embed_installable_scripts() -> String {
    let mut function = String::from("\n# === The programs that this script installs\n\n");
    function.push_str("# Prints the text of a program.\nprogram() { # NAME\n  case $1 in\n");
    for (name, text) in INSTALLABLE_SCRIPTS {
        function.extend(["    ", name, ") cat <<'END_OF_PROGRAM' ;;\n", text.trim_end(), "\nEND_OF_PROGRAM\n"]);
    }
    function + "  esac\n}\n\neval \"$(program client.sh)\"\n"
}
