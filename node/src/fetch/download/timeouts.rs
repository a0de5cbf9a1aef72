//! How long a source may be silent before another source is tried.

use std::time::Duration;

use crate::content::Url;
use crate::family::classify_url;

/// Timeout for a peer's first message in response to a request for a file. If the peer has no bytes to send yet, it
/// sends a message within this time to report that it is waiting.
pub(crate) const PEER_FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a request waits for a shared download from a server in another client's URL before it tries its own URL.
/// This must be shorter than the five seconds after which a stalled download opens a second connection. Otherwise a
/// server that sends only a few bytes on each connection would count as making progress.
pub(crate) const OTHER_CLIENTS_MIRROR_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a request waits for data from a peer that is downloading the file, probably from the same repository,
/// before the request goes upstream itself. The peer may merely be queueing for a slow uplink, so the timeout is
/// generous, but it leaves half of a client's 30-second timeout for the upstream request.
const STALLED_PEER_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a client waits for a copy from an untrusted peer to be verified, before it gets unverified bytes. pacman
/// gives up after ten seconds without a byte.
pub(super) const UNTRUSTED_COPY_HOLD_BACK_MAX: Duration = Duration::from_secs(5);

/// Returns how long to wait for a silent peer that is fetching the content of `url`. A URL that contains its digest,
/// such as that of an image layer, gets the shorter timeout, because the peer may be fetching the same content from an
/// unrelated server.
pub(crate) fn silent_peer_timeout(url: &Url) -> Duration {
    if classify_url(url).digest.is_some() { OTHER_CLIENTS_MIRROR_TIMEOUT } else { STALLED_PEER_DOWNLOAD_TIMEOUT }
}
