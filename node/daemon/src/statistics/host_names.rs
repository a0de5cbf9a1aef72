//! Finds the host names of clients by reverse DNS. Lookups happen only while somebody views the status, and a slow
//! resolver delays that view only briefly. The names are only displayed and never trusted, because whoever controls an
//! address can choose its reverse DNS name.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use imirror_telemetry::status::Status;
use imirror_telemetry::text::is_displayable_host_name;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// How long the result of a reverse DNS lookup is cached, even if it found no host name.
const HOST_NAME_TTL: Duration = Duration::from_secs(1800);

/// How long a status request waits for the reverse DNS lookups that it starts. Host names that are found later appear
/// in the next status response.
const REVERSE_DNS_WAIT_MAX: Duration = Duration::from_millis(300);

/// The maximum number of concurrent reverse DNS lookups, each of which runs on its own thread.
const REVERSE_DNS_THREADS_MAX: u32 = 4;

/// The maximum number of client addresses whose host names are cached.
const CACHED_HOST_NAMES_MAX: usize = 32_768;

type NamesByAddress = HashMap<IpAddr, (Option<String>, Instant)>;

pub(crate) struct ClientHostNames {
    names: Arc<Mutex<NamesByAddress>>,
    /// Limits the number of threads for reverse DNS lookups. Each running thread holds one permit.
    threads: Arc<Semaphore>,
    resolve: fn(IpAddr) -> Option<String>,
}

impl ClientHostNames {
    /// Uses the system's resolver, which also covers `/etc/hosts` and multicast DNS where they are configured.
    pub(crate) fn with_system_resolver() -> Self {
        Self::with_resolver(|address| dns_lookup::lookup_addr(&address).ok())
    }

    fn with_resolver(resolve: fn(IpAddr) -> Option<String>) -> Self {
        Self { names: Arc::default(), threads: Arc::new(Semaphore::new(REVERSE_DNS_THREADS_MAX as usize)), resolve }
    }

    /// Returns the host name of the client with this IP address, if a reverse DNS lookup has already found one.
    fn name_of(&self, address: &str) -> Option<String> {
        self.names.lock().get(&address.parse().ok()?)?.0.clone()
    }

    /// Names each client by reverse DNS. A client without such a name keeps the name that it has claimed.
    pub(crate) fn name_clients(&self, status: &mut Status) {
        for client in status.clients_mut() {
            let claimed = client.host_name.take().filter(|name| is_displayable_host_name(name));
            client.host_name = self.name_of(&client.name).or(claimed);
        }
    }

    /// Starts reverse DNS lookups for the `addresses` whose host names are unknown or expired, and waits briefly for
    /// the results. Does nothing while earlier lookups are still running.
    pub(crate) async fn refresh(&self, addresses: Vec<IpAddr>) {
        let Ok(mut permits) = self.threads.clone().try_acquire_many_owned(REVERSE_DNS_THREADS_MAX) else { return };
        let queue = Arc::new(Mutex::new(self.prune_cache_and_list_unresolved(addresses)));
        let threads = queue.lock().len().min(REVERSE_DNS_THREADS_MAX as usize);
        for _ in 0..threads {
            let permit = permits.split(1);
            let queue = queue.clone();
            let names = self.names.clone();
            let resolve = self.resolve;
            let now = Instant::now();
            // Use a plain thread, because a blocking task of the tokio runtime would delay the node's shutdown until
            // the DNS lookup had timed out. If no thread can be started, clients are shown by address.
            let _ = std::thread::Builder::new().name("reverse DNS".into()).spawn(move || {
                for address in std::iter::from_fn(|| queue.lock().pop()) {
                    let name = resolve(address).filter(|name| is_displayable_host_name(name));
                    names.lock().insert(address, (name, now));
                }
                drop(permit);
            });
        }
        drop(permits);
        let _ = tokio::time::timeout(REVERSE_DNS_WAIT_MAX, self.threads.acquire_many(REVERSE_DNS_THREADS_MAX)).await;
    }

    /// Returns those `addresses` that need a lookup, in reverse order, because the lookup threads pop them from the
    /// end. If the cache is full, drops the host names of all clients that are not in `addresses`.
    fn prune_cache_and_list_unresolved(&self, mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
        addresses.truncate(CACHED_HOST_NAMES_MAX);
        let mut names = self.names.lock();
        if names.len() > CACHED_HOST_NAMES_MAX {
            *names = addresses.iter().filter_map(|address| names.remove_entry(address)).collect();
        }
        addresses.retain(|address| names.get(address).is_none_or(|(_, at)| at.elapsed() > HOST_NAME_TTL));
        addresses.reverse();
        addresses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_valid_host_names_are_kept_and_the_cache_is_bounded() {
        let names = ClientHostNames::with_resolver(|address| {
            let names = ["pc1.example.org", "<b>\x1b[2J", "192.0.2.99"];
            names.get(address.to_string().strip_prefix("192.0.2.")?.parse::<usize>().ok()?).map(ToString::to_string)
        });
        names.refresh((0..9).map(|i| IpAddr::from([192, 0, 2, i])).collect()).await;
        drop(names.threads.acquire_many(REVERSE_DNS_THREADS_MAX).await);
        let found = [0, 1, 2, 3].map(|i| names.name_of(&format!("192.0.2.{i}")));
        assert_eq!(found, [Some("pc1.example.org".into()), None, None, None]);
        let others = (0..CACHED_HOST_NAMES_MAX as u32).map(|i| (IpAddr::from(i.to_be_bytes()), (None, Instant::now())));
        names.names.lock().extend(others);
        assert_eq!(names.prune_cache_and_list_unresolved(vec![IpAddr::from([192, 0, 2, 3])]), Vec::<IpAddr>::new());
        assert_eq!(names.name_of("192.0.2.0"), None);
    }
}
