//! How long each kind of source may be silent. The compiler checks the orders on which the rules rely.
//!
//! A *holder* is a peer with the whole file, and a *relay* is a peer that is still downloading it. Time in one of this
//! node's own queues is never silence.
//!
//! The scheduler applies the timeouts that start a second request. The timeouts that fail a transfer belong to its
//! connection. For a peer, the node applies them in `cluster/src/source.rs` and `cluster/src/liveness.rs`, and extends them if the
//! peer is far away; `server/src/peer.rs` sends the keep-alive messages. A mirror's connection fails when apt's or dnf's
//! would.

use core::time::Duration;

/// How long a request waits for anything that a direct client would not wait for: another client's mirror or connection,
/// a peer, a lease, an index or an optional check. The time counts from the request's arrival, and again from each
/// response or byte. A client that has joined a silent fetch then gets an attempt of its own, and an optional step is left to the background.
pub const DEADLINE: Duration = Duration::from_secs(3);

/// The time in which a working mirror responds on a new connection.
pub const NEW_CONNECTION: Duration = Duration::from_secs(2);

/// After this much silence, a mirror counts as silent. A further attempt has then had the time to respond.
pub const SILENT_MIRROR: Duration = DEADLINE.saturating_add(NEW_CONNECTION);

/// The interval at which a peer that has nothing to send yet signals that it is waiting.
pub const PEER_KEEP_ALIVE: Duration = Duration::from_millis(150);

/// Another holder gets the same request if a holder pauses for this long. The holder's usual latency selects a time
/// between the two values, which is multiplied by the number of open requests to it ([`crate::SourcePeer`]).
pub const HOLDER_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(250));

/// A request fails if the peer sends no first message within this time.
pub const PEER_RESPONSE: Duration = Duration::from_millis(500);

/// A transfer fails if the peer gives no sign of life for this long. It cannot be much shorter: on a congested link,
/// QUIC needs a few hundred milliseconds to recover each time that the last packets of a burst are lost.
pub const PEER_SILENCE: Duration = Duration::from_millis(900);

/// Replaces [`PEER_RESPONSE`] and [`PEER_SILENCE`] for a peer whose clients fill its link, and on a wireless channel,
/// whose load no node knows. A full queue can drop several of QUIC's retransmissions in a row, each of which waits
/// twice as long as the last.
pub const CONGESTED_PEER: Duration = Duration::from_secs(3);

/// A transfer fails after this long without data although the peer is alive, because it waits for its disk, is sending
/// other files, or is behind a congested link.
pub const BUSY_PEER: Duration = Duration::from_secs(6);

/// The longest time for which the tracker makes a node wait for its new predecessor when it repairs a chain.
pub const CHAIN_REPAIR: Duration = Duration::from_secs(3);

/// A node goes upstream itself if a relay has no data for this long. The head of the chain makes the second attempt for
/// all its followers, so this timeout is only for a relay that fails to do so. It must allow for hundreds of hops.
pub const WAITING_RELAY: Duration = Duration::from_secs(15);

/// A transfer fails if a relay has no data for this long. A file's first request can wait longer, beside one to upstream.
pub const STALLED_RELAY: Duration = Duration::from_secs(30);

/// The sources that have failed are candidates again once bytes arrive this long after the last failure.
pub const FAILED_SOURCE: Duration = Duration::from_secs(5);

/// A download fails once it has waited this long between its retries, without receiving a byte.
pub const OUTAGE: Duration = Duration::from_secs(30);

/// pacman gives up after this long without a byte.
const PACMAN: Duration = Duration::from_secs(10);

/// apt and dnf give up after this long without a byte.
const APT_AND_DNF: Duration = Duration::from_secs(30);

const _: () = {
    // A request can use up its deadline, and still get the response to a second attempt before any client gives up.
    assert!(is_ascending(&[DEADLINE.saturating_add(SILENT_MIRROR), PACMAN]));
    // Two late keep-alive messages cause no timeout, and a silent peer can respond to a ping before it times out.
    assert!(is_ascending(&[PEER_KEEP_ALIVE.saturating_mul(3), PEER_RESPONSE, PEER_SILENCE, CONGESTED_PEER, BUSY_PEER]));
    assert!(is_ascending(&[HOLDER_PAUSE.0, HOLDER_PAUSE.1, PEER_SILENCE]));
    // A repair does not look like silence.
    assert!(is_ascending(&[CHAIN_REPAIR, SILENT_MIRROR, WAITING_RELAY, STALLED_RELAY]));
    // The next source has time to respond before the client gives up.
    assert!(is_ascending(&[BUSY_PEER, PACMAN.saturating_sub(DEADLINE)]));
    assert!(is_ascending(&[WAITING_RELAY, APT_AND_DNF.saturating_sub(DEADLINE)]));
};

const fn is_ascending(times: &[Duration]) -> bool {
    match times {
        [first, second, ..] => first.as_micros() < second.as_micros() && is_ascending(times.split_at(1).1),
        _ => true,
    }
}
