//! Tests the real `hf`, conda, pixi and `go` on a client with systemd. One local server stands in for all their public
//! servers, under the host names that the tools use by default.

use std::net::TcpListener;
use std::path::Path;

use imirror_tests::machine::{LOCAL_BINARY, Machine};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use tempfile::TempDir;

const MODEL_COMMIT_HASH: &str = "0123456789abcdef0123456789abcdef01234567";
const CONDA_PACKAGE_PATH: &str = "/conda-forge/noarch/lab-1.0-0.tar.bz2";
const GO_MODULE_ZIP_PATH: &str = "/example.org/lab/@v/v1.0.0.zip";
const MODEL_STORAGE_PATH: &str = "/storage/model";

/// A shell script that prints the upstream host names of the tools: those that the client setup has read from conda and
/// Go, and the default host of the Hugging Face client.
const PRINT_UPSTREAM_HOSTS_SCRIPT: &str = r#"grep -o 'https://[^/]*' /etc/pixi/config.toml | cut -d / -f 3 | uniq
    sed -n 's,.*:3143/go/\([^/]*\)/\([^|]*\)|.*,\1 \2,p' /run/imirror-settings/go.sh
    python -c 'from huggingface_hub.constants import ENDPOINT; print(ENDPOINT.split("/")[2])'"#;

/// A shell script that simulates a login with an empty home directory, and then downloads one model, package or module
/// with each tool.
const DOWNLOAD_WITH_EACH_TOOL_SCRIPT: &str = r#"export HOME=$(mktemp -d); cd; [ ! -e /etc/profile.d/imirror.sh ] || . /etc/profile.d/imirror.sh
    export SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt; export REQUESTS_CA_BUNDLE=$SSL_CERT_FILE
    export CONDA_PKGS_DIRS=$HOME/pkgs CONDA_NUMBER_CHANNEL_NOTICES=0 HF_HUB_DISABLE_UPDATE_CHECK=1
    hf download lab/tiny model.bin --local-dir . >&2; sha256sum model.bin
    cp /mnt/project/* .; go mod download; cat go/pkg/mod/example.org/lab@v1.0.0/payload
    pixi init --channel conda-forge workspace >&2; (cd workspace; pixi add lab >&2; cat pixi.lock)
    conda create -qy -p ./env --override-channels -c conda-forge lab >&2; cat env/share/payload env/conda-meta/lab-*"#;

/// A shell script for `imirror-exec` that prints settings in which the local proxy must not appear. These are the
/// `GOPROXY` that a Makefile would get, and pixi's settings once the user has a proxy. The script fails if Go ignores a
/// new setting.
const OWN_SETTINGS_SCRIPT: &str = r#"echo "${GOPROXY-}"; go env GOPROXY
    go env -w GOPROXY=off; go clean -modcache; if go mod download; then exit 1; fi
    cd workspace; mkdir -p .pixi; printf '[proxy-config]\nhttp = "http://proxy.example.org"\n' >.pixi/config.toml
    pixi run sh -c 'cat "${PIXI_HOME:-/dev/null}"/config.toml || true'"#;

fn publish_model(origin: &Origin, hub: &str, model: Vec<u8>) {
    let redirect = Page::new(Vec::new())
        .without_validators()
        .with_status(302)
        .with_header(&format!("Location: https://{hub}{MODEL_STORAGE_PATH}"))
        .with_header(&format!("X-Linked-Etag: \"{}\"", sha256_hex(&model)))
        .with_header(&format!("X-Linked-Size: {}", model.len()))
        .with_header(&format!("X-Repo-Commit: {MODEL_COMMIT_HASH}"));
    for revision in ["main", MODEL_COMMIT_HASH] {
        origin.put(&format!("/lab/tiny/resolve/{revision}/model.bin"), redirect.clone());
    }
    origin.put(MODEL_STORAGE_PATH, Page::new(model));
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn hf_conda_pixi_and_go_use_the_node_leave_no_trace_and_fall_back_to_upstream() {
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("target/language-tools");
    let lan = Lan::new(2);
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::default();
    let bundle = dir.path().join("ca.pem");
    let hosts = dir.path().join("hosts");
    std::fs::write(&bundle, authority.pem()).unwrap();
    std::fs::write(&hosts, "").unwrap();
    let mut node = Node::on_host(lan.host(0), "node", "")
        .with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap())
        .with_hosts_file(&hosts);
    node.run();

    let client = Machine::start_with_directory(Path::new("/"), &tools, lan.host(1), "client");
    let shell = |script: &str| client.shell(&format!("set -e; PATH={}/bin:$PATH\n{script}", tools.display()));
    std::fs::write(client.path("/etc/ssl/certs/ca-certificates.crt"), authority.pem()).unwrap();
    std::fs::write(client.shared_dir().join("publish.py"), include_str!("../../fixtures/publish_languages.py"))
        .unwrap();
    // The client setup adds one file to conda's installation directory. That file must not end up in the conda
    // installation that all tests share.
    shell(&format!(
        "rm -rf /etc/conda /etc/pixi /etc/profile.d/*; : >/etc/environment; python publish.py; mkdir /run/upper /run/work
         mount -t overlay -o lowerdir={0},upperdir=/run/upper,workdir=/run/work overlay {0}",
        tools.display()
    ));
    let families = "--family conda --family pixi --family go --family huggingface";
    let output = shell(&format!(
        "curl -fsS http://{}/-/setup | sh -s -- --binary {LOCAL_BINARY} {families} 2>&1",
        node.address()
    ));
    assert_eq!(output.matches("from now on:").count(), 4, "{output}");

    let names = shell(PRINT_UPSTREAM_HOSTS_SCRIPT);
    let names: Vec<_> = names.split_whitespace().collect();
    let address = lan.internet_host().address();
    let hosts_line = format!("{address} {}\n", names.join(" "));
    std::fs::write(&hosts, &hosts_line).unwrap();
    shell(&format!("printf '{hosts_line}' >>/etc/hosts"));
    let listener = lan.internet_host().run_in_network_namespace(|| TcpListener::bind((address, 443)).unwrap());
    let origin = Origin::start_tls_on(listener, authority.server_config_for_names(&names, (2000, 2100)));
    origin.serve_directory(&client.shared_dir().join("served"));
    let model = pseudo_random_bytes(1, 300_000);
    publish_model(&origin, names.last().unwrap(), model.clone());

    let assert_all_downloaded = |script: &str| {
        let output = shell(script);
        for expected in [&sha256_hex(&model), "go payload", "conda payload"] {
            assert!(output.contains(expected), "{output}");
        }
        assert!(output.matches(CONDA_PACKAGE_PATH).count() >= 2 && !output.contains("127.0.0.1"), "{output}");
    };
    assert_all_downloaded(DOWNLOAD_WITH_EACH_TOOL_SCRIPT);
    for path in [MODEL_STORAGE_PATH, CONDA_PACKAGE_PATH, GO_MODULE_ZIP_PATH] {
        let requests = origin.requests(path);
        assert!(requests.len() == 1 && requests[0].headers.contains_key("via"), "{path}: {requests:?}");
    }
    // The Hub would respond to this media type with Xet metadata, and the client would then bypass the cache.
    let hub_requests = origin.requests("/lab/tiny/resolve/main/model.bin");
    assert!(hub_requests.iter().all(|request| request.headers.get("accept").is_none_or(|kind| !kind.contains("xet"))));
    assert!(!shell("python -m pip freeze").contains("imirror"));
    node.stop();
    assert_all_downloaded(DOWNLOAD_WITH_EACH_TOOL_SCRIPT);

    shell("cp /usr/local/lib/imirror/imirror /run/imirror-exec; /usr/local/sbin/imirror-setup --undo");
    assert_eq!(shell("find /etc /usr/local/lib /run/upper -name '*imirror*' -o -path '/etc/pixi/*'"), "");

    // Without any setup, `imirror-exec` gets the same files from the node's cache.
    node.run();
    let count_downloads =
        || [MODEL_STORAGE_PATH, CONDA_PACKAGE_PATH, GO_MODULE_ZIP_PATH].map(|path| origin.requests(path).len());
    let downloads = count_downloads();
    std::fs::write(
        client.shared_dir().join("download.sh"),
        [DOWNLOAD_WITH_EACH_TOOL_SCRIPT, OWN_SETTINGS_SCRIPT].join("\n"),
    )
    .unwrap();
    assert_all_downloaded(&format!("/run/imirror-exec --site {} sh -e /mnt/download.sh", node.address()));
    assert_eq!(count_downloads(), downloads);
}
