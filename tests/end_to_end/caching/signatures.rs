//! Tests signatures of top-level metadata. Each version of the metadata has its own signature. If a keyring is
//! configured, only metadata signed by one of its keys is served.

use std::path::Path;
use std::process::Command;

use imirror_tests::http::Response;
use imirror_tests::metadata::{publish_arch_repository, repomd_xml};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::signing_key::SigningKey;
use imirror_tests::site::start_site_with_config;
use imirror_tests::{run_command, sha256_hex};

const IN_RELEASE_PATH: &str = "/d/dists/stable/InRelease";
const RELEASE_PATH: &str = "/d/dists/stable/Release";
const REPOMD_PATH: &str = "/d/repodata/repomd.xml";

fn repo_config(origin: &Origin, keyring: &Path) -> String {
    format!("[repos.lab]\nupstreams = [\"{}\"]\nkeyring = \"{}\"\n", origin.url("/d"), keyring.display())
}

fn start_node_with_keyring(origin: &Origin, keyring: &Path) -> Node {
    Node::start(&[origin.address()], &repo_config(origin, keyring))
}

fn release_file_text(day: u8) -> String {
    format!("Suite: stable\nDate: Sat, {day:02} Nov 2025 10:11:12 UTC\nSHA256:\n {} 5 main/x\n", sha256_hex(&[day]))
}

fn publish_file(origin: &Origin, path: &str, day: u8, body: impl Into<Vec<u8>>) {
    origin.put(path, Page::new(body.into()).with_last_modified(&format!("Sat, {day:02} Nov 2025 10:11:12 GMT")));
}

fn published_body(origin: &Origin, path: &str) -> Vec<u8> {
    origin.page(path).body.to_vec()
}

/// Changes the year in a signed text, which invalidates the signature.
fn tamper_with_signed_text(mut signed: Vec<u8>) -> Vec<u8> {
    let at = signed.windows(4).position(|window| window == b"2025").unwrap();
    signed[at] = b'3';
    signed
}

fn get(node: &Node, origin: &Origin, path: &str) -> Response {
    node.get_with_headers(&origin.url(path), &["Cache-Control: max-age=0"])
}

/// Requests a file under the repository's name. Only such a client gets the last valid version instead of an error.
fn get_by_name(node: &Node, path: &str) -> Response {
    node.request("GET", &path.replacen("/d/", "/lab/", 1), &node.address(), &["Cache-Control: max-age=0"])
}

#[test]
#[ignore = "needs gpg"]
fn inline_signed_metadata_is_served_only_if_it_verifies() {
    let key = SigningKey::new();
    let unknown_key = SigningKey::new();
    let origin = Origin::start();
    let signed = |day: u8, key: &SigningKey| key.clear_sign(&release_file_text(day));
    publish_file(&origin, IN_RELEASE_PATH, 1, signed(1, &unknown_key));
    let node = start_node_with_keyring(&origin, &key.public_key_path());
    let refused = get(&node, &origin, IN_RELEASE_PATH);
    let text = String::from_utf8_lossy(&refused.body).into_owned();
    assert!(refused.status == 502 && text.contains("signature"), "{} {text}", refused.status);
    publish_file(&origin, IN_RELEASE_PATH, 2, signed(2, &key));
    let good = get(&node, &origin, IN_RELEASE_PATH);
    assert_eq!((good.status, &good.body), (200, &published_body(&origin, IN_RELEASE_PATH)));

    let with_unsigned_prefix = [b"Origin: somebody else\n".to_vec(), signed(3, &key)].concat();
    for bad in [
        signed(3, &unknown_key),
        with_unsigned_prefix,
        tamper_with_signed_text(signed(3, &key)),
        release_file_text(3).into_bytes(),
    ] {
        publish_file(&origin, IN_RELEASE_PATH, 3, bad);
        let response = get_by_name(&node, IN_RELEASE_PATH);
        assert_eq!((response.status, &response.body), (200, &good.body), "the last valid version is served");
        assert_eq!(get(&node, &origin, IN_RELEASE_PATH).status, 502, "the client can try its next mirror");
    }
    let errors = node.request("GET", "/-/api/health", &node.address(), &[]).body;
    assert!(String::from_utf8(errors).unwrap().contains("signature"), "the mirror is reported");
    publish_file(&origin, IN_RELEASE_PATH, 4, signed(4, &key));
    assert_eq!(get(&node, &origin, IN_RELEASE_PATH).body, published_body(&origin, IN_RELEASE_PATH));
    origin.set_down(true);
    assert_eq!(get_by_name(&node, IN_RELEASE_PATH).status, 200);
}

#[test]
#[ignore = "needs gpg"]
fn uncacheable_metadata_is_served_only_if_it_verifies() {
    let key = SigningKey::new();
    let origin = Origin::start();
    let node = start_node_with_keyring(&origin, &key.public_key_path());
    let unsigned = || Page::new(release_file_text(1).into_bytes());
    let web_page = Page::new(b"<html>busy".to_vec()).with_header("Content-Type: text/html");
    let variants: [fn(Page) -> Page; 4] = [
        |page| page.with_header("Cache-Control: no-store"),
        |page| page.with_header("Cache-Control: private"),
        |page| page.with_misbehaviour(Misbehaviour::NoLength),
        |page| page.with_status(203),
    ];
    let refused = variants.iter().map(|variant| variant(unsigned())).chain([unsigned().with_status(202), web_page]);
    for page in refused {
        origin.put(IN_RELEASE_PATH, page.clone());
        assert_eq!(get(&node, &origin, IN_RELEASE_PATH).status, 502, "{page:?}");
    }
    for (day, variant) in (2..).zip(variants) {
        publish_file(&origin, IN_RELEASE_PATH, day, key.clear_sign(&release_file_text(day)));
        origin.put(IN_RELEASE_PATH, variant(origin.page(IN_RELEASE_PATH)));
        node.wait_for(|| get(&node, &origin, IN_RELEASE_PATH).body == published_body(&origin, IN_RELEASE_PATH));
    }
}

/// Debian 13 has only `sqv`, and other systems have `gpgv`. The node must use only options that old versions support.
#[test]
#[ignore = "needs gpg and user namespaces"]
fn sqv_or_gpgv_verifies_signatures_and_doctor_reports_if_neither_can() {
    let key = SigningKey::new();
    let unknown_key = SigningKey::new();
    let origin = Origin::start();
    let tools = tempfile::tempdir().unwrap();
    let install = |program: &str| {
        let found = run_command(Command::new("sh").args(["-c", &format!("command -v {program}")]));
        std::os::unix::fs::symlink(found.trim(), tools.path().join(program)).unwrap();
    };
    install("unshare");
    let node = Node::new(reserve_loopback_port(), &[origin.address()], &repo_config(&origin, &key.public_key_path()));
    let mut node = node.with_env_var("PATH", tools.path().to_str().unwrap());
    node.run();
    let doctor = || {
        let report = node.doctor();
        let output = String::from_utf8_lossy(&report.stdout).into_owned();
        output.lines().find(|line| line.contains("keyring")).expect("doctor reports on the keyring").to_owned()
    };
    assert!(doctor().contains("neither gpgv nor sqv is installed"));
    for (day, program) in [(2, "gpgv"), (4, "sqv")] {
        install(program);
        assert!(doctor().starts_with("ok"), "{program}: {}", doctor());
        // Include lines that clear-signing escapes or normalises.
        let text = format!("{}Description: a \t\n-----b\n- c\n\n", release_file_text(day));
        publish_file(&origin, IN_RELEASE_PATH, day, key.clear_sign(&text));
        let good = get(&node, &origin, IN_RELEASE_PATH);
        assert_eq!((good.status, &good.body), (200, &published_body(&origin, IN_RELEASE_PATH)), "{program}");
        for bad in [unknown_key.clear_sign(&release_file_text(day + 1)), tamper_with_signed_text(key.clear_sign(&text))]
        {
            publish_file(&origin, IN_RELEASE_PATH, day + 1, bad);
            assert_eq!(
                get_by_name(&node, IN_RELEASE_PATH).body,
                good.body,
                "{program}: the last valid version is served"
            );
        }
        std::fs::remove_file(tools.path().join(program)).unwrap();
    }
    // Install a verifier that always fails.
    std::os::unix::fs::symlink("/bin/false", tools.path().join("sqv")).unwrap();
    assert!(doctor().starts_with("FAIL"), "{}", doctor());
}

#[test]
#[ignore = "needs gpg"]
fn metadata_signed_with_several_keys_is_accepted_if_one_is_known() {
    let key = SigningKey::new();
    let unknown_key = SigningKey::new();
    let origin = Origin::start();
    // Binary signatures are OpenPGP packets, so they can be concatenated.
    let both = |day: u8| {
        [unknown_key.sign_detached_binary(&release_file_text(day)), key.sign_detached_binary(&release_file_text(day))]
            .concat()
    };
    let signature_path = format!("{RELEASE_PATH}.gpg");
    publish_file(&origin, RELEASE_PATH, 1, release_file_text(1));
    publish_file(&origin, &signature_path, 1, both(1));
    let node = start_node_with_keyring(&origin, &key.public_key_path());
    assert_eq!(get(&node, &origin, RELEASE_PATH).body, published_body(&origin, RELEASE_PATH));
    // A valid signature does not compensate for an invalid one.
    publish_file(
        &origin,
        &signature_path,
        2,
        [key.sign_detached_binary(&release_file_text(1)), key.sign_detached_binary(&release_file_text(2))].concat(),
    );
    publish_file(&origin, RELEASE_PATH, 2, release_file_text(2));
    assert_eq!(get_by_name(&node, RELEASE_PATH).body, release_file_text(1).into_bytes());
}

#[test]
#[ignore = "needs gpg"]
fn metadata_is_verified_against_its_detached_signature() {
    let key = SigningKey::new();
    let unknown_key = SigningKey::new();
    let origin = Origin::start();
    let armoured = key.export_armoured_public_key();
    for (path, suffix) in [(RELEASE_PATH, ".gpg"), (REPOMD_PATH, ".asc")] {
        let body = |day: u8| match path {
            RELEASE_PATH => release_file_text(day),
            _ => format!("<repomd><revision>{day}</revision></repomd>"),
        };
        let signature_path = format!("{path}{suffix}");
        let put_both = |day: u8, key: &SigningKey| {
            publish_file(&origin, path, day, body(day));
            publish_file(&origin, &signature_path, day, key.sign_detached(&body(day)));
        };
        put_both(1, &key);
        let config = format!("[freshness]\nalways_serve_stale = true\n{}", repo_config(&origin, &armoured));
        let mut node = Node::start(&[origin.address()], &config);
        let first = [path, &signature_path].map(|path| get(&node, &origin, path).body);
        assert_eq!(first, [path, &signature_path].map(|path| published_body(&origin, path)));
        put_both(2, &unknown_key);
        assert_eq!([path, &signature_path].map(|path| get(&node, &origin, path).body), first);
        publish_file(&origin, path, 3, body(3));
        origin.remove(&signature_path);
        assert_eq!(
            [path, &signature_path].map(|path| get(&node, &origin, path).body),
            first,
            "metadata without a signature is rejected"
        );
        // A cached signature is still trusted after a restart.
        node.stop();
        node.run();
        origin.set_down(true);
        assert_eq!([path, &signature_path].map(|path| get(&node, &origin, path).body), first);
        origin.set_down(false);
        put_both(4, &key);
        let new = [path, &signature_path].map(|path| get(&node, &origin, path).body);
        assert_eq!(new, [path, &signature_path].map(|path| published_body(&origin, path)));
    }
}

#[test]
fn outage_serves_the_signature_and_the_index_of_the_previous_metadata_until_the_new_index_is_cached() {
    let origin = Origin::start();
    let paths = [REPOMD_PATH, &format!("{REPOMD_PATH}.asc"), "/d/repodata/primary.xml"];
    let publish = |day: u8| {
        let index = format!("<metadata packages=\"0\"><!-- {day} --></metadata>");
        let files = [repomd_xml(Some(day), "repodata/primary.xml", index.as_bytes()), format!("of {day}"), index];
        paths.iter().zip(&files).for_each(|(path, body)| publish_file(&origin, path, day, body.clone()));
        files.map(String::into_bytes)
    };
    let node = Node::start(&[origin.address()], "[freshness]\nalways_serve_stale = true");
    let first = publish(1);
    assert_eq!(paths.map(|path| get(&node, &origin, path).body), first);
    node.wait_for(|| node.status()["repos"][0]["roots"][0]["lists"] == 1);
    let second = publish(2);
    assert_eq!(get(&node, &origin, REPOMD_PATH).body, second[0]);

    origin.set_down(true);
    let get_kept = |path| node.get(&format!("/-/kept/1/{}/-file-{path}", origin.address())).body;
    assert_eq!(paths.map(get_kept), first);
    assert_eq!(paths.map(|path| get(&node, &origin, path).body), first);
    origin.set_down(false);
    node.wait_for(|| paths.map(|path| get(&node, &origin, path).body) == second);
}

#[test]
fn signature_published_after_its_metadata_is_fetched() {
    let origin = Origin::start();
    let signature_path = format!("{RELEASE_PATH}.gpg");
    let publish = |day: u8| {
        publish_file(&origin, RELEASE_PATH, day, release_file_text(day));
        publish_file(&origin, &signature_path, day, format!("of {day}"));
    };
    publish(1);
    let node = Node::start(&[origin.address()], "");
    let both = || [RELEASE_PATH, &signature_path].map(|path| get(&node, &origin, path).body);
    let published = || [RELEASE_PATH, &signature_path].map(|path| published_body(&origin, path));
    assert_eq!(both(), published());
    publish_file(&origin, RELEASE_PATH, 2, release_file_text(2));
    assert_eq!(both(), published(), "upstream's intermediate state is served");
    publish_file(&origin, &signature_path, 3, "of 2");
    assert_eq!(both(), published());
    publish_file(&origin, &signature_path, 4, "of 2, by another key");
    assert_eq!(both(), published());

    publish_file(&origin, RELEASE_PATH, 5, release_file_text(5));
    origin.put(&signature_path, Page::new(b"<html>busy".to_vec()).with_header("Content-Type: text/html"));
    both();
    publish_file(&origin, &signature_path, 5, "of 5");
    assert_eq!(both(), published(), "a web page is not a valid signature");
    let purged = node.command(&["purge", &origin.url(&signature_path)]).output().unwrap();
    assert!(purged.status.success());
    let before = origin.requests(&signature_path).len();
    assert_eq!(both(), published());
    assert_eq!(origin.requests(&signature_path).len(), before + 1, "the purge removed all keys of the signature");
}

#[test]
fn signature_of_another_version_is_not_served() {
    let origin = Origin::start();
    let signature_path = format!("{RELEASE_PATH}.gpg");
    let publish = |day: u8| {
        publish_file(&origin, RELEASE_PATH, day, release_file_text(day));
        publish_file(&origin, &signature_path, day, format!("of {day}"));
    };
    publish(8);
    let node = Node::start(&[origin.address()], "");
    get(&node, &origin, RELEASE_PATH);
    node.wait_for(|| node.status()["repos"][0]["roots"][0].is_object());
    publish(1);
    assert_eq!(get(&node, &origin, RELEASE_PATH).body, release_file_text(8).into_bytes());
    assert_eq!(get(&node, &origin, &signature_path).status, 502);
    publish(8);
    assert_eq!(get(&node, &origin, &signature_path).body, b"of 8");
}

#[test]
fn deleted_signature_is_served_only_if_upstream_has_replaced_its_metadata() {
    // Object stores respond with 403 for a missing file.
    for status in [404, 403] {
        let origin = Origin::start();
        let signature_path = format!("{RELEASE_PATH}.gpg");
        publish_file(&origin, RELEASE_PATH, 1, release_file_text(1));
        publish_file(&origin, &signature_path, 1, "of 1");
        let node = Node::start(&[origin.address()], "");
        get(&node, &origin, RELEASE_PATH);
        node.wait_for(|| node.status()["repos"][0]["roots"][0].is_object());
        assert_eq!(get(&node, &origin, &signature_path).body, b"of 1");

        origin.put(&signature_path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::Status(status)));
        publish_file(&origin, RELEASE_PATH, 2, release_file_text(2));
        assert_eq!(get(&node, &origin, &signature_path).body, b"of 1");
        publish_file(&origin, RELEASE_PATH, 1, release_file_text(1));
        for _ in 0..2 {
            assert_eq!(get(&node, &origin, &signature_path).status, status);
        }
    }
}

#[test]
fn date_alone_does_not_pair_a_signature_with_its_metadata() {
    let origin = Origin::start();
    let signature_path = format!("{RELEASE_PATH}.gpg");
    let publish = |day: u8| {
        origin.put(RELEASE_PATH, Page { etag: None, ..Page::new(release_file_text(day).into_bytes()) });
        publish_file(&origin, &signature_path, day, format!("of {day}"));
    };
    publish(8);
    let node = Node::start(&[origin.address()], "");
    get(&node, &origin, RELEASE_PATH);
    node.wait_for(|| node.status()["repos"][0]["roots"][0].is_object());
    publish(1);
    assert_eq!(get(&node, &origin, &signature_path).status, 502);
}

#[test]
#[ignore = "needs user namespaces"]
fn missing_keyring_is_reported() {
    let origin = Origin::start();
    publish_file(&origin, IN_RELEASE_PATH, 1, "x");
    let node = start_node_with_keyring(&origin, Path::new("/nonexistent/keys.gpg"));
    let response = get(&node, &origin, IN_RELEASE_PATH);
    let text = String::from_utf8_lossy(&response.body).into_owned();
    assert!(response.status == 502 && text.contains("/nonexistent/keys.gpg"), "{text}");
    // The node cannot verify Alpine's signatures, which use a different format.
    publish_file(&origin, "/d/v3/main/x86_64/APKINDEX.tar.gz", 1, "x");
    assert_eq!(get(&node, &origin, "/d/v3/main/x86_64/APKINDEX.tar.gz").status, 502);
    let check = node.doctor();
    let text = String::from_utf8_lossy(&check.stdout).into_owned();
    assert!(text.contains("/nonexistent/keys.gpg"), "{text}");
}

#[test]
fn node_that_takes_new_metadata_from_a_peer_copies_its_signature_and_does_not_blame_the_peer() {
    let origin = Origin::start();
    let [database, signature] = ["/core/core.db", "/core/core.db.sig"];
    let publish = |day| {
        publish_arch_repository(&origin, day, &[day]);
        publish_file(&origin, signature, day, format!("of {day}"));
    };
    let site = start_site_with_config(2, &origin, "");
    publish(1);
    for node in &site {
        get(node, &origin, database);
        node.wait_for(|| node.status()["repos"][0]["roots"][0].is_object());
        assert_eq!(get(node, &origin, signature).body, b"of 1");
    }

    // Both nodes revalidate at once, so only one of them contacts upstream.
    publish(2);
    origin.put(database, origin.page(database).with_misbehaviour(Misbehaviour::NoResponse));
    let revalidations = |node: &Node| {
        let metrics = String::from_utf8(node.get("/-/metrics").body).unwrap();
        metrics.lines().find(|line| line.starts_with("imirror_revalidations_total")).unwrap().to_owned()
    };
    std::thread::scope(|scope| {
        for node in &site {
            let before = revalidations(node);
            scope.spawn(|| assert_eq!(get(node, &origin, database).body, published_body(&origin, database)));
            node.wait_for(|| revalidations(node) != before);
        }
        origin.release_stalled_responses();
    });
    origin.set_down(true);
    for node in &site {
        assert_eq!(get(node, &origin, signature).body, b"of 2");
        assert!(!node.log().contains("violated the protocol"), "{}", node.log());
    }
}

#[test]
fn possibly_truncated_signature_is_not_served_from_the_cache() {
    let origin = Origin::start();
    let signature_path = format!("{RELEASE_PATH}.gpg");
    publish_file(&origin, RELEASE_PATH, 1, release_file_text(1));
    publish_file(&origin, &signature_path, 1, "signature of 1");
    let node = Node::start(&[origin.address()], "");
    let both = || [RELEASE_PATH, &signature_path].map(|path| get(&node, &origin, path).body);
    both();
    // The signature is served without a `Content-Length`.
    publish_file(&origin, RELEASE_PATH, 2, release_file_text(2));
    origin.put(&signature_path, Page::new(b"signature".to_vec()).with_misbehaviour(Misbehaviour::NoLength));
    assert_eq!(
        both(),
        [release_file_text(2).into_bytes(), b"signature".to_vec()],
        "the client gets upstream's content"
    );
    origin.set_down(true);
    let response = get(&node, &origin, &signature_path);
    assert_ne!((response.status, response.body), (200, b"signature".to_vec()));
    origin.set_down(false);
    publish_file(&origin, &signature_path, 2, "signature of 2");
    assert_eq!(both()[1], b"signature of 2");
}

#[test]
#[ignore = "needs gpg"]
fn redirect_that_the_node_does_not_follow_is_not_forwarded_in_place_of_verified_metadata() {
    let key = SigningKey::new();
    let origin = Origin::start();
    let redirect = Misbehaviour::MovedTo("ftp://example.org/InRelease".into());
    origin.put(IN_RELEASE_PATH, Page::new(Vec::new()).with_misbehaviour(redirect));
    let node = start_node_with_keyring(&origin, &key.public_key_path());
    let response = get(&node, &origin, IN_RELEASE_PATH);
    assert_eq!((response.status, response.header("location")), (502, None));
}

#[test]
#[ignore = "needs gpg"]
fn node_with_a_detached_signature_is_drained_completely() {
    let key = SigningKey::new();
    let origin = Origin::start();
    let text = release_file_text(1);
    publish_file(&origin, RELEASE_PATH, 1, text.clone());
    publish_file(&origin, &format!("{RELEASE_PATH}.gpg"), 1, key.sign_detached(&text));
    let site = start_site_with_config(2, &origin, &repo_config(&origin, &key.public_key_path()));
    assert_eq!(get(&site[0], &origin, RELEASE_PATH).status, 200);
    let drain = site[0].command(&["drain"]).output().unwrap();
    assert!(drain.status.success(), "{drain:?}");
}
