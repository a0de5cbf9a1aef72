//! Assembles a zchunk file from its cached predecessor and the chunks that have changed, as dnf does.
//!
//! The result looks like a response with the whole file. The download engine therefore shares it with clients and peers
//! while it arrives, verifies its digest, and requests the rest in the ordinary way if the assembly fails.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use http::{HeaderValue, Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::tasks;
use imirror_content::Url;
use imirror_content::repository::zchunk::{ReusedRange, ZchunkHeader};
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::resume::ContentRange;
use imirror_protocol::download::timeouts;
use imirror_store::Blob;
use imirror_telemetry::Telemetry;
use imirror_telemetry::status::MirrorWeakness::SingleRange;
use imirror_upstream::{HostHealth, RangesReader, UpstreamBody, UpstreamClient, UpstreamResponse};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::mirror_order::MirrorOrder;
use super::peers::PeerFetcher;
use super::start::DownloadStarter;
use super::{FetchRequest, NodeHandles};

/// Apache sends the whole file if a request has more ranges than this.
const RANGES_PER_REQUEST_MAX: usize = 200;

/// The divisor for the number of ranges in a request after the server has refused that many.
const RANGE_COUNT_DIVISOR: usize = 8;

/// The rate, in bytes per second, at which a round trip is weighed against bytes that the node already has. The uplink's
/// rate is usually not known yet when a refresh begins, and an overestimate costs at most the whole file.
const ASSUMED_BYTES_PER_SECOND: f64 = 1_250_000.0;

/// How long the round trips of one file may take together, and the bounds for their number.
const ROUND_TRIPS_TIME_MAX: Duration = Duration::from_secs(3);
const REQUEST_COUNTS: RangeInclusive<usize> = 8..=256;

/// The round trips that it takes to find out, on new connections, how many ranges a server accepts.
const ROUND_TRIPS_TO_FIND_RANGE_LIMIT: u64 = 16;

/// Requests only the changed chunks of zchunk files.
pub(super) struct ZchunkFetcher {
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    hops: Arc<NodeHeaderIdentity>,
    telemetry: Arc<Telemetry>,
    mirror_order: Arc<MirrorOrder>,
    starter: Arc<DownloadStarter>,
    peers: Arc<PeerFetcher>,
}

impl ZchunkFetcher {
    pub(super) fn new(
        node: &NodeHandles,
        mirror_order: &Arc<MirrorOrder>,
        starter: &Arc<DownloadStarter>,
        peers: &Arc<PeerFetcher>,
    ) -> Arc<Self> {
        Arc::new(Self {
            host_health: node.upstream.host_health.clone(),
            upstreams: node.upstream.client.clone(),
            hops: node.hops.clone(),
            telemetry: node.telemetry.clone(),
            mirror_order: mirror_order.clone(),
            starter: starter.clone(),
            peers: peers.clone(),
        })
    }

    /// Requests a zchunk file from `source`, without the chunks that the site has in an earlier version. Returns `None` if
    /// the file must be requested in the ordinary way.
    ///
    /// # Errors
    /// Fails if `source` does not respond.
    pub(super) async fn request_changed_chunks(
        self: &Arc<Self>,
        fetch: &FetchRequest,
        source: &Url,
    ) -> Result<Option<UpstreamResponse>, Fault> {
        let Some((old, old_header)) = self.open_zchunk_predecessor(fetch).await else { return Ok(None) };
        let (output, chunks) = mpsc::channel(1);
        let fetcher = self.clone();
        let fetch = fetch.clone();
        let source = source.clone();
        let reused = VecDeque::new();
        let round_trip = Duration::MAX;
        let mut assembly = Assembly { fetcher, fetch, source, round_trip, old, reused, position: 0, output };
        // The new header is about as long as the old one.
        let first = assembly.request(std::slice::from_ref(&(0..old_header.length))).await?;
        if first.status == StatusCode::OK {
            return Ok(Some(first));
        }
        let total = match ContentRange::from_headers(&first.headers) {
            Some(ContentRange { first: 0, total: Some(total), .. }) if first.status == StatusCode::PARTIAL_CONTENT => {
                total
            }
            _ => return Ok(None),
        };
        let mut headers = first.headers.clone();
        headers.remove(CONTENT_RANGE);
        headers.insert(CONTENT_LENGTH, total.into());
        let body = UpstreamBody::assembled(chunks, &headers, first.url.host());
        let response =
            UpstreamResponse { status: StatusCode::OK, headers, body, url: first.url.clone(), via: first.via.clone() };
        tasks::spawn("assemble a zchunk file", async move {
            if let Err(fault) = assembly.run(first, &old_header, total).await {
                tracing::info!(url = %assembly.source, %fault, "stopped reusing the chunks of an earlier version");
            }
        });
        Ok(Some(response))
    }

    async fn open_zchunk_predecessor(&self, fetch: &FetchRequest) -> Option<(Arc<Blob>, ZchunkHeader)> {
        for file in self.starter.zchunk_predecessors(fetch) {
            if let Some(blob) = self.peers.open_file_within_site(&file).await {
                let reader = blob.clone().reader();
                let header = tasks::run_blocking("read a zchunk header", || ZchunkHeader::read(reader)).await;
                return Some((blob, header.ok()?.ok()?));
            }
        }
        None
    }
}

/// Writes the bytes of a file to `output` in order.
struct Assembly {
    fetcher: Arc<ZchunkFetcher>,
    fetch: FetchRequest,
    source: Url,
    /// The shortest time that a response has taken to begin.
    round_trip: Duration,
    old: Arc<Blob>,
    /// The parts of the file that can be copied from `old`, in ascending order.
    reused: VecDeque<ReusedRange>,
    /// The number of bytes that have been written.
    position: u64,
    output: mpsc::Sender<Bytes>,
}

impl Assembly {
    /// Writes the file of `total` bytes. `first` is the response for as many bytes as `old_header` has.
    async fn run(&mut self, first: UpstreamResponse, old_header: &ZchunkHeader, total: u64) -> Result<(), Fault> {
        self.reused = self.receive_header(first, old_header.length).await?.ranges_shared_with(old_header).into();
        let host_health = self.fetcher.host_health.clone();
        let is_single = host_health.has_weakness(&self.source, SingleRange);
        let mut ranges_per_request = if is_single { 1 } else { RANGES_PER_REQUEST_MAX };
        let mut may_change_mirror = true;
        for sent in 0..=*REQUEST_COUNTS.end() {
            let missing = self.next_ranges(total, ranges_per_request, sent);
            if missing.is_empty() {
                return self.copy_until(total).await;
            }
            let response = self.request(&missing).await?;
            let is_rest_cheap = total - self.position <= ROUND_TRIPS_TO_FIND_RANGE_LIMIT * self.bytes_per_round_trip();
            let accepted = match response.status {
                StatusCode::PARTIAL_CONTENT => {
                    self.receive(response, |_| {}).await?;
                    missing.iter().take_while(|range| range.end <= self.position).count()
                }
                StatusCode::OK if is_rest_cheap => return self.receive_rest_of_whole_file(response).await,
                _ if missing.len() > 1 => missing.len() / RANGE_COUNT_DIVISOR,
                status => return Err(self.unusable(format!("status {status} for a range request"))),
            };
            if accepted < missing.len() {
                ranges_per_request = accepted.max(1);
            }
            if ranges_per_request == 1 && missing.len() > 1 {
                host_health.record_weakness(&self.source, SingleRange);
                if std::mem::take(&mut may_change_mirror) && self.change_to_mirror_with_several_ranges(total).await? {
                    ranges_per_request = RANGES_PER_REQUEST_MAX;
                }
            }
        }
        Err(self.unusable("fewer ranges than requested"))
    }

    /// Returns the ranges for the next request, after `sent` earlier ones.
    fn next_ranges(&mut self, total: u64, ranges_per_request: usize, sent: usize) -> Vec<Range<u64>> {
        let affordable = ROUND_TRIPS_TIME_MAX.div_duration_f64(self.round_trip) as usize;
        let requests = affordable.clamp(*REQUEST_COUNTS.start(), *REQUEST_COUNTS.end()).saturating_sub(sent);
        let costs = RequestCosts { ranges_per_request, requests_max: requests, bytes: self.bytes_per_round_trip() };
        let mut missing = missing_ranges(self.reused.make_contiguous(), self.position..total, costs);
        missing.truncate(ranges_per_request);
        missing
    }

    fn bytes_per_round_trip(&self) -> u64 {
        (self.round_trip.as_secs_f64() * ASSUMED_BYTES_PER_SECOND) as u64
    }

    /// Requests the missing ranges from the best other mirror, and continues with it if it sends them. Returns whether it
    /// does.
    async fn change_to_mirror_with_several_ranges(&mut self, total: u64) -> Result<bool, Fault> {
        let missing = self.next_ranges(total, RANGES_PER_REQUEST_MAX, 0);
        let mut mirrors = self.fetcher.mirror_order.mirrors_to_try(&self.fetch).into_iter();
        let other = mirrors.find(|mirror| self.fetcher.mirror_order.is_first_choice(mirror, &self.fetch));
        let Some(other) = other else { return Ok(false) };
        if missing.len() <= 1 {
            return Ok(false);
        }
        let previous = std::mem::replace(&mut self.source, other);
        match timeout(timeouts::DEADLINE, self.request(&missing)).await {
            Ok(Ok(response))
                if response.status == StatusCode::PARTIAL_CONTENT && !response.headers.contains_key(CONTENT_RANGE) =>
            {
                self.receive(response, |_| {}).await.map(|()| true)
            }
            _ => {
                self.source = previous;
                Ok(false)
            }
        }
    }

    async fn receive_rest_of_whole_file(&mut self, mut response: UpstreamResponse) -> Result<(), Fault> {
        let mut skipped = self.position;
        while let Some(mut chunk) = response.body.next_chunk().await? {
            self.fetcher.telemetry.count_bytes_from_upstream(chunk.len() as u64);
            skipped -= chunk.split_to(chunk.len().min(usize::try_from(skipped).unwrap_or(usize::MAX))).len() as u64;
            if !chunk.is_empty() {
                self.write(chunk).await?;
            }
        }
        Ok(())
    }

    async fn receive_header(&mut self, first: UpstreamResponse, first_length: u64) -> Result<ZchunkHeader, Fault> {
        let mut bytes = Vec::new();
        let collect = |bytes: &mut Vec<u8>, piece: &[u8], limit: u64| {
            if (bytes.len() as u64) < limit {
                bytes.extend_from_slice(piece);
            }
        };
        self.receive(first, |piece| collect(&mut bytes, piece, first_length)).await?;
        let length = ZchunkHeader::length_from_lead(&bytes).map_err(|error| self.unusable(error))?;
        if self.position < length {
            let rest = self.request(std::slice::from_ref(&(self.position..length))).await?;
            self.receive(rest, |piece| collect(&mut bytes, piece, length)).await?;
        }
        tasks::block_in_place(|| ZchunkHeader::read(&bytes[..])).map_err(|error| self.unusable(error))
    }

    async fn request(&mut self, ranges: &[Range<u64>]) -> Result<UpstreamResponse, Fault> {
        let ranges: Vec<String> = ranges.iter().map(|range| format!("{}-{}", range.start, range.end - 1)).collect();
        let mut request = self.fetch.upstream_request(Method::GET, &self.source, &self.fetcher.hops);
        request
            .headers
            .extend(HeaderValue::try_from(format!("bytes={}", ranges.join(","))).map(|value| (RANGE, value)));
        let sent_at = Instant::now();
        let response = self.fetcher.upstreams.fetch_with_redirect_policy(request, true).await?;
        self.round_trip = self.round_trip.min(sent_at.elapsed());
        Ok(response)
    }

    /// Writes the ranges in `response` and the reused bytes before each of them. `inspect` sees the received bytes.
    async fn receive(&mut self, response: UpstreamResponse, mut inspect: impl FnMut(&[u8])) -> Result<(), Fault> {
        let mut ranges = RangesReader::new(response);
        while let Some((offset, piece)) = ranges.next_piece().await? {
            self.fetcher.telemetry.count_bytes_from_upstream(piece.len() as u64);
            self.copy_until(offset).await?;
            inspect(&piece);
            self.write(piece).await?;
        }
        Ok(())
    }

    /// Writes reused bytes up to the offset `end`. Fails if they do not lead exactly there.
    async fn copy_until(&mut self, end: u64) -> Result<(), Fault> {
        while self.position != end {
            match self.reused.front().filter(|next| (next.range.start..end).contains(&self.position)) {
                Some(next) if next.range.end <= self.position => drop(self.reused.pop_front()),
                Some(ReusedRange { range, old_offset }) if old_offset + (range.end - range.start) <= self.old.len() => {
                    let in_old = |offset: u64| old_offset + (offset - range.start);
                    let bytes = self.old.read_bytes(in_old(self.position)..in_old(range.end.min(end))).await?;
                    self.write(bytes).await?;
                }
                _ => return Err(self.unusable("other ranges than requested")),
            }
        }
        Ok(())
    }

    async fn write(&mut self, bytes: Bytes) -> Result<(), Fault> {
        self.position += bytes.len() as u64;
        self.output.send(bytes).await.map_err(|_| Fault::internal("the download has ended or has changed its source"))
    }

    fn unusable(&self, detail: impl ToString) -> Fault {
        Fault::malformed_response(self.source.authority(), detail.to_string())
    }
}

/// What the requests to a mirror can carry, and what each of them costs.
#[derive(Clone, Copy)]
struct RequestCosts {
    /// At least 1.
    ranges_per_request: usize,
    /// One request is always permitted.
    requests_max: usize,
    /// The number of bytes that take as long as a request's round trip.
    bytes: u64,
}

/// Returns the parts of `within` that `reused` does not cover. The closest ranges are merged, until each request after the
/// first saves more bytes than it costs.
fn missing_ranges(reused: &[ReusedRange], within: Range<u64>, costs: RequestCosts) -> Vec<Range<u64>> {
    let starts = [0].into_iter().chain(reused.iter().map(|it| it.range.end));
    let ends = reused.iter().map(|it| it.range.start).chain([u64::MAX]);
    let gaps = starts.zip(ends).map(|(start, end)| start.max(within.start)..end.min(within.end));
    let gaps: Vec<Range<u64>> = gaps.filter(|gap| !gap.is_empty()).collect();
    let mut splits: Vec<usize> = (1..gaps.len()).collect();
    let saved_bytes = |at: &usize| gaps[*at].start - gaps[at - 1].end;
    splits.sort_by_key(|at| std::cmp::Reverse(saved_bytes(at)));
    let in_first_request = splits.len().min(costs.ranges_per_request - 1);
    let further_requests =
        splits[in_first_request..].chunks(costs.ranges_per_request).take(costs.requests_max.saturating_sub(1));
    let worthwhile = further_requests.take_while(|splits| splits.iter().map(saved_bytes).sum::<u64>() >= costs.bytes);
    splits.truncate(in_first_request + worthwhile.map(<[_]>::len).sum::<usize>());
    splits.extend([0, gaps.len()]);
    splits.sort_unstable();
    splits.dedup();
    splits.windows(2).map(|pair| gaps[pair[0]].start..gaps[pair[1] - 1].end).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closest_missing_ranges_are_merged_until_each_request_pays() {
        let reused = [10..20, 20..40, 50..55, 60..80].map(|range| ReusedRange { range, old_offset: 0 });
        let missing = |within, ranges_per_request, requests_max, bytes| {
            missing_ranges(&reused, within, RequestCosts { ranges_per_request, requests_max, bytes })
        };
        assert_eq!(missing(5..90, 9, 1, 1000), [5..10, 40..50, 55..60, 80..90]);
        assert_eq!(missing(5..90, 3, 1, 0), [5..10, 40..60, 80..90]);
        assert_eq!(missing(5..90, 1, 2, 0), [5..10, 40..90]);
        assert_eq!(missing(15..70, 9, 1, 0), [40..50, 55..60]);
        assert_eq!(missing(15..70, 1, 0, 0).pop(), Some(40..60));
        assert_eq!(missing(60..80, 9, 1, 0), []);
        // The reused parts have 30, 5 and 20 bytes.
        assert_eq!(missing(5..90, 1, 9, 20), [5..10, 40..60, 80..90]);
        assert_eq!(missing(5..90, 1, 9, 31).pop(), Some(5..90));
        assert_eq!((missing(5..90, 2, 9, 25).len(), missing(5..90, 2, 9, 26).len()), (4, 2));
    }
}
