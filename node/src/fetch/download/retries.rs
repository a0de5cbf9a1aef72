//! Decides without I/O which mirror to try after a failure, how long to wait first, and when to give up.

use std::time::Duration;

use crate::fault::{Cause, ErrorSource, Fault, RetryPolicy};

/// A download fails after this many consecutive responses without new bytes, provided that every source has been tried.
const RESPONSES_WITHOUT_PROGRESS_MAX: u32 = 3;

/// Maximum number of consecutive peer failures without a new byte.
const CONSECUTIVE_PEER_FAILURES_MAX: u32 = 16;

/// Maximum total backoff time while no source delivers new bytes.
const TOTAL_RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// An uncached stream fails only after at least this many consecutive upstream requests have delivered no bytes.
const STREAM_ATTEMPTS_MIN: usize = 2;

/// The position in a list of mirrors, and the remaining budget for retries.
#[derive(Debug)]
pub(super) enum Retries {
    /// A download is shared by many clients and outlives them, so it waits out a short outage.
    Download(DownloadRetries),
    /// An uncached stream serves one client, which has retries of its own, so it tries each mirror once without a
    /// delay. `attempts` counts the upstream requests since the last new byte.
    Stream { attempts: usize },
}

#[derive(Debug, Default)]
pub(super) struct DownloadRetries {
    /// The index of the current mirror. It wraps around the list.
    position: usize,
    without_progress: u32,
    unreachable: u32,
    peer_failures: u32,
    waited: Duration,
}

impl Retries {
    /// Returns the index of the mirror to use among the first `usable` mirrors, or `None` if there is none.
    pub(super) fn current_mirror(&self, usable: usize) -> Option<usize> {
        match self {
            Self::Download(download) => download.position.checked_rem(usable),
            Self::Stream { attempts } => {
                attempts.checked_rem(usable).filter(|_| *attempts < usable.max(STREAM_ATTEMPTS_MIN))
            }
        }
    }

    /// Like [`Self::current_mirror`], for a request that is about to be sent.
    pub(super) fn begin_request(&mut self, usable: usize) -> Option<usize> {
        let index = self.current_mirror(usable)?;
        if let Self::Stream { attempts } = self {
            *attempts += 1;
        }
        Some(index)
    }

    /// Makes the mirror at `index` the current one of a download.
    pub(super) fn move_to(&mut self, index: usize) {
        if let Self::Download(download) = self {
            download.position = index;
        }
    }

    /// Restores the budget, because new bytes have arrived.
    pub(super) fn record_progress(&mut self) {
        match self {
            Self::Download(download) => {
                *download = DownloadRetries { position: download.position, ..DownloadRetries::default() }
            }
            Self::Stream { attempts } => *attempts = 0,
        }
    }

    /// Records a failure, and returns the delay before the next request. Returns `None` if the transfer should give up.
    pub(super) fn delay_after(&mut self, fault: &Fault, mirrors: usize) -> Option<Duration> {
        match self {
            Self::Download(download) => download.delay_after(fault, mirrors),
            Self::Stream { .. } => Some(Duration::ZERO),
        }
    }

    /// Moves on after the current mirror has delivered wrong content. Returns whether an untried mirror is left.
    pub(super) fn skip_mirror(&mut self, mirrors: usize) -> bool {
        let Self::Download(download) = self else { return false };
        download.position += 1;
        download.position < mirrors
    }
}

impl DownloadRetries {
    fn delay_after(&mut self, fault: &Fault, mirrors: usize) -> Option<Duration> {
        // A peer's failure says nothing about other peers or upstream, so continue without a delay.
        if fault.error_source == ErrorSource::Peer {
            self.peer_failures += 1;
            return (self.peer_failures <= CONSECUTIVE_PEER_FAILURES_MAX).then_some(Duration::ZERO);
        }
        let is_permanent = match &fault.cause {
            Cause::Changed { .. } | Cause::WrongDigest { .. } => mirrors < 2 || self.without_progress > 0,
            Cause::Status { status, .. } => *status < 500 && mirrors < 2,
            _ => fault.retry == RetryPolicy::Never || fault.error_source == ErrorSource::Disk,
        };
        if is_permanent {
            return None;
        }
        let connected = matches!(
            fault.cause,
            Cause::Truncated { .. } | Cause::Malformed { .. } | Cause::Status { .. } | Cause::Changed { .. }
        );
        let failures = if connected { &mut self.without_progress } else { &mut self.unreachable };
        *failures += 1;
        if fault.retry == RetryPolicy::OtherSource || self.without_progress + self.unreachable > 1 {
            self.position += 1;
        }
        let rounds = (self.without_progress + self.unreachable) / u32::try_from(mirrors.max(1)).unwrap_or(1);
        if self.without_progress >= RESPONSES_WITHOUT_PROGRESS_MAX.max(u32::try_from(mirrors).unwrap_or(u32::MAX))
            || self.waited >= TOTAL_RETRY_DELAY_MAX
        {
            return None;
        }
        let delay = Duration::from_millis(if rounds == 0 { 0 } else { 200 << rounds.min(4) });
        self.waited += delay;
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the mirror and the following delay in milliseconds for each request, if all requests fail with `fault`.
    fn requests_until_giving_up(mut retries: Retries, fault: &Fault, mirrors: usize) -> Vec<(usize, Option<u128>)> {
        let mut requests = Vec::new();
        while let Some(mirror) = retries.begin_request(mirrors) {
            let delay = retries.delay_after(fault, mirrors);
            requests.push((mirror, delay.map(|delay| delay.as_millis())));
            if delay.is_none() {
                break;
            }
        }
        requests
    }

    fn download() -> Retries {
        Retries::Download(DownloadRetries::default())
    }

    fn truncated() -> Fault {
        Fault::new(Cause::Truncated { host: "example.org".into(), detail: "cut".into() })
    }

    #[test]
    fn download_tries_every_mirror_before_it_gives_up() {
        let requests = requests_until_giving_up(download(), &truncated(), 2);
        assert_eq!((requests.len(), requests.last().unwrap().1), (3, None));
        assert!(requests.iter().any(|(mirror, _)| *mirror == 1), "{requests:?}");
        assert_eq!(requests_until_giving_up(download(), &truncated(), 0), []);
    }

    #[test]
    fn download_waits_out_an_outage_for_a_limited_time() {
        let silent = Fault::new(Cause::NoResponse { host: "example.org".into(), waited_ms: 1 });
        let waited: u128 =
            requests_until_giving_up(download(), &silent, 1).iter().filter_map(|(_, delay)| *delay).sum();
        assert!((30_000..35_000).contains(&waited), "{waited} ms");
    }

    #[test]
    fn changed_file_ends_a_download_from_a_single_mirror() {
        let changed = Fault::new(Cause::Changed { host: "example.org".into() });
        assert_eq!(requests_until_giving_up(download(), &changed, 1), [(0, None)]);
    }

    #[test]
    fn stream_tries_each_mirror_once_and_starts_again_after_progress() {
        let stream = || Retries::Stream { attempts: 0 };
        assert_eq!(requests_until_giving_up(stream(), &truncated(), 1), [(0, Some(0)); 2]);
        assert_eq!(requests_until_giving_up(stream(), &truncated(), 3), [(0, Some(0)), (1, Some(0)), (2, Some(0))]);
        let mut retries = Retries::Stream { attempts: 3 };
        retries.record_progress();
        assert_eq!(retries.begin_request(3), Some(0));
    }
}
