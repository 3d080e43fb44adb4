//! Judges the commits that the servers have acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// An acknowledged commit. Times count from the start of the test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Commit {
    /// The number that was inserted.
    pub(super) row: u64,
    /// The index of the server's node.
    pub(super) server: usize,
    /// PostgreSQL's timeline, which grows with each promotion.
    pub(super) timeline: u32,
    pub(super) sent: Duration,
    pub(super) acknowledged: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// Two servers acknowledged commits on one timeline.
    SharedTimeline(Commit, Commit),
    /// A commit on an old timeline was sent after a newer timeline had acknowledged one.
    TwoPrimaries { old: Commit, new: Commit },
    /// The present primary lacks `count` acknowledged rows.
    Lost { first: Commit, count: usize },
}

/// Returns the first violation of each kind. `rows` were read after all `commits`.
pub(super) fn check(commits: &[Commit], rows: &BTreeSet<u64>) -> Vec<Violation> {
    let mut commits = commits.to_vec();
    commits.sort_by_key(|commit| commit.acknowledged);
    let mut firsts = BTreeMap::new();
    for commit in &commits {
        firsts.entry(commit.timeline).or_insert(*commit);
    }
    let shared = commits.iter().find_map(|commit| {
        let first = firsts[&commit.timeline];
        (first.server != commit.server).then_some(Violation::SharedTimeline(first, *commit))
    });
    let stale = commits.iter().find_map(|old| {
        let (_, new) = firsts.range(old.timeline + 1..).find(|(_, new)| new.acknowledged < old.sent)?;
        Some(Violation::TwoPrimaries { old: *old, new: *new })
    });
    let missing: Vec<_> = commits.iter().filter(|commit| !rows.contains(&commit.row)).collect();
    let lost = missing.first().map(|first| Violation::Lost { first: **first, count: missing.len() });
    [shared, stale, lost].into_iter().flatten().collect()
}

/// Returns the longest time between two acknowledgements that ended after `since`.
pub(super) fn longest_gap(commits: &[Commit], since: Duration) -> Duration {
    let times: BTreeSet<Duration> = commits.iter().map(|commit| commit.acknowledged).collect();
    let gaps = times.iter().zip(times.iter().skip(1)).filter(|(_, end)| **end > since);
    gaps.map(|(start, end)| end.saturating_sub(*start)).max().unwrap_or_default()
}

#[test]
fn the_checker_finds_each_violation() {
    let commit = |row, server, timeline, [sent, acknowledged]: [u64; 2]| Commit {
        row,
        server,
        timeline,
        sent: Duration::from_secs(sent),
        acknowledged: Duration::from_secs(acknowledged),
    };
    let all = BTreeSet::from([1, 2, 3]);
    let first = commit(1, 0, 1, [0, 1]);
    let new = commit(2, 1, 2, [4, 5]);
    // A server that was frozen may send the acknowledgement of an earlier commit late.
    let late = commit(3, 0, 1, [2, 9]);
    assert_eq!(check(&[first, new, late], &all), []);
    assert_eq!(check(&[first, new, late], &BTreeSet::from([1, 2])), [Violation::Lost { first: late, count: 1 }]);
    let old = commit(3, 0, 1, [6, 7]);
    assert_eq!(check(&[first, new, old], &all), [Violation::TwoPrimaries { old, new }]);
    let rival = commit(3, 2, 2, [6, 7]);
    assert_eq!(check(&[first, new, rival], &all), [Violation::SharedTimeline(new, rival)]);
    assert_eq!(longest_gap(&[first, new, old], Duration::ZERO), Duration::from_secs(4));
}
