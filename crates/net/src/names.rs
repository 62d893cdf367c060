//! DNS resolution, arranged so that an unresponsive name server delays only the flows that depend on it.

use std::{
    collections::{HashMap, HashSet},
    io,
    net::{Ipv6Addr, SocketAddr, ToSocketAddrs},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

/// Maximum number of concurrent DNS lookups. A lookup can block a thread until the system resolver times out, even if
/// no flow is waiting any more. The limit keeps some threads of the blocking pool free for file and database I/O.
const MAX_LOOKUPS: usize = 256;
/// Maximum number of concurrent lookups of names that failed last time. It is lower than `MAX_LOOKUPS`, so that failing
/// names cannot block the lookups of other names.
const MAX_FAILING_LOOKUPS: usize = 192;
/// How long to keep a DNS result that arrived after all callers had given up. The next caller can then use it.
const LATE_RESULT_TTL: Duration = Duration::from_secs(30);

type LookupResult = Result<Arc<[SocketAddr]>, Arc<str>>;

static LOOKUP_PERMITS: Semaphore = Semaphore::const_new(MAX_LOOKUPS);
static FAILING_LOOKUP_PERMITS: Semaphore = Semaphore::const_new(MAX_FAILING_LOOKUPS);
static RESOLVER: Mutex<Option<Resolver>> = Mutex::new(None);

#[derive(Default)]
struct Resolver {
    /// The lookups in progress. Flows that request the same name share one lookup.
    in_progress: HashMap<String, Shared<BoxFuture<'static, LookupResult>>>,
    /// Results that arrived after all callers had given up.
    late: HashMap<String, (Instant, Vec<SocketAddr>)>,
    /// Names whose last lookup failed.
    failing: HashSet<String>,
}

/// Resolves `host:port`. The result alternates between IPv4 and IPv6, starting with the system's preferred address.
pub(crate) async fn addresses(place: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = place.parse() {
        return Ok(vec![address]);
    }
    let bare = with_interface(place);
    let place = bare.as_deref().unwrap_or(place);
    let lookup = {
        let mut resolver = resolver();
        let resolver = resolver.get_or_insert_default();
        if let Some((_, found)) = resolver.late.remove(place).filter(|(came, _)| came.elapsed() < LATE_RESULT_TTL) {
            return Ok(interleave_families(&found));
        }
        let is_failing = resolver.failing.contains(place);
        resolver.in_progress.entry(place.to_owned()).or_insert_with(|| look_up(place, is_failing)).clone()
    };
    lookup.await.map(|found| interleave_families(&found)).map_err(|error| io::Error::other(&*error))
}

fn resolver() -> MutexGuard<'static, Option<Resolver>> {
    RESOLVER.lock()
}

/// A guard that removes a lookup from the in-progress map, however the lookup ends.
struct LookupGuard(String);

impl LookupGuard {
    fn note(&self, found: &io::Result<Vec<SocketAddr>>) {
        let mut resolver = resolver();
        let resolver = resolver.get_or_insert_default();
        // The in-progress map holds one reference itself, so a caller is waiting only if there is more than one
        // reference.
        let is_awaited =
            resolver.in_progress.get(&self.0).is_some_and(|in_progress| in_progress.strong_count() > Some(1));
        match found {
            Err(_) => drop(resolver.failing.insert(self.0.clone())),
            Ok(found) => {
                resolver.failing.remove(&self.0);
                if !is_awaited {
                    resolver.late.insert(self.0.clone(), (Instant::now(), found.clone()));
                }
            }
        }
    }
}

impl Drop for LookupGuard {
    fn drop(&mut self) {
        resolver().get_or_insert_default().in_progress.remove(&self.0);
    }
}

fn look_up(place: &str, is_failing: bool) -> Shared<BoxFuture<'static, LookupResult>> {
    let guard = LookupGuard(place.to_owned());
    let look_up = async move {
        let behind = if is_failing { FAILING_LOOKUP_PERMITS.acquire().await.ok() } else { None };
        let turn = LOOKUP_PERMITS.acquire().await;
        let resolve = move || {
            let found = guard.0.to_socket_addrs().map(Iterator::collect);
            guard.note(&found);
            drop((behind, turn, guard));
            found.map(Arc::from)
        };
        tokio::task::spawn_blocking(resolve).await.unwrap_or_else(|gone| Err(io::Error::other(gone)))
    };
    let convert = |found: Result<io::Result<Arc<[SocketAddr]>>, _>| match found {
        Ok(found) => found.map_err(|error| error.to_string().into()),
        Err(_) => Err("the DNS lookup was cancelled".into()),
    };
    // Run the lookup in its own task, because the first caller may give up before the others.
    //
    // Do not spawn the task until the future is first polled. The resolver's lock is held here, so spawning now could
    // deadlock. During shutdown, the runtime drops a new task immediately, and dropping the task's `LookupGuard` takes
    // the same lock.
    async move { convert(tokio::spawn(look_up).await) }.boxed().shared()
}

fn interleave_families(found: &[SocketAddr]) -> Vec<SocketAddr> {
    let is_first_family = |address: &&SocketAddr| address.is_ipv4() == found[0].is_ipv4();
    let (first, second): (Vec<_>, Vec<_>) = found.iter().partition(is_first_family);
    let mut second = second.into_iter();
    let mut all: Vec<SocketAddr> =
        first.into_iter().flat_map(|one| [Some(one), second.next()]).flatten().copied().collect();
    all.extend(second);
    all
}

/// Converts an address such as `[fe80::1%eth0]:9001` to the form that the system resolver accepts: without brackets,
/// and with the interface only if the address is link-local.
fn with_interface(place: &str) -> Option<String> {
    let (host, port) = place.strip_prefix('[')?.split_once(']')?;
    let (address, _) = host.split_once('%')?;
    let is_link_local = address.parse::<Ipv6Addr>().ok()?.is_unicast_link_local();
    Some(format!("{}{port}", if is_link_local { host } else { address }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(addresses: &[&str]) -> Vec<SocketAddr> {
        addresses.iter().map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn ipv4_and_ipv6_addresses_are_interleaved() {
        let mixed = found(&["[::1]:1", "[::2]:1", "[::3]:1", "1.1.1.1:1"]);
        assert_eq!(interleave_families(&mixed), found(&["[::1]:1", "1.1.1.1:1", "[::2]:1", "[::3]:1"]));
        assert_eq!(
            interleave_families(&found(&["1.1.1.1:1", "[::1]:1", "[::2]:1"])),
            found(&["1.1.1.1:1", "[::1]:1", "[::2]:1"])
        );
        assert_eq!(interleave_families(&[]), []);
    }

    #[tokio::test]
    async fn a_name_is_resolved_again_after_the_previous_lookup_has_finished() {
        for _ in 0..2 {
            let all = addresses("localhost:7").await.unwrap();
            assert!(all.iter().all(|address| address.ip().is_loopback() && address.port() == 7) && !all.is_empty());
            assert!(!resolver().get_or_insert_default().in_progress.contains_key("localhost:7"));
        }
        assert!(addresses("no port").await.is_err());
    }

    #[tokio::test]
    async fn the_result_of_an_abandoned_lookup_is_returned_to_the_next_caller() {
        const TIMEOUT: Duration = Duration::from_secs(30);
        let place = "localhost:8";
        // Start the lookup, then abandon it.
        assert!(addresses(place).now_or_never().is_none());
        let start = Instant::now();
        while !resolver().get_or_insert_default().late.contains_key(place) {
            assert!(start.elapsed() < TIMEOUT, "the lookup did not finish");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(!addresses(place).now_or_never().unwrap().unwrap().is_empty());
        assert!(!resolver().get_or_insert_default().late.contains_key(place));
    }
}
