//! Limits the audit entries for actions that programs repeat every few seconds.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A caller's routine actions of one kind get one audit entry in this time.
const AUDIT_EVERY: Duration = Duration::from_secs(3600);
/// The number of callers whose last entry is remembered. Further ones get an entry each time.
const CALLERS_MAX: usize = 4096;

/// The time of the last audit entry for each caller and kind of routine action.
#[derive(Debug, Default)]
pub(super) struct RoutineAudit(Mutex<HashMap<(String, &'static str), Instant>>);

impl RoutineAudit {
    pub(super) fn is_due(&self, who: &str, kind: &'static str, now: Instant) -> bool {
        let mut last = kernel::sync::locked(&self.0);
        let key = (who.to_owned(), kind);
        if last.get(&key).is_some_and(|then| now < *then + AUDIT_EVERY) {
            return false;
        }
        last.retain(|_, then| now < *then + AUDIT_EVERY);
        if last.len() < CALLERS_MAX {
            last.insert(key, now);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_routine_action_is_recorded_once_an_hour_for_each_caller() {
        let audit = RoutineAudit::default();
        let now = Instant::now();
        assert!(audit.is_due("patroni", "write", now) && audit.is_due("anna", "write", now));
        assert!(!audit.is_due("patroni", "write", now + AUDIT_EVERY / 2));
        assert!(audit.is_due("patroni", "write", now + AUDIT_EVERY));
    }
}
