//! Searches the next time of a cron expression in a bounded number of steps.

use croner::{CivilDateTime, Cron, CronDateTime, CronError, JobType, Resolution, Weekday};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use std::cell::Cell;
use std::cmp::Ordering;

/// Maximum number of candidates in one search. The rarest date, a leap day on a given weekday, is
/// up to 40 years away, and each year has a few candidates.
const STEPS_MAX: u32 = 512;
/// Maximum distance of a time that must match both day fields. Such a search visits each day.
const YEARS_MAX: u32 = 130;
/// Weekdays and leap years repeat after this many days.
const CYCLE_DAYS: usize = 10_227;

/// Returns true if any date matches the day fields. Otherwise a search would have no candidates.
pub(super) fn has_day(cron: &Cron) -> bool {
    let first = Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC);
    std::iter::successors(Some(first), |day| day.checked_add_seconds(86_400)).take(CYCLE_DAYS).any(|day| {
        let date = day.to_civil();
        cron.pattern.day_match(date.year(), date.month(), date.day(), day.civil_weekday()).unwrap_or(false)
    })
}

/// Returns the first time after `after`.
pub(super) fn next(cron: &Cron, zone: &TimeZone, after: Timestamp) -> Option<Timestamp> {
    let skips_gaps = cron.determine_job_type() != JobType::FixedTime;
    let years_max = if cron.pattern.matches_dom_and_dow() { YEARS_MAX } else { u32::MAX };
    let search = Search { skips_gaps, years_max, steps: Cell::new(0), is_in_gap: Cell::new(false) };
    let mut from = after;
    loop {
        let start = Counted { time: from.to_zoned_datetime(zone.clone()), search: &search };
        match cron.find_next_occurrence(&start, from != after) {
            Ok(found) => return Some(found.time.timestamp()),
            // Nothing matches before the gap, so the search can go on at the next clock change.
            Err(_) if search.is_in_gap.take() => from = zone.following(from).next()?.timestamp(),
            Err(_) => return None,
        }
    }
}

struct Search {
    /// True if the times that the clocks skip are not made up for.
    skips_gaps: bool,
    years_max: u32,
    steps: Cell<u32>,
    is_in_gap: Cell<bool>,
}

/// A time that counts the candidates of its search.
#[derive(Clone)]
struct Counted<'a> {
    time: ZonedDateTime,
    search: &'a Search,
}

impl CronDateTime for Counted<'_> {
    fn to_civil(&self) -> CivilDateTime {
        self.time.to_civil()
    }

    fn civil_weekday(&self) -> Weekday {
        self.time.civil_weekday()
    }

    fn resolve_civil(&self, civil: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        let search = self.search;
        let years = civil.year().abs_diff(self.to_civil().year());
        if years > search.years_max || search.steps.replace(search.steps.get() + 1) >= STEPS_MAX {
            return Err(CronError::TimeSearchLimitExceeded);
        }
        let counted = |time| Self { time, search };
        match self.time.resolve_civil(civil)? {
            Resolution::Single(time) => Ok(Resolution::Single(counted(time))),
            Resolution::Ambiguous(earlier, later) => Ok(Resolution::Ambiguous(counted(earlier), counted(later))),
            Resolution::Gap if search.skips_gaps => {
                // The next attempt passes these years again.
                search.steps.set(search.steps.get() + years / 32);
                search.is_in_gap.set(true);
                Err(CronError::InvalidTime)
            }
            Resolution::Gap => Ok(Resolution::Gap),
        }
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        Some(Self { time: self.time.checked_add_seconds(seconds)?, search: self.search })
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.time.cmp_instant(&other.time)
    }
}
