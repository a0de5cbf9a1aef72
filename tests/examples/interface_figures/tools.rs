//! Compares cached downloads of podman, pip and hf through the local proxy, and of curl with a login, with a direct
//! client. Its server is on the same machine, so the difference is imirror's whole cost, without any of its gain.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use imirror_tests::local_proxy::LocalProxy;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::registry::{Registry, layer_archive};
use imirror_tests::relay::RunningRelay;
use imirror_tests::repositories::build_wheel_with_data;
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::vendor::{Proof, Vendor};
use imirror_tests::{pseudo_random_bytes, run_command, sha256_hex};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use crate::load::start_node;
use crate::measure::{Unit, compare, print_heading, time};

const REGISTRY_HOST: &str = "registry.example.org";
const MEGABYTE: usize = 1_000_000;

struct Bench {
    rounds: usize,
    authority: CertificateAuthority,
    bundle: PathBuf,
    proxy: LocalProxy,
}

pub(crate) fn measure(rounds: usize) {
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::default();
    let bundle = dir.path().join("ca.pem");
    std::fs::write(&bundle, authority.pem()).unwrap();
    let print_hub = "from huggingface_hub.constants import ENDPOINT; print(ENDPOINT.split('/')[2], end='')";
    let hub = run_command(language_tool("python").env_clear().args(["-c", print_hub]));
    use_hosts_file(dir.path(), &format!("127.0.0.1 localhost {hub}\n127.0.0.2 {REGISTRY_HOST}\n"));

    let vendor = Vendor::start_on(listen("127.0.0.1", 0), "127.0.0.1", Proof::Password);
    let account = vendor.issue("site");
    let node = Node::new(reserve_loopback_port(), &["127.0.0.0/8"], &account.settings("127.0.0.0/8"));
    let node = start_node(node.with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap()));
    let bench = Bench { rounds, proxy: LocalProxy::start(&node, &bundle), authority, bundle };

    print_heading(&["cached download", "imirror", "direct", "ratio"]);
    bench.pull_images();
    bench.install_wheels();
    bench.download_models(&hub);

    let relay = RunningRelay::start(&[node.address()]);
    for (count, size, label) in
        [(200, 100_000, "200 private files of 100 kB"), (1, 200 * MEGABYTE, "a private file of 200 MB")]
    {
        let page = Page::new([b"!<arch>\n".to_vec(), pseudo_random_bytes(1, size)].concat());
        (1..=count).for_each(|number| vendor.put(&format!("/content/p{number}_{size}_all.deb"), page.clone()));
        let names = format!("p[1-{count}]_{size}_all.deb");
        let urls = [format!("http://{}{}", relay.address, vendor.private_path("/content/")), account.url.clone()];
        bench.compare(label, |is_direct, _| {
            let mut curl = Command::new("curl");
            curl.args(["-fsS", "--fail-early", "-o", "/dev/null", "--cacert"]).arg(&account.ca_file);
            curl.arg(format!("{}{names}", urls[usize::from(is_direct)]));
            curl
        });
    }
}

impl Bench {
    /// `command` learns whether the client is the direct one, and gets an empty directory. A first run fills the cache.
    fn compare(&self, label: &str, command: impl Fn(bool, &Path) -> Command) {
        let run = |is_direct| {
            let dir = TempDir::new().unwrap();
            let mut command = command(is_direct, dir.path());
            command.envs(["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "PIP_CERT"].map(|name| (name, &self.bundle)));
            command.env("HOME", dir.path()).env("no_proxy", "*").env("NO_PROXY", "*");
            time(|| run_command(&mut command))
        };
        run(false);
        compare(label, Unit::Command, self.rounds, || run(false), || run(true));
    }

    fn pull_images(&self) {
        let [registry, blobs] = [443, 8443].map(|port| listen("127.0.0.2", port));
        let names = [REGISTRY_HOST, &format!("{REGISTRY_HOST}:8443")];
        let registry = Registry::start_on(registry, blobs, names, &self.authority, REGISTRY_HOST);
        for megabytes in [3, 300] {
            let image = format!("lab/a:{megabytes}");
            registry.push_image(&image, layer_archive(&pseudo_random_bytes(2, megabytes * MEGABYTE)));
            self.compare(&format!("podman, an image of {megabytes} MB"), |is_direct, dir| {
                let mut settings = format!("[[registry]]\nlocation = '{REGISTRY_HOST}'\n");
                if !is_direct {
                    let location = format!("{}/{REGISTRY_HOST}", self.proxy.address());
                    settings += &format!("[[registry.mirror]]\nlocation = '{location}'\ninsecure = true\n");
                }
                std::fs::write(dir.join("registries.conf"), settings).unwrap();
                let mut podman = Command::new("podman");
                podman.env("CONTAINERS_REGISTRIES_CONF", dir.join("registries.conf"));
                podman.args(["--storage-driver", "vfs", "--root"]).arg(dir.join("root")).arg("--runroot");
                podman.arg(dir.join("run")).args(["pull", "--quiet", &format!("{REGISTRY_HOST}/{image}")]);
                podman
            });
        }
    }

    fn install_wheels(&self) {
        let origin =
            Origin::start_tls_on(listen("127.0.0.1", 0), self.authority.server_config("127.0.0.1", (2000, 2100)));
        for (count, size, label) in
            [(20, 100_000, "pip, 20 wheels of 100 kB"), (1, 200 * MEGABYTE, "pip, a wheel of 200 MB")]
        {
            let names: Vec<String> = (0..count).map(|number| format!("lab{size}n{number}")).collect();
            for name in &names {
                let (wheel, digest_dir) = build_wheel_with_data(name, &pseudo_random_bytes(3, size));
                let file = format!("/packages/{digest_dir}/{name}-1.0-py3-none-any.whl");
                let link = format!("<a href=\"{}#sha256={}\">{name}</a>", origin.url(&file), sha256_hex(&wheel));
                let page = Page::new(format!("<!DOCTYPE html><html><body>{link}</body></html>").into());
                origin.put(&format!("/simple/{name}/"), page.with_header("Content-Type: text/html"));
                origin.put(&file, Page::new(wheel));
            }
            self.compare(label, |is_direct, dir| {
                let scheme =
                    if is_direct { "https://".into() } else { format!("http://{}/HTTPS///", self.proxy.address()) };
                let mut pip = Command::new("python3");
                pip.args(["-m", "pip", "install", "--isolated", "--no-cache-dir", "--disable-pip-version-check"]);
                pip.args(["--index-url", &format!("{scheme}{}/simple/", origin.address())]);
                pip.env("PIP_CONFIG_FILE", "/dev/null").arg("--target").arg(dir).args(&names);
                pip
            });
        }
    }

    fn download_models(&self, hub: &str) {
        let listener = listen("127.0.0.1", 443);
        let origin = Origin::start_tls_on(listener, self.authority.server_config(hub, (2000, 2100)));
        let piece = pseudo_random_bytes(4, MEGABYTE);
        let commit = "1".repeat(40);
        for megabytes in [10, 3000] {
            let digest = (0..megabytes).fold(Sha256::new(), |hasher, _| hasher.chain_update(&piece)).finalize();
            let redirect = Page::new(Vec::new())
                .without_validators()
                .with_status(302)
                .with_header(&format!("Location: https://{hub}/storage/{megabytes}"))
                .with_header(&format!("X-Linked-Etag: \"{}\"", data_encoding::HEXLOWER.encode(&digest)))
                .with_header(&format!("X-Linked-Size: {}", megabytes * MEGABYTE))
                .with_header(&format!("X-Repo-Commit: {commit}"));
            for revision in ["main", &commit] {
                origin.put(&format!("/lab/m{megabytes}/resolve/{revision}/model.bin"), redirect.clone());
            }
            origin.put(&format!("/storage/{megabytes}"), Page::new(piece.clone()).with_repeated_body(megabytes));
            self.compare(&format!("hf, a model of {megabytes} MB"), |is_direct, dir| {
                let mut hf = language_tool("hf");
                hf.env_clear().env("HF_HUB_DISABLE_UPDATE_CHECK", "1");
                hf.envs((!is_direct).then(|| ("HF_ENDPOINT", format!("http://{}", self.proxy.hub_address()))));
                hf.args(["download", &format!("lab/m{megabytes}"), "model.bin", "--local-dir"]).arg(dir);
                hf
            });
        }
    }
}

/// Connections inherit `TCP_NODELAY`, without which the mock servers would delay many responses by 40 ms.
fn listen(address: &str, port: u16) -> TcpListener {
    let listener = TcpListener::bind((address, port)).unwrap();
    rustix::net::sockopt::set_tcp_nodelay(&listener, true).unwrap();
    listener
}

fn language_tool(name: &str) -> Command {
    Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/language-tools/bin").join(name))
}

/// Replaces /etc/hosts for this thread and its children.
fn use_hosts_file(dir: &Path, text: &str) {
    std::fs::write(dir.join("hosts"), text).unwrap();
    #[expect(deprecated, reason = "deprecated for what it does to file descriptors, which are not touched here")]
    rustix::thread::unshare(rustix::thread::UnshareFlags::NEWNS).expect("mount namespaces need root");
    let mount = "mount --make-rprivate / && mount --bind hosts /etc/hosts";
    run_command(Command::new("sh").args(["-c", mount]).current_dir(dir));
}
