//! Runs every subcommand that a package manager lists in its help, with and without the hooks. The exit status must be
//! the same. A command that needs no network must print the same and send no request, and any other must use the node.

use imirror_tests::client_machine::{APT_SETTINGS, ClientDistribution, ClientMachine};
use imirror_tests::metadata::metalink_page;
use imirror_tests::netns::with_loopback_only;
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::relay::RecordingRelay;
use imirror_tests::repositories::{create_pacman_repository, create_rpm_repository, signed_deb_repository};
use tempfile::TempDir;

const METALINK_PATH: &str = "/metalink?repo=lab&arch=noarch";

/// Runs a command as the user `$1` in a throw-away copy of the machine. With `$2`, the metadata has expired.
/// A hook's background requests inherit descriptor 7, so the script waits for them. They would otherwise count as
/// requests of the next command.
const TRY_SCRIPT: &str = r#"mount -t tmpfs tmpfs /mnt; cd /mnt; mkdir upper work all
mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work all
mount --rbind /dev all/dev; mount -t proc proc all/proc
[ -z "$2" ] || find all/var/cache/*dnf* -name '*.xml*' -exec touch -d '1 month ago' {} +
output=$(chroot --userspec="$1:$1" all env -i HOME="/home/user$1" PATH=/usr/local/bin:/usr/bin:/usr/sbin \
  sh -c "cd; $3" </dev/null 2>&1 7>&1)
printf '%s\n%s' "$output" $?"#;

/// The name of each situation, and the first two arguments of [`TRY_SCRIPT`].
const SITUATIONS: [(&str, &str); 3] = [("root", "0 ''"), ("user", "65534 ''"), ("expired", "0 yes")];

struct PackageManager {
    system: ClientDistribution,
    family: &'static str,
    refresh: &'static str,
    /// A script that prints the commands to compare, including those that shell completion runs.
    list_commands: &'static str,
    /// The intended differences, as `SITUATION: COMMAND: DIFFERENCE`.
    intended: &'static [&'static str],
}

struct Outcome {
    status: String,
    /// The output without digits, which include times.
    output: String,
    uses_network: bool,
    bypasses_node: bool,
}

/// Serves a repository of the family, and returns a client's files and the paths of the metadata and the package.
fn publish(family: &str, origin: &Origin, tree: &TempDir) -> (Vec<(&'static str, String)>, [String; 2]) {
    let (package, metadata) = match family {
        "apt" => (signed_deb_repository(tree.path()), "/dists/stable/InRelease"),
        "pacman" => (create_pacman_repository(tree.path()), "/lab.db"),
        _ => (create_rpm_repository(tree.path()), "/repodata/repomd.xml"),
    };
    let url = origin.url("");
    let served = tree.path().join("repo");
    origin.serve_directory(&served);
    origin.put(METALINK_PATH, metalink_page(&[&origin.page(metadata).body], &[url.clone(), origin.url("/other")]));
    origin.put("/lab.files", Page::new(origin.page(metadata).body.to_vec()));
    let files = vec![
        (APT_SETTINGS.0, APT_SETTINGS.1.into()),
        ("/etc/apt/sources.list", format!("deb [trusted=yes] {url} stable main\n")),
        ("/etc/dnf/vars/releasever", "1\n".into()),
        ("/etc/rpm/macros", "%_pkgverify_level digest\n%_dbpath /var/lib/rpm\n".into()),
        ("/etc/yum.repos.d/lab.repo", format!("[lab]\nname=lab\ngpgcheck=0\nmetalink={url}{METALINK_PATH}\n")),
        ("/etc/zypp/repos.d/lab.repo", format!("[lab]\nautorefresh=1\ntype=rpm-md\ngpgcheck=0\nbaseurl={url}\n")),
        ("/etc/pacman.conf", format!("[options]\nArchitecture = auto\nSigLevel = Never\n[lab]\nServer = {url}\n")),
    ];
    (files, [metadata.into(), format!("/{}", package.strip_prefix(served).unwrap().display())])
}

fn compare_with_and_without_hooks(manager: &PackageManager) {
    let origin = Origin::start();
    let tree = TempDir::new().unwrap();
    let (files, paths) = publish(manager.family, &origin, &tree);
    let node = Node::start(&[origin.address()], "");
    let relay = RecordingRelay::start(node.address().parse().unwrap());
    let set_up = format!(
        "curl -fsS http://{0}/-/setup | sh -s -- --no-binary --node {0} --family {1}",
        relay.address(),
        manager.family
    );
    let machines = ["true", &set_up].map(|set_up| {
        let machine = ClientMachine::with_distribution(manager.system, &files);
        std::fs::write(machine.path("/try"), TRY_SCRIPT).unwrap();
        machine.sh(&format!(
            "rm -f /etc/dnf/libdnf5-plugins/local.conf; install -d -o 65534 /home/user0 /home/user65534; rpm --initdb
             touch -d '1 year ago' /etc/yum.repos.d/*; {set_up}; {}",
            manager.refresh
        ));
        machine
    });
    let direct = |path: &str| origin.requests(path).iter().filter(|seen| !seen.headers.contains_key("via")).count();
    let counts = || [direct(&paths[0]) + direct(&paths[1]), direct(METALINK_PATH), relay.sent_text().len()];
    let run = |machine: &ClientMachine, situation: &str, command: &str| {
        let before = counts();
        let output = machine.sh(&format!("unshare --mount sh /try {situation} '{command}'"));
        let (output, status) = output.rsplit_once('\n').unwrap();
        let after = counts();
        Outcome {
            status: status.into(),
            output: output
                .lines()
                .filter(|line| !line.contains("expiration check"))
                .collect::<Vec<_>>()
                .join("\n")
                .replace(char::is_numeric, ""),
            uses_network: after != before,
            bypasses_node: after[0] != before[0],
        }
    };
    let commands = machines[0].sh(manager.list_commands);
    assert!(commands.lines().count() > 10, "{commands}");
    let mut differences = Vec::new();
    // Only dnf's hook depends on the age of the metadata.
    for (name, situation) in &SITUATIONS[..if manager.family == "dnf" { 3 } else { 2 }] {
        for command in commands.lines() {
            let [plain, hooked] = machines.each_ref().map(|machine| run(machine, situation, command));
            println!("{name}: {command}: exit status {}, network: {}", plain.status, plain.uses_network);
            let checks = [
                (plain.status != hooked.status, "status"),
                (plain.uses_network != hooked.uses_network, "network"),
                (!plain.uses_network && plain.output != hooked.output, "output"),
                (hooked.bypasses_node, "bypass"),
            ];
            for (_, difference) in checks.iter().filter(|(differs, _)| *differs) {
                println!("{}\n--- with the hooks:\n{}", plain.output, hooked.output);
                differences.push(format!("{name}: {command}: {difference}"));
            }
        }
    }
    differences.retain(|difference| !manager.intended.contains(&difference.as_str()));
    assert!(differences.is_empty(), "{differences:#?}");
}

fn check(manager: PackageManager) {
    with_loopback_only(move || compare_with_and_without_hooks(&manager));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn apt_subcommands_do_not_notice_the_hook() {
    check(PackageManager {
        system: ClientDistribution::Today,
        family: "apt",
        refresh: "apt-get update",
        list_commands: r"for program in apt apt-get; do
              $program --help | sed -n 's/^  \([a-z-]*\) - .*/'$program' -o APT::Get::Assume-Yes=1 \1 imirror-hello/p'
            done | sed 's/update .*/update/'
            echo apt-cache --no-generate pkgnames imirror",
        intended: &[],
    });
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf4_subcommands_do_not_notice_the_hook() {
    check(PackageManager {
        system: ClientDistribution::Stable,
        family: "dnf",
        refresh: "dnf makecache",
        list_commands: r"dnf --help | sed -n 's/^\([a-z-]\+\)   .*/dnf -y \1/p' |
              sed '/install\|remove\|downgrade\|provides\|search\|deplist/s/$/ imirror-hello/'
            echo /usr/bin/python3 -m dnf.cli.completion_helper install imirror -d 0 -q -C",
        intended: &[],
    });
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn dnf5_subcommands_do_not_notice_the_hook() {
    check(PackageManager {
        system: ClientDistribution::Today,
        family: "dnf",
        refresh: "dnf makecache",
        list_commands: r#"names() { dnf "$@" --help | sed -n -e '/Aliases/,/^ *$/d' -e '/ommands:/,/^ *$/s/^  \([a-z][a-z-]*\) .*/\1/p'; }
            for name in $(names); do { names $name | grep . || echo; } | sed "s/^/$name /"; done | while read -r words; do
              case $words in *reboot) continue ;; esac
              # Leave out the commands that need other arguments than a package, for which dnf5 exits with 2.
              for words in "$words" "$words imirror-hello"; do
                case $(unshare --mount sh /try 0 '' "dnf -C --assumeno $words" | tail -n 1) in
                  2) ;;
                  *) echo "dnf -y $words"; break ;;
                esac
              done
            done
            echo dnf5 --complete=2 dnf install imirror"#,
        // dnf5 does not tell its hooks whether it is going to load the metadata, which `do` does for a package.
        intended: &["expired: dnf -y do: network"],
    });
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn zypper_subcommands_do_not_notice_the_hook() {
    check(PackageManager {
        system: ClientDistribution::Today,
        family: "zypper",
        refresh: "zypper refresh",
        list_commands: r"zypper --help | sed -n '/^Commands:/,$s/^      \([a-z][a-z-]*\).*/zypper -n \1/p' |
              sed '/\(install\|remove\|info\|provides\| download\)$/s/$/ imirror-hello/' | grep -v ' ps$'
            echo zypper -q help install",
        intended: &[],
    });
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn pacman_operations_do_not_notice_the_hook() {
    check(PackageManager {
        system: ClientDistribution::Today,
        family: "pacman",
        refresh: "pacman -Sy",
        list_commands: r"pacman --help | sed -n 's/^ *pacman {\(-.\).*/pacman --noconfirm \1 imirror-hello/p'
            pacman -S --help | sed -n '/</!s/^  -\(.\),.*/pacman --noconfirm -S\1/p'
            echo pacman -Slq",
        // pacman needs its servers before it finds that there is nothing to upgrade.
        intended: &["root: pacman --noconfirm -Su: network"],
    });
}
