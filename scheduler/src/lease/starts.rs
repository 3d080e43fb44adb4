//! The latest starts of a `single` job, as the consensus group stores them.
//!
//! A lease keeps two tasks from running at once. It does not keep a task from running again after
//! it has completed behind a partition. Each instance therefore records its start, and learns of
//! the earlier instances of its attempt.

use serde::{Deserialize, Serialize};
use service::Slot;

/// The format version of [`Starts`].
const VERSION: u32 = 1;
/// Number of starts that are kept. An instance that is further behind does not start.
const STARTS_MAX: usize = 32;

/// One attempt of one task of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    /// Changes when all slots begin anew, as after an update of a job without a schedule.
    pub scope: String,
    pub slot: Slot,
    pub attempt: u32,
}

/// The instances that may have started an attempt before this one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Earlier {
    pub instances: Vec<String>,
    /// True if the record no longer reaches back to the attempt.
    pub is_incomplete: bool,
}

/// The value of the key that [`Starts::key`] names.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Starts {
    v: u32,
    scope: String,
    /// Each instance with its slot and attempt, oldest first.
    starts: Vec<(String, Slot, u32)>,
    /// The highest slot and attempt that was dropped from `starts`.
    dropped: Option<(Slot, u32)>,
}

impl Starts {
    /// Returns the key of a job's record in the consistent store.
    #[must_use]
    pub fn key(service: &str) -> String {
        format!("shoal/job-starts/{service}")
    }

    /// Adds a start to the `stored` value. Returns the new value, and the earlier instances. A
    /// repeated call changes nothing. Returns `None` if `stored` is not a record of this version.
    #[must_use]
    pub fn record(stored: Option<&[u8]>, instance: &str, task: &Task) -> Option<(Vec<u8>, Earlier)> {
        let read = |bytes| serde_json::from_slice::<Self>(bytes).ok().filter(|record| record.v == VERSION);
        let stored = match stored {
            Some(bytes) => Some(read(bytes)?).filter(|record| record.scope == task.scope),
            None => None,
        };
        let mut record = stored.unwrap_or_else(|| Self { v: VERSION, scope: task.scope.clone(), ..Self::default() });
        let attempt = (task.slot.clone(), task.attempt);
        let before = record.starts.iter().take_while(|(id, ..)| id != instance);
        let alike = before.filter(|(_, slot, number)| *slot == task.slot && *number == task.attempt);
        let earlier = Earlier {
            instances: alike.map(|(id, ..)| id.clone()).collect(),
            is_incomplete: record.dropped.as_ref() >= Some(&attempt),
        };
        if record.starts.iter().all(|(id, ..)| id != instance) {
            record.starts.push((instance.to_owned(), task.slot.clone(), task.attempt));
        }
        let surplus = record.starts.len().saturating_sub(STARTS_MAX);
        let dropped = record.starts.drain(..surplus).map(|(_, slot, number)| (slot, number)).max();
        record.dropped = record.dropped.take().max(dropped);
        Some((serde_json::to_vec(&record).ok()?, earlier))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(stored: &mut Option<Vec<u8>>, instance: &str, slot: u32, attempt: u32) -> Earlier {
        let task = Task { scope: "job".to_owned(), slot: Slot::Number(slot), attempt };
        let (value, earlier) = Starts::record(stored.as_deref(), instance, &task).unwrap();
        *stored = Some(value);
        earlier
    }

    #[test]
    fn only_the_later_instance_of_an_attempt_learns_of_the_other() {
        let stored = &mut None;
        assert_eq!(record(stored, "a", 0, 0), Earlier::default());
        assert_eq!(record(stored, "b", 0, 0).instances, ["a"]);
        assert_eq!(record(stored, "a", 0, 0), Earlier::default());
        assert_eq!(record(stored, "c", 0, 1), Earlier::default());
    }

    #[test]
    fn an_attempt_behind_the_record_and_a_foreign_value_are_not_taken_for_new() {
        let stored = &mut None;
        for slot in 0..40 {
            assert_eq!(record(stored, &slot.to_string(), slot, 0), Earlier::default());
        }
        assert!(record(stored, "late", 3, 0).is_incomplete);
        let task = Task { scope: "job".to_owned(), slot: Slot::Number(0), attempt: 0 };
        assert!(Starts::record(Some(b"{}"), "a", &task).is_none());
    }
}
