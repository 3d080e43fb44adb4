//! Garbage collection of tombstones, grouped by the period of the deletion.
//!
//! Once a period is over ("closed"), each node publishes a digest of that period's tombstones. The
//! tombstones are dropped only when all members have published the same digest. They are therefore
//! kept as long as a member is offline, so that its stale data cannot bring deleted rows back.
//!
//! A period is a day, so that a disk restored from a recent snapshot brings nothing back either.
//! The rows of containers are deleted most often, and have periods of five minutes. Only their
//! owner stores them on disk. When it starts, it checks them against its containers and services.
//! Alerts have such periods too, because each evaluation checks them.

use super::codec::{Reader, put_varint};
use super::row::{Body, Table};

/// Milliseconds per day.
pub const DAY_MS: u64 = 86_400_000;
/// Milliseconds per short period.
pub const SHORT_MS: u64 = 300_000;
/// The number of the first short period. Lower numbers are days since 1970.
const FIRST_SHORT: u32 = 1 << 24;
/// Maximum number of periods in a node's published list of tombstone digests.
pub const PERIODS_MAX: usize = 512;

/// Returns the body of a tombstone written to `table` at `time_ms`.
#[must_use]
pub fn body(table: Table, time_ms: u64) -> Body {
    let is_short = matches!(table, Table::INSTANCE | Table::NETWORK_MEMBER | Table::ALERT);
    let mut out = Vec::new();
    put_varint(&mut out, if is_short { u64::from(FIRST_SHORT) + time_ms / SHORT_MS } else { time_ms / DAY_MS });
    Body(out)
}

/// Returns the period in which a tombstone was written, or 0 if its body is malformed.
#[must_use]
pub fn period_of(body: &[u8]) -> u32 {
    Reader::new(body).varint().ok().and_then(|period| u32::try_from(period).ok()).unwrap_or(0)
}

/// A node's published digest of one past period's tombstones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClosedPeriod {
    /// Its number, as in the body of a tombstone.
    pub period: u32,
    /// The wrapping sum of the 64-bit hashes of that period's tombstones.
    pub print: u64,
    /// `true` if the node has already dropped these tombstones.
    pub dropped: bool,
}

/// Encodes a node's per-period tombstone digests, for publication in the replicated `tombstones`
/// table.
#[must_use]
pub fn publish(periods: &[ClosedPeriod]) -> Body {
    let mut out = Vec::new();
    for closed in periods.iter().take(PERIODS_MAX) {
        put_varint(&mut out, u64::from(closed.period));
        out.push(u8::from(closed.dropped));
        out.extend_from_slice(&closed.print.to_be_bytes());
    }
    Body(out)
}

/// Decodes a row of the `tombstones` table, stopping at the first malformed entry.
#[must_use]
pub fn published(body: &[u8]) -> Vec<ClosedPeriod> {
    let mut reader = Reader::new(body);
    let mut periods = Vec::new();
    while reader.left() > 0 && periods.len() < PERIODS_MAX {
        let (Ok(period), Ok(dropped), Ok(print)) = (reader.varint(), reader.byte(), reader.word()) else { break };
        let Ok(period) = u32::try_from(period) else { break };
        periods.push(ClosedPeriod { period, print, dropped: dropped & 1 != 0 });
    }
    periods
}

/// Returns `true` if `period` is over on all nodes, allowing for clock skew of one period.
#[must_use]
pub fn is_closed(period: u32, unix_ms: u64) -> bool {
    let (number, length_ms) = period.checked_sub(FIRST_SHORT).map_or((period, DAY_MS), |number| (number, SHORT_MS));
    (u64::from(number) + 2) * length_ms <= unix_ms
}

/// Returns `true` if the tombstones written in `period` can be garbage-collected. This requires
/// that every other member has published a digest for that period equal to this node's digest,
/// `print`.
pub fn may_drop<'a>(period: u32, print: u64, mut others: impl Iterator<Item = Option<&'a [ClosedPeriod]>>) -> bool {
    others.all(|published| {
        published.is_some_and(|periods| periods.iter().any(|closed| closed.period == period && closed.print == print))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_is_dropped_only_when_everybody_publishes_the_same() {
        let mine = 77;
        let same = [ClosedPeriod { period: 5, print: 77, dropped: false }];
        let gone = [ClosedPeriod { period: 5, print: 77, dropped: true }];
        let other = [ClosedPeriod { period: 5, print: 78, dropped: false }];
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
        assert_eq!(period_of(&body(Table::SERVICE, unix_ms).0), 100);
        let short = period_of(&body(Table::INSTANCE, unix_ms).0);
        assert!(!is_closed(short, unix_ms + SHORT_MS) && is_closed(short, unix_ms + 2 * SHORT_MS));
    }
}
