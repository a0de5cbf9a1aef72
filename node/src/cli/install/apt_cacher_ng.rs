//! Recognises an apt-cacher-ng on the node's port, and describes how to switch from it. This module only reads
//! apt-cacher-ng's files.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::config::units;
use crate::os::net;
use crate::telemetry::text::replace_control_characters;

pub(super) const CONFIG_DIR: &str = "/etc/apt-cacher-ng";
const DEFAULT_CACHE_DIR: &str = "/var/cache/apt-cacher-ng";
const DEFAULT_SUPPORT_DIR: &str = "/usr/lib/apt-cacher-ng";

/// The file into which the operator copies the converted settings.
const DROP_IN_PATH: &str = "/etc/imirror/conf.d/apt-cacher-ng.toml";

/// The remapping rules that apt-cacher-ng is installed with. They are carried over only if they have been used.
const PACKAGED_RULES: [&str; 11] =
    ["alxrep", "cygwin", "debrep", "epel", "fedora", "gentoo", "klxrep", "secdeb", "sfnet", "slrep", "uburep"];

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The start of apt-cacher-ng's response to a request for `/`. That response has no `Server` header.
const ROOT_PAGE_STATUS: &[u8] = b"HTTP/1.1 406 Usage Information";

/// Returns whether apt-cacher-ng responds on this machine at the address on which the node would listen.
pub(super) fn is_listening(listen: SocketAddr) -> bool {
    let addresses = match listen.ip().is_unspecified() {
        true => [Some(Ipv4Addr::LOCALHOST.into()), net::primary_own_address()],
        false => [Some(listen.ip()), None],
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

/// Returns the steps for replacing the apt-cacher-ng whose configuration is in `config_dir`. `install_command` is the
/// command that installs the node.
pub(super) fn switching_steps(config_dir: &Path, install_command: &str) -> String {
    let settings = Settings::read(config_dir);
    let mut steps = Vec::new();
    let (toml, notes) = settings.convert();
    if !toml.is_empty() {
        steps.push(format!(
            "Carry over its settings:\n\nsudo mkdir -p /etc/imirror/conf.d\nsudo tee {DROP_IN_PATH} <<'END'\n{toml}END"
        ));
    }
    let cache_dir = replace_control_characters(settings.cache_dir()).replace('\'', "'\\''");
    steps.extend([
        "Stop apt-cacher-ng:\n\nsudo systemctl disable --now apt-cacher-ng".to_owned(),
        format!("Install imirror. Add any options that you have just used, such as --join:\n\n{install_command}"),
        format!("Copy the packages from its cache:\n\nsudo imirror prefetch import '{cache_dir}'"),
    ]);
    let mut text = "apt-cacher-ng is using the node's port, so nothing was installed or changed. imirror can replace \
                    apt-cacher-ng without any change on the clients.\n"
        .to_owned();
    // Writing to a `String` cannot fail.
    for (step, number) in steps.iter().zip(1..) {
        let _ = write!(text, "\n{number}. {step}\n");
    }
    for note in notes {
        let _ = write!(text, "\nNote: {}\n", replace_control_characters(&note));
    }
    text + "\nTo go back, run `sudo imirror uninstall` and `sudo systemctl enable --now apt-cacher-ng`."
}

/// The settings in apt-cacher-ng's `*.conf` files.
struct Settings {
    config_dir: PathBuf,
    /// The last value of each option, by lower-case name.
    options: BTreeMap<String, String>,
    /// The values of the `Remap-NAME` options, by name. A rule can consist of several lines.
    rules: BTreeMap<String, Vec<String>>,
}

impl Settings {
    fn read(config_dir: &Path) -> Self {
        let mut files: Vec<PathBuf> =
            fs::read_dir(config_dir).into_iter().flatten().flatten().map(|it| it.path()).collect();
        files.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
        files.sort();
        let (mut options, mut rules) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for line in files.iter().flat_map(|path| lines_without_comments(path)) {
            let Some((name, value)) = line.split_once([':', '=']) else { continue };
            let (name, value) = (name.trim(), value.trim().to_owned());
            match name.split_once('-').filter(|(prefix, _)| prefix.eq_ignore_ascii_case("remap")) {
                Some((_, rule)) => rules.entry(rule.to_owned()).or_default().push(value),
                None => drop(options.insert(name.to_ascii_lowercase(), value)),
            }
        }
        Self { config_dir: config_dir.to_owned(), options, rules }
    }

    fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn cache_dir(&self) -> &str {
        self.option("cachedir").unwrap_or(DEFAULT_CACHE_DIR)
    }

    /// Returns the equivalent imirror configuration, and notes about the settings that need the operator's attention.
    fn convert(&self) -> (String, Vec<String>) {
        let (mut toml, mut notes) = (String::new(), Vec::new());
        if let Some(proxy) = self.option("proxy").map(with_scheme) {
            // The output can end up in a log, so it must not contain the password.
            let masked = proxy.split_once("://").zip(proxy.rsplit_once('@')).map(|((scheme, _), (_, host))| {
                let dir = self.config_dir.display();
                notes.push(format!("Replace USER:PASSWORD in step 1 with the login from the Proxy line in {dir}."));
                format!("{scheme}://USER:PASSWORD@{host}")
            });
            toml += &format!("[upstream]\nproxy = {}\n", toml::Value::from(masked.unwrap_or(proxy)));
        }
        if let Some(addresses) = self.option("bindaddress") {
            notes.push(format!("apt-cacher-ng listens only on {addresses}. To restrict the node too, set `listen`."));
        }
        let mut repos = BTreeMap::new();
        for (rule, lines) in &self.rules {
            if !PACKAGED_RULES.contains(&rule.as_str()) || Path::new(self.cache_dir()).join(rule).is_dir() {
                repos.extend(self.convert_rule(rule, lines, &mut notes));
            }
        }
        for (name, upstreams) in repos {
            let key = if name.contains('+') { format!("\"{name}\"") } else { name };
            toml += &format!("[repos.{key}]\nupstreams = {}\n", toml::Value::from(upstreams));
        }
        (toml, notes)
    }

    /// Converts the lines `REQUESTED URLS ; BACKENDS ; FLAGS` of one rule into named repositories with their mirrors.
    fn convert_rule(&self, rule: &str, lines: &[String], notes: &mut Vec<String>) -> Vec<(String, Vec<String>)> {
        let field = |number: usize| lines.iter().filter_map(move |line| line.split(';').nth(number)?.into());
        let words = |number| field(number).flat_map(str::split_whitespace);
        let backends: Vec<String> = words(1).flat_map(|word| self.backend_urls(word)).collect();
        // Lists of mirrors are left out, because a node detects mirrors of the same repository by itself.
        let (paths, urls): (Vec<&str>, Vec<&str>) =
            words(0).filter(|word| !word.starts_with("file:")).partition(|word| word.starts_with('/'));
        let mut upstreams = Vec::new();
        for url in backends.iter().map(String::as_str).chain(urls.iter().copied()) {
            upstreams.extend(units::parse_base_url(&with_scheme(url)).filter(|url| !upstreams.contains(url)));
        }
        if words(2).next().is_some() {
            notes.push(format!("The flags of Remap-{rule} have no equivalent, and are not carried over."));
        }
        if backends.is_empty() {
            return Vec::new();
        }
        let mut names: Vec<&str> = paths.iter().map(|path| path.trim_matches('/')).collect();
        if names.is_empty() && !urls.is_empty() {
            names.push(rule);
        }
        let (valid, invalid): (Vec<&str>, Vec<&str>) =
            names.iter().partition(|name| units::is_repo_name(name) && !upstreams.is_empty());
        notes.extend(invalid.iter().map(|name| {
            format!(
                "/{name} in Remap-{rule} is not carried over. A named repository needs a name without dots or \
                 slashes, and a mirror URL without a password."
            )
        }));
        valid.into_iter().map(|name| (name.to_owned(), upstreams.clone())).collect()
    }

    /// Returns the URLs that a word in a rule's list of backends stands for: itself, or those in the named file.
    fn backend_urls(&self, word: &str) -> Vec<String> {
        let Some(file) = word.strip_prefix("file:") else { return vec![word.to_owned()] };
        let dirs = [&self.config_dir, Path::new(self.option("supportdir").unwrap_or(DEFAULT_SUPPORT_DIR))];
        let paths =
            [file.to_owned(), format!("{file}.default")].into_iter().flat_map(|name| dirs.map(|dir| dir.join(&name)));
        let urls_in = |path: PathBuf| {
            let (mut urls, mut site) = (Vec::new(), String::new());
            for line in lines_without_comments(&path) {
                match line.split_once(':').map(|(name, value)| (name.to_ascii_lowercase(), value.trim())) {
                    Some((name, _)) if name == "http" || name == "https" => urls.push(line.clone()),
                    Some((name, host)) if name == "site" => site = host.to_owned(),
                    Some((name, path)) if name == "archive-http" => urls.push(format!("{site}{path}")),
                    _ => {}
                }
            }
            urls
        };
        paths.map(urls_in).find(|urls| !urls.is_empty()).unwrap_or_default()
    }
}

/// Returns the trimmed lines of a file, or nothing if it is unreadable. A comment starts with `#` at the start of a
/// word.
fn lines_without_comments(path: &Path) -> Vec<String> {
    let bytes = fs::read(path).unwrap_or_default();
    let without_comment =
        |line: &str| line.split_whitespace().take_while(|word| !word.starts_with('#')).collect::<Vec<_>>().join(" ");
    String::from_utf8_lossy(&bytes).lines().map(without_comment).collect()
}

fn with_scheme(url: &str) -> String {
    if url.contains("://") { url.to_owned() } else { format!("http://{url}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_and_used_or_own_rules_are_carried_over_without_the_password() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        fs::create_dir_all(dir.path().join("cache/debrep")).unwrap();
        write(
            "acng.conf",
            "# Proxy: http://commented.example.org\nProxy: http://overridden.example.org\n\
             Remap-debrep: file:deb_mirror*.gz /debian ; file:backends_debian # Debian Archives\n\
             Remap-uburep: /ubuntu ; unused.example.org/ubuntu\n",
        );
        write("backends_debian", "# The operator has chosen no mirror.\n");
        write("backends_debian.default", "http://a.example.org/debian/\n\nSite: b.example.org\nArchive-http: /pub/\n");
        let own = "proxy = http://ann:se#cret@squid.example.org:3128\nRemap-lab: /lab /lab/old\n\
                   Remap-lab: ; https://lab.example.org/apt ; keyfile=x\n\
                   remap-tools: http://tools.example.org ; https://tools.example.org\nRemap-merged: file:mirrors\n";
        write("zz.conf", &format!("CacheDir: {}/cache\n{own}", dir.path().display()));
        write("ignored.conf.bak", "Proxy: http://backup.example.org");
        let steps = switching_steps(dir.path(), "sudo imirror install");
        assert_eq!(
            steps.split("END").nth(1).unwrap(),
            "'\n[upstream]\nproxy = \"http://USER:PASSWORD@squid.example.org:3128\"\n\
             [repos.debian]\nupstreams = [\"http://a.example.org/debian\", \"http://b.example.org/pub\"]\n\
             [repos.lab]\nupstreams = [\"https://lab.example.org/apt\"]\n\
             [repos.tools]\nupstreams = [\"https://tools.example.org\", \"http://tools.example.org\"]\n"
        );
        let import = format!(
            "4. Copy the packages from its cache:\n\nsudo imirror prefetch import '{}/cache'",
            dir.path().display()
        );
        for expected in [&import, "Replace USER:PASSWORD", "/lab/old in Remap-lab is not", "flags of Remap-lab"] {
            assert!(steps.contains(expected) && !steps.contains("cret"), "{expected}\n{steps}");
        }
    }

    #[test]
    fn missing_configuration_yields_the_default_steps() {
        let steps = switching_steps(Path::new("/nonexistent"), "sudo imirror install");
        assert!(
            steps.contains("1. Stop apt-cacher-ng") && steps.contains("import '/var/cache/apt-cacher-ng'"),
            "{steps}"
        );
    }
}
