//! Resolves host names, and falls back to the last successful result if the resolver fails. An outdated address is safe
//! to use, because every address is still checked against the rules in `destination.rs` before connecting.

use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::tasks;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;

use super::destination::{HostSyntax, classify_host};

/// Maximum number of cached host names.
const CACHED_HOST_NAMES_MAX: usize = 1024;

/// Maximum number of addresses kept per host name.
const ADDRESSES_PER_HOST_MAX: usize = 16;

/// Maximum number of concurrent DNS lookups. Each occupies a blocking thread, possibly until the resolver times out.
const CONCURRENT_LOOKUPS_MAX: usize = 32;

/// How long a DNS result is reused, so that a burst of connections needs only one lookup.
const DNS_CACHE_TTL: Duration = Duration::from_secs(10);

/// Timeout for a DNS lookup when an expired result for the same host is available as a fallback.
const LOOKUP_TIMEOUT_WITH_CACHED_RESULT: Duration = Duration::from_secs(1);

/// A blocking function that returns all addresses of a host name.
type SystemResolver = Arc<dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync>;

/// A caching DNS resolver. Cheap to clone.
#[derive(Clone)]
pub(crate) struct HostResolver {
    system: SystemResolver,
    cache: Arc<Cache<Arc<str>, ResolvedHost>>,
    lookups: Arc<Semaphore>,
    clock: Clock,
}

#[derive(Debug, Clone)]
struct ResolvedHost {
    addresses: Vec<IpAddr>,
    resolved_at: Timestamp,
}

impl HostResolver {
    /// Creates a resolver that uses the system's name resolution.
    pub(crate) fn new(clock: Clock) -> Self {
        #[cfg(debug_assertions)]
        if let Some(network) = imirror_base::os::simulation::network() {
            return Self::with_lookup_function(Arc::new(move |name| Ok(network.resolve(name))), clock);
        }
        Self::with_lookup_function(Arc::new(|name| Ok((name, 0).to_socket_addrs()?.map(|a| a.ip()).collect())), clock)
    }

    pub(crate) fn with_lookup_function(system: SystemResolver, clock: Clock) -> Self {
        let cached = Arc::new(Cache::new(CACHED_HOST_NAMES_MAX));
        Self { system, cache: cached, lookups: Arc::new(Semaphore::new(CONCURRENT_LOOKUPS_MAX)), clock }
    }

    /// Returns the addresses of a host, in the system resolver's order.
    ///
    /// # Errors
    /// Fails with `NameNotFound` if the host cannot be resolved.
    pub(crate) async fn resolve(&self, host: &str) -> Result<Vec<IpAddr>, Fault> {
        match classify_host(host) {
            HostSyntax::Address(address) => return Ok(vec![address]),
            HostSyntax::Invalid => return Err(name_not_found_fault(host, "not a valid address")),
            HostSyntax::Name => {}
        }
        let Some(cached) = self.cache.get(host) else { return self.look_up(host).await };
        if self.is_cached_result_fresh(&cached) {
            return Ok(cached.addresses);
        }
        match tokio::time::timeout(LOOKUP_TIMEOUT_WITH_CACHED_RESULT, self.look_up(host)).await {
            Ok(Ok(addresses)) => Ok(addresses),
            _ => Ok(cached.addresses),
        }
    }

    /// Returns the cached addresses of a host, however old they are.
    pub(crate) fn cached_addresses(&self, host: &str) -> Vec<IpAddr> {
        self.cache.get(host).map(|cached| cached.addresses).unwrap_or_default()
    }

    async fn look_up(&self, host: &str) -> Result<Vec<IpAddr>, Fault> {
        let permit = self.lookups.clone().acquire_owned().await;
        // Check the DNS cache again: another task may have resolved this name while this task was waiting for a permit.
        if let Some(cached) = self.cache.get(host).filter(|cached| self.is_cached_result_fresh(cached)) {
            return Ok(cached.addresses);
        }
        let name = host.to_owned();
        let resolver = self.clone();
        let found = tasks::run_blocking("resolve", move || {
            let found = resolver.query_system_resolver(&name);
            // Release the lookup permit only here. The blocking thread stays occupied even if the caller has given up,
            // and the next waiting task must find the result in the DNS cache.
            drop(permit);
            found
        });
        found.await.unwrap_or_else(|_| Err(Fault::internal("the DNS lookup was interrupted")))
    }

    /// Queries the system resolver and caches the result. Blocks.
    fn query_system_resolver(&self, host: &str) -> Result<Vec<IpAddr>, Fault> {
        let mut addresses = (self.system)(host).map_err(|error| name_not_found_fault(host, &error.to_string()))?;
        if addresses.is_empty() {
            return Err(name_not_found_fault(host, "the host name has no address"));
        }
        addresses.truncate(ADDRESSES_PER_HOST_MAX);
        self.cache.insert(host.into(), ResolvedHost { addresses: addresses.clone(), resolved_at: self.clock.now() });
        Ok(addresses)
    }

    fn is_cached_result_fresh(&self, cached: &ResolvedHost) -> bool {
        self.clock.now().since(cached.resolved_at) < DNS_CACHE_TTL
    }
}

fn name_not_found_fault(host: &str, detail: &str) -> Fault {
    Fault::new(Cause::NameNotFound { host: host.into(), detail: detail.into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn literal_addresses_resolve_and_unknown_names_fail() {
        let resolver = HostResolver::new(Clock::manual(Timestamp(0)));
        assert_eq!(resolver.resolve("127.1").await.unwrap(), [IpAddr::from([127, 0, 0, 1])]);
        assert_eq!(resolver.resolve("1.2.3.4.5").await.unwrap_err().cause_label(), "name-not-found");
        assert_eq!(resolver.resolve("nowhere.invalid").await.unwrap_err().cause_label(), "name-not-found");
    }

    #[tokio::test]
    async fn failed_lookup_falls_back_to_last_result() {
        let clock = Clock::manual(Timestamp(0));
        let address = IpAddr::from([192, 0, 2, 7]);
        let responses = Mutex::new(vec![vec![address]]);
        let system = Arc::new(move |_: &str| responses.lock().pop().ok_or(io::ErrorKind::Other.into()));
        let resolver = HostResolver::with_lookup_function(system, clock.clone());
        for _ in 0..3 {
            assert_eq!(resolver.resolve("gone.example.org").await.unwrap(), [address]);
            clock.advance(DNS_CACHE_TTL * 2);
        }
    }

    #[tokio::test]
    async fn concurrent_requests_share_few_lookups() {
        let count = Arc::new(AtomicUsize::new(0));
        let address = IpAddr::from([192, 0, 2, 7]);
        let counted = count.clone();
        let system = Arc::new(move |_: &str| {
            counted.fetch_add(1, Ordering::SeqCst);
            Ok(vec![address; 100])
        });
        let resolver = HostResolver::with_lookup_function(system, Clock::manual(Timestamp(0)));
        let all = futures_util::future::join_all((0..500).map(|_| resolver.resolve("a.example.org"))).await;
        assert!(all.iter().all(|found| found.as_ref().unwrap().len() == ADDRESSES_PER_HOST_MAX));
        assert!((1..=CONCURRENT_LOOKUPS_MAX).contains(&count.load(Ordering::SeqCst)));
    }
}
