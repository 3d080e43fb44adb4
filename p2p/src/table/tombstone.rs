//! Garbage collection of tombstones, grouped by the day of the deletion.
//!
//! Once a day is over ("closed"), each node publishes a digest of that day's tombstones. The
//! tombstones are dropped only when all members have published the same digest. They are therefore
//! kept as long as a member is offline, so that its stale data cannot bring deleted rows back.

use super::codec::{Reader, put_varint};
use super::row::Body;

/// Milliseconds per day.
pub const DAY_MS: u64 = 86_400_000;
/// Maximum number of days in a node's published list of tombstone digests.
pub const DAYS_MAX: usize = 512;

/// Returns the body of a tombstone written at `time_ms`.
#[must_use]
pub fn body(time_ms: u64) -> Body {
    let mut out = Vec::new();
    put_varint(&mut out, time_ms / DAY_MS);
    Body(out)
}

/// Returns the day on which a tombstone was written, or 0 if its body is malformed.
#[must_use]
pub fn day_of(body: &[u8]) -> u32 {
    Reader::new(body).varint().ok().and_then(|day| u32::try_from(day).ok()).unwrap_or(0)
}

/// A node's published digest of one past day's tombstones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClosedDay {
    /// Days since 1970.
    pub day: u32,
    /// The wrapping sum of the 64-bit hashes of that day's tombstones.
    pub print: u64,
    /// `true` if the node has already dropped these tombstones.
    pub dropped: bool,
}

/// Encodes a node's per-day tombstone digests, for publication in the replicated `tombstones`
/// table.
#[must_use]
pub fn publish(days: &[ClosedDay]) -> Body {
    let mut out = Vec::new();
    for closed in days.iter().take(DAYS_MAX) {
        put_varint(&mut out, u64::from(closed.day));
        out.push(u8::from(closed.dropped));
        out.extend_from_slice(&closed.print.to_be_bytes());
    }
    Body(out)
}

/// Decodes a row of the `tombstones` table, stopping at the first malformed entry.
#[must_use]
pub fn published(body: &[u8]) -> Vec<ClosedDay> {
    let mut reader = Reader::new(body);
    let mut days = Vec::new();
    while reader.left() > 0 && days.len() < DAYS_MAX {
        let (Ok(day), Ok(dropped), Ok(print)) = (reader.varint(), reader.byte(), reader.word()) else { break };
        let Ok(day) = u32::try_from(day) else { break };
        days.push(ClosedDay { day, print, dropped: dropped & 1 != 0 });
    }
    days
}

/// Returns `true` if `day` is over on all nodes, allowing for one day of clock skew.
#[must_use]
pub fn is_closed(day: u32, unix_ms: u64) -> bool {
    (u64::from(day) + 2) * DAY_MS <= unix_ms
}

/// Returns `true` if the tombstones written on `day` can be garbage-collected. This requires that
/// every other member has published a digest for that day equal to this node's digest, `print`.
pub fn may_drop<'a>(day: u32, print: u64, mut others: impl Iterator<Item = Option<&'a [ClosedDay]>>) -> bool {
    others.all(|published| {
        published.is_some_and(|days| days.iter().any(|closed| closed.day == day && closed.print == print))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_is_dropped_only_when_everybody_publishes_the_same() {
        let mine = 77;
        let same = [ClosedDay { day: 5, print: 77, dropped: false }];
        let gone = [ClosedDay { day: 5, print: 77, dropped: true }];
        let other = [ClosedDay { day: 5, print: 78, dropped: false }];
        assert!(may_drop(5, mine, [Some(&same[..]), Some(&gone[..])].into_iter()));
        assert!(!may_drop(5, mine, [Some(&same[..]), Some(&other[..])].into_iter()));
        assert!(!may_drop(5, mine, [Some(&same[..]), None].into_iter()), "an offline node blocks collection");
        assert!(!may_drop(6, mine, [Some(&same[..])].into_iter()));
        assert_eq!(published(&publish(&same).0), same);
    }

    #[test]
    fn today_and_yesterday_are_never_closed() {
        let unix_ms = 100 * DAY_MS + 5;
        assert!(!is_closed(100, unix_ms) && !is_closed(99, unix_ms) && is_closed(98, unix_ms));
        assert_eq!(day_of(&body(unix_ms).0), 100);
    }
}
