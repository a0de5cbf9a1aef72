//! Sends dnf's weekly `countme` request on behalf of clients.
//!
//! Distributions count their installations through the `countme=N` parameter, which dnf adds to one mirror list request
//! per week (see `countme` in dnf.conf(5)). A client whose base URL points at this node never requests the mirror list,
//! so it would not be counted otherwise. A client opts in with `countme=1` in the query of its base URL.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue, Method};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_base::os::tasks;
use imirror_content::rules::access::Admitted;
use imirror_content::{KeyHash, Url};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::{HostHealth, Request, Requester, Timeouts, UpstreamClient};

/// The length of a week in seconds.
const WEEK_SECONDS: u64 = 7 * 24 * 3600;
/// The Unix time of Monday, 5 January 1970, at 00:00 UTC. Weeks for `countme` are counted from this time.
const FIRST_MONDAY_UNIX_TIME: u64 = 4 * 24 * 3600;

/// The ages of a machine, in weeks, at which the `N` in `countme=N` increases by one.
const AGE_BUCKET_START_WEEKS: [u64; 3] = [2, 5, 25];

/// The maximum number of clients whose last `countme` week is remembered. The clients that were counted longest ago are
/// dropped first.
const COUNTED_CLIENTS_MAX: usize = 16 * 1024;

/// The maximum number of concurrent `countme` requests. While this many are running, no `countme` request is sent for
/// further clients until they next request metadata.
const CONCURRENT_COUNTME_REQUESTS_MAX: usize = 4;

/// The first and the most recent week in which the node sent dnf's `countme` request for one client and repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FirstAndLastCountedWeek {
    first: u64,
    last: u64,
}

type CountedClients = BTreeMap<(IpAddr, KeyHash), FirstAndLastCountedWeek>;

/// Sends the `countme` requests, and remembers which clients were counted in which week. Cheap to clone.
#[derive(Clone)]
pub struct CountmeReporter {
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    clock: Clock,
    clients: Arc<Mutex<CountedClients>>,
    /// The state file. The lock keeps concurrent requests from writing it at the same time.
    file: Arc<Mutex<PathBuf>>,
    requests: Arc<Semaphore>,
}

impl CountmeReporter {
    /// Loads the file that records the weeks in which the node sent dnf's `countme` request for each client. Does
    /// blocking disk I/O.
    pub fn open(host_health: Arc<HostHealth>, upstreams: Arc<UpstreamClient>, file: PathBuf, clock: Clock) -> Self {
        let clients = parse_counted_clients(&std::fs::read_to_string(&file).unwrap_or_default());
        Self {
            host_health,
            upstreams,
            clock,
            clients: Arc::new(Mutex::new(clients)),
            file: Arc::new(Mutex::new(file)),
            requests: Arc::new(Semaphore::new(CONCURRENT_COUNTME_REQUESTS_MAX)),
        }
    }

    /// Sends a `countme` request to the mirror list URL `list` for a dnf client that has requested the repository's
    /// mirrors or `repomd.xml`. Each client is counted at most once per week. The request runs in the background, so
    /// the client is not delayed.
    pub fn send_weekly_countme(&self, list: &Url, admitted: &Admitted, client: IpAddr, agent: Option<&HeaderValue>) {
        let Some(agent) = agent.filter(|agent| is_dnf_user_agent(agent)) else { return };
        let Ok(permit) = self.requests.clone().try_acquire_owned() else { return };
        if self.host_health.known_outage_error(list).is_some() {
            return;
        }
        let key = (client, list.key_hash());
        let week = week_number(self.clock.now());
        let previous_weeks = self.clients.lock().get(&key).copied();
        if previous_weeks.is_some_and(|weeks| weeks.last == week) {
            return;
        }
        let first = previous_weeks.map_or(week, |weeks| weeks.first.min(week));
        let Some(request) = countme_request(list, admitted, age_bucket(week.saturating_sub(first)), agent) else {
            return;
        };
        record_counted_client(&mut self.clients.lock(), key, FirstAndLastCountedWeek { first, last: week });
        let clients = self.clients.clone();
        let upstreams = self.upstreams.clone();
        let file = self.file.clone();
        tasks::spawn("countme", async move {
            if let Err(fault) = upstreams.fetch(request).await {
                tracing::debug!(%fault, "cannot send dnf's weekly countme request on behalf of a client");
                // The `countme` request failed, so reset the week in which the client was last counted. The client's
                // next metadata request then triggers another attempt.
                let last = previous_weeks.map_or(0, |weeks| weeks.last);
                clients.lock().entry(key).and_modify(|weeks| weeks.last = last);
            }
            let save = move || {
                let file = file.lock();
                let text = serialise_counted_clients(&clients.lock());
                replace_file(&file, text.as_bytes(), FileMode::Default, Durability::Synced)
            };
            if let Ok(Err(error)) = tasks::run_blocking("countme", save).await {
                tracing::warn!(%error, "cannot save which clients were counted for dnf's countme statistics");
            }
            drop(permit);
        });
    }
}

fn is_dnf_user_agent(agent: &HeaderValue) -> bool {
    [&b"libdnf"[..], b"dnf"].iter().any(|name| agent.as_bytes().starts_with(name))
}

fn week_number(now: Timestamp) -> u64 {
    now.unix_seconds().saturating_sub(FIRST_MONDAY_UNIX_TIME) / WEEK_SECONDS
}

/// Returns the `countme` value, from 1 to 4, for a client that was first counted `weeks` weeks ago.
fn age_bucket(weeks: u64) -> usize {
    1 + AGE_BUCKET_START_WEEKS.iter().filter(|start_week| weeks >= **start_week).count()
}

fn countme_request(list: &Url, admitted: &Admitted, bucket: usize, agent: &HeaderValue) -> Option<Request> {
    let separator = if list.query().is_some() { '&' } else { '?' };
    let url = list.with_path_and_query(&format!("{}{separator}countme={bucket}", list.path_and_query())).ok()?;
    let headers = HeaderMap::from_iter([(USER_AGENT, agent.clone())]);
    let timeouts =
        Timeouts { connect: Duration::from_secs(30), head: Duration::from_secs(30), stall: Duration::from_secs(30) };
    let requester = Requester::for_all_clients(&admitted.sent_as(list, &headers, false));
    Some(Request { timeouts, ..Request::new(Method::GET, url, headers, requester) })
}

fn record_counted_client(clients: &mut CountedClients, key: (IpAddr, KeyHash), weeks: FirstAndLastCountedWeek) {
    if clients.len() >= COUNTED_CLIENTS_MAX && !clients.contains_key(&key) {
        let oldest = clients.iter().min_by_key(|(_, weeks)| weeks.last).map(|(key, _)| *key);
        if let Some(oldest) = oldest {
            clients.remove(&oldest);
        }
    }
    clients.insert(key, weeks);
}

fn serialise_counted_clients(clients: &CountedClients) -> String {
    let line = |((client, list), weeks): (&(IpAddr, KeyHash), &FirstAndLastCountedWeek)| {
        format!("{client} {list:?} {} {}\n", weeks.first, weeks.last)
    };
    clients.iter().map(line).collect()
}

fn parse_counted_clients(text: &str) -> CountedClients {
    let entry = |line: &str| {
        let mut fields = line.split(' ');
        let key = (fields.next()?.parse().ok()?, KeyHash::from_hex(fields.next()?)?);
        let mut week = || fields.next()?.parse().ok();
        Some((key, FirstAndLastCountedWeek { first: week()?, last: week()? }))
    };
    text.lines().filter_map(entry).take(COUNTED_CLIENTS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn countme_value_grows_with_the_machine_age() {
        let buckets: Vec<_> = [0, 1, 2, 4, 5, 24, 25, 1000].map(age_bucket).to_vec();
        assert_eq!(buckets, [1, 1, 2, 2, 3, 3, 4, 4]);
        // This is the last second of Sunday, 20 December 2026. A new week starts one second later.
        let sunday = Timestamp(1_797_811_199_000);
        assert_eq!(week_number(Timestamp(sunday.0 + 1000)), week_number(sunday) + 1);
    }

    #[test]
    fn countme_is_appended_to_the_mirror_list_url() {
        let agent = HeaderValue::from_static("libdnf (Fedora Linux 43; generic; Linux.x86_64)");
        assert!(is_dnf_user_agent(&agent) && !is_dnf_user_agent(&HeaderValue::from_static("curl/8")));
        for (list, expected) in [
            ("https://example.org/metalink?repo=lab", "https://example.org/metalink?repo=lab&countme=3"),
            ("https://example.org/list", "https://example.org/list?countme=3"),
        ] {
            let requester = Requester::for_tests();
            let request =
                countme_request(&Url::parse(list).unwrap(), requester.admission().unwrap(), 3, &agent).unwrap();
            assert_eq!((request.url.as_str(), request.headers.get(USER_AGENT)), (expected, Some(&agent)));
        }
    }

    #[test]
    fn counted_clients_survive_a_restart_and_are_bounded() {
        let key = |n: u8| (IpAddr::from([192, 0, 2, n]), KeyHash::of(&[n]));
        let mut clients = CountedClients::new();
        record_counted_client(&mut clients, key(1), FirstAndLastCountedWeek { first: 1, last: 5 });
        record_counted_client(&mut clients, key(2), FirstAndLastCountedWeek { first: 2, last: 2 });
        assert_eq!(parse_counted_clients(&serialise_counted_clients(&clients)), clients);
        assert_eq!(parse_counted_clients("what\n\0\n1.2.3.4 00 1 2\n"), CountedClients::new());
        for n in 0..COUNTED_CLIENTS_MAX {
            clients.insert(
                (IpAddr::from([10, 0, (n >> 8) as u8, n as u8]), KeyHash::of(b"x")),
                FirstAndLastCountedWeek { first: 3, last: 3 },
            );
        }
        record_counted_client(&mut clients, key(3), FirstAndLastCountedWeek { first: 9, last: 9 });
        assert!(clients.contains_key(&key(1)) && !clients.contains_key(&key(2)));
        let count = clients.len();
        record_counted_client(&mut clients, key(4), FirstAndLastCountedWeek { first: 9, last: 9 });
        assert_eq!(clients.len(), count, "only one of the clients of the oldest week is dropped");
    }
}
