//! Assembles a zchunk file from its cached predecessor and the chunks that have changed, as dnf does.
//!
//! The result looks like a response with the whole file. The download engine therefore shares it with clients and peers
//! while it arrives, verifies its digest, and requests the rest in the ordinary way if the assembly fails.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use http::{HeaderValue, Method, StatusCode};
use tokio::sync::mpsc;

use super::{FetchRequest, Fetcher};
use crate::content::Url;
use crate::fault::Fault;
use crate::os::tasks;
use crate::repository::zchunk::{ReusedRange, ZchunkHeader};
use crate::rules::resume::ContentRange;
use crate::store::Blob;
use crate::upstream::{RangesReader, UpstreamBody, UpstreamResponse};

/// Apache sends the whole file if a request has more ranges than this.
const RANGES_PER_REQUEST_MAX: usize = 200;

/// The divisor for the number of ranges in a request after the server has refused that many.
const RANGE_COUNT_DIVISOR: usize = 8;

/// Each request costs a round trip. If the missing ranges need more requests than this, nearby ranges are merged.
const REQUESTS_MAX: usize = 64;

impl Fetcher {
    /// Requests a zchunk file from `source`, without the chunks that the site has in an earlier version. Returns `None` if
    /// the file must be requested in the ordinary way.
    ///
    /// # Errors
    /// Fails if `source` does not respond.
    pub(super) async fn request_changed_chunks(
        &self,
        fetch: &FetchRequest,
        source: &Url,
    ) -> Result<Option<UpstreamResponse>, Fault> {
        let Some((old, old_header)) = self.open_zchunk_predecessor(fetch).await else { return Ok(None) };
        let (output, chunks) = mpsc::channel(1);
        let (fetcher, fetch, source) = (self.clone(), fetch.clone(), source.clone());
        let mut assembly = Assembly { fetcher, fetch, source, old, reused: VecDeque::new(), position: 0, output };
        // The new header is about as long as the old one.
        let first = assembly.request(std::slice::from_ref(&(0..old_header.length))).await?;
        let total = match ContentRange::from_headers(&first.headers) {
            _ if first.status == StatusCode::OK => return Ok(Some(first)),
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
        // Only the digest shows whether the reused chunks were the right ones.
        fetch
            .needed
            .expected
            .digest()
            .filter(|digest| !self.components().checksum_mismatches.has_digest_failed(digest))?;
        for file in self.components().options.generations.earlier_versions_of_file(&fetch.url) {
            if let Some(blob) = self.open_file_within_site(&file).await {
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
    fetcher: Fetcher,
    fetch: FetchRequest,
    source: Url,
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
        let (mut ranges_per_request, mut requests_left) = (RANGES_PER_REQUEST_MAX, REQUESTS_MAX);
        loop {
            let mut missing =
                missing_ranges(self.reused.make_contiguous(), self.position..total, ranges_per_request * requests_left);
            missing.truncate(ranges_per_request);
            if missing.is_empty() {
                return self.copy_until(total).await;
            }
            requests_left = requests_left.checked_sub(1).ok_or_else(|| self.unusable("fewer ranges than requested"))?;
            match self.request(&missing).await? {
                response if response.status == StatusCode::PARTIAL_CONTENT => self.receive(response, |_| {}).await?,
                _ if missing.len() > 1 => ranges_per_request = (missing.len() / RANGE_COUNT_DIVISOR).max(1),
                response => return Err(self.unusable(format!("status {} for a range request", response.status))),
            }
        }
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

    async fn request(&self, ranges: &[Range<u64>]) -> Result<UpstreamResponse, Fault> {
        let components = self.fetcher.components();
        let ranges: Vec<String> = ranges.iter().map(|range| format!("{}-{}", range.start, range.end - 1)).collect();
        let mut request = self.fetch.upstream_request(Method::GET, &self.source, &components.hops);
        request
            .headers
            .extend(HeaderValue::try_from(format!("bytes={}", ranges.join(","))).map(|value| (RANGE, value)));
        components.upstreams.fetch_with_redirect_policy(request, true).await
    }

    /// Writes the ranges in `response` and the reused bytes before each of them. `inspect` sees the received bytes.
    async fn receive(&mut self, response: UpstreamResponse, mut inspect: impl FnMut(&[u8])) -> Result<(), Fault> {
        let mut ranges = RangesReader::new(response);
        while let Some((offset, piece)) = ranges.next_piece().await? {
            self.fetcher.components().telemetry.count_bytes_from_upstream(piece.len() as u64);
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

/// Returns the parts of `within` that `reused` does not cover. The closest ranges are merged until at most `count_max`
/// remain, or only one.
fn missing_ranges(reused: &[ReusedRange], within: Range<u64>, count_max: usize) -> Vec<Range<u64>> {
    let starts = [0].into_iter().chain(reused.iter().map(|it| it.range.end));
    let ends = reused.iter().map(|it| it.range.start).chain([u64::MAX]);
    let gaps = starts.zip(ends).map(|(start, end)| start.max(within.start)..end.min(within.end));
    let gaps: Vec<Range<u64>> = gaps.filter(|gap| !gap.is_empty()).collect();
    let mut splits: Vec<usize> = (1..gaps.len()).collect();
    splits.sort_by_key(|at| std::cmp::Reverse(gaps[*at].start - gaps[at - 1].end));
    splits.truncate(count_max.saturating_sub(1));
    splits.extend([0, gaps.len()]);
    splits.sort_unstable();
    splits.dedup();
    splits.windows(2).map(|pair| gaps[pair[0]].start..gaps[pair[1] - 1].end).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closest_missing_ranges_are_merged_first() {
        let reused = [10..20, 20..40, 50..55, 60..80].map(|range| ReusedRange { range, old_offset: 0 });
        assert_eq!(missing_ranges(&reused, 5..90, 9), [5..10, 40..50, 55..60, 80..90]);
        assert_eq!(missing_ranges(&reused, 5..90, 3), [5..10, 40..60, 80..90]);
        assert_eq!(missing_ranges(&reused, 5..90, 2), [5..10, 40..90]);
        assert_eq!(missing_ranges(&reused, 15..70, 9), [40..50, 55..60]);
        assert_eq!(missing_ranges(&reused, 15..70, 0).pop(), Some(40..60));
        assert_eq!(missing_ranges(&reused, 60..80, 9), []);
    }
}
