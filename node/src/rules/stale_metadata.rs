//! Decides whether a package manager without a hook gets stale top-level metadata or an error while its mirror fails.
//!
//! Such a client cannot recognise a stale copy. It would accept the copy, and miss the updates on its next mirror.
//! **It therefore gets the error that a direct client gets, unless there is evidence that it has no working mirror:**
//!
//! * The uplink is down, and the client has not moved on to another mirror before.
//! * The client has had the error, and has returned without getting the file from another mirror.

use std::time::Duration;

use crate::content::{Url, is_same_origin};
use crate::os::clock::Timestamp;

/// dnf makes four attempts in one run, so it returns to each of its mirrors if it has no more than this many.
const REVISITED_MIRRORS_MAX: usize = 2;

/// Evidence that a client depends on a host covers the rest of its run, which requests further files from that host, or
/// the same file again. The node cannot see the end of a run, so the evidence expires.
const RUN_DURATION_MAX: Duration = Duration::from_secs(60);

/// The limit for each list in a [`ClientHistory`]. Forgetting an entry costs the client one more error.
const ENTRIES_MAX: usize = 32;

/// What a package manager does after an error for top-level metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failover {
    /// It tries each mirror once in each run, as pacman and zypper do.
    EachMirrorOnce,
    /// It starts again after its last mirror, and keeps the connection for that, as dnf does.
    StartsAgain,
}

impl Failover {
    /// Returns `None` for a program that an error would not lead to another mirror, and that always gets the stale copy.
    /// apk has no other mirror. apt exhausts its retries before it changes the mirror, so it could never return.
    pub fn of_package_manager(name: &str) -> Option<Self> {
        match name {
            "dnf" => Some(Self::StartsAgain),
            "pacman" | "zypper" => Some(Self::EachMirrorOnce),
            _ => None,
        }
    }
}

/// A request for top-level metadata.
#[derive(Debug, Clone)]
pub struct MetadataRequest {
    /// The file's URL on the mirror that the client has named.
    pub url: Url,
    pub failover: Failover,
    /// The number of the client's connection.
    pub connection: u64,
    /// Whether the client has used a URL on the node, as all hooks do, instead of a proxy setting.
    pub is_addressed_to_node: bool,
}

/// The node's copy of the requested file.
#[derive(Debug, Clone, Copy)]
pub struct StaleCopy {
    /// When upstream last confirmed the copy. An earlier error belongs to an earlier outage.
    pub confirmed_at: Timestamp,
    /// Whether the client already has a newer version, which shows that it has another source.
    pub is_older_than_clients: bool,
}

/// The condition on which a client gets the stale copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StaleVerdict {
    Serve,
    /// The client has tried these other mirrors in vain, but they may have recovered since.
    ServeIfStillFailing(Vec<Url>),
    ServeIfUplinkIsDown,
    /// The client has moved on to another mirror, whose copy is more recent even if the uplink is down.
    Withhold,
}

/// What the requests from one address have shown about its mirrors.
#[derive(Debug, Default)]
pub struct ClientHistory {
    errors: Vec<SentError>,
    /// The hosts to which the client has returned after an error, with the time.
    returns: Vec<(String, Timestamp)>,
    /// The hosts whose metadata a hook knows to be stale, with the time. A hook tries the other mirrors itself.
    hook_reports: Vec<(String, Timestamp)>,
}

/// An error in place of a stale copy, and what the client has done since.
#[derive(Debug)]
struct SentError {
    request: MetadataRequest,
    sent_at: Timestamp,
    failed_mirrors: Vec<Url>,
    has_found_other_mirror: bool,
    /// Where the client has last got the current version, after this error or after an earlier one for the same file.
    last_working_mirror: Option<Url>,
}

impl ClientHistory {
    /// Decides on which condition `request` gets `copy`. Only an error from before `received_at` can have made the
    /// client return. A later one has gone to another machine with the same address.
    pub fn judge(&self, request: &MetadataRequest, copy: StaleCopy, received_at: Timestamp) -> StaleVerdict {
        let covers_request = |(host, at): &(String, Timestamp)| {
            host == request.url.authority() && received_at.since(*at) < RUN_DURATION_MAX
        };
        if request.is_addressed_to_node && self.hook_reports.iter().any(covers_request) {
            return StaleVerdict::Serve;
        }
        if copy.is_older_than_clients {
            return StaleVerdict::ServeIfUplinkIsDown;
        }
        let outage = copy.confirmed_at..=received_at;
        // Several machines can share the address, so an error on the request's own connection comes first.
        let errors = self.errors.iter().filter(|it| it.request.url == request.url && outage.contains(&it.sent_at));
        let error = errors.max_by_key(|error| error.request.connection == request.connection);
        match (error, request.failover) {
            (Some(error), _) if error.has_found_other_mirror => StaleVerdict::Withhold,
            (Some(error), Failover::StartsAgain) if error.request.connection == request.connection => {
                StaleVerdict::Serve
            }
            // dnf would have returned within its run, so it has found a mirror that does not pass through the node.
            (Some(error), Failover::StartsAgain) if error.failed_mirrors.len() < REVISITED_MIRRORS_MAX => {
                StaleVerdict::ServeIfUplinkIsDown
            }
            (Some(error), _) => StaleVerdict::ServeIfStillFailing(error.failed_mirrors.clone()),
            (None, Failover::EachMirrorOnce) if self.returns.iter().any(covers_request) => StaleVerdict::Serve,
            (None, _) => StaleVerdict::ServeIfUplinkIsDown,
        }
    }

    /// Records that `request` has got an error in place of a stale copy.
    pub fn record_withheld_copy(&mut self, request: &MetadataRequest, now: Timestamp) {
        self.record_failure(&request.url);
        let previous = self.errors.iter().rfind(|error| error.request.url == request.url);
        let last_working_mirror = previous.and_then(|error| error.last_working_mirror.clone());
        self.forget_errors_for(request);
        let error = SentError {
            request: request.clone(),
            sent_at: now,
            failed_mirrors: Vec::new(),
            has_found_other_mirror: false,
            last_working_mirror,
        };
        push_bounded(&mut self.errors, error);
    }

    /// Records that `request` has got the stale copy. The client's next run must try its other mirrors again.
    pub fn record_served_copy(&mut self, request: &MetadataRequest, now: Timestamp) {
        let has_returned = self.errors.iter().any(|it| it.request.url == request.url && !it.has_found_other_mirror);
        if has_returned {
            push_bounded(&mut self.returns, (request.url.authority().to_owned(), now));
        }
        self.forget_errors_for(request);
        for error in &mut self.errors {
            error.has_found_other_mirror |= error.last_working_mirror.as_ref() == Some(&request.url);
        }
    }

    /// Records that the client has got the current version of the file at `url`.
    pub fn record_success(&mut self, url: &Url) {
        self.errors.retain(|error| error.request.url != *url);
        for error in self.errors_on_other_mirrors(url) {
            error.has_found_other_mirror = true;
            error.last_working_mirror = Some(url.clone());
        }
    }

    /// Records that the client's request for `url` has failed. Each server counts as one mirror, because several of its
    /// repositories can have the same name, such as `BaseOS/x86_64/os` and `AppStream/x86_64/os`.
    pub fn record_failure(&mut self, url: &Url) {
        for error in self.errors_on_other_mirrors(url) {
            if !is_same_origin(&error.request.url, url)
                && !error.failed_mirrors.iter().any(|it| is_same_origin(it, url))
            {
                push_bounded(&mut error.failed_mirrors, url.clone());
            }
        }
    }

    /// Records that a hook has been informed that the copy of `url` is stale.
    pub fn record_hook_report(&mut self, url: &Url, now: Timestamp) {
        push_bounded(&mut self.hook_reports, (url.authority().to_owned(), now));
    }

    fn forget_errors_for(&mut self, request: &MetadataRequest) {
        self.errors.retain(|error| {
            let is_other_run =
                request.failover == Failover::StartsAgain && error.request.connection != request.connection;
            error.request.url != request.url || is_other_run
        });
    }

    fn errors_on_other_mirrors(&mut self, url: &Url) -> impl Iterator<Item = &mut SentError> {
        self.errors.iter_mut().filter(move |it| it.request.url != *url && has_same_name(&it.request.url, url))
    }
}

/// Returns whether two URLs can be one repository's metadata on two mirrors. A pacman database is named after its
/// repository, whereas the name of an RPM repository is the directory above `repodata/repomd.xml`.
fn has_same_name(a: &Url, b: &Url) -> bool {
    let segments = if a.path().ends_with("/repomd.xml") { 3 } else { 1 };
    a.path().rsplit('/').take(segments).eq(b.path().rsplit('/').take(segments))
}

fn push_bounded<T>(list: &mut Vec<T>, entry: T) {
    if list.len() >= ENTRIES_MAX {
        list.remove(0);
    }
    list.push(entry);
}

#[cfg(test)]
mod tests {
    use Failover::{EachMirrorOnce, StartsAgain};
    use StaleVerdict::{Serve, ServeIfStillFailing, ServeIfUplinkIsDown, Withhold};

    use super::*;

    const COPY: StaleCopy = StaleCopy { confirmed_at: Timestamp(0), is_older_than_clients: false };
    const TODAY: Timestamp = Timestamp(1000);
    const TOMORROW: Timestamp = Timestamp(86_400_000);

    fn url(mirror: usize, repository: &str) -> Url {
        Url::parse(&format!("http://mirror{mirror}.example.org/{repository}/repodata/repomd.xml")).unwrap()
    }

    fn request(failover: Failover, connection: u64) -> MetadataRequest {
        MetadataRequest { url: url(0, "base"), failover, connection, is_addressed_to_node: false }
    }

    fn history_after_error(failover: Failover) -> ClientHistory {
        let mut history = ClientHistory::default();
        assert_eq!(history.judge(&request(failover, 1), COPY, TODAY), ServeIfUplinkIsDown);
        history.record_withheld_copy(&request(failover, 1), TODAY);
        history
    }

    #[test]
    fn verdict_depends_on_what_the_client_has_done_since_its_error_and_not_on_the_time() {
        let mirrors = |count| (1..=count).map(|mirror| url(mirror, "base")).collect::<Vec<_>>();
        for (failover, failures, success, connection, expected) in [
            (StartsAgain, 0, None, 1, Serve),
            (StartsAgain, 2, None, 1, Serve),
            (StartsAgain, 0, None, 2, ServeIfUplinkIsDown),
            (StartsAgain, 1, None, 2, ServeIfUplinkIsDown),
            (StartsAgain, 4, None, 2, ServeIfStillFailing(mirrors(4))),
            (StartsAgain, 0, Some(url(9, "base")), 1, Withhold),
            (EachMirrorOnce, 0, None, 2, ServeIfStillFailing(mirrors(0))),
            (EachMirrorOnce, 1, None, 2, ServeIfStillFailing(mirrors(1))),
            (EachMirrorOnce, 1, Some(url(9, "base")), 2, Withhold),
            (EachMirrorOnce, 0, Some(url(0, "base")), 2, ServeIfUplinkIsDown),
            (EachMirrorOnce, 0, Some(url(9, "other")), 2, ServeIfStillFailing(mirrors(0))),
        ] {
            let mut history = history_after_error(failover);
            mirrors(failures).iter().for_each(|mirror| history.record_failure(mirror));
            success.iter().for_each(|mirror| history.record_success(mirror));
            for now in [TODAY, TOMORROW] {
                let verdict = history.judge(&request(failover, connection), COPY, now);
                assert_eq!(verdict, expected, "{failover:?} {failures} {success:?} {connection}");
            }
        }
    }

    #[test]
    fn return_is_no_evidence_after_a_recovery_or_with_a_newer_version() {
        let history = history_after_error(EachMirrorOnce);
        for copy in [StaleCopy { confirmed_at: TOMORROW, ..COPY }, StaleCopy { is_older_than_clients: true, ..COPY }] {
            assert_eq!(history.judge(&request(EachMirrorOnce, 2), copy, TOMORROW), ServeIfUplinkIsDown);
        }
    }

    #[test]
    fn return_covers_the_other_repositories_on_the_host_for_one_run() {
        let mut history = history_after_error(EachMirrorOnce);
        let other = MetadataRequest { url: url(0, "other"), ..request(EachMirrorOnce, 2) };
        assert_eq!(history.judge(&other, COPY, TODAY), ServeIfUplinkIsDown);
        history.record_served_copy(&request(EachMirrorOnce, 2), TODAY);
        assert_eq!(history.judge(&other, COPY, TODAY), Serve);
        assert_eq!(history.judge(&request(EachMirrorOnce, 3), COPY, TOMORROW), ServeIfUplinkIsDown);
    }

    #[test]
    fn runs_of_dnf_behind_one_address_are_judged_separately() {
        let mut history = history_after_error(StartsAgain);
        history.record_withheld_copy(&request(StartsAgain, 2), TODAY);
        for connection in [1, 2] {
            assert_eq!(history.judge(&request(StartsAgain, connection), COPY, TODAY), Serve);
            history.record_served_copy(&request(StartsAgain, connection), TODAY);
        }
    }

    #[test]
    fn other_repositories_on_a_failing_server_are_not_further_mirrors() {
        let mut history = history_after_error(StartsAgain);
        for mirror in [0, 1] {
            history.record_failure(&url(mirror, "extras/base"));
            history.record_failure(&url(mirror, "updates/base"));
        }
        assert_eq!(history.judge(&request(StartsAgain, 2), COPY, TODAY), ServeIfUplinkIsDown);
    }

    #[test]
    fn request_that_was_already_waiting_is_not_a_return() {
        let history = history_after_error(EachMirrorOnce);
        assert_eq!(history.judge(&request(EachMirrorOnce, 2), COPY, Timestamp(TODAY.0 - 1)), ServeIfUplinkIsDown);
    }

    #[test]
    fn client_stays_with_its_last_working_mirror_while_it_gets_that_copy() {
        for failover in [StartsAgain, EachMirrorOnce] {
            let mut history = history_after_error(failover);
            history.record_success(&url(1, "base"));
            for connection in [2, 3] {
                let first = request(failover, connection);
                assert_eq!(history.judge(&first, COPY, TODAY), Withhold);
                history.record_withheld_copy(&first, TODAY);
                history.record_served_copy(&MetadataRequest { url: url(1, "base"), ..first }, TODAY);
            }
            history.record_withheld_copy(&request(failover, 4), TODAY);
            assert_ne!(history.judge(&request(failover, 4), COPY, TODAY), Withhold);
        }
    }

    #[test]
    fn report_to_a_hook_covers_only_urls_on_the_node() {
        let mut history = ClientHistory::default();
        history.record_hook_report(&url(0, "other"), TODAY);
        let through_hook = MetadataRequest { is_addressed_to_node: true, ..request(EachMirrorOnce, 1) };
        assert_eq!(history.judge(&through_hook, COPY, TODAY), Serve);
        assert_eq!(history.judge(&request(EachMirrorOnce, 1), COPY, TODAY), ServeIfUplinkIsDown);
    }
}
