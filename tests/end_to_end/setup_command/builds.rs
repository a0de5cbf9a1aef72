//! Tests `--family builds` with real podman and Docker and unchanged Dockerfiles. The steps in `tests/fixtures/builds`
//! must produce the same files with and without it. The same hosts also run CI jobs, and the Compose file.

use std::collections::BTreeSet;
use std::process::Command;

use imirror_tests::client_machine::{ClientDistribution, FAKE_APK_SCRIPT, SETUP, build_host_root};
use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::metadata::metalink_page;
use imirror_tests::netns::Lan;
use imirror_tests::node::{Node, imirror_binary};
use imirror_tests::origin::Origin;
use imirror_tests::repositories::{create_rpm_repository, signed_deb_repository};
use imirror_tests::run_command;
use imirror_tests::signing_key::SigningKey;
use imirror_tests::site::live_node_count;
use imirror_tests::source_tree::{fenced_blocks, read_source, workspace_root};
use imirror_tests::tls::CertificateAuthority;
use tempfile::TempDir;

use super::fixtures::apk_repository;

const APT_STEP: &str = "RUN apt-get update && apt-get install -y imirror-hello && rm -r /var/log/* /var/cache/apt";
const JOB_OPTIONS: &str = "--volume /usr/local/lib/imirror/builds/job:/dev/.imirror:ro \
                           --env APT_CONFIG=/dev/.imirror/apt.conf --env BASH_ENV=/dev/.imirror/bash-env";
const JOB_VOLUME: &str = "/usr/local/lib/imirror/builds/job:/dev/.imirror:ro";
const JOB_FIRST_LINE: &str = "test ! -r /dev/.imirror/bash-env || . /dev/.imirror/bash-env";
const JOB_SCRIPT: &str = "{ dnf5 -y install imirror-hello; apk update; apk add second; } </dev/null
test ! -w /dev/.imirror/site; rm -r /usr/bin/curl /usr/share/hello; apt-get update; apt-get install -y imirror-hello";

/// Each base image, with its steps for the comparison.
const AWKWARD_BUILDS: [(&str, &str); 2] = [
    ("base", include_str!("../../fixtures/builds/base.steps")),
    ("dnf4", include_str!("../../fixtures/builds/dnf4.steps")),
];

/// Describes every file of an image, and prints what its steps have seen. The manual lists the two variables. Logs,
/// databases and keyrings contain times, so only their names are compared.
const DESCRIBE_IMAGE_SCRIPT: &str = r#"
test ! -e /dev/.imirror; unset IFS; cd /
find . -xdev -printf '%p %M %U %l\n'
find etc guest root tmp usr/local var -type f ! -path '*/log/*' ! -name '*.sqlite*' ! -name '*cache.bin' ! -name 'host*' \
  ! -path '*/pubring/*' ! -name '*.lock' -exec md5sum {} + 2>/dev/null || :
grep -rz '' seen | tr '\0' '\n' | grep -v -e :HOSTNAME= -e ^HOSTNAME= -e ^seen/environment:APT_CONFIG= -e ^seen/environment:BASH_ENV="#;

/// Builds the program `apk`, which runs a script. A hook leaves a package manager alone that is a script itself. Then
/// packs this machine's dnf 4 with the packages that it and the hook need.
const PACK_SCRIPT: &str = r#"
echo 'int execv(); int main(int count, char **words) { return execv("/usr/sbin/fake-apk", words); }' | cc -w -xc -o image/usr/sbin/apk -
packages=$(apt-cache depends --recurse --installed --important dnf base-files coreutils curl dash findutils grep sed | grep '^[a-z]')
{ dpkg -L $packages 2>/dev/null; echo /etc/passwd; echo /lib64; } | sed -E 's,^/(s?bin|lib|lib64)/,/usr&,' | sort -u |
  grep -Ev '^[^/]|^/etc/dnf|^/usr/share/(doc|info|locale|man|perl|zoneinfo)|/gconv|-gnu/perl' |
  tar -cf dnf4.tar --no-recursion --ignore-failed-read -T - 2>/dev/null
cd image; find key.asc etc seen -type f | tar -rf ../dnf4.tar -T -"#;

/// Makes the builders work inside a test machine, and packs the system at `$system` with the files in `image/`.
const PREPARE_SCRIPT: &str = r#"
for storage in containers containerd docker; do mount --mkdir -t tmpfs tmpfs /var/lib/$storage; done
mount -t tmpfs tmpfs /var/tmp
echo '{"bridge": "none", "iptables": false, "ip6tables": false, "ip-forward": false}' >/etc/docker/daemon.json
printf '[containers]\npids_limit = 0\ndefault_ulimits = ["nofile=1024", "nproc=4096"]\n[engine]\ncgroup_manager = "cgroupfs"\n' \
  >/etc/containers/containers.conf
chmod 755 image/usr/sbin/fake-apk
mount --mkdir -t tmpfs tmpfs /layer; cp -r image/* /layer
mount --mkdir -t overlay -o "lowerdir=/layer:$system" overlay /base
tar -cf /tmp/base.tar -C /base --exclude=./dev/* --exclude=local.conf --exclude=./usr/share/doc \
  --exclude=./usr/share/locale --exclude=./usr/share/man --exclude=systemd --exclude=gconv --exclude='*zypp*' ."#;

/// Prepares a source tree whose image is built from `base` and the binary under test, instead of from downloads.
/// That base has no `useradd`, and the test's Docker has no bridge.
const COMPOSE_SOURCE_SCRIPT: &str = r#"
mkdir -p source/deploy/licenses "$PLUGINS"; cd source
cp -r "$SOURCE"/LICENSE-* .; cp -r "$SOURCE"/deploy/compose "$SOURCE"/deploy/container "$SOURCE"/deploy/etc deploy
cp "$SOURCE"/deploy/licenses/*.txt deploy/licenses; cp "$BINARY" imirror; cp "$COMPOSE" "$PLUGINS"
sed -i -e '1,/^RUN cargo/d; s/^FROM .*/FROM base/; s/apt-get [^\]*/true /; s/--from=build [^ ]*/imirror/' \
  -e 's,useradd [^\]*,echo imirror:x:3142:3142::/:/bin/false >>/etc/passwd \&\& echo imirror:x:3142: >>/etc/group ,' \
  deploy/container/Containerfile
echo 'services: {imirror: {build: {network: host}}}' >deploy/compose/compose.override.yaml
echo 'repos.lab.upstreams = ["'"$UPSTREAM"'"]' >>deploy/compose/settings.toml"#;

/// A node, signed HTTPS repositories for apt, dnf and apk, and a host whose builder has the images `base` and `dnf4`.
struct BuildFixture {
    host: Machine,
    builder: &'static str,
    node: Node,
    origin: Origin,
    packages: [String; 3],
    _lan: Lan,
}

impl BuildFixture {
    fn new(builder: &'static str) -> Self {
        let lan = Lan::new(2);
        let authority = CertificateAuthority::default();
        let key = SigningKey::new();
        let tls = authority.server_config(&lan.internet_host().address().to_string(), (2000, 2100));
        let listener = lan
            .internet_host()
            .run_in_network_namespace(|| std::net::TcpListener::bind((lan.internet_host().address(), 443)).unwrap());
        let origin = Origin::start_tls_on(listener, tls);
        let tree = TempDir::new().unwrap();
        let url = format!("https://{}", lan.internet_host().address());
        let served = tree.path().join("repo");
        let packages = [signed_deb_repository, create_rpm_repository, apk_repository]
            .map(|create| format!("/{}", create(tree.path()).strip_prefix(&served).unwrap().display()));
        let repomd = std::fs::read_to_string(served.join("repodata/repomd.xml")).unwrap();
        std::fs::write(served.join("repodata/repomd.xml.asc"), key.sign_detached(&repomd)).unwrap();
        origin.serve_directory(&served);
        origin.put("/metalink", metalink_page(&[repomd.as_bytes()], &[url.clone(), format!("{url}/other")]));

        let system = ClientDistribution::Today.root();
        let host = Machine::start_with_directory(&build_host_root(), &system, lan.host(1), "builder");
        let repository =
            format!("[lab]\nmetalink={url}/metalink\ngpgcheck=0\nrepo_gpgcheck=1\ngpgkey=file:///key.asc\n");
        for (path, content) in [
            ("key.asc", std::fs::read(key.export_armoured_public_key()).unwrap()),
            ("etc/apt/trusted.gpg.d/lab.gpg", std::fs::read(tree.path().join("key.gpg")).unwrap()),
            ("etc/apt/sources.list", format!("deb [arch=amd64] {url} stable main\n").into()),
            ("etc/yum.repos.d/lab.repo", repository.into()),
            ("etc/rpm/macros", "%_pkgverify_level digest\n".into()),
            ("etc/apk/repositories", format!("{url}/v3.20/main\n").into()),
            ("etc/ssl/certs/ca-certificates.crt", authority.pem().into()),
            ("usr/sbin/fake-apk", FAKE_APK_SCRIPT.into()),
            ("etc/dnf/dnf.conf", "[main]\n".into()),
            ("etc/dnf/vars/releasever", "1\n".into()),
            ("seen/status", Vec::new()),
        ] {
            let path = host.shared_dir().join("image").join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        run_command(Command::new("sh").args(["-ec", PACK_SCRIPT]).current_dir(host.shared_dir()));
        let bundle = host.shared_dir().join("image/etc/ssl/certs/ca-certificates.crt");
        let mut node = Node::on_host(lan.host(0), "node", "").with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
        node.run();
        host.shell(&format!(
            "system='{}'{PREPARE_SCRIPT}; cp -r image/etc/apt image/etc/ssl /etc; mkdir context
             curl -fsSo setup http://{}/-/setup; {builder} import /tmp/base.tar base; {builder} import dnf4.tar dnf4
             rm /tmp/base.tar dnf4.tar",
            system.display(),
            node.address()
        ));
        Self { host, builder, node, origin, packages, _lan: lan }
    }

    /// Runs a script in a service. Other commands are outside the machine's cgroups, so they cannot start containers.
    fn run_as_service(&self, script: &str) -> String {
        std::fs::write(self.host.shared_dir().join("script"), script).unwrap();
        self.host.shell("systemd-run -qd -p Type=oneshot -p Delegate=yes sh -ec 'sh -e script >out 2>log' || { cat out log; false; }; cat out")
    }

    fn build(&self, steps: &str) -> String {
        self.build_from("base", steps)
    }

    /// Builds an image without the layer cache, and returns its ID.
    fn build_from(&self, base: &str, steps: &str) -> String {
        std::fs::write(self.host.shared_dir().join("context/Dockerfile"), format!("FROM {base}\n{steps}\n")).unwrap();
        let options = if self.builder == "podman" { "--timestamp 0 --layers=false" } else { "" };
        self.run_as_service(&format!(
            "{} build {options} --no-cache --network host --iidfile id context >&2; cat id",
            self.builder
        ))
    }

    /// Returns how often upstream has sent each package.
    fn downloads(&self) -> [usize; 3] {
        self.packages.each_ref().map(|path| self.origin.requests(path).iter().filter(|seen| seen.sent > 0).count())
    }

    /// With `BENCHMARK_STEPS=N`, prints the time of an empty step in the fastest of three builds with that many steps.
    fn benchmark(&self, when: &str) {
        let Ok(steps) = std::env::var("BENCHMARK_STEPS").unwrap_or_default().parse::<u16>() else { return };
        let times = (0..3).map(|_| {
            let start = std::time::Instant::now();
            self.build(&"RUN true\n".repeat(steps.into()));
            start.elapsed() / u32::from(steps)
        });
        println!("{} {when} the setup: {:.2?} for each step", self.builder, times.min().unwrap());
    }

    fn set_up(&self) {
        self.benchmark("before");
        self.host.shell(&format!("sh setup --binary {LOCAL_BINARY} --family builds; systemctl try-restart docker"));
        self.benchmark("after");
        let status = self.host.shell(&format!("{SETUP} --check --family builds; {SETUP} --status --family builds"));
        let is_cached = |line: &str| line.starts_with("builds: cached by") && line.contains(self.builder);
        assert!(status.lines().any(is_cached), "{status}");
    }

    /// Runs a job with the options that the setup prints, for which upstream must send no package. The job deletes curl
    /// before it runs apt. A container without the options must be unchanged.
    fn check_jobs(&self) {
        let output = self.host.shell(&format!("{SETUP} --family builds"));
        assert!(output.contains(JOB_OPTIONS), "{output}");
        let manual = read_source("docs/build-farms.md");
        for value in [JOB_VOLUME, JOB_FIRST_LINE] {
            assert!(manual.contains(value) && output.contains(value), "the manual or the setup lacks {value}");
        }
        let own_variables = format!("--volume {JOB_VOLUME} --env APT_CONFIG=/a --env BASH_ENV=/b");
        assert_eq!(
            self.run_job(&own_variables, &format!("{JOB_FIRST_LINE}; printenv APT_CONFIG BASH_ENV")),
            "/a\n/b\n"
        );
        let before = self.downloads();
        self.run_job(JOB_OPTIONS, JOB_SCRIPT);
        self.run_job(&format!("--volume {JOB_VOLUME}"), &format!("{JOB_FIRST_LINE}\n{JOB_SCRIPT}"));
        assert_eq!(self.downloads(), before);
        assert_eq!(self.run_job("", "{ env; ls -A /dev; } | grep imirror || echo unchanged"), "unchanged\n");
    }

    /// Passes a script to bash in a container on standard input, as GitLab Runner does.
    fn run_job(&self, options: &str, script: &str) -> String {
        let command = format!("{} run -i --rm --network host {options} base bash -e", self.builder);
        self.run_as_service(&format!("{command} <<'END'\n{script}\nEND"))
    }

    /// Starts the Compose file as a second node of the site, with the commands in the manual.
    fn check_compose_file(&self) {
        run_command(
            Command::new("sh")
                .args(["-ec", COMPOSE_SOURCE_SCRIPT])
                .current_dir(self.host.shared_dir())
                .env("SOURCE", workspace_root())
                .env("BINARY", imirror_binary())
                .env("COMPOSE", build_host_root().with_file_name("docker-compose").join("bin/docker-compose"))
                .env("PLUGINS", self.host.shared_dir().join("docker/cli-plugins"))
                .env("UPSTREAM", format!("https://{}", self.origin.address())),
        );
        let site = run_command(&mut self.node.command(&["site", "show", "--json"]));
        let token = serde_json::from_str::<serde_json::Value>(&site).unwrap()["token"].to_string();
        let manual = read_source("docs/build-farms.md");
        let commands = fenced_blocks(&manual, "sh").into_iter().find(|block| block.contains("docker compose up"));
        let run = |script: &str| self.run_as_service(&format!("export DOCKER_CONFIG=/mnt/docker; cd source; {script}"));
        let output = run(&format!("echo IMIRROR_SITE_TOKEN={token} >deploy/compose/.env\n{}", commands.unwrap()));
        assert!(output.contains(token.trim_matches('"')), "{output}");
        self.node.wait_for(|| live_node_count(&self.node) == 2);
        let before = self.downloads();
        let package = &self.packages[0];
        self.host.shell(&format!("curl -fsSo /dev/null http://localhost:3142/lab{package}"));
        assert_eq!(self.downloads(), before, "the package comes from the first node");
        run("cd deploy/compose; docker compose down --volumes");
    }

    /// Builds the images of [`AWKWARD_BUILDS`], and returns the lines that describe them.
    fn build_and_describe_images(&self) -> BTreeSet<String> {
        std::fs::write(self.host.shared_dir().join("describe"), DESCRIBE_IMAGE_SCRIPT).unwrap();
        let describe = |(base, steps)| {
            let image = self.build_from(base, steps);
            let text =
                self.run_as_service(&format!("{} run -i --rm --network host {image} sh -e <describe", self.builder));
            assert!(text.contains("./usr/share/hello/data") && text.contains("seen/status"), "{base}");
            text.lines().map(|line| format!("{base}: {line}")).collect::<Vec<_>>()
        };
        AWKWARD_BUILDS.into_iter().flat_map(describe).collect()
    }

    /// Builds the images before and after the setup. They must be the same, and all steps of the second build together
    /// must take each package from upstream once.
    fn set_up_and_compare_images(&self) {
        let without = self.build_and_describe_images();
        let direct_downloads = self.downloads();
        self.set_up();
        let with = self.build_and_describe_images();
        let [missing, added] = [without.difference(&with), with.difference(&without)].map(Vec::from_iter);
        assert!(missing.is_empty() && added.is_empty(), "missing: {missing:#?}\nadded: {added:#?}");
        assert_eq!((direct_downloads, self.downloads()), ([2, 3, 1], [3, 4, 2]));
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn podman_builds_the_same_image_with_the_cache() {
    let lab = BuildFixture::new("podman");
    let status = lab.host.shell(&format!("sh setup --no-binary --family all; {SETUP} --status; {SETUP} --undo"));
    assert!(status.contains("Not cached: packages in image builds") && status.contains("and chroots"), "{status}");
    lab.set_up_and_compare_images();
    // podman 6 reads this file instead of the drop-in that selects the wrapper, unless root runs it.
    lab.host.shell("cd /etc/containers; for file in $(ls containers.conf.d); do test \"$(cut -c 1 containers.rootless.conf.d/$file | uniq)\" = '#'; done");
    let status = lab.host.shell(&format!("{SETUP} --status --family builds"));
    assert!(status.contains("--isolation chroot") && !status.contains("pasta"), "{status}");
    let port = lab.node.address().rsplit(':').next().unwrap().parse::<u16>().unwrap();
    let _own_node =
        lab.host.host().run_in_network_namespace(|| std::net::TcpListener::bind(("127.0.0.1", port)).unwrap());
    let status = lab.host.shell(&format!("{SETUP} --status --family builds"));
    assert!(status.contains("Not cached: podman build with pasta"), "{status}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn podman_jobs_use_the_cache_and_builds_succeed_whatever_is_broken() {
    let mut lab = BuildFixture::new("podman");
    lab.set_up();
    lab.run_job(JOB_OPTIONS, JOB_SCRIPT);
    lab.check_jobs();
    let image = lab.build(APT_STEP);
    assert_eq!(lab.downloads(), [1, 1, 1]);
    let assert_bypass = |lab: &BuildFixture, change: &str| {
        lab.host.shell(change);
        let before = lab.downloads()[0];
        assert_eq!((lab.build(APT_STEP), lab.downloads()[0]), (image.clone(), before + 1), "{change}");
    };
    lab.node.stop();
    assert_bypass(&lab, "true");
    lab.run_job(JOB_OPTIONS, JOB_SCRIPT);
    lab.node.run();
    assert_bypass(&lab, "echo 10.77.0.254 >/usr/local/lib/imirror/exclusions");
    assert_bypass(&lab, "cd /usr/local/lib/imirror; rm exclusions; echo 'if (' | tee builds/step/imirror[237]");
    lab.build("RUN dnf5 --version && bash -c 'dnf5 --version'");
    assert_bypass(&lab, "rm -r /usr/local/lib/imirror/builds");

    let output = lab.host.shell(&format!(
        "echo 'runtimes.crun = [\"/usr/bin/crun\"]' >>/etc/containers/containers.conf; {SETUP} --family builds
         ! grep -r imirror /etc/containers"
    ));
    assert!(output.contains("podman build: /etc/containers/containers.conf selects its runtime"), "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn docker_builds_the_same_image_with_the_cache_and_without_a_restart_after_the_undo() {
    let lab = BuildFixture::new("docker");
    let output = lab.host.shell(&format!("sh setup --binary {LOCAL_BINARY}; {SETUP} --undo"));
    assert!(output.contains("imirror-setup --family builds"), "{output}");
    lab.set_up_and_compare_images();
    lab.check_jobs();
    lab.check_compose_file();
    assert_eq!(lab.host.shell(&format!("{SETUP} --undo >&2; find /etc /usr/local -name '*imirror*'")), "");
    lab.build(APT_STEP);
    assert_eq!(lab.downloads(), [4, 4, 2]);
}
