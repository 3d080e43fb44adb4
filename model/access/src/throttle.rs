//! Slows the guessing of passwords.
//!
//! Each failure counts against the account, the address, and the pair of both. A pair that has
//! logged in before is exempt from the first two limits, so an attacker cannot lock its user out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

/// Maximum number of counters. At the limit, the one that would expire first is dropped.
const COUNTERS_MAX: usize = 16_384;
/// Maximum number of pairs that are known to have logged in. A further one replaces the oldest.
const KNOWN_MAX: usize = 4096;
/// The part of a name that is stored. No account has a longer one.
const NAME_CHARS_MAX: usize = 65;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Counter {
    Pair(String, IpAddr),
    Account(String),
    Address(IpAddr),
}

impl Counter {
    fn all(account: &str, address: IpAddr) -> [Self; 3] {
        let account: String = account.chars().take(NAME_CHARS_MAX).collect();
        let address = match address.to_canonical() {
            // A local process can choose among all loopback addresses.
            address if address.is_loopback() => IpAddr::from([127, 0, 0, 1]),
            // One host often has a whole /64.
            IpAddr::V6(address) => Ipv6Addr::from_bits((address.to_bits() >> 64) << 64).into(),
            address @ IpAddr::V4(_) => address,
        };
        [Self::Pair(account.clone(), address), Self::Account(account), Self::Address(address)]
    }

    /// Returns the number of free failures, and the time in ms after which one is forgiven.
    fn rate(&self) -> (u64, u64) {
        match self {
            Self::Pair(..) => (5, 20_000),
            Self::Account(_) => (20, 10_000),
            Self::Address(_) => (20, 5_000),
        }
    }
}

/// The recent failures of one server. All times are in ms, by a monotonic clock.
#[derive(Debug, Default)]
pub struct Throttle {
    /// The time at which each counter is back at zero.
    drained_ms: BTreeMap<Counter, u64>,
    known: VecDeque<Counter>,
}

impl Throttle {
    /// Returns the time until a password for `account` from `address` may be checked, or `None` if
    /// it may be checked now.
    pub fn wait_ms(&self, account: &str, address: IpAddr, now_ms: u64) -> Option<u64> {
        let counters = Counter::all(account, address);
        let applied = if self.known.contains(&counters[0]) { &counters[..1] } else { &counters[..] };
        let wait = |counter: &Counter| {
            let (free, each_ms) = counter.rate();
            Some(self.drained_ms.get(counter)?.saturating_sub(now_ms + (free - 1) * each_ms))
        };
        applied.iter().filter_map(wait).max().filter(|wait| *wait > 0)
    }

    /// Counts a wrong password.
    pub fn failed(&mut self, account: &str, address: IpAddr, now_ms: u64) {
        self.drained_ms.retain(|_, drained| *drained > now_ms);
        for counter in Counter::all(account, address) {
            let (free, each_ms) = counter.rate();
            let drained = self.drained_ms.entry(counter).or_insert(now_ms);
            *drained = (*drained + each_ms).min(now_ms + 2 * free * each_ms);
        }
        while self.drained_ms.len() > COUNTERS_MAX {
            let first = self.drained_ms.iter().min_by_key(|(_, drained)| **drained).map(|(counter, _)| counter.clone());
            first.and_then(|counter| self.drained_ms.remove(&counter));
        }
    }

    /// Notes a correct password. It forgives no failure, because an attacker may share the address.
    pub fn succeeded(&mut self, account: &str, address: IpAddr) {
        let [pair, ..] = Counter::all(account, address);
        self.known.retain(|known| *known != pair);
        if self.known.len() >= KNOWN_MAX {
            self.known.pop_front();
        }
        self.known.push_back(pair);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[test]
    fn one_address_gets_five_guesses_and_then_three_a_minute() {
        let mut throttle = Throttle::default();
        let mut guesses = 0;
        for now in (0..=60_000).step_by(100) {
            if throttle.wait_ms("anna", ip(1), now).is_none() {
                throttle.failed("anna", ip(1), now);
                guesses += 1;
            }
        }
        assert_eq!(guesses, 8);
        assert_eq!((throttle.wait_ms("anna", ip(2), 60_000), throttle.wait_ms("ben", ip(1), 60_000)), (None, None));
    }

    #[test]
    fn many_addresses_or_names_are_slowed_but_a_known_pair_is_not() {
        let mut throttle = Throttle::default();
        throttle.succeeded("anna", ip(1));
        for number in 10..30 {
            throttle.failed("anna", ip(number), 0);
            throttle.failed(&number.to_string(), ip(1), 0);
        }
        assert!(throttle.wait_ms("anna", ip(2), 0).is_some() && throttle.wait_ms("ben", ip(1), 0).is_some());
        assert_eq!((throttle.wait_ms("anna", ip(1), 0), throttle.wait_ms("ben", ip(2), 0)), (None, None));
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        let mut throttle = Throttle::default();
        (0..5).for_each(|host| throttle.failed("anna", format!("fd00::{host}").parse().unwrap(), 0));
        assert!(throttle.wait_ms("anna", "fd00::99".parse().unwrap(), 0).is_some());
    }

    #[test]
    fn all_loopback_addresses_count_as_one() {
        let mut throttle = Throttle::default();
        (1..=5_u8).for_each(|last| throttle.failed("anna", [127, 0, 0, last].into(), 0));
        assert!(throttle.wait_ms("anna", Ipv6Addr::LOCALHOST.into(), 0).is_some());
    }
}
