//! Decides which projects have taken too much of the last bytes or inodes of a file system.

use std::collections::BTreeMap;

/// The amounts that projects store, by their ids.
pub(super) type Amounts = BTreeMap<String, u64>;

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

    /// Returns the growth for which no project is stopped, even if others have taken all the rest.
    fn tolerance(self) -> u64 {
        self.reserve / 16
    }
}

/// The measurements of one resource of one file system.
#[derive(Debug, Default)]
pub(super) struct Gauge {
    /// The last measurement with the whole reserve free, or else the first one.
    baseline: Option<Amounts>,
    /// The free amount at the last measurement.
    free: u64,
}

impl Gauge {
    /// Returns true if so much has changed that a measurement is due.
    pub(super) fn is_stale(&self, supply: Supply) -> bool {
        supply.free.abs_diff(self.free) > supply.tolerance() / 2
    }

    /// Takes a measurement. Once half of the reserve is gone, returns the projects that have grown
    /// by more than is left.
    pub(super) fn judge(&mut self, supply: Supply, amounts: Amounts) -> Vec<String> {
        self.free = supply.free;
        let Some(baseline) = self.baseline.as_ref().filter(|_| supply.is_low()) else {
            self.baseline = Some(amounts);
            return Vec::new();
        };
        if supply.free >= supply.reserve / 2 {
            return Vec::new();
        }
        let allowed = supply.free.max(supply.tolerance());
        let limit = |id: &str| baseline.get(id).copied().unwrap_or(0).saturating_add(allowed);
        amounts.into_iter().filter(|(id, amount)| *amount > limit(id)).map(|(id, _)| id).collect()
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
        assert_eq!(stopped(gauge, 600, 9_000, 0), "");
        assert_eq!(stopped(gauge, 300, 9_000, 300), "");
        assert_eq!(stopped(gauge, 290, 9_000, 310), "hog");
    }
}
