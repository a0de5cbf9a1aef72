//! Serves Go module archives, under `/go/CHECKSUM-HOST/PROXY-HOST/`. Go's checksum database gives the digest of a
//! module's archive.
//!
//! Every other request, and every failure, gets 404. `go` then tries the next entry in `GOPROXY`.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::StatusCode;
use imirror_common::digest::{Algorithm, Digest};
use imirror_common::url::Url;

use super::{EcosystemAdapter, ListenerRole, fetch_small_file, is_get_or_head};
use crate::proxy::deliver::{VerifiableContent, deliver_verified};
use crate::proxy::failure::Failure;
use crate::proxy::response::{self, Response};
use crate::proxy::{Proxy, Request};

pub(super) const ADAPTER: EcosystemAdapter = EcosystemAdapter {
    role: ListenerRole::Main,
    matches_request: |request| is_get_or_head(request) && request.uri().path().starts_with("/go/"),
    handle: |proxy, request| Box::pin(handle(proxy, request)),
};

const CHECKSUM_RECORD_BYTES_MAX: usize = 64 * 1024;

async fn handle(proxy: Arc<Proxy>, request: Request) -> Response {
    let Some((archive, lookup_url)) = archive_and_checksum_urls(request.uri().path()) else {
        return response::empty(StatusCode::NOT_FOUND);
    };
    let delivery = async {
        // Query Go's checksum database before any node. The query fails for a private module, so a private module's
        // name never reaches a node.
        let record = fetch_small_file(&proxy, &lookup_url, CHECKSUM_RECORD_BYTES_MAX).await?;
        let digest = archive_digest(&String::from_utf8_lossy(&record));
        let digest =
            digest.ok_or_else(|| Failure::declined("the Go checksum database has no digest for this module"))?;
        deliver_verified(&proxy, &request, VerifiableContent::requested_by_digest(digest, archive.clone())).await
    };
    delivery.await.unwrap_or_else(|failure| failure.into_response(&archive, StatusCode::NOT_FOUND))
}

/// Returns the URLs of a module's archive and of its record in the checksum database.
fn archive_and_checksum_urls(path: &str) -> Option<(Url, Url)> {
    let (checksum_host, archive) = path.strip_prefix("/go/")?.split_once('/')?;
    let (module, version) = archive.split_once('/')?.1.strip_suffix(".zip")?.split_once("/@v/")?;
    let lookup_url = Url::from_parts(true, checksum_host, &format!("/lookup/{module}@{version}"));
    let archive_url = Url::parse(&format!("https://{archive}")).ok()?;
    Some((archive_url, lookup_url.ok()?))
}

/// Returns the digest of a module's zip archive from the line `MODULE VERSION h1:BASE64` in a record of Go's checksum
/// database. The record's other line, whose version ends in `/go.mod`, covers only the file `go.mod`.
fn archive_digest(record: &str) -> Option<Digest> {
    let mut lines = record.lines().filter_map(|line| line.split_once(" h1:"));
    let (_, digest) = lines.find(|(name, _)| !name.ends_with("/go.mod"))?;
    Digest::new(Algorithm::GoModule, &BASE64_STANDARD.decode(digest).ok()?)
}
