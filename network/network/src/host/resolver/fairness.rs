//! Divides a full pool among projects, and a project's part among its addresses.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::LazyLock;

/// The clients that have one share together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Party {
    /// The host, and containers outside of projects.
    Operators,
    /// A keyed hash of the project's name, which is cheap to compare for every query.
    Project(u64),
    Unknown,
}

impl Party {
    pub(super) fn project(name: &str) -> Self {
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self::Project(KEY.hash_one(name))
    }
}

/// The user of one slot.
pub(super) type Holder = (Party, IpAddr);

/// Returns the holder that must give a slot to a new client: the busiest address of the busiest
/// party. Returns `None` if the client has its share.
pub(super) fn displaced(held: impl Iterator<Item = Holder> + Clone, (party, address): Holder) -> Option<Holder> {
    let loser = busier(held.clone().map(|holder| holder.0), Some(party)).unwrap_or(party);
    let addresses = held.filter(|holder| holder.0 == loser).map(|holder| holder.1);
    Some((loser, busier(addresses, (loser == party).then_some(address))?))
}

/// Returns the most frequent key, if `own` is absent or at least two behind it.
fn busier<K: Ord + Copy>(keys: impl Iterator<Item = K>, own: Option<K>) -> Option<K> {
    let mut counts: BTreeMap<K, usize> = BTreeMap::new();
    for key in keys {
        *counts.entry(key).or_default() += 1;
    }
    let own = own.and_then(|own| counts.get(&own).copied());
    let (key, most) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    own.is_none_or(|own| most > own + 1).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_addresses_give_a_project_no_further_share() {
        let holder = |name: &str, last: u8| (Party::project(name), IpAddr::from([10, 0, 0, last]));
        let held = [("a", 1), ("a", 1), ("a", 2), ("a", 3), ("a", 4), ("b", 5), ("b", 5), ("b", 5)];
        let held = held.map(|(name, last)| holder(name, last));
        let loser = |name, last| displaced(held.iter().copied(), holder(name, last));
        assert_eq!([loser("a", 6), loser("b", 5), loser("c", 7)], [Some(holder("a", 1)); 3]);
        assert_eq!([loser("a", 1), loser("a", 2)], [None; 2]);
    }
}
