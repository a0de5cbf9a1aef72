//! Caches private files. The vendor confirms or sends a file once for all clients that request it meanwhile.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use http::header::IF_MODIFIED_SINCE;
use http::{HeaderMap, Method, StatusCode};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_content::family::ContentClass;
use imirror_content::rules::copies::damage::Repetition;
use imirror_content::rules::version::conditional_headers;
use imirror_content::{KeyHash, Url};
use imirror_fetch::{ABANDONED_TRANSFER_TIME_MAX, IntegrityChecker};
use imirror_store::{CachedResponseHead, NewObjectMetadata, PartialObject, Store, WritePurpose, run_blocking};
use imirror_telemetry::Telemetry;
use imirror_upstream::{Requester, SMALL_FILE_BYTES_MAX, UpstreamBody, UpstreamResponse};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::copies::{confirms, is_reusable, repetition_for_copy};
use super::response::headers_for_clients;
use super::vendor::{DISCARDED_BYTES_MAX, VendorRequest};
use crate::StoredContent;

pub(super) struct SharedFetches {
    /// The private store.
    store: Store,
    integrity: IntegrityChecker,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    latest: Mutex<HashMap<KeyHash, Weak<Fetch>>>,
    /// Whether the latest reusable file did not fit, so that a series of such files is logged once.
    is_out_of_space: AtomicBool,
}

/// A handle to one fetch, which stops when the last handle is dropped.
pub(super) struct Fetch {
    stage: watch::Receiver<Stage>,
    store: Store,
    requester: Requester,
    was_read: Notify,
}

#[derive(Clone)]
pub(super) enum Stage {
    Requesting,
    /// The vendor has confirmed the cached file.
    Confirmed(Arc<StoredContent>),
    /// The vendor is sending the file, whose first `length` bytes can be read.
    Download {
        file: Arc<PartialObject>,
        length: u64,
        is_complete: bool,
    },
    /// The store cannot take the file. One client gets this response, and the others need their own.
    Unshared(Arc<Mutex<Option<UpstreamResponse>>>),
    Failed(Fault),
}

/// Deletes a download's file unless it has been committed.
struct DiscardOnDrop(Arc<PartialObject>);

impl SharedFetches {
    /// Opens the private store, and deletes the files of all but these `logins`. Returns `None` if there is no login.
    pub(super) async fn open(
        main_store: Store,
        logins: Vec<String>,
        telemetry: Arc<Telemetry>,
        clock: Clock,
    ) -> Result<Option<Arc<Self>>, Fault> {
        if logins.is_empty() {
            return run_blocking("delete the private files", move || main_store.delete_private_store().map(|()| None))
                .await;
        }
        let (store, unowned) = run_blocking("open the private store", move || {
            let store = main_store.open_private_store()?;
            let mut unowned = Vec::new();
            store.for_each_entry(|entry| {
                if logins.iter().all(|login| cache_key(login, &entry.url) != entry.key) {
                    unowned.push(entry.key);
                }
            })?;
            Ok((store, unowned))
        })
        .await?;
        if !unowned.is_empty() {
            store.remove_where(unowned, |_| true).await?;
        }
        Ok(Some(Arc::new(Self {
            integrity: IntegrityChecker::without_checksum_files(store.clone()),
            store,
            telemetry,
            clock,
            latest: Mutex::default(),
            is_out_of_space: AtomicBool::new(false),
        })))
    }

    /// Returns the running fetch for `request`, and whether this call has started it.
    pub(super) fn join_or_start(
        self: &Arc<Self>,
        request: &VendorRequest,
        repetition: Repetition,
    ) -> (Arc<Fetch>, bool) {
        let key = cache_key(request.watched.name(), &request.url);
        let mut latest = self.latest.lock();
        if let Some(fetch) = latest.get(&key).and_then(Weak::upgrade)
            && matches!(*fetch.stage.borrow(), Stage::Requesting | Stage::Download { is_complete: false, .. })
        {
            request.requester.join(&fetch.requester);
            return (fetch, false);
        }

        let (progress, stage) = watch::channel(Stage::Requesting);
        let requester = request.requester.clone();
        let fetch = Arc::new(Fetch { stage, store: self.store.clone(), requester, was_read: Notify::new() });
        latest.retain(|_, fetch| fetch.strong_count() > 0);
        latest.insert(key, Arc::downgrade(&fetch));

        let this = self.clone();
        let request = request.clone();
        tasks::spawn("fetch a private file", async move {
            tokio::select! {
                result = this.fetch(key, &request, repetition, &progress) => {
                    progress.send_replace(result.unwrap_or_else(Stage::Failed));
                }
                () = progress.closed() => {}
            }
        });
        (fetch, true)
    }

    /// Returns the last stage.
    async fn fetch(
        &self,
        key: KeyHash,
        request: &VendorRequest,
        repetition: Repetition,
        progress: &watch::Sender<Stage>,
    ) -> Result<Stage, Fault> {
        if let Some(copy) = self.open_copy(key, request, repetition).await {
            self.telemetry.count_revalidation();
            let mut conditions = conditional_headers(&copy.entry.head.headers);
            while !conditions.is_empty() {
                let result = request.send(Method::GET, conditions.clone()).await;
                if let Err(Fault { cause: Cause::Status { status: 404 | 410, .. }, .. }) = result {
                    let _ = self.store.remove(key).await;
                }
                let mut response = result?;
                let has_sent_date = conditions.remove(IF_MODIFIED_SINCE).is_some();
                if confirms(&copy.entry, &response, has_sent_date) {
                    let _ = response.body.read_up_to(DISCARDED_BYTES_MAX).await;
                    self.store.record_hit(&copy.entry, self.clock.now());
                    return Ok(Stage::Confirmed(Arc::new(copy)));
                }
                if response.status == StatusCode::OK {
                    return self.download(key, request, response, progress).await;
                }
                // If the date may have caused this 304, the entity tag gets a request of its own.
                if !has_sent_date {
                    break;
                }
            }
        }
        self.download(key, request, request.send(Method::GET, HeaderMap::new()).await?, progress).await
    }

    /// Returns `None` if the file is missing, cannot be revalidated, or may be damaged.
    async fn open_copy(&self, key: KeyHash, request: &VendorRequest, repetition: Repetition) -> Option<StoredContent> {
        let entry = self.store.lookup(key).await.ok()?.filter(|it| is_reusable(&it.url, &it.head.headers))?;
        let examination = self.integrity.examine_copy(&entry, request.expected.as_ref()).await;
        if examination.needs_new_download(repetition_for_copy(repetition, &entry), self.clock.now()) {
            tracing::debug!(?repetition, ?examination, "a private file is downloaded again, because it may be damaged");
            return None;
        }
        let blob = self.store.open_blob(&entry).await.ok()?;
        Some(StoredContent { entry, blob })
    }

    async fn download(
        &self,
        key: KeyHash,
        request: &VendorRequest,
        response: UpstreamResponse,
        progress: &watch::Sender<Stage>,
    ) -> Result<Stage, Fault> {
        let head = CachedResponseHead { status: StatusCode::OK, headers: headers_for_clients(&response.headers) };
        let is_reusable = is_reusable(&request.url, &head.headers);
        let metadata =
            NewObjectMetadata::new(request.url.clone(), key, ContentClass::Other, head, response.body.length());
        // Without framing, a truncated body would look complete.
        let file = if response.body.has_body_framing() { self.create_file(metadata, is_reusable).await } else { None };
        let Some(file) = file else { return Ok(Stage::Unshared(Arc::new(Mutex::new(Some(response))))) };

        let _guard = DiscardOnDrop(file.clone());
        let outlasts_clients = is_reusable && file.total_length().is_some();
        let mut handle = if outlasts_clients { self.latest.lock().get(&key).and_then(Weak::upgrade) } else { None };
        let length = tokio::select! {
            length = self.receive(response.body, &file, progress) => length?,
            never = release_when_abandoned(&mut handle, &file) => never,
        };

        let complete = file.clone();
        run_blocking("commit a private file", move || {
            complete.finish_and_verify_hashes(length)?;
            // The store reports a failed commit, and the clients can still read the file.
            let _ = complete.commit_to_cache();
            Ok(())
        })
        .await?;
        Ok(Stage::Download { file, length, is_complete: true })
    }

    /// Returns `None` if the file does not fit.
    async fn create_file(&self, metadata: NewObjectMetadata, is_reusable: bool) -> Option<Arc<PartialObject>> {
        let purpose = if is_reusable { WritePurpose::Needed } else { WritePurpose::Temporary };
        let store = self.store.clone();
        let result = run_blocking("begin a private file", move || store.begin_download(metadata, purpose)).await;
        if is_reusable
            && !self.is_out_of_space.swap(result.is_err(), Ordering::Relaxed)
            && let Err(fault) = &result
        {
            tracing::warn!(
                "a private file is served without being cached: {fault}. Private files can use half of `cache_size`, \
                 which must fit on the disk"
            );
        }
        result.ok()
    }

    /// Writes `body` to `file`, and returns its length.
    async fn receive(
        &self,
        mut body: UpstreamBody,
        file: &Arc<PartialObject>,
        progress: &watch::Sender<Stage>,
    ) -> Result<u64, Fault> {
        let mut length = 0;
        loop {
            // The last bytes wait for the commit, so that the client's next request finds the cached file.
            if Some(length) != file.total_length() {
                progress.send_replace(Stage::Download { file: file.clone(), length, is_complete: false });
            }
            let Some(chunk) = body.next_chunk().await? else { return Ok(length) };
            self.telemetry.count_bytes_from_upstream(chunk.len() as u64);

            let file = file.clone();
            length = run_blocking("write a private file", move || {
                file.append(&chunk)?;
                file.hash_received_blocks()?;
                Ok(file.received_len())
            })
            .await?;
        }
    }
}

impl Fetch {
    /// Waits for a stage that `is_reached` accepts.
    ///
    /// # Errors
    /// Fails if the fetch fails first.
    pub(super) async fn wait_for(&self, is_reached: impl Fn(&Stage) -> bool) -> Result<Stage, Fault> {
        let mut stage = self.stage.clone();
        let reached = stage.wait_for(|stage| matches!(stage, Stage::Failed(_)) || is_reached(stage)).await;
        match reached.as_deref() {
            Ok(Stage::Failed(fault)) => Err(fault.clone()),
            Ok(stage) => Ok(stage.clone()),
            Err(_) => Err(Fault::internal("the download of a private file has stopped")),
        }
    }

    /// Reads the first bytes of `range`, and waits for them if necessary. Returns `None` at the end of the file.
    pub(super) async fn read(&self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        let start = range.start;
        let must_wait =
            |stage: &Stage| matches!(stage, Stage::Download { length, is_complete: false, .. } if *length <= start);
        let stage = self.wait_for(|stage| !must_wait(stage)).await?;
        self.was_read.notify_one();
        match stage {
            Stage::Confirmed(copy) => {
                let read = copy.blob.read_bytes(range).await;
                if let Err(fault) = &read {
                    self.store.remove_if_damaged(&copy.entry, fault).await;
                }
                read.map(Some)
            }
            Stage::Download { file, length, .. } if start < length => {
                run_blocking("read a private file", move || file.read_bytes(start..range.end.min(length)).map(Some))
                    .await
            }
            _ => Ok(None),
        }
    }
}

impl Drop for DiscardOnDrop {
    fn drop(&mut self) {
        self.0.discard_in_background();
    }
}

/// Drops a download's own `handle` a short time after its last reader has left. Until then, the request for the next
/// range can join the download. An almost complete download finishes, and an abandoned one is never resumed.
async fn release_when_abandoned(handle: &mut Option<Arc<Fetch>>, file: &PartialObject) -> ! {
    while let Some(fetch) = handle {
        let is_unread = timeout(ABANDONED_TRANSFER_TIME_MAX, fetch.was_read.notified()).await.is_err();
        let is_long = file.total_length() > Some(file.received_len() + SMALL_FILE_BYTES_MAX);
        if is_unread && is_long && Arc::strong_count(fetch) == 1 {
            *handle = None;
        }
    }
    std::future::pending().await
}

/// Each login has its own copies, so that they can be deleted with it.
fn cache_key(login: &str, url: &Url) -> KeyHash {
    KeyHash::of(format!("{login} {url}").as_bytes())
}
