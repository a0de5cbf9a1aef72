//! Tests signed system images with skopeo's image proxy, through which bootc and rpm-ostree pull.

use std::io::IoSliceMut;
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::OwnedFd;

use imirror_tests::client_machine::{SETUP, build_host_root};
use imirror_tests::machine::Machine;
use imirror_tests::netns::Lan;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use rustix::net::{self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SocketFlags, SocketType};
use serde_json::{Value, json};

/// The first image has sigstore attachments, like Universal Blue. The second has a lookaside server, like CoreOS.
const IMAGES: [&str; 2] = ["ghcr.io/lab/blue", "quay.io/lab/core"];
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

const PREPARE_SCRIPT: &str = r#"
for key in good wrong; do
  openssl ecparam -genkey -name prime256v1 -out $key.key
  gpg --batch --passphrase '' --quick-generate-key $key@example.org ed25519 sign never
done
openssl ec -in good.key -pubout -out good.pub; gpg --export good@example.org >good.gpg
mkdir -p /etc/containers/registries.d
echo '{"default": [{"type": "reject"}], "transports": {"docker": {
  "ghcr.io/lab": [{"type": "sigstoreSigned", "keyPath": "/mnt/good.pub"}],
  "quay.io/lab/core": [{"type": "signedBy", "keyType": "GPGKeys", "keyPath": "/mnt/good.gpg"}]}}}' >/etc/containers/policy.json
echo 'docker: {ghcr.io/lab: {use-sigstore-attachments: true}, quay.io/lab/core: {lookaside: "https://example.org/signatures"}}' \
  >/etc/containers/registries.d/os.yaml"#;

/// Deploys the images on a machine that was set up without any, as during the build of its image or before a rebase.
const DEPLOY_SCRIPT: &str = r#"
mount --bind -o ro /usr /usr; mkdir -p /ostree/deploy/os/deploy
for image in ghcr.io/lab/blue quay.io/lab/core; do
  printf '[origin]\ncontainer-image-reference=ostree-image-signed:docker://%s:good\n' $image >/ostree/deploy/os/deploy/${image##*/}.origin
done"#;

/// Publishes `IMAGE:KEY`, signed with that key unless it is `none`. Returns the descriptor of its layer.
fn publish(origin: &Origin, client: &Machine, image: &str, key: &str) -> Value {
    let name = image.split_once('/').unwrap().1;
    let blob = |media_type: &str, bytes: &[u8]| {
        let digest = format!("sha256:{}", sha256_hex(bytes));
        origin.put(&format!("/v2/{name}/blobs/{digest}"), Page::new(bytes.into()));
        json!({"mediaType": media_type, "digest": digest, "size": bytes.len()})
    };
    let manifest = |tag: &str, layer: &Value| {
        let config = blob("application/vnd.oci.image.config.v1+json", b"{}");
        let text =
            json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": [layer]}).to_string();
        let hex = sha256_hex(text.as_bytes());
        let page = Page::new(text.into()).with_header(&format!("Content-Type: {MANIFEST_TYPE}"));
        let page = page.with_header(&format!("Docker-Content-Digest: sha256:{hex}"));
        origin.put(&format!("/v2/{name}/manifests/sha256:{hex}"), page.clone());
        origin.put(&format!("/v2/{name}/manifests/{tag}"), page);
        hex
    };
    let reference = format!("{image}:{key}");
    let layer =
        blob("application/vnd.oci.image.layer.v1.tar", &[reference.as_bytes(), &pseudo_random_bytes(1, 2000)].concat());
    let hex = manifest(key, &layer);
    let kind = if image == IMAGES[0] { "cosign container image signature" } else { "atomic container signature" };
    let claim = json!({"optional": {}, "critical": {
        "type": kind, "identity": {"docker-reference": reference}, "image": {"docker-manifest-digest": format!("sha256:{hex}")},
    }});
    if key == "none" {
        let error = Page::new(br#"{"errors": [{"code": "MANIFEST_UNKNOWN"}]}"#.into()).with_status(404);
        origin.put(
            &format!("/v2/{name}/manifests/sha256-{hex}.sig"),
            error.with_header("Content-Type: application/json"),
        );
    } else if image == IMAGES[0] {
        let signature =
            client.shell(&format!("printf %s '{claim}' | openssl dgst -sha256 -sign {key}.key | base64 -w 0"));
        let mut attachment = blob("application/vnd.dev.cosign.simplesigning.v1+json", claim.to_string().as_bytes());
        attachment["annotations"] = json!({"dev.cosignproject.cosign/signature": signature});
        manifest(&format!("sha256-{hex}.sig"), &attachment);
    } else {
        let signed =
            client.command(&format!("printf %s '{claim}' | gpg --sign -u {key}@example.org")).output().unwrap();
        origin.put(&format!("/signatures/{name}@sha256={hex}/signature-1"), Page::new(signed.stdout));
    }
    layer
}

/// Calls a method of the image proxy. A result in a pipe must fit into the pipe's buffer, because it is not read.
fn call(socket: &OwnedFd, method: &str, arguments: &Value) -> Result<Value, String> {
    rustix::io::write(socket, json!({"method": method, "args": arguments}).to_string().as_bytes()).unwrap();
    let mut text = [0; 8192];
    let mut space = [MaybeUninit::uninit(); 64];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received =
        net::recvmsg(socket, &mut [IoSliceMut::new(&mut text)], &mut control, RecvFlags::CMSG_CLOEXEC).unwrap();
    let reply: Value = serde_json::from_slice(&text[..received.bytes]).unwrap();
    if let Some(RecvAncillaryMessage::ScmRights(_open_pipe)) = control.drain().next() {
        call(socket, "FinishPipe", &json!([reply["pipeid"]]))?;
    }
    if reply["success"] == true { Ok(reply["value"].clone()) } else { Err(reply["error"].to_string()) }
}

fn pull(client: &Machine, reference: &str, layer: &Value) -> Result<Value, String> {
    let (socket, theirs) =
        net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
    let mut skopeo = client.command("skopeo experimental-image-proxy <&1").stdout(theirs).spawn().unwrap();
    call(&socket, "Initialize", &json!([])).unwrap();
    let result = call(&socket, "OpenImage", &json!([format!("docker://{reference}")])).and_then(|image| {
        call(&socket, "GetManifest", &json!([image]))?;
        call(&socket, "GetBlob", &json!([image, layer["digest"], layer["size"]]))
    });
    drop(socket);
    skopeo.wait().unwrap();
    result
}

fn is_reported_as_cached(status: &str, image: &str) -> bool {
    status.lines().any(|line| line.starts_with("podman: cached by") && line.contains(image))
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn signed_system_images_are_cached_and_still_verified() {
    let lan = Lan::new(1);
    let authority = CertificateAuthority::default();
    let hosts = ["ghcr.io", "quay.io", "example.org"];
    let address = lan.internet_host().address();
    let listener = lan.internet_host().run_in_network_namespace(|| TcpListener::bind((address, 443)).unwrap());
    let origin = Origin::start_tls_on(listener, authority.server_config_for_names(&hosts, (2000, 2100)));
    origin.put("/v2/", Page::new(b"{}".into()));
    let binary = imirror_tests::node::imirror_binary();
    let client = Machine::start_with_directory(&build_host_root(), binary.parent().unwrap(), lan.host(0), "client");
    std::fs::write(client.path("/etc/ssl/certs/ca-certificates.crt"), authority.pem()).unwrap();
    // The node runs on the client, because it needs the same host names.
    client.shell(&format!(
        "{PREPARE_SCRIPT}; echo {address} {} >>/etc/hosts; systemd-run --unit node {} run",
        hosts.join(" "),
        binary.display()
    ));
    client.wait_for("the node is up", || client.shell_succeeds("curl -fso setup http://127.0.0.1:3142/-/setup"));
    let list_settings = || client.shell("find /etc/containers -type f -exec sha256sum {} + | sort");
    let before = list_settings();
    // Without the watcher, only the refresh that stands for a boot can update the files.
    let output = client.shell("sh setup --family podman; systemctl stop imirror-refresh.path imirror-refresh");
    let status = client.shell(&format!("{DEPLOY_SCRIPT}; {SETUP} --status"));
    assert!(!is_reported_as_cached(&status, IMAGES[0]) && status.contains("start imirror-refresh"), "{status}");
    client.shell("systemctl start imirror-refresh");
    client.wait_for("the refresh has ended", || !client.shell_succeeds("systemctl -q is-active imirror-refresh"));
    let layers = IMAGES.map(|image| publish(&origin, &client, image, "good"));
    let assert_downloads_after_pull = |expected: usize| {
        for (image, layer) in IMAGES.iter().zip(&layers) {
            pull(&client, &format!("{image}:good"), layer).unwrap();
            let path = format!("/v2/{}/blobs/{}", image.split_once('/').unwrap().1, layer["digest"].as_str().unwrap());
            let downloads = origin.download_count(&path);
            assert_eq!(downloads, expected, "{image}: {output}");
        }
    };
    assert_downloads_after_pull(1);
    assert_downloads_after_pull(1);
    for (image, key) in IMAGES.iter().flat_map(|image| [(image, "none"), (image, "wrong")]) {
        let error = pull(&client, &format!("{image}:{key}"), &publish(&origin, &client, image, key)).unwrap_err();
        assert_eq!(error.contains("no signature exists"), key == "none", "{image}:{key}: {error}");
    }
    let status = client.shell(&format!("{SETUP} --status"));
    assert!(IMAGES.iter().all(|image| is_reported_as_cached(&status, image)), "{status}");
    client.shell("systemctl stop node");
    assert_downloads_after_pull(2);
    client.shell("systemctl stop imirror-proxy.socket imirror-proxy.service");
    assert_downloads_after_pull(3);
    client.shell(&format!("umount -l /usr; {SETUP} --undo"));
    assert_eq!(list_settings(), before);
}
