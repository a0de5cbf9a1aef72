//! A mock of the Snap Store, and the real `snap download` as its client.
//!
//! The mock follows these files of snapd's source:
//!
//! * `store/store_action.go` for the request and the response of `POST /v2/snaps/refresh`.
//! * `store/details_v2.go` for the description of a snap and its deltas.
//! * `store/store_download.go` for downloads, which the store redirects to a CDN.
//! * `store/store_asserts.go` for the error about a missing assertion.
//!
//! Only Canonical can sign assertions. Every command therefore fails at the snap's signature, after snapd has
//! downloaded the snap and verified its digest. The mock has no authentication, components or `refresh` action.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use imirror_common::digest::Algorithm;
use imirror_common::hashing::DigestHasher;
use serde_json::{Value, json};

use crate::origin::{Misbehaviour, Origin, Page, RecordedRequest};
use crate::sha256_hex;

/// The part of snapd's error message that shows that it has verified a download and then looked for the signature.
pub const MISSING_SIGNATURE_ERROR: &str = "snap-revision";

const DOWNLOAD_PREFIX: &str = "/api/v1/snaps/download/";
const CDN_PREFIX: &str = "/download-origin/";

/// Every snap has this revision, and a delta leads to it from revision 1.
const REVISION: u32 = 2;

/// A handle to the store, which runs until the test process exits.
#[derive(Clone)]
pub struct SnapStore {
    pub origin: Origin,
    base_url: String,
    cdn_url: String,
    /// The description of each snap, by its name.
    snaps: Arc<Mutex<BTreeMap<String, Value>>>,
}

impl SnapStore {
    /// Makes `origin` a store that clients reach at `base_url`, and its CDN at `cdn_url`. Neither has a final slash.
    pub fn start(origin: Origin, base_url: &str, cdn_url: &str) -> Self {
        let store = Self { origin, base_url: base_url.to_owned(), cdn_url: cdn_url.to_owned(), snaps: Arc::default() };
        let handler = store.clone();
        store.origin.set_handler(move |request| handler.respond(request));
        store
    }

    /// Publishes a free, public snap.
    pub fn publish(&self, name: &str, content: Page) {
        let id = snap_id(name);
        let mut download = self.add_file(&format!("{id}_{REVISION}.snap"), content);
        download["deltas"] = json!([]);
        let snap = json!({
            "name": name, "snap-id": id, "revision": REVISION, "version": "1.0", "type": "base",
            "architectures": ["all"], "confinement": "strict", "epoch": {"read": [0], "write": [0]},
            "publisher": {"id": "example", "username": "example", "display-name": "Example", "validation": "unproven"},
            "private": false, "prices": {}, "download": download,
        });
        self.snaps.lock().unwrap().insert(name.to_owned(), snap);
    }

    /// Adds an xdelta3 delta from revision 1 to a published snap. Unlike the real store, the mock offers the delta
    /// whichever revision the client has.
    pub fn publish_delta(&self, name: &str, content: Page) {
        let mut delta = self.add_file(&format!("{}_1_{REVISION}_xdelta3.delta", snap_id(name)), content);
        (delta["format"], delta["source"], delta["target"]) = (json!("xdelta3"), json!(1), json!(REVISION));
        self.edit(name, |snap| snap["download"]["deltas"] = json!([delta]));
    }

    /// Changes the description of a published snap.
    pub fn edit(&self, name: &str, change: impl FnOnce(&mut Value)) {
        change(self.snaps.lock().unwrap().get_mut(name).unwrap());
    }

    /// Returns the path at which a node serves a published snap.
    pub fn path_on_node(&self, name: &str) -> String {
        let download = &self.snaps.lock().unwrap()[name]["download"];
        let [digest, url] = ["sha3-384", "url"].map(|key| download[key].as_str().unwrap());
        format!("/by-digest/sha3-384:{digest}/{}", url.trim_start_matches("https://"))
    }

    /// Returns the number of bytes of a snap and its delta that the CDN has sent.
    pub fn bytes_sent(&self, name: &str) -> usize {
        self.origin.body_bytes_sent(&snap_id(name))
    }

    fn add_file(&self, file: &str, content: Page) -> Value {
        let mut hasher = DigestHasher::new(Algorithm::Sha3_384);
        (0..content.times).for_each(|_| hasher.update(&content.body));
        let digest: String = hasher.finish().iter().map(|byte| format!("{byte:02x}")).collect();
        let size = content.body.len() * content.times;
        self.origin.put(&format!("{CDN_PREFIX}{file}"), content);
        json!({"sha3-384": digest, "size": size, "url": format!("{}{DOWNLOAD_PREFIX}{file}", self.base_url)})
    }

    fn respond(&self, request: &RecordedRequest) -> Page {
        let path = request.path.split('?').next().unwrap();
        if let Some(file) = path.strip_prefix(DOWNLOAD_PREFIX) {
            // The token changes with each request. It ends with the snap's ID, by which the bytes are counted.
            let token = format!("{}_{}", self.origin.requests(path).len(), file.split('_').next().unwrap());
            let target = format!("{}{CDN_PREFIX}{file}?token={token}", self.cdn_url);
            Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(target))
        } else if path.starts_with(CDN_PREFIX) {
            self.origin.page(path)
        } else if (request.method.as_str(), path) == ("POST", "/v2/snaps/refresh") {
            let body: Value = serde_json::from_slice(&request.body).unwrap();
            let actions = body["actions"].as_array().unwrap().iter();
            let results: Vec<_> = actions.map(|action| self.result_of(action, &body["fields"])).collect();
            json_page(&json!({"results": results, "error-list": []}))
        } else {
            json_page(&json!({"error-list": [{"code": "not-found", "message": "not found"}]})).with_status(404)
        }
    }

    /// Returns the result of an `install` or `download` action, with only the requested `fields` of the snap.
    fn result_of(&self, action: &Value, fields: &Value) -> Value {
        let mut result = json!({"instance-key": action["instance-key"], "name": action["name"]});
        match action["name"].as_str().and_then(|name| self.snaps.lock().unwrap().get(name).cloned()) {
            Some(mut snap) => {
                (result["result"], result["snap-id"]) = (action["action"].clone(), snap["snap-id"].clone());
                snap.as_object_mut().unwrap().retain(|key, _| fields.as_array().unwrap().contains(&json!(key)));
                (result["effective-channel"], result["snap"]) = (json!("stable"), snap);
            }
            None => {
                result["result"] = json!("error");
                result["error"] = json!({"code": "name-not-found", "message": "not found"});
            }
        }
        result
    }
}

/// Returns an ID of 32 letters and digits, like those of the store.
fn snap_id(name: &str) -> String {
    format!("XqZkLmTw{}", &sha256_hex(name.as_bytes())[..24])
}

fn json_page(value: &Value) -> Page {
    Page::new(value.to_string().into()).without_validators().with_header("Content-Type: application/json")
}

/// Returns the directory in which snapd from Debian testing is unpacked.
pub fn unpacked_snapd() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("snapd")
}

/// Returns the path at which [`snap_download`] saves a snap. snapd adds `.partial` until it has verified the file.
pub fn downloaded_snap_path(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}_{REVISION}.snap"))
}

/// Runs `snap download` with the store at `api_url`, and the certificate authorities in the file `authorities`. Panics
/// unless the command has saved and verified the snap.
pub fn snap_download(api_url: &str, authorities: &Path, directory: &Path, name: &str) {
    let mut command = Command::new(unpacked_snapd().join("usr/bin/snap"));
    command.args(["download", name]).current_dir(directory).env_clear().env("HOME", directory);
    command.env("SNAP_REEXEC", "0").env("SNAPPY_FORCE_API_URL", api_url).env("SSL_CERT_FILE", authorities);
    let output = command.output().unwrap();
    let has_reached_signature = String::from_utf8_lossy(&output.stderr).contains(MISSING_SIGNATURE_ERROR);
    assert!(has_reached_signature && downloaded_snap_path(directory, name).exists(), "{output:?}");
}
