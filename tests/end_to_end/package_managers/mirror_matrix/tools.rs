//! Configures and runs the real package managers. A run starts without metadata, and downloads all packages.

use imirror_tests::client_machine::{APT_SETTINGS, ClientDistribution, ClientMachine};
use imirror_tests::signing_key::SigningKey;

use super::mirrors::{
    CURRENT, Format, Mirror, OLD, PACKAGE_MARK, PACKAGES_PER_REPOSITORY, REPOSITORIES, package_names,
};

const CACHES: &str = "/var/lib/apt/lists /var/cache/apt /var/cache/dnf /var/cache/libdnf5 /var/cache/zypp \
                      /var/lib/pacman/sync /var/cache/pacman/pkg";

pub(super) fn clear_caches_script() -> String {
    format!(
        "rm -rf {CACHES} /run/imirror-client/*
         mkdir -p /var/lib/apt/lists/partial /var/cache/apt/archives/partial /var/cache/pacman/pkg"
    )
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Tool {
    /// The name of the command, which is also its family in the setup.
    pub(super) name: &'static str,
    pub(super) system: ClientDistribution,
}

/// What a run has achieved.
#[derive(Debug, Clone)]
pub(super) struct Run {
    /// The edition of each repository, if all packages have arrived.
    pub(super) editions: Option<[u8; 2]>,
    pub(super) has_warned: bool,
    pub(super) output: String,
}

impl Tool {
    pub(super) fn format(self) -> Format {
        match self.name {
            "apt" => Format::Deb,
            "pacman" => Format::Arch,
            _ => Format::Rpm,
        }
    }

    /// Creates a machine that lists `mirrors` for each repository.
    pub(super) fn new_machine(self, mirrors: &[Mirror], key: &SigningKey) -> ClientMachine {
        let machine = ClientMachine::with_distribution(self.system, &[]);
        let append = |path: &str, text: String| {
            let path = machine.path(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, std::fs::read_to_string(&path).unwrap_or_default() + &text).unwrap();
        };
        match self.name {
            "apt" => append(APT_SETTINGS.0, format!("{}Acquire::Retries 0;\n", APT_SETTINGS.1)),
            "pacman" => append("/etc/pacman.conf", "[options]\nSigLevel = Never\nParallelDownloads = 5\n".into()),
            "zypper" => append("/etc/zypp/zypp.conf", "[main]\ndownload.max_silent_tries = 1\n".into()),
            _ => drop(machine.sh("rm -f /etc/dnf/libdnf5-plugins/local.conf")),
        }
        std::fs::copy(key.public_key_path(), machine.path("/key.gpg")).unwrap();

        for name in REPOSITORIES {
            let urls: Vec<_> = mirrors.iter().map(|mirror| mirror.origin.url(&format!("/{name}"))).collect();
            let section = format!("[{name}]\nname={name}\nenabled=1\ngpgcheck=0\nbaseurl={}\n", urls.join("\n  "));
            match self.name {
                "apt" => {
                    let list = format!("/etc/apt/{name}.mirrors");
                    for (url, priority) in urls.iter().zip(1..) {
                        append(&list, format!("{url}\tpriority:{priority}\n"));
                    }
                    let source = format!("deb [arch=amd64 signed-by=/key.gpg] mirror+file:{list} stable main\n");
                    append("/etc/apt/sources.list", source);
                }
                "pacman" => append("/etc/pacman.conf", format!("[{name}]\nServer = {}\n", urls.join("\nServer = "))),
                "zypper" => append(&format!("/etc/zypp/repos.d/{name}.repo"), section + "type=rpm-md\nautorefresh=1\n"),
                _ => append(&format!("/etc/yum.repos.d/{name}.repo"), section + "skip_if_unavailable=0\n"),
            }
        }
        machine
    }

    pub(super) fn download(self, machine: &ClientMachine, proxy: Option<&str>) -> Run {
        let command = match self.name {
            "apt" => "apt-get update; apt-get -y --download-only install",
            "pacman" => "pacman --noconfirm -Syw",
            "zypper" => "zypper --non-interactive download",
            _ => "dnf -y --releasever=1 install --downloadonly",
        };
        let names: Vec<_> = REPOSITORIES.into_iter().flat_map(package_names).collect();
        let environment = proxy.map(|proxy| format!("export http_proxy=http://{proxy} no_proxy=")).unwrap_or_default();
        let output = machine.sh(&format!(
            "set +e; {}; {environment}
             {{ {command} {}; }} 2>&1
             grep -rsah '^{PACKAGE_MARK} ' {CACHES} | sort -u",
            clear_caches_script(),
            names.join(" ")
        ));

        let edition_of = |repository| {
            let count = |edition| output.matches(&format!("{PACKAGE_MARK} {repository} {edition} ")).count();
            (OLD..=CURRENT).find(|edition| count(*edition) == PACKAGES_PER_REPOSITORY)
        };
        let [first, second] = REPOSITORIES.map(edition_of);
        let editions = first.zip(second).map(<[u8; 2]>::from);
        Run { editions, has_warned: output.contains("Updates may be missing"), output }
    }
}
