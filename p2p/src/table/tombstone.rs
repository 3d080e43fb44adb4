//! Garbage collection of tombstones, grouped by the period of the deletion.
//!
//! Once a period is over ("closed"), each node publishes a digest of that period's tombstones. The
//! tombstones are dropped only when all members have published the same digest. They are therefore
//! kept as long as a member is offline, so that its stale data cannot bring deleted rows back.
//!
//! A period is a day, so that a disk restored from a recent snapshot brings nothing back either.
//! An older snapshot is recognised by its [`Horizon`].
//!
//! The rows of containers are deleted most often, and have periods of five minutes. Only their
//! owner sends them from disk. When it starts, it checks them against its containers and services.
//! Alerts have such periods too, because each evaluation checks them.

use serde::{Deserialize, Serialize};

use super::codec::{self, Head, Reader, VersionHead, put_varint};
use super::row::{Body, Row, Table};
use super::schema::Rule;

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
    let is_short = table.has(Rule::ShortTombstones);
    let mut out = Vec::new();
    put_varint(&mut out, if is_short { u64::from(FIRST_SHORT) + time_ms / SHORT_MS } else { time_ms / DAY_MS });
    Body(out)
}

/// Returns the period in which a tombstone was written, or 0 if its body is malformed.
#[must_use]
pub fn period_of(body: &[u8]) -> u32 {
    Reader::new(body).varint().ok().and_then(|period| u32::try_from(period).ok()).unwrap_or(0)
}

/// Returns `true` if `period` is a day.
#[must_use]
pub fn is_day(period: u32) -> bool {
    period < FIRST_SHORT
}

/// The progress of the collection on one node, in days since 1970.
///
/// A member collects a day only after all members have agreed on it. No table is therefore behind
/// the horizon of another, however long it was switched off or cut off, unless it is new or was put
/// back in time. A node cannot agree without the others, so an old table stays behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Horizon {
    /// The last day for which the node has seen that all members have its tombstones.
    pub agreed: u32,
    /// The last day whose tombstones the node has dropped.
    pub collected: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replacement: Option<Replacement>,
}

/// The state of a table that was found to be behind the horizon of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Replacement {
    /// The node has taken that horizon, and waits for the rows of a member with a complete table.
    Pending,
    /// No member that had collected this day was left, so the node has kept its old rows.
    Abandoned(u32),
}

impl Horizon {
    /// Returns `true` if the node has not agreed on any day.
    #[must_use]
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns the time at which a shared row was written, or an earlier one.
#[must_use]
pub fn written_ms(head: &Head<'_>) -> u64 {
    match head.version {
        VersionHead::Owned(..) => 0,
        // The dates of claims count down.
        VersionHead::Shared(_, time_ms @ 1.., ..) if head.table.has(Rule::Claimed) => {
            time_ms.max(super::earlier_first(time_ms))
        }
        VersionHead::Shared(_, time_ms, ..) => time_ms,
    }
}

/// Returns the date for the deletion of `row` at `unix_ms`. If a wrong clock has dated the row
/// ahead, its tombstone must stay until a [`Horizon`] can show that the row is old.
pub(super) fn deleted_ms(row: Option<&Row>, unix_ms: u64) -> u64 {
    let written = row.and_then(|row| codec::head(&codec::encode(row)).ok().map(|head| written_ms(&head)));
    unix_ms.max(written.unwrap_or(0).saturating_sub(DAY_MS))
}

/// Returns `true` if `row` was created anew after its writer had dropped `tombstone`. It has fewer
/// edits than the tombstone, but must not lose against a copy that another node still holds.
#[must_use]
pub fn is_recreated(row: &Head<'_>, tombstone: &Head<'_>) -> bool {
    let (VersionHead::Shared(_, _, _, id, ancestors, _), VersionHead::Shared(..)) = (row.version, tombstone.version)
    else {
        return false;
    };
    let is_related = || {
        let earlier = ancestors.chunks_exact(8).filter_map(|chunk| chunk.try_into().ok()).map(u64::from_be_bytes);
        earlier.chain([id]).any(|write| tombstone.version.descends_from(write))
    };
    tombstone.deleted && !row.deleted && is_closed(period_of(tombstone.body), written_ms(row)) && !is_related()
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
