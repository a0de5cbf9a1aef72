//! Gives the same generated inputs to the copies of a rule in Rust, shell and Perl.

use std::os::unix::fs::symlink;
use std::process::Command;

use imirror_common::hashing::sha256_hex;
use imirror_common::privacy::{is_private_mirror_list_url, is_private_url};

use super::super::Exclusions;
use super::super::machine::WRITTEN_BY_IMIRROR_COMMENT;
use super::*;
use crate::scripts::{INSTALLABLE_SCRIPTS, setup_script};

impl TestMachine {
    /// Runs `program` in the root directory, with `code` in place of its last line, and returns the output.
    fn run_rule(&self, interpreter: &str, program: &str, code: &str, inputs: &[String]) -> String {
        self.write("/script", &format!("{}\n{code}", program.trim_end().rsplit_once('\n').unwrap().0));
        let mut command = Command::new(interpreter);
        let output = command.arg("script").args(inputs).env("LC_ALL", "C").current_dir(&self.root).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), "");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `code` in the setup script for each `$input`.
    pub(super) fn run_shell_rule(&self, code: &str, inputs: &[String]) -> String {
        self.run_rule("sh", setup_script(), &format!("root=.; for input; do {code}; done"), inputs)
    }

    fn assert_shell_agrees(&self, condition: &str, inputs: &[String], rule: impl Fn(&str) -> bool) {
        assert_verdicts(&self.run_shell_rule(&format!("{condition} && echo true || echo false"), inputs), inputs, rule);
    }

    fn assert_perl_agrees(&self, condition: &str, inputs: &[String], rule: impl Fn(&str) -> bool) {
        let program = INSTALLABLE_SCRIPTS.iter().find(|(name, _)| *name == "apt.pl").unwrap().1;
        let code = format!("for my $input (@ARGV) {{ print((do {{ {condition} }}) ? qq(true\\n) : qq(false\\n)) }}");
        assert_verdicts(&self.run_rule("perl", program, &code, inputs), inputs, rule);
    }
}

fn assert_verdicts(verdicts: &str, inputs: &[String], rule: impl Fn(&str) -> bool) {
    assert!(verdicts.lines().count() == inputs.len() && verdicts.contains("true") && verdicts.contains("false"));
    for (input, verdict) in inputs.iter().zip(verdicts.lines()) {
        assert_eq!(verdict, rule(input).to_string(), "{input}");
    }
}

/// Returns all texts that consist of one alternative from each part. Alternatives are separated by `|`.
fn combinations(parts: &[&str]) -> Vec<String> {
    parts.iter().fold(vec![String::new()], |starts, part| {
        starts.iter().flat_map(|start| part.split('|').map(move |choice| format!("{start}{choice}"))).collect()
    })
}

#[test]
fn all_languages_agree_on_private_urls() {
    let urls = combinations(&[
        "https://example.org/",
        "|pool/|priv/|guids/|by-hash/|by-hash/MD5/|by-hash/priv/|a.b/|key=|sha256:|20261224T000000Z|a.b?repo=|?key=",
        "|pool|eyJ|20261224T000000Z|debian12bookworm|aB3xY9kQ|aB3_xY9-kQ2|JBSWY3DPEHPK3PXP|deadbeef-cafe-|é@",
        "|/|.deb|-1/x|&arch=a.b|/hV7sQ2pLx9KdTz4R",
    ]);
    let machine = TestMachine::with_files(&[]);
    machine.assert_shell_agrees("is_private \"$input\"", &urls, is_private_url);
    machine.assert_shell_agrees("is_private \"$input\" list", &urls, is_private_mirror_list_url);
    machine.assert_perl_agrees("is_private($input)", &urls, is_private_url);
}

#[test]
fn shell_and_perl_agree_on_private_addresses() {
    let mut addresses =
        combinations(&["0|10|11|100|127|169|172|192", ".1|.15|.16|.31|.32|.63|.64|.127|.128|.168|.254", ".0.1"]);
    addresses.extend(combinations(&["|fc|fc00|fdff|fe80|febf|fec0|2001:db8", "::1"]));
    let rule = |address: &str| {
        let networks = "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.168.0.0/16 \
                        ::1/128 fc00::/7 fe80::/10";
        let address: std::net::IpAddr = address.parse().unwrap();
        networks.split(' ').any(|network| network.parse::<ipnet::IpNet>().unwrap().contains(&address))
    };
    let machine = TestMachine::with_files(&[]);
    machine.assert_shell_agrees(
        "line=$input addresses= public_addresses=; add_address; [ -n \"$addresses\" ]",
        &addresses,
        rule,
    );
    machine.assert_perl_agrees("is_private_address($input)", &addresses, rule);
}

#[test]
fn all_languages_agree_on_exclusions() {
    let list = "a.example.org\nb.example.org/debian\n[::1]:81\n";
    let urls = combinations(&[
        "http://",
        "A.example.org|a-example.org|b.example.org|[::1]",
        "|.uk|:81|:810",
        "/|/debian|/debian/x|/debian-x|/debian&x",
    ]);
    let machine = TestMachine::with_files(&[("/exclusions", list)]);
    let rule = |url: &str| Exclusions::parse(list).covers("", url);
    machine.assert_shell_agrees("HERE=.; is_excluded \"$input\"", &urls, rule);
    let condition = "($node, $node_name, $node_transport, $configuration) = ('node:1', 'lab1:1', 1, '');
        no warnings; *look_up_host = sub { q{} };
        @exclusions = split ' ', read_file('exclusions');
        ((route_request($input, ''))[1] // '') =~ /excluded/";
    machine.assert_perl_agrees(condition, &urls, rule);
}

#[test]
fn script_and_binary_agree_on_which_settings_files_belong_to_imirror() {
    let marker = WRITTEN_BY_IMIRROR_COMMENT;
    let headers = format!("|{marker}\n|{marker} sha256={}\n", sha256_hex("a\n"));
    let texts = combinations(&["|# mine\n", &headers, "|a\n|a\nb\n"]);
    let directories = "/etc|/etc/ostree/imirror|/usr/local/lib/imirror|/usr/local/lib/imirror/settings";
    let machine = TestMachine::with_files(&[]);
    let mut paths = Vec::new();
    for (index, text) in texts.iter().enumerate() {
        for path in combinations(&[directories, &format!("/{index}"), ".toml|.conf|imirror.conf"]) {
            machine.write(&path, text);
            let link = format!("{path}.link");
            symlink(path.rsplit('/').next().unwrap(), machine.path(&link)).unwrap();
            paths.extend([path, link]);
        }
    }
    machine.assert_shell_agrees("is_ours \"$input\"", &paths, |path| !machine.machine().has_non_imirror_file(path));
}
