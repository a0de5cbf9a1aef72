//! Serves peers from the cache or from downloads in progress. It **never contacts upstream**, so peer requests cannot
//! loop.
//!
//! The caller provides the stream. Cached bytes are verified before they are sent. If damage is found partway through,
//! the stream ends and the peer continues from another source.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use imirror_protocol::NodeId;
use imirror_protocol::transfer::{
    Answer, Finished, GROUP, Get, Growing, OBJECT_MAX, PIECE_MAX, Span, Want, groups_of, piece_head,
};
use imirror_protocol::wire::{self, HEADER_MAX};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::cluster::description::describe;
use crate::content::KeyHash;
use crate::fetch::{Fetcher, Local, Reader};
use crate::os::clock::Clock;
use crate::store::{Blob, Entry, ObjectId};
use crate::telemetry::Telemetry;

/// Maximum number of bytes of a cached object per write.
const PIECE: u64 = 256 * 1024;

/// Interval of the keep-alive messages that show a waiting peer that this node is still responsive.
const ALIVE_EVERY: Duration = Duration::from_millis(50);

/// Concurrency limits and timeouts for peer transfers.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of concurrent transfers in total.
    pub transfers: u32,
    /// Maximum number of concurrent transfers to one peer.
    pub transfers_to_one: u32,
    /// Timeout for receiving the complete request.
    pub request: Duration,
    /// Timeout for writing one `PIECE` to the peer.
    pub stall: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        let (request, stall) = (Duration::from_secs(2), Duration::from_secs(30));
        Self { transfers: 256, transfers_to_one: 32, request, stall }
    }
}

/// How a transfer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// All requested data was written to the stream.
    Sent,
    /// This node does not have the object.
    NotHere,
    /// A transfer limit was reached.
    Busy,
    /// The request was invalid or did not arrive in time.
    BadRequest,
    /// The peer disconnected or stopped reading.
    Left,
    /// The cached object is damaged, or the download being forwarded failed.
    BrokenOff,
}

/// Serves objects to the other nodes of the site. Cheap to clone.
#[derive(Clone)]
pub struct PeerService(Arc<Inner>);

struct Inner {
    fetcher: Fetcher,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    limits: Limits,
    under_way: Mutex<UnderWay>,
}

/// The number of transfers in progress, in total and per peer.
#[derive(Default)]
struct UnderWay {
    all: u32,
    to: BTreeMap<NodeId, u32>,
}

impl PeerService {
    pub fn new(fetcher: Fetcher, telemetry: Arc<Telemetry>, clock: Clock, limits: Limits) -> Self {
        Self(Arc::new(Inner { fetcher, telemetry, clock, limits, under_way: Mutex::default() }))
    }

    /// Serves one request from `peer` after the stream's tag has been read. The future can be cancelled at any time.
    pub async fn serve<S: AsyncRead + AsyncWrite + Unpin>(&self, peer: NodeId, stream: S) -> Ended {
        let mut talk = Talk { stream, service: self };
        let ended = self.hear_and_answer(peer, &mut talk).await.unwrap_or(Ended::Left);
        if matches!(ended, Ended::Sent | Ended::NotHere | Ended::Busy) && talk.finish().await.is_err() {
            return Ended::Left;
        }
        ended
    }

    async fn hear_and_answer<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        peer: NodeId,
        talk: &mut Talk<'_, S>,
    ) -> io::Result<Ended> {
        // Read the request before refusing it. If the stream closed while the peer was writing, the node would appear
        // broken rather than busy.
        let get = match timeout(self.0.limits.request, talk.request()).await {
            Ok(Ok(Some(get))) => get,
            // The request type was added in a later version.
            Ok(Ok(None)) => return talk.say_not_here().await,
            Ok(Err(_)) | Err(_) => return Ok(Ended::BadRequest),
        };
        match self.enter(peer) {
            Some(_place) => self.answer(talk, &get).await,
            None => talk.say(&Answer::Busy).await.map(|()| Ended::Busy),
        }
    }

    /// Reserves a transfer slot, or returns `None` if a limit is reached.
    fn enter(&self, peer: NodeId) -> Option<Place<'_>> {
        let limits = &self.0.limits;
        let mut under_way = self.under_way();
        let to_this_one = under_way.to.get(&peer).copied().unwrap_or(0);
        if under_way.all >= limits.transfers || to_this_one >= limits.transfers_to_one {
            return None;
        }
        under_way.all += 1;
        under_way.to.insert(peer, to_this_one + 1);
        Some(Place { service: self, peer })
    }

    fn under_way(&self) -> MutexGuard<'_, UnderWay> {
        self.0.under_way.lock()
    }

    async fn answer<S: AsyncRead + AsyncWrite + Unpin>(&self, talk: &mut Talk<'_, S>, get: &Get) -> io::Result<Ended> {
        let key = KeyHash(get.key.0);
        let mut here = pin!(self.0.fetcher.here(&key, get.known.map(ObjectId)));
        let here = loop {
            match timeout(ALIVE_EVERY, here.as_mut()).await {
                Ok(here) => break here,
                Err(_) => talk.send(&piece_head(0)).await?,
            }
        };
        match here {
            Ok(Local::Stored(entry, blob)) => self.send(talk, get, &entry, &blob).await,
            Ok(Local::Growing(reader)) => self.follow(talk, get, reader).await,
            Ok(Local::Nothing) | Err(_) => talk.say_not_here().await,
        }
    }

    async fn send<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        talk: &mut Talk<'_, S>,
        get: &Get,
        entry: &Entry,
        blob: &Arc<Blob>,
    ) -> io::Result<Ended> {
        let now = self.0.clock.now();
        let answer = describe(&entry.url, &entry.head, entry.class, entry.digest.as_ref()).map(|description| {
            Answer::Finished(Finished {
                description,
                object: entry.object.0,
                size: entry.size,
                stored_age: millis(now.since(entry.stored_at)),
                confirmed_age: millis(now.since(entry.confirmed_at())),
            })
        });
        let frame = answer.filter(|_| entry.size <= OBJECT_MAX).and_then(|answer| answer.encode().ok());
        let Some(frame) = frame else { return talk.say_not_here().await };
        talk.send(&frame).await?;
        if get.want == Want::Head {
            return Ok(Ended::Sent);
        }
        if get.list {
            talk.send(blob.list()).await?;
        }
        for groups in groups_of(&get.spans, entry.size) {
            let (mut at, end) = (groups.start * GROUP, (groups.end * GROUP).min(entry.size));
            while at < end {
                let piece = match blob.bytes(at..end.min(at + PIECE)).await {
                    Ok(piece) => piece,
                    Err(fault) => {
                        self.0.telemetry.failed(self.0.clock.now(), entry.url.as_str(), &fault);
                        self.0.fetcher.handles().store.drop_damaged(entry, &fault);
                        return Ok(Ended::BrokenOff);
                    }
                };
                talk.send(&piece).await?;
                self.0.telemetry.sent_to_peers(piece.len() as u64);
                at += piece.len() as u64;
            }
        }
        Ok(Ended::Sent)
    }

    async fn follow<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        talk: &mut Talk<'_, S>,
        get: &Get,
        mut reader: Box<Reader>,
    ) -> io::Result<Ended> {
        let plan = reader.download.plan();
        let total = reader.download.total();
        let answer = describe(&plan.url, &plan.head, plan.class, plan.digest.as_ref())
            .map(|description| Answer::Growing(Growing { description, total }));
        let can_be_told = total.is_none_or(|total| total <= OBJECT_MAX);
        let frame = answer.filter(|_| can_be_told).and_then(|answer| answer.encode().ok());
        let Some(frame) = frame else { return talk.say_not_here().await };
        talk.send(&frame).await?;
        if get.want == Want::Head {
            return Ok(Ended::Sent);
        }
        let Span { start: mut at, end } = get.spans.first().copied().unwrap_or(Span { start: 0, end: u64::MAX });
        while at < end {
            let range = at..end.min(at.saturating_add(PIECE_MAX as u64));
            let mut next = pin!(reader.arrived(range));
            let arrived = loop {
                match timeout(ALIVE_EVERY, next.as_mut()).await {
                    Ok(arrived) => break arrived,
                    // Sending the keep-alive also detects a peer that has disconnected.
                    Err(_) => talk.send(&piece_head(0)).await?,
                }
            };
            match arrived {
                Ok(Some(piece)) => {
                    talk.send(&piece_head(piece.len())).await?;
                    talk.send(&piece).await?;
                    self.0.telemetry.sent_to_peers(piece.len() as u64);
                    at += piece.len() as u64;
                }
                Ok(None) => break,
                Err(_) => {
                    talk.say(&Answer::BrokenOff).await?;
                    return Ok(Ended::BrokenOff);
                }
            }
        }
        let complete = reader.download.entry().map(|entry| (entry.object.0, entry.size));
        talk.say(&Answer::Complete(complete)).await.map(|()| Ended::Sent)
    }
}

/// A transfer slot, released when dropped.
struct Place<'a> {
    service: &'a PeerService,
    peer: NodeId,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut under_way = self.service.under_way();
        under_way.all -= 1;
        if let Some(count) = under_way.to.get_mut(&self.peer) {
            *count -= 1;
            if *count == 0 {
                under_way.to.remove(&self.peer);
            }
        }
    }
}

/// A stream to a peer, whose writes time out according to the service's limits.
struct Talk<'a, S> {
    stream: S,
    service: &'a PeerService,
}

impl<S: AsyncRead + Unpin> Talk<'_, S> {
    /// Reads the request. Returns `None` if this version does not know the request type.
    async fn request(&mut self) -> io::Result<Option<Get>> {
        let mut bytes = Vec::with_capacity(256);
        let mut stream = (&mut self.stream).take((HEADER_MAX + Get::BODY_MAX) as u64);
        loop {
            let header = wire::header(&bytes).map_err(io::Error::other)?;
            if let Some(header) = header.filter(|header| bytes.len() >= header.head + header.body) {
                return Get::decode(&bytes[..header.head + header.body]).map_err(io::Error::other);
            }
            // The read also returns 0 when the request exceeds its size limit.
            if stream.read_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> Talk<'_, S> {
    async fn say(&mut self, answer: &Answer) -> io::Result<()> {
        let frame = answer.encode().map_err(io::Error::other)?;
        self.send(&frame).await
    }

    async fn say_not_here(&mut self) -> io::Result<Ended> {
        self.say(&Answer::NotHere).await.map(|()| Ended::NotHere)
    }

    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        for piece in bytes.chunks(PIECE as usize) {
            timeout(self.service.0.limits.stall, self.stream.write_all(piece)).await??;
        }
        Ok(())
    }

    async fn finish(&mut self) -> io::Result<()> {
        timeout(self.service.0.limits.stall, self.stream.shutdown()).await?
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
