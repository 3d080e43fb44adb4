//! Limits the rate of each client's requests with a token bucket.
//!
//! A bucket is stored as the time at which it is full again (the generic cell rate algorithm).

use super::context::{self, Refusal};
use super::{Chain, address};
use crate::forwarded::{self, Origin};
use http::header::{HOST, RETRY_AFTER};
use http::{HeaderMap, StatusCode};
use kernel::sync::locked;
use routes::middleware::{self, RateKey};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The clients in each of the two generations of buckets, which take about 3 MB together. A client
/// is forgotten only after this many others have sent requests since its last one.
const CLIENTS_MAX: usize = 50_000;
/// The clients of all rate limits of one party, in equal parts. One shared table would let a flood
/// of one route push out the clients of another.
const PARTY_CLIENTS_MAX: usize = 4 * CLIENTS_MAX;
/// The clients of a rate limit that was removed. An open request can keep it alive for long.
const CLIENTS_MIN: usize = 100;
/// A request waits for a token at most this long, and at most half the time between two tokens.
const DELAY_MAX: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct RateLimit {
    key: RateKey,
    /// Has a random key, so that a client cannot aim at the bucket of another.
    hasher: RandomState,
    started: Instant,
    buckets: Mutex<Buckets>,
}

#[derive(Debug)]
struct Buckets {
    /// The time between two tokens.
    interval: Duration,
    /// The time in which an empty bucket fills.
    capacity: Duration,
    clients_max: usize,
    current: HashMap<u64, Duration>,
    previous: HashMap<u64, Duration>,
}

/// Divides the clients of each party among the rate limits of its `routes`, and shrinks those that
/// only the `previous` routes have.
pub(crate) fn share_clients<'a>(
    routes: impl Iterator<Item = (impl Ord, &'a Chain)>,
    previous: impl Iterator<Item = &'a Chain>,
) {
    let mut parties: BTreeMap<_, Vec<&RateLimit>> = BTreeMap::new();
    for (party, chain) in routes {
        parties.entry(party).or_default().extend(chain.rate_limits());
    }
    let mut kept = HashSet::new();
    for limits in parties.values() {
        for &limit in limits {
            kept.insert(std::ptr::from_ref(limit));
            locked(&limit.buckets).resize(PARTY_CLIENTS_MAX / limits.len());
        }
    }
    let old = previous.flat_map(Chain::rate_limits);
    for limit in old.filter(|limit| !kept.contains(&std::ptr::from_ref(*limit))) {
        locked(&limit.buckets).resize(CLIENTS_MIN);
    }
}

impl RateLimit {
    pub(super) fn new(settings: &middleware::RateLimit) -> Self {
        let buckets = Mutex::new(Buckets::new(settings));
        Self { key: settings.key.clone(), hasher: RandomState::new(), started: Instant::now(), buckets }
    }

    pub(super) async fn enter(&self, headers: &HeaderMap, origin: &Origin) -> Result<(), Refusal> {
        let key = match &self.key {
            RateKey::Address(strategy) => self.hasher.hash_one(address::select(strategy, origin)),
            RateKey::Header(name) => self.hasher.hash_one(headers.get(name.as_str()).map(|value| value.as_bytes())),
            RateKey::Host => {
                let host = forwarded::without_port(context::text(headers, HOST));
                self.hasher.hash_one(host.trim_end_matches('.').to_ascii_lowercase())
            }
        };
        let taken = locked(&self.buckets).take(self.started.elapsed(), key);
        let delay = taken.map_err(|wait| {
            let seconds = wait.as_secs().saturating_add(u64::from(wait.subsec_nanos() > 0));
            Refusal::from(StatusCode::TOO_MANY_REQUESTS).with(RETRY_AFTER, seconds.into())
        })?;
        if !delay.is_zero() {
            Box::pin(tokio::time::sleep(delay)).await;
        }
        Ok(())
    }
}

impl Buckets {
    fn new(settings: &middleware::RateLimit) -> Self {
        let middleware::RateLimit { average, period_ms, burst, key: _ } = settings;
        let nanoseconds = period_ms.saturating_mul(1_000_000).checked_div(*average).unwrap_or(0);
        let interval = Duration::from_nanos(nanoseconds);
        let capacity = interval.saturating_mul(u32::try_from(*burst).unwrap_or(u32::MAX).max(1));
        Self { interval, capacity, clients_max: CLIENTS_MAX, current: HashMap::new(), previous: HashMap::new() }
    }

    /// Sets the size of a generation, and frees the memory beyond it.
    fn resize(&mut self, clients: usize) {
        let clients = clients.clamp(CLIENTS_MIN, CLIENTS_MAX);
        self.clients_max = clients;
        for table in [&mut self.current, &mut self.previous] {
            if table.len() > clients {
                *table = table.drain().take(clients).collect();
            }
            table.shrink_to(clients);
        }
    }

    /// Takes a token and returns the time to wait for it. If the wait is too long, it takes none
    /// and returns the wait as an error.
    fn take(&mut self, now: Duration, key: u64) -> Result<Duration, Duration> {
        if self.current.len() >= self.clients_max && !self.current.contains_key(&key) {
            self.previous = std::mem::take(&mut self.current);
        }
        let full_at = self.current.entry(key).or_insert_with(|| self.previous.remove(&key).unwrap_or(now));
        let next = now.max(*full_at).saturating_add(self.interval);
        let wait = next.saturating_sub(now).saturating_sub(self.capacity);
        if wait > DELAY_MAX.min(self.interval / 2) {
            return Err(wait);
        }
        *full_at = next;
        Ok(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    fn buckets(average: u64, burst: u64) -> Buckets {
        Buckets::new(&middleware::RateLimit { average, period_ms: 1000, burst, key: RateKey::Host })
    }

    #[test]
    fn a_burst_passes_and_then_one_request_for_each_new_token() {
        let mut buckets = buckets(10, 3);
        assert_eq!([0; 4].map(|_| buckets.take(ms(0), 1)), [Ok(ms(0)), Ok(ms(0)), Ok(ms(0)), Err(ms(100))]);
        assert_eq!(buckets.take(ms(0), 2), Ok(ms(0)));
        assert_eq!(buckets.take(ms(60), 1), Ok(ms(40)));
        assert_eq!(buckets.take(ms(100), 1), Err(ms(100)));
        assert_eq!((0..9).filter(|_| buckets.take(ms(60_000), 1).is_ok()).count(), 3);
    }

    #[test]
    fn an_average_of_zero_is_no_limit() {
        let mut buckets = buckets(0, 0);
        assert!((0..100).all(|_| buckets.take(ms(0), 1) == Ok(ms(0))));
    }

    #[test]
    fn many_clients_neither_grow_the_map_nor_free_an_active_client() {
        let mut buckets = buckets(1, 1);
        for key in 0..3 * CLIENTS_MAX as u64 {
            assert!(buckets.take(ms(0), key).is_ok());
            assert!(key % 1000 != 0 || buckets.take(ms(0), 0).is_err());
        }
        assert!(buckets.current.len() + buckets.previous.len() <= 2 * CLIENTS_MAX);
    }

    #[test]
    fn the_rate_limits_of_a_project_share_their_memory() {
        use crate::config::Config;
        let route = |name: String| {
            let limit = middleware::RateLimit { average: 1, period_ms: 1000, burst: 1, key: RateKey::Host };
            let middlewares = vec![middleware::Middleware::RateLimit(limit)];
            routes::Route { name, middlewares, ..routes::Route::from_address("a.test").unwrap() }
        };
        let config = |count: usize, previous: Option<&Config>| {
            let names = ["blog".to_owned()].into_iter().chain((0..count).map(|number| format!("shop-{number}")));
            Config::new(routes::Snapshot { routes: names.map(route).collect(), ..Default::default() }, previous)
        };
        let first = config(1, None);
        let limit = |position: usize| first.routes[position].chain.rate_limits().next().unwrap();
        let flood = |position: usize| {
            let mut buckets = locked(&limit(position).buckets);
            for key in 0..2 * CLIENTS_MAX as u64 {
                buckets.take(ms(0), key).ok();
            }
        };
        let capacity = |position: usize| {
            let buckets = locked(&limit(position).buckets);
            buckets.current.capacity().max(buckets.previous.capacity())
        };
        flood(1);
        let second = config(100, Some(&first));
        assert!(100 * capacity(1) <= 2 * PARTY_CLIENTS_MAX, "a full table shrinks");
        flood(0);
        flood(1);
        assert!(capacity(0) >= CLIENTS_MAX && 100 * capacity(1) <= 2 * PARTY_CLIENTS_MAX);
        config(0, Some(&second));
        assert!(capacity(0) >= CLIENTS_MAX && capacity(1) <= 2 * CLIENTS_MIN);
    }
}
