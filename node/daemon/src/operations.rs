//! Implements the queries and commands that the command line and the web UI send to the running node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use futures_util::future::BoxFuture;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_base::os::tasks;
use imirror_cluster::site_keys::SiteSigningKeys;
use imirror_content::Url;
use imirror_store::VerifyReport;
use imirror_telemetry::history::{ChartTimeSpan, TrafficRateSeries, TrafficTotals};
use imirror_telemetry::metrics;
use imirror_telemetry::redaction::RedactSecrets;
use imirror_telemetry::status::{
    self, Audience, CacheUsage, CacheVerificationProgress, ClientActivity, DrainProgress, FileListQuery, FileListing,
    Health, NodeIdentity, PopularPackage, PurgeSummary, RemovedClient, RemovedNode, RepositoryStatus, Status,
    UrlLookupResult, WhyCommandResult,
};
use imirror_web::backend::{NodeQueries, OperatorCommands};
use imirror_web::events::EventBroadcaster;
use imirror_web::viewer::Visibility;

use super::Components;
use crate::squid::store_id;

/// When clients were refused, the node suggests a `[clients] allow` line that would admit them. At most this many
/// client addresses are added to that line.
const CLIENTS_IN_ALLOW_HINT_MAX: usize = 8;

/// The maximum number of popular packages that the status response lists.
const POPULAR_PACKAGES_SHOWN_MAX: usize = 20;

impl NodeQueries for Components {
    fn status(&self) -> Status {
        let usage = self.store.usage();
        let shares = self.store.usage_by_category().into_iter().filter(|(_, bytes)| *bytes > 0);
        let address = self.display_address();
        let clients = self.statistics.own_clients();
        let traffic = self.telemetry.traffic_since_start();
        // Update this node's traffic history first, because the site-wide totals that are read below include this
        // node's traffic.
        let history = self.statistics.own_totals_including(&traffic);
        let refused = self.telemetry.refused_clients();
        let refused_addresses: Vec<IpAddr> =
            refused.iter().take(CLIENTS_IN_ALLOW_HINT_MAX).filter_map(|it| it.name.parse().ok()).collect();
        let allow_setting = if refused_addresses.is_empty() {
            String::new()
        } else {
            self.config.clients.allow_setting_with_addresses(refused_addresses)
        };
        let configured = self.config.repos.iter().map(|(name, repo)| RepositoryStatus {
            name: name.clone(),
            upstreams: self.repos.mirrors(name).iter().map(ToString::to_string).collect(),
            metalink: repo.metalink.clone(),
            roots: Vec::new(),
        });
        let mut repos: Vec<RepositoryStatus> = configured.collect();
        for (base, top_level) in self.generations.repository_statuses() {
            let name = self.repos.configured_name_for_url(&base).unwrap_or(base.as_str());
            match repos.iter_mut().find(|repo| repo.name == name) {
                Some(repo) => repo.roots.push(top_level),
                None => {
                    let listed = Url::parse(&top_level.url).ok().and_then(|url| self.repos.find_by_repomd_url(&url));
                    repos.push(RepositoryStatus {
                        name: name.to_owned(),
                        upstreams: listed.iter().flat_map(|it| it.mirrors()).map(|url| url.to_string()).collect(),
                        metalink: listed.and_then(|it| it.mirror_list_url().map(ToString::to_string)),
                        roots: vec![top_level],
                    });
                }
            }
        }
        let mut status = Status {
            node: NodeIdentity {
                name: self.config.name.clone(),
                id: self.site.own_node_id().to_string(),
                version: imirror_common::build::version_with_commit(),
                started: self.started,
                address: self.public_address(),
                site_key: Some(self.site_keys.current.public_key()),
            },
            site: self.statistics.site_status(&usage, &address),
            cache: CacheUsage {
                objects: usage.objects,
                bytes: usage.bytes,
                limit_bytes: usage.limit_bytes,
                evictions: usage.evictions,
                evicted_bytes: usage.evicted_bytes,
                evicted_in_use_bytes: usage.evicted_in_use_bytes,
                shares: shares.map(|(share, bytes)| (share.label().to_owned(), bytes)).collect(),
            },
            traffic,
            downloads: self.downloads.status(self.clock.now()),
            popular: self.own_popular_packages(),
            repos,
            helper: self.prefetcher.status(),
            history,
            errors: self.telemetry.recent_failures(),
            servers: self.telemetry.top_upstream_servers(),
            clients,
            refused,
            permit: allow_setting,
            recent_requests: self.telemetry.recent_requests(),
            client_notes: self.failures_at_unproven_servers().notes,
            slow_clients: self.telemetry.slow_clients(self.clock.now()),
            upstream_rates: self.telemetry.upstream_rates(),
            upstream_limits: self.upstream.host_limits.learned_limits(None),
            weak_mirrors: self.upstream.host_health.weak_mirrors(),
            settings: self.settings_status(),
            address_tests: self.connection_tests.addresses.lock().clone(),
            offline: self.declared_outage(),
            preparation: self.preparer.status(),
            details_hidden: false,
        };
        status.client_notes.iter_mut().for_each(|note| self.statistics.name_own_machine(&mut note.client));
        status.slow_clients.iter_mut().for_each(|slow| self.statistics.name_own_machine(&mut slow.client));
        status.merge_popular_packages_of_peers(POPULAR_PACKAGES_SHOWN_MAX);
        self.host_names.name_clients(&mut status);
        status.hidden()
    }

    fn status_with_all_clients(&self) -> BoxFuture<'_, Status> {
        Box::pin(async {
            let mut status = self.status();
            if status.may_omit_clients() {
                self.statistics.complete_client_lists(&mut status).await;
                let addresses: BTreeSet<IpAddr> = status.clients_mut().filter_map(|it| it.name.parse().ok()).collect();
                self.host_names.refresh(addresses.into_iter().collect()).await;
                self.host_names.name_clients(&mut status);
            }
            status
        })
    }

    fn client_activity(&self, client: IpAddr) -> BoxFuture<'_, ClientActivity> {
        Box::pin(self.statistics.client_activity(client))
    }

    fn health(&self) -> Health {
        self.assess_health().hidden()
    }

    fn metrics(&self, visibility: Visibility) -> BoxFuture<'_, String> {
        Box::pin(async move {
            self.statistics.refresh_server_status_reports().await;
            let mut status = self.status();
            if visibility == Visibility::Totals {
                // A repository's path can be its only protection.
                for root in status.repos.iter_mut().flat_map(|repo| &mut repo.roots) {
                    let host = Url::parse(&root.url).map(|url| url.host().to_owned()).unwrap_or_default();
                    root.url = format!("{host}/{}", self.site_keys.web_ui.pseudonym(&root.url));
                }
            }
            metrics::render_metrics(
                &self.telemetry,
                &status,
                &self.health(),
                self.site.peer_traffic_counters(),
                self.now(),
            )
        })
    }

    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    fn refresh_peer_status_reports(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if self.statistics.refresh_peer_status_reports().await {
                let clients = self.status().site_clients().iter().filter_map(|(_, it)| it.name.parse().ok()).collect();
                self.host_names.refresh(clients).await;
            }
        })
    }

    fn series(&self, span: ChartTimeSpan) -> BoxFuture<'_, TrafficRateSeries> {
        Box::pin(self.statistics.site_transfer_rates(span))
    }

    fn latest_traffic_rates(&self) -> TrafficRateSeries {
        self.statistics.site_recent_transfer_rates()
    }

    fn hourly_traffic(&self) -> Vec<(Timestamp, TrafficTotals)> {
        self.statistics.site_hourly_traffic()
    }

    fn interval_traffic(&self, span: ChartTimeSpan) -> Vec<(Timestamp, TrafficTotals)> {
        self.statistics.site_interval_traffic(span)
    }

    fn repository_sizes(&self) -> BoxFuture<'_, BTreeMap<String, u64>> {
        let names = self.status().site_repos().into_iter().map(|repo| repo.name.clone()).collect();
        Box::pin(self.search.site_repository_sizes(names))
    }

    fn events(&self) -> &EventBroadcaster {
        &self.events
    }

    fn visibility_for_local_users(&self) -> Visibility {
        // If loopback is listed, local users can read the details over TCP anyway.
        let is_listed = self.config.clients.shows_details_to(Ipv4Addr::LOCALHOST.into());
        if is_listed { Visibility::Details } else { Visibility::Totals }
    }

    fn site_keys(&self) -> &SiteSigningKeys {
        &self.site_keys
    }

    fn lookup(&self, url: String, audience: Audience) -> BoxFuture<'_, Result<UrlLookupResult, Fault>> {
        Box::pin(async move { self.search.look_up_url(&url, audience).await })
    }

    fn explain_how_files_were_served(
        &self,
        name: String,
        audience: Audience,
    ) -> BoxFuture<'_, Result<WhyCommandResult, Fault>> {
        Box::pin(async move { self.search.explain_matching_files(&name, audience).await })
    }

    fn find_requests(&self, name: String) -> BoxFuture<'_, Result<Vec<status::LoggedRequest>, Fault>> {
        Box::pin(async move { self.search.find_site_requests(&name).await })
    }

    fn list_files(&self, query: FileListQuery, audience: Audience) -> BoxFuture<'_, Result<FileListing, Fault>> {
        Box::pin(async move {
            let listing = self.search.list_site_files(query, audience).await?;
            let mut absent = self.statistics.names_of_down_nodes();
            absent.extend(listing.unanswered);
            Ok(FileListing { unanswered: absent.into_iter().collect(), ..listing })
        })
    }

    fn store_ids(&self, urls: Vec<String>) -> Vec<Option<String>> {
        let name = |url: String| {
            let url = Url::parse(&url).ok()?;
            store_id::fetch_metadata_in_background(&self.proxy, &self.upstream.routes, &self.repos, &url);
            store_id::store_id(&self.repos, &self.generations, &url)
        };
        urls.into_iter().map(name).collect()
    }
}

impl OperatorCommands for Components {
    fn check_uplink(&self) -> BoxFuture<'_, status::UplinkCheck> {
        Box::pin(async move {
            let (uplink, ()) = tokio::join!(self.test_uplink(), self.test_connections_of_site());
            self.statistics.expire_peer_status_reports().await;
            uplink
        })
    }

    fn remove_node(&self, node: Option<String>) -> BoxFuture<'_, Result<RemovedNode, Fault>> {
        Box::pin(self.statistics.remove_from_roster(node))
    }

    fn remove_client(&self, name: String) -> BoxFuture<'_, Result<RemovedClient, Fault>> {
        Box::pin(async move {
            self.refresh_peer_status_reports().await;
            let client = self.status_with_all_clients().await.find_client(&name)?;
            Ok(self.statistics.remove_client_from_site(client).await)
        })
    }

    fn purge(&self, url: String, prefix: bool) -> BoxFuture<'_, Result<PurgeSummary, Fault>> {
        Box::pin(async move {
            // A node that is down may have the files too. It is listed before the purge as well as after it, because it
            // could return in between.
            let mut unanswered = self.statistics.names_of_down_nodes();
            let summary =
                self.proxy.operator.purge(&self.search.upstream_url_from_user_input(&url).await?, prefix).await?;
            unanswered.extend(summary.unanswered.into_iter().chain(self.statistics.names_of_down_nodes()));
            Ok(PurgeSummary { unanswered: unanswered.into_iter().collect(), ..summary })
        })
    }

    fn declare_offline(&self, period: Duration) -> BoxFuture<'_, Result<status::DeclarationResult, Fault>> {
        Box::pin(self.declare(move |all| all.offline = all.offline.replacement(self.clock.now(), period)))
    }

    fn declare_packages(
        &self,
        names: Vec<String>,
        period: Duration,
    ) -> BoxFuture<'_, Result<Result<status::DeclarationResult, String>, Fault>> {
        Box::pin(async move {
            if !period.is_zero() {
                self.refresh_peer_status_reports().await;
                if let Err(refusal) = self.preparer.check(&names, self.status().smallest_cache_of_servers()).await {
                    return Ok(Err(refusal.hidden()));
                }
            }
            let result = self.declare(|all| all.declare_packages(&names, self.clock.now(), period)).await?;
            self.statistics.expire_peer_status_reports().await;
            Ok(Ok(result))
        })
    }

    fn start_cache_verification(&self) -> CacheVerificationProgress {
        let mut verification = self.verification.lock();
        if let Some(in_progress) = verification.filter(|verify| !verify.finished) {
            return in_progress;
        }
        let store = self.store.clone();
        let initial_progress =
            CacheVerificationProgress { objects_total: store.usage().objects, ..CacheVerificationProgress::default() };
        *verification = Some(initial_progress);
        let shared = self.verification.clone();
        tasks::spawn("verify the cache", async move {
            let publish = move |verify| *shared.lock() = Some(verify);
            let progress_from_report = move |report: &VerifyReport| CacheVerificationProgress {
                objects: report.checked,
                objects_total: initial_progress.objects_total.max(report.checked),
                bytes: report.bytes,
                dropped: report.damaged.len() as u64,
                ..CacheVerificationProgress::default()
            };
            let publish_update = publish.clone();
            let final_progress =
                match store.verify_all_objects(move |report| publish_update(progress_from_report(report))).await {
                    Ok(report) => CacheVerificationProgress {
                        objects_total: report.checked,
                        finished: true,
                        ..progress_from_report(&report)
                    },
                    Err(fault) => {
                        tracing::error!(%fault, "`imirror verify` failed before it had checked the whole cache");
                        CacheVerificationProgress { finished: true, failed: true, ..initial_progress }
                    }
                };
            publish(final_progress);
        });
        initial_progress
    }

    fn verify_progress(&self) -> Option<CacheVerificationProgress> {
        *self.verification.lock()
    }

    fn trigger_prefetch(&self) -> u64 {
        self.prefetcher.request_immediate_prefetch()
    }

    fn prefetches(&self) -> Vec<status::PrefetchPackageStatus> {
        self.prefetcher.planned_files().hidden()
    }

    fn begin_import(&self, dir: String) -> status::ImportProgress {
        self.import.start_import(dir.into())
    }

    fn import_progress(&self) -> Option<status::ImportProgress> {
        self.import.progress().hidden()
    }

    fn begin_drain(&self) -> DrainProgress {
        self.drain.begin(&self.store, &self.downloads, &self.site)
    }

    fn drain_progress(&self) -> Option<DrainProgress> {
        self.drain.progress()
    }

    fn cancel_drain(&self) {
        self.drain.cancel(&self.site);
    }
}

impl Components {
    async fn test_uplink(&self) -> status::UplinkCheck {
        self.refresh_peer_status_reports().await;
        let status = self.status();
        if !self.config.upstream.uplink && !status.has_peers() {
            let download = Some(Err("it has no uplink, and is connected to no other node".to_owned()));
            return status::UplinkCheck {
                download,
                ..self.upstream.uplink_checks.check_uplink(&self.config.upstream, &[]).await
            };
        }
        // A peer's repositories count only if this node trusts its peers.
        let repos = if self.config.is_workstation() { status.repos.iter().collect() } else { status.site_repos() };
        let urls = repos.into_iter().flat_map(RepositoryStatus::urls);
        let urls: Vec<_> = urls.filter_map(|url| Url::parse(url).ok()).collect();
        self.upstream.uplink_checks.check_uplink(&self.config.upstream, &urls).await
    }

    /// Returns the site's most requested packages as far as this node knows them without the peers' status reports.
    pub(super) fn own_popular_packages(&self) -> Vec<PopularPackage> {
        let packages = self.site.popular_packages(POPULAR_PACKAGES_SHOWN_MAX).into_iter();
        packages.map(|it| PopularPackage { name: it.name, demand: it.demand, copies: it.copies as u64 }).collect()
    }
}
