//! A node with fixed responses, for the tests of this crate and of the server.
#![allow(clippy::unwrap_used)] // Only tests call this code.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_cluster::site_keys::SiteSigningKeys;
use imirror_content::rules::outcome::Outcome;
use imirror_telemetry::history::{ChartTimeSpan, TrafficHistory, TrafficRateSeries, TrafficTotals};
use imirror_telemetry::status::*;

use super::backend::{NodeQueries, OperatorCommands};
use super::events::EventBroadcaster;
use super::viewer::Visibility;

/// A fake node that counts the requests that would change its state.
#[derive(Default)]
pub struct FakeNode {
    pub(super) health: Health,
    pub(super) changes: AtomicU64,
    pub(super) history: TrafficHistory,
    pub(super) events: EventBroadcaster,
}

impl NodeQueries for FakeNode {
    fn status(&self) -> Status {
        Status::example()
    }
    fn status_with_all_clients(&self) -> BoxFuture<'_, Status> {
        Box::pin(std::future::ready(Status::example()))
    }
    fn client_activity(&self, _: std::net::IpAddr) -> BoxFuture<'_, ClientActivity> {
        Box::pin(std::future::ready(ClientActivity::default()))
    }
    fn health(&self) -> Health {
        self.health.clone()
    }
    fn metrics(&self, _: Visibility) -> BoxFuture<'_, String> {
        Box::pin(std::future::ready("imirror_flights 1\n".into()))
    }
    fn now(&self) -> Timestamp {
        Timestamp(1_793_526_185_007)
    }
    fn refresh_peer_status_reports(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    fn series(&self, span: ChartTimeSpan) -> BoxFuture<'_, TrafficRateSeries> {
        Box::pin(std::future::ready(self.history.rate_series(span, self.now())))
    }
    fn latest_traffic_rates(&self) -> TrafficRateSeries {
        self.history.latest_two_intervals(ChartTimeSpan::Hour, self.now())
    }
    fn hourly_traffic(&self) -> Vec<(Timestamp, TrafficTotals)> {
        self.history.hourly_totals(self.now(), 24)
    }
    fn interval_traffic(&self, span: ChartTimeSpan) -> Vec<(Timestamp, TrafficTotals)> {
        self.history.interval_totals(span)
    }
    fn repository_sizes(&self) -> BoxFuture<'_, BTreeMap<String, u64>> {
        Box::pin(std::future::ready(BTreeMap::new()))
    }
    fn events(&self) -> &EventBroadcaster {
        &self.events
    }
    fn visibility_for_local_users(&self) -> Visibility {
        Visibility::Totals
    }
    fn site_keys(&self) -> &SiteSigningKeys {
        static EXAMPLE_SITE_KEYS: std::sync::OnceLock<SiteSigningKeys> = std::sync::OnceLock::new();
        EXAMPLE_SITE_KEYS.get_or_init(|| {
            SiteSigningKeys::from_token(&imirror_protocol::token::Token::from_entropy([1; 20])).unwrap()
        })
    }
    fn lookup(&self, url: String, _: Audience) -> BoxFuture<'_, Result<UrlLookupResult, Fault>> {
        Box::pin(async move { Err(Fault::bad_request(url)) })
    }
    fn explain_how_files_were_served(
        &self,
        name: String,
        audience: Audience,
    ) -> BoxFuture<'_, Result<WhyCommandResult, Fault>> {
        let at = self.now();
        let request = LoggedRequest {
            at,
            client: if audience == Audience::Operator { "192.0.2.7".into() } else { String::new() },
            url: "http://example.org/vlc_3_amd64.deb".into(),
            status: 200,
            bytes: 7,
            elapsed_ms: None,
            outcome: Some(Outcome::Miss),
            from: Some("198.51.100.1".into()),
            node: None,
        };
        let now = UrlLookupResult {
            url: request.url.clone(),
            would: "get it from lab2".into(),
            ..UrlLookupResult::default()
        };
        let reason = UrlLogEvent {
            at,
            url: request.url.clone(),
            why: "not stored: <private>".into(),
            kind: LogEventKind::Reason,
        };
        let found = vec![FileStateAndHistory { now, requests: vec![request], reasons: vec![reason] }];
        let is_known = name == "vlc";
        Box::pin(async move {
            Ok(WhyCommandResult { name, found: if is_known { found } else { vec![] }, ..WhyCommandResult::default() })
        })
    }
    fn find_requests(&self, _: String) -> BoxFuture<'_, Result<Vec<LoggedRequest>, Fault>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
    fn list_files(&self, _: FileListQuery, _: Audience) -> BoxFuture<'_, Result<FileListing, Fault>> {
        Box::pin(std::future::ready(Ok(FileListing::default())))
    }
    fn store_ids(&self, urls: Vec<String>) -> Vec<Option<String>> {
        urls.into_iter().map(|url| url.strip_prefix('+').map(ToOwned::to_owned)).collect()
    }
}

impl OperatorCommands for FakeNode {
    fn check_uplink(&self) -> BoxFuture<'_, UplinkCheck> {
        Box::pin(std::future::ready(UplinkCheck::default()))
    }
    fn remove_node(&self, _: Option<String>) -> BoxFuture<'_, Result<RemovedNode, Fault>> {
        self.changes.fetch_add(1, Ordering::Relaxed);
        Box::pin(std::future::ready(Ok(RemovedNode::default())))
    }
    fn remove_client(&self, _: String) -> BoxFuture<'_, Result<RemovedClient, Fault>> {
        Box::pin(std::future::ready(Ok(RemovedClient::default())))
    }
    fn purge(&self, url: String, prefix: bool) -> BoxFuture<'_, Result<PurgeSummary, Fault>> {
        self.changes.fetch_add(1, Ordering::Relaxed);
        let forgotten = url.len() as u64 + u64::from(prefix);
        Box::pin(async move { Ok(PurgeSummary { forgotten, here: 1, nodes: 2, unanswered: vec!["lab3".into()] }) })
    }
    fn declare_offline(&self, _: Duration) -> BoxFuture<'_, Result<DeclarationResult, Fault>> {
        self.changes.fetch_add(1, Ordering::Relaxed);
        Box::pin(std::future::ready(Ok(DeclarationResult::default())))
    }
    fn declare_packages(
        &self,
        _: Vec<String>,
        _: Duration,
    ) -> BoxFuture<'_, Result<Result<DeclarationResult, String>, Fault>> {
        self.changes.fetch_add(1, Ordering::Relaxed);
        Box::pin(std::future::ready(Ok(Ok(DeclarationResult::default()))))
    }
    fn start_cache_verification(&self) -> CacheVerificationProgress {
        self.changes.fetch_add(1, Ordering::Relaxed);
        CacheVerificationProgress { objects: 3, ..CacheVerificationProgress::default() }
    }
    fn verify_progress(&self) -> Option<CacheVerificationProgress> {
        (self.changes.load(Ordering::Relaxed) > 0)
            .then(|| CacheVerificationProgress { objects: 4, ..CacheVerificationProgress::default() })
    }
    fn trigger_prefetch(&self) -> u64 {
        self.changes.fetch_add(1, Ordering::Relaxed) + 1
    }
    fn prefetches(&self) -> Vec<PrefetchPackageStatus> {
        Vec::new()
    }
    fn begin_import(&self, dir: String) -> ImportProgress {
        self.changes.fetch_add(1, Ordering::Relaxed);
        ImportProgress { error: Some(dir), ..ImportProgress::default() }
    }
    fn import_progress(&self) -> Option<ImportProgress> {
        None
    }
    fn begin_drain(&self) -> DrainProgress {
        self.changes.fetch_add(1, Ordering::Relaxed);
        DrainProgress { handed: 5, ..DrainProgress::default() }
    }
    fn drain_progress(&self) -> Option<DrainProgress> {
        None
    }
    fn cancel_drain(&self) {
        self.changes.fetch_add(1, Ordering::Relaxed);
    }
}
