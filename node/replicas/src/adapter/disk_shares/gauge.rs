//! Decides which projects have taken too much of the last bytes or inodes of a file system.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The amounts that projects store, by their ids.
pub(super) type Amounts = BTreeMap<String, u64>;

/// The amount of a project with too many files to count. It exceeds every share.
pub(super) const UNCOUNTED: u64 = u64::MAX;

/// The free amount of one resource, and the amount below which the growth of projects counts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Supply {
    pub(super) free: u64,
    pub(super) reserve: u64,
}

impl Supply {
    pub(super) fn is_low(self) -> bool {
        self.free < self.reserve
    }

    /// Returns true if so much has changed since `earlier` that a measurement is due.
    pub(super) fn differs_from(self, earlier: Self) -> bool {
        self.free.abs_diff(earlier.free) > self.tolerance() / 2
    }

    /// Returns the growth that stays allowed to a project when others take all the rest.
    fn tolerance(self) -> u64 {
        self.reserve / 16
    }
}

/// The measurements of one resource of one file system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gauge(BTreeMap<String, Share>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Share {
    /// The project's amount when the whole reserve was last free.
    baseline: u64,
    /// The amount that stays allowed, whatever others write.
    granted: u64,
}

impl Gauge {
    /// Takes a measurement. Once half of the reserve is gone, returns the projects that have grown
    /// by more than is left. Only its own growth takes a project over its limit.
    pub(super) fn judge(&mut self, supply: Supply, amounts: Amounts) -> Vec<String> {
        self.0.retain(|id, _| amounts.contains_key(id));
        let mut stopped = Vec::new();
        for (id, amount) in amounts {
            let share = self.0.entry(id.clone()).or_default();
            let fair = share.baseline.saturating_add(supply.free.max(supply.tolerance()));
            let limit = if supply.free < supply.reserve / 2 { fair.max(share.granted) } else { u64::MAX };
            if amount > limit {
                stopped.push(id);
            } else if amount != UNCOUNTED {
                share.granted = limit.min(amount.saturating_add(supply.tolerance()));
                if !supply.is_low() {
                    share.baseline = amount;
                }
            }
        }
        stopped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stopped(gauge: &mut Gauge, free: u64, database: u64, hog: u64) -> String {
        let amounts = Amounts::from([("database".to_owned(), database), ("hog".to_owned(), hog)]);
        gauge.judge(Supply { free, reserve: 1_600 }, amounts).join(" ")
    }

    #[test]
    fn growth_stops_a_project_and_size_does_not() {
        let gauge = &mut Gauge::default();
        assert_eq!(stopped(gauge, 11_000, 0, 0), "");
        assert_eq!(stopped(gauge, 2_000, 9_000, 0), "");
        assert_eq!(stopped(gauge, 900, 9_010, 1_090), "");
        assert_eq!(stopped(gauge, 700, 9_020, 1_280), "hog");
        assert_eq!(stopped(gauge, 0, 9_090, 1_910), "hog");
        assert_eq!(stopped(gauge, 0, 9_090, 0), "", "the data belongs to no project");
    }

    #[test]
    fn a_project_gets_half_of_the_rest_of_a_well_filled_disk() {
        let gauge = &mut Gauge::default();
        assert_eq!(stopped(gauge, 2_000, 9_000, 0), "");
        assert_eq!(stopped(gauge, 600, 9_000, 0), "");
        assert_eq!(stopped(gauge, 300, 9_000, 300), "");
        assert_eq!(stopped(gauge, 290, 9_000, 310), "hog");
    }

    #[test]
    fn only_its_own_growth_stops_a_project_that_grew_into_the_reserve() {
        let gauge = &mut Gauge::default();
        assert_eq!(stopped(gauge, 1_600, 9_000, 0), "");
        assert_eq!(stopped(gauge, 850, 9_750, 0), "");
        assert_eq!(stopped(gauge, 200, 9_760, 640), "hog");
        assert_eq!(stopped(gauge, 120, 9_840, 640), "hog");
        assert_eq!(stopped(gauge, 100, 9_860, 640), "database hog");
    }

    #[test]
    fn too_many_files_hide_no_growth() {
        let gauge = &mut Gauge::default();
        assert_eq!(stopped(gauge, 2_000, 9_000, UNCOUNTED), "");
        assert_eq!(stopped(gauge, 700, 9_000, UNCOUNTED), "hog");
    }
}
