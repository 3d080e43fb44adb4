//! The calendar time by which a node plans runs.
//!
//! A run that was planned too early cannot be taken back. A node whose clock is far off therefore
//! follows the other members, and no node follows a jump forward at once.

use service::Ms;

/// A node follows its own clock while that is this close to the median. The offsets of peers are
/// measured through a busy network, and are too noisy for finer corrections.
const TRUSTED_MS: u64 = 5_000;
/// A larger step forward counts as a jump.
const STEP_MS_MAX: i64 = 2_000;
/// A jump must last this long. By then, the offsets of the peers have been measured again.
const JUMP_LASTS_MS: Ms = 12_000;
/// Smaller differences are the jitter of reading two clocks.
const JITTER_MS: u64 = 100;

/// Converts between the scheduler's monotonic time and the time of the mesh.
#[derive(Debug, Clone, Copy, Default)]
pub struct MeshClock {
    /// The time of the mesh minus the monotonic time, once the clocks have been read.
    offset: Option<i64>,
    /// The time of the first reading of a jump, and the least offset of all its readings.
    jump: Option<(Ms, i64)>,
}

impl MeshClock {
    /// Takes a reading: this host's time, and the offset of each live peer's clock from it. Returns
    /// true if the conversion has changed.
    pub fn read(&mut self, now: Ms, unix_ms: Ms, mut peers: Vec<i64>) -> bool {
        peers.push(0);
        peers.sort_unstable();
        // Of two middle values the earlier one counts, because a late run does less harm.
        let median = Some(peers[(peers.len() - 1) / 2]).filter(|median| median.unsigned_abs() > TRUSTED_MS);
        let mut target = unix_ms.cast_signed().saturating_add(median.unwrap_or(0)).saturating_sub(now.cast_signed());
        let is_jump = self.offset.is_some_and(|offset| target.saturating_sub(offset) > STEP_MS_MAX);
        if is_jump {
            // A second jump during the wait has not lasted yet, and gets its own wait afterwards.
            let (since, least) = self.jump.get_or_insert((now, target));
            *least = target.min(*least);
            if now < *since + JUMP_LASTS_MS {
                return false;
            }
            target = *least;
        }
        self.jump = None;
        let has_changed = self.offset.is_none_or(|offset| offset.abs_diff(target) > JITTER_MS);
        if has_changed {
            self.offset = Some(target);
        }
        has_changed
    }

    /// Returns the time of the mesh at the monotonic time `now`, in ms since 1970.
    #[must_use]
    pub fn unix_ms(&self, now: Ms) -> Ms {
        now.saturating_add_signed(self.offset.unwrap_or(0))
    }

    /// Returns the monotonic time at which the mesh's time is `unix_ms`.
    #[must_use]
    pub fn monotonic(&self, unix_ms: Ms) -> Ms {
        unix_ms.saturating_add_signed(self.offset.unwrap_or(0).saturating_neg())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_is_outvoted_and_a_jump_of_all_is_followed_late() {
        const HOUR: i64 = 3_600_000;
        let mut clock = MeshClock::default();
        clock.read(0, 10_000, vec![300, HOUR]);
        assert_eq!(clock.unix_ms(0), 10_000);
        clock.read(5_000, 3_615_000, vec![0, 0]);
        clock.read(10_000, 3_620_000, vec![-HOUR, -HOUR]);
        assert_eq!(clock.unix_ms(10_000), 20_000);
        assert!(!clock.read(15_000, 3_625_000, vec![0, 0]));
        assert!(clock.read(30_000, 3_640_000, vec![0, 0]));
        assert_eq!(clock.monotonic(3_641_000), 31_000);
    }

    /// Seed 57 of the simulator of whole nodes found this: a job started early.
    #[test]
    fn a_short_jump_does_not_take_over_the_wait_of_an_earlier_one() {
        let mut clock = MeshClock::default();
        let readings = [(0, 0, 0), (5, 40, 0), (20, 80, 40), (25, 40, 40), (30, 80, 40), (45, 80, 80)];
        for (second, ahead_s, followed_s) in readings {
            clock.read(second * 1_000, (second + ahead_s) * 1_000, Vec::new());
            assert_eq!(clock.unix_ms(0), followed_s * 1_000, "at {second} s");
        }
    }
}
