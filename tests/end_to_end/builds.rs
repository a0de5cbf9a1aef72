//! Tests `--family builds` with real podman and Docker and unchanged Dockerfiles.

use std::path::PathBuf;

use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::Origin;
use imirror_tests::tls::CertificateAuthority;
use tempfile::TempDir;

use crate::clients::create_rpm_repository;
use crate::mirror_list_urls::metalink_page;
use crate::republished::SigningKey;
use crate::setup::{ClientDistribution, signed_deb_repository};
use crate::setup_wrappers::{FAKE_APK_SCRIPT, apk_repository};

pub(super) const SETUP: &str = "/usr/local/sbin/imirror-setup";
const APT_STEP: &str = "RUN apt-get update && apt-get install -y imirror-hello && rm -r /var/log/* /var/cache/apt";
const OTHER_STEPS: &str = r#"RUN ["dnf5", "-y", "--releasever=1", "install", "imirror-hello"]
RUN apk update && apk add second && test -z "$(find /var/cache/libdnf5 -name 'imirror-*' -o -type l)"
USER nobody
RUN cd /tmp && apt-get download imirror-hello && ! command -v microdnf"#;

/// Makes the builders work inside a test machine, and packs the system at `$system` with the files in `image/`.
const PREPARE_SCRIPT: &str = r#"
for storage in containers containerd docker; do mount --mkdir -t tmpfs tmpfs /var/lib/$storage; done
mount -t tmpfs tmpfs /var/tmp
echo '{"bridge": "none", "iptables": false, "ip6tables": false, "ip-forward": false}' >/etc/docker/daemon.json
printf '[containers]\npids_limit = 0\ndefault_ulimits = ["nofile=1024", "nproc=4096"]\n[engine]\ncgroup_manager = "cgroupfs"\n' \
  >/etc/containers/containers.conf
chmod 755 image/usr/sbin/apk
mount --mkdir -t tmpfs tmpfs /layer; cp -r image/* /layer
mount --mkdir -t overlay -o "lowerdir=/layer:$system" overlay /base
tar -cf /tmp/base.tar -C /base --exclude=./dev/* --exclude=local.conf --exclude=./usr/share/doc \
  --exclude=./usr/share/locale --exclude=./usr/share/man --exclude=systemd --exclude=gconv --exclude='*zypp*' ."#;

/// Returns the root file system with podman, Docker and skopeo, which `tests/install-dependencies` creates.
pub(super) fn build_host_root() -> PathBuf {
    ClientDistribution::Today.root().with_file_name("build-host")
}

/// A node, signed HTTPS repositories for apt, dnf and apk, and a host whose builder has the image `base`.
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
        let (lan, authority, key) = (Lan::new(2), CertificateAuthority::default(), SigningKey::new());
        let tls = authority.server_config(&lan.internet_host().address().to_string(), (2000, 2100));
        let listener = lan
            .internet_host()
            .run_in_network_namespace(|| std::net::TcpListener::bind((lan.internet_host().address(), 443)).unwrap());
        let (origin, tree) = (Origin::start_tls_on(listener, tls), TempDir::new().unwrap());
        let (url, served) = (format!("https://{}", lan.internet_host().address()), tree.path().join("repo"));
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
            ("usr/sbin/apk", FAKE_APK_SCRIPT.into()),
        ] {
            let path = host.shared_dir().join("image").join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        let bundle = host.shared_dir().join("image/etc/ssl/certs/ca-certificates.crt");
        let mut node = Node::on_host(lan.host(0), "node", "").with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
        node.run();
        host.shell(&format!(
            "system='{}'{PREPARE_SCRIPT}; cp -r image/etc/apt image/etc/ssl /etc; mkdir context
             curl -fsSo setup http://{}/-/setup; {builder} import /tmp/base.tar base; rm /tmp/base.tar",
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

    /// Builds an image without the layer cache, and returns its ID.
    fn build(&self, steps: &str) -> String {
        std::fs::write(self.host.shared_dir().join("context/Dockerfile"), format!("FROM base\n{steps}\n")).unwrap();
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

    fn assert_second_build_is_cached(&self) {
        for _ in 0..2 {
            self.build(&format!("{APT_STEP}\n{OTHER_STEPS}"));
            assert_eq!(self.downloads(), [1; 3]);
        }
        self.run_as_service(&format!("{} run --rm --network host base test ! -e /dev/.imirror", self.builder));
    }
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn podman_builds_the_same_image_with_the_cache_and_whatever_is_broken() {
    let mut lab = BuildFixture::new("podman");
    let status = lab.host.shell(&format!("sh setup --no-binary --family all; {SETUP} --status; {SETUP} --undo"));
    assert!(status.contains("Not cached: packages in image builds") && status.contains("and chroots"), "{status}");
    lab.set_up();
    // podman 6 reads this file instead of the drop-in that selects the wrapper, unless root runs it.
    lab.host.shell("cd /etc/containers; for file in $(ls containers.conf.d); do test \"$(cut -c 1 containers.rootless.conf.d/$file | uniq)\" = '#'; done");
    lab.assert_second_build_is_cached();
    let image = lab.build(APT_STEP);
    let assert_bypass = |lab: &BuildFixture, change: &str| {
        lab.host.shell(change);
        let before = lab.downloads()[0];
        assert_eq!((lab.build(APT_STEP), lab.downloads()[0]), (image.clone(), before + 1), "{change}");
    };
    lab.node.stop();
    assert_bypass(&lab, "true");
    lab.node.run();
    assert_bypass(&lab, "echo 10.77.0.254 >/usr/local/lib/imirror/exclusions");
    assert_bypass(&lab, "cd /usr/local/lib/imirror; rm exclusions; echo 'if (' >builds/hooks/enter");
    assert_bypass(&lab, "rm -r /usr/local/lib/imirror/builds");

    let output = lab.host.shell(&format!(
        "echo 'runtimes.crun = [\"/usr/bin/crun\"]' >>/etc/containers/containers.conf; {SETUP} --family builds
         ! grep -r imirror /etc/containers"
    ));
    assert!(output.contains("podman build: /etc/containers/containers.conf selects its runtime"), "{output}");
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn docker_builds_with_the_cache_and_without_a_restart_after_the_undo() {
    let lab = BuildFixture::new("docker");
    lab.set_up();
    lab.assert_second_build_is_cached();
    assert_eq!(lab.host.shell(&format!("{SETUP} --undo >&2; find /etc /usr/local -name '*imirror*'")), "");
    lab.build(APT_STEP);
    assert_eq!(lab.downloads(), [2, 1, 1]);
}
