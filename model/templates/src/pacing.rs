//! Decides when a change is applied.

/// The first pause before a failed change is tried again. Each further failure doubles it.
const RETRY_MIN_MS: u64 = 2_000;
const RETRY_MAX_MS: u64 = 60_000;
/// The time for which all replicas must have worked before the next one restarts.
const SETTLE_MS: u64 = 2_000;
/// The time that a replica leaves to each older one. It is ample for a row to reach all nodes.
const TURN_MS: u64 = 5_000;

/// Delays the change of a file until its data has settled, and spaces out failed attempts.
#[derive(Debug, Clone)]
pub struct Pace {
    min_ms: u64,
    max_ms: u64,
    /// The times of the first and of the last change that is not applied yet.
    changes: Option<(u64, u64)>,
    /// The time of the last failure, and the pause after it.
    failure: Option<(u64, u64)>,
}

impl Pace {
    /// Waits until nothing has changed for `min_ms`, but at most `max_ms` after the first change.
    #[must_use]
    pub fn new(min_ms: u64, max_ms: u64) -> Self {
        Self { min_ms, max_ms, changes: None, failure: None }
    }

    /// Notes that the wanted content has changed. New content need not wait for an old failure.
    pub fn changed(&mut self, now_ms: u64) {
        self.changes = Some((self.changes.map_or(now_ms, |(first, _)| first), now_ms));
    }

    /// Notes that nothing is left to apply.
    pub fn settled(&mut self) {
        *self = Self::new(self.min_ms, self.max_ms);
    }

    /// Notes a failed attempt.
    pub fn failed(&mut self, now_ms: u64) {
        self.changes = None;
        self.failure = Some((
            now_ms,
            self.failure.map_or(RETRY_MIN_MS, |(_, pause)| text::backoff::doubled(pause, 1, RETRY_MAX_MS)),
        ));
    }

    /// Returns the time of the next attempt.
    #[must_use]
    pub fn due_ms(&self) -> Option<u64> {
        let quiet = |(first, last): (u64, u64)| last.saturating_add(self.min_ms).min(first.saturating_add(self.max_ms));
        self.changes.map(quiet).or_else(|| self.failure.map(|(at, pause)| at + pause))
    }
}

/// Decides when a replica asks for the lock that lets it restart.
///
/// Each replica waits until all replicas have worked for a while, and longer the more replicas are
/// older. The first restart ends that calm for all others, and makes its replica the youngest.
#[derive(Debug, Clone, Default)]
pub struct Turn {
    /// The replicas that have worked since the given time.
    calm: Option<(Vec<String>, u64)>,
}

impl Turn {
    /// Returns true if the instance `me` may ask now. `working` has the sorted ids of the
    /// service's instances if none is missing and all work.
    pub fn has_come(&mut self, me: &str, working: Option<Vec<String>>, now_ms: u64) -> bool {
        let since = self.calm.take().filter(|(before, _)| Some(before) == working.as_ref()).map(|(_, since)| since);
        self.calm = working.map(|ids| (ids, since.unwrap_or(now_ms)));
        self.calm.as_ref().is_some_and(|(ids, since)| {
            let older = ids.iter().filter(|id| id.as_str() < me).count() as u64;
            now_ms >= since + SETTLE_MS + older * TURN_MS
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_wait_for_quiet_but_not_beyond_the_maximum() {
        let mut pace = Pace::new(100, 250);
        assert_eq!(pace.due_ms(), None);
        for (now, due) in [(0, 100), (90, 190), (180, 250)] {
            pace.changed(now);
            assert_eq!(pace.due_ms(), Some(due));
        }
        for (now, due) in [(250, 2_250), (2_250, 6_250)] {
            pace.failed(now);
            assert_eq!(pace.due_ms(), Some(due));
        }
        pace.changed(3_000);
        assert_eq!(pace.due_ms(), Some(3_100));
        pace.settled();
        assert_eq!(pace.due_ms(), None);
    }

    #[test]
    fn replicas_restart_one_at_a_time_even_if_the_oldest_need_not() {
        let mut ids: Vec<String> = ["1", "2", "3", "4"].map(str::to_owned).into();
        let mut stale: Vec<(String, Turn)> = ids[1..].iter().map(|id| (id.clone(), Turn::default())).collect();
        let mut down_until = 0;
        for now in (100_000..200_000).step_by(500) {
            let working = (now >= down_until).then(|| ids.clone());
            let going: Vec<_> = stale.extract_if(.., |(id, turn)| turn.has_come(id, working.clone(), now)).collect();
            assert!(going.len() <= usize::from(working.is_some()));
            for (id, _) in going {
                ids.retain(|other| *other != id);
                ids.push(format!("9{now}"));
                down_until = now + 10_000;
            }
        }
        assert!(stale.is_empty());
    }
}
