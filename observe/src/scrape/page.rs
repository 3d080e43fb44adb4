//! Turns a program's page into the series to store, within limits.

use super::failure::Failure;
use crate::metrics::MESH_WIDE;
use crate::metrics::names::{PROJECT_ID, is_reserved};
use crate::selector::{Operator, Selector};
use crate::series::{Labels, Millis, NAME, Series};
use crate::store::MAX_HEAD_SERIES;
use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::time::{Duration, Instant};
use text::prometheus::{Line, Sample, parse};

/// Maximum number of series of one program. The rest of the store's limit is for the scraper's own.
const SERIES_MAX: usize = MAX_HEAD_SERIES - 10;
/// A series that has left the page counts towards the limit for this long. Otherwise a program that
/// invents new labels for each scrape could push all other metrics out of the store.
const SERIES_MEMORY: Duration = Duration::from_secs(15 * 60);
/// Maximum number of labels of one series, and maximum size of their names and values.
const LABELS_MAX: usize = 32;
const LABEL_BYTES_MAX: usize = 1024;
/// Maximum size of the labels of all series of one scrape, which the store must hold in memory.
const ALL_LABEL_BYTES_MAX: usize = 6 << 20;

/// The labels that shoal sets. A program's label of such a name gets the prefix `exported_`.
const RESERVED_LABELS: [&str; 10] =
    ["id", "name", "image", "service", "slot", "stack", "project", "node", PROJECT_ID, MESH_WIDE];
/// These are reserved too in a project, whose series must not match the rules for another service.
const TARGET_LABELS: [&str; 2] = ["job", "instance"];

/// Returns false if `selector` lists only names that no scrape stores.
pub(crate) fn may_select(selector: &Selector) -> bool {
    let is_own =
        |name: &str| is_reserved(name) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    !selector.conditions().any(|condition| match condition {
        (NAME, Operator::Equal, name) => is_reserved(name),
        (NAME, Operator::Matches, names) => {
            names.split('|').all(|name| is_own(name.strip_suffix(".*").unwrap_or(name)))
        }
        _ => false,
    })
}

/// The series that count towards the limit: the hash of each, and the start of its last scrape.
#[derive(Debug, Default)]
pub(super) struct Admitted(HashMap<u64, Instant>);

/// The facts about one scrape.
#[derive(Debug)]
pub(super) struct Scrape<'a> {
    /// The labels that identify the container.
    pub(super) labels: &'a Labels,
    pub(super) time: Millis,
    pub(super) duration: Duration,
}

#[derive(Debug, Default)]
struct Kept {
    series: Vec<Series>,
    label_bytes: usize,
    /// The number of samples on the page.
    scraped: usize,
    /// The number of samples that exceed a limit.
    dropped: usize,
    failure: Option<Failure>,
}

impl Scrape<'_> {
    /// Returns the series of the page, and those that describe the scrape itself.
    pub(super) fn series(&self, page: Result<&str, &Failure>, admitted: &mut Admitted, now: Instant) -> Vec<Series> {
        admitted.0.retain(|_, seen| now.duration_since(*seen) < SERIES_MEMORY);
        let read = page.map_err(Failure::clone).and_then(|text| self.read(text, admitted, now));
        let up = f64::from(read.is_ok());
        let mut kept = read.unwrap_or_else(|failure| Kept { failure: Some(failure), ..Kept::default() });
        for (name, value) in [
            ("up", up),
            ("scrape_duration_seconds", self.duration.as_micros() as f64 / 1e6),
            ("scrape_samples_scraped", kept.scraped as f64),
            ("scrape_samples_dropped", kept.dropped as f64),
        ] {
            kept.series.push(self.one(name.to_owned(), Labels::new(), value));
        }
        let reason = kept.failure.map(|failure| Labels::from([("reason".to_owned(), failure.to_string())]));
        kept.series.extend(reason.map(|reason| self.one("scrape_error".to_owned(), reason, 1.0)));
        kept.series
    }

    fn read(&self, text: &str, admitted: &mut Admitted, now: Instant) -> Result<Kept, Failure> {
        let mut kept = Kept::default();
        for line in parse(text) {
            let Line::Sample(sample) = line.map_err(|error| Failure::Syntax(error.reason))? else { continue };
            kept.scraped += 1;
            if let Err(failure) = self.keep(sample, &mut kept, admitted, now) {
                kept.dropped += 1;
                kept.failure.get_or_insert(failure);
            }
        }
        Ok(kept)
    }

    fn keep(&self, sample: Sample<'_>, kept: &mut Kept, admitted: &mut Admitted, now: Instant) -> Result<(), Failure> {
        let Sample { name, mut labels, value } = sample;
        // JSON has no such numbers. A summary without observations has NaN as its quantiles.
        if !value.is_finite() {
            return Ok(());
        }
        let size = |labels: &Labels| labels.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        let bytes = name.len() + size(&labels);
        let all_bytes = kept.label_bytes + bytes + size(self.labels);
        if labels.len() > LABELS_MAX || bytes > LABEL_BYTES_MAX || all_bytes > ALL_LABEL_BYTES_MAX {
            return Err(Failure::Labels);
        }
        let of_target = TARGET_LABELS.into_iter().filter(|_| self.labels.contains_key(PROJECT_ID));
        for reserved in RESERVED_LABELS.into_iter().chain(of_target) {
            let Some(value) = labels.remove(reserved) else { continue };
            let mut free = format!("exported_{reserved}");
            while labels.contains_key(&free) {
                free.insert_str(0, "exported_");
            }
            labels.insert(free, value);
        }
        let is_taken = name == "up" || name.starts_with("scrape_") || is_reserved(name);
        let name = format!("{}{name}", if is_taken { "exported_" } else { "" });
        let hash = admitted.0.hasher().hash_one((&name, &labels));
        if admitted.0.len() >= SERIES_MAX && !admitted.0.contains_key(&hash) {
            return Err(Failure::Series(SERIES_MAX));
        }
        // A series that is on the page twice keeps its first value.
        if admitted.0.insert(hash, now) != Some(now) {
            kept.label_bytes = all_bytes;
            kept.series.push(self.one(name, labels, value));
        }
        Ok(())
    }

    fn one(&self, name: String, mut labels: Labels, value: f64) -> Series {
        labels.extend(self.labels.clone());
        labels.insert(NAME.to_owned(), name);
        Series { labels, samples: vec![(self.time, value)] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each series as `NAME LABEL=VALUE… VALUE`.
    fn scrape(text: &str, admitted: &mut Admitted, now: Instant) -> Vec<String> {
        let labels = Labels::from([("name".to_owned(), "web".to_owned())]);
        let all = Scrape { labels: &labels, time: 1, duration: Duration::ZERO }.series(Ok(text), admitted, now);
        let show = |mut series: Series| {
            let name = series.labels.remove(NAME).unwrap();
            let labels: String = series.labels.iter().map(|(name, value)| format!(" {name}={value}")).collect();
            format!("{name}{labels} {}", series.samples[0].1)
        };
        all.into_iter().map(show).collect()
    }

    #[test]
    fn a_program_cannot_pose_as_another_container_or_as_the_host() {
        let long = "x".repeat(LABEL_BYTES_MAX);
        let text =
            format!("a{{name=\"db\",exported_name=\"x\"}} 1\nnode_load1 9\nup 0\nup 2\nb NaN\nc{{l=\"{long}\"}} 1");
        insta::assert_snapshot!(scrape(&text, &mut Admitted::default(), Instant::now()).join("\n"), @r"
        a exported_exported_name=db exported_name=x name=web 1
        exported_node_load1 name=web 9
        exported_up name=web 0
        up name=web 1
        scrape_duration_seconds name=web 0
        scrape_samples_scraped name=web 6
        scrape_samples_dropped name=web 1
        scrape_error name=web reason=series with too many or too long labels are left out 1
        ");
    }

    #[test]
    fn one_invalid_line_fails_the_scrape() {
        let series = scrape("a 1\n<html>", &mut Admitted::default(), Instant::now());
        assert_eq!(series[0], "up name=web 0");
        assert!(series[4].contains("reason=the page is not in Prometheus's text format"), "{series:?}");
    }

    #[test]
    fn series_count_towards_the_limit_for_a_while_after_they_leave_the_page() {
        let mut admitted = Admitted::default();
        let now = Instant::now();
        let many: String = (0..MAX_HEAD_SERIES).map(|number| format!("a{number} 1\n")).collect();
        let series = scrape(&many, &mut admitted, now);
        assert!(series.len() <= MAX_HEAD_SERIES && series.contains(&"scrape_samples_dropped name=web 10".to_owned()));
        let soon = scrape("new 1\na0 2", &mut admitted, now + Duration::from_secs(1));
        assert_eq!(soon[..2], ["a0 name=web 2", "up name=web 1"]);
        assert_eq!(scrape("new 1", &mut admitted, now + SERIES_MEMORY)[0], "new name=web 1");
    }
}
