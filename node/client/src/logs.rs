//! Reads the logs of all instances of services through one node, and merges them in time order.

use crate::local::{Client, ClientError};
use crate::request::ServiceLogs;
use crate::view::LogView;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time between two polls when logs are followed.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Selects the lines that a [`Reader`] returns.
#[derive(Debug, Clone, Copy)]
pub struct Selection {
    /// Skip lines before this time, in nanoseconds since 1970.
    pub since: Option<u64>,
    /// Number of lines from the end of each instance's log. It applies only to the first poll, so
    /// that instances that start later are shown in full.
    pub tail: Option<usize>,
    /// True if the caller keeps polling for new lines.
    pub follow: bool,
}

/// Polls the logs of services. Each poll resumes where the previous one ended.
#[derive(Debug)]
pub struct Reader {
    services: Vec<String>,
    /// The selected slots of those services of which not all slots are read.
    slots: BTreeMap<String, BTreeSet<String>>,
    selection: Selection,
    merge: Merge,
    /// The log position of each instance, by instance id.
    places: BTreeMap<String, String>,
    /// The errors that were already returned as notices.
    reported: BTreeSet<String>,
    is_first: bool,
}

/// The result of one poll.
#[derive(Debug)]
pub struct Batch {
    /// The new lines, oldest first.
    pub lines: Vec<Line>,
    /// Messages about lines that are missing, for example because a node is down.
    pub notices: Vec<String>,
}

impl Reader {
    /// Creates a reader for the services with the given names or ids.
    pub fn new(services: Vec<String>, selection: Selection) -> Self {
        let (slots, places, reported) = Default::default();
        Self { services, slots, selection, merge: Merge::default(), places, reported, is_first: true }
    }

    /// Leaves out the instances of `service` that are in none of `slots`, such as `2` for `web.2`.
    pub fn select_slots(&mut self, service: &str, slots: BTreeSet<String>) {
        self.slots.insert(service.to_owned(), slots);
    }

    /// Returns the lines that were written since the previous poll.
    pub fn poll(&mut self, client: &Client) -> Result<Batch, ClientError> {
        let mut notices = Vec::new();
        for service in &self.services {
            for view in client.call(&self.request(service))? {
                let LogView { task, node, .. } = &view;
                if self.slots.get(service).is_some_and(|slots| !slots.contains(slot(task))) {
                    // The position keeps the node from sending the whole log with every poll.
                    self.places.extend(view.next.clone().map(|place| (instance_id(task).to_owned(), place)));
                    continue;
                }
                let error = view.error.as_ref().map(|error| format!("{task}: {error}"));
                notices.extend(error.filter(|error| self.reported.insert(error.clone())));
                if view.gap {
                    let older =
                        if self.is_first { "older lines are not shown" } else { "lines were rotated away unread" };
                    notices.push(format!("{task}: {older}; on {node}: shoal logs {task}"));
                }
                self.merge.take(view, &mut self.places);
            }
        }
        self.is_first = false;
        let lines = if self.selection.follow { self.merge.settled() } else { self.merge.rest() };
        Ok(Batch { lines, notices })
    }

    /// Returns true if the log of a selected instance could not be read.
    pub fn has_failed(&self) -> bool {
        !self.reported.is_empty()
    }

    /// Returns the lines that the last poll held back in order to sort them with the next ones.
    pub fn rest(&mut self) -> Batch {
        Batch { lines: self.merge.rest(), notices: Vec::new() }
    }

    fn request(&self, service: &str) -> ServiceLogs {
        ServiceLogs {
            name: service.to_owned(),
            tail: self.selection.tail.filter(|_| self.is_first),
            since: self.selection.since,
            times: true,
            after: (!self.is_first).then(|| positions(&self.places)),
        }
    }
}

/// Splits a line into timestamp and text. The timestamp is empty if the line has none.
fn timed(line: &str) -> (&str, &str) {
    match line.split_once(' ') {
        Some((time, text)) if time.len() > 20 && time.ends_with('Z') && time.as_bytes()[10] == b'T' => (time, text),
        _ => ("", line),
    }
}

/// Formats the log position of each instance as `ID=POSITION,…`, for the API's `after` parameter.
fn positions(places: &BTreeMap<String, String>) -> String {
    places.iter().map(|(id, place)| format!("{id}={place}")).collect::<Vec<_>>().join(",")
}

/// A log line with its timestamp and origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// The RFC 3339 timestamp. Its fixed width makes string order equal to time order.
    pub time: String,
    /// The instance's full name, such as `web.1.ID`.
    pub task: String,
    /// The name of the instance's node.
    pub node: String,
    /// True if the container wrote the line to its standard error.
    pub is_stderr: bool,
    /// The text, without its line end.
    pub text: String,
}

/// Returns the id of an instance, which is the last part of its full name.
pub fn instance_id(task: &str) -> &str {
    task.rsplit('.').next().unwrap_or_default()
}

/// Returns the slot of an instance, which precedes the id in its full name.
fn slot(task: &str) -> &str {
    task.rsplit('.').nth(1).unwrap_or_default()
}

/// Merges the logs of several instances in time order.
///
/// Only the lines from the latest poll are buffered, so memory use stays within a few megabytes per
/// instance.
#[derive(Debug, Default)]
struct Merge {
    held: Vec<Line>,
    /// The newest timestamp seen in previous polls.
    horizon: String,
}

impl Merge {
    /// Buffers an instance's log lines. Also updates `places`, the map from instance ID to the log
    /// position at which the next poll resumes.
    fn take(&mut self, task: LogView, places: &mut BTreeMap<String, String>) {
        let id = instance_id(&task.task);
        if let Some(place) = task.next.clone() {
            places.insert(id.to_owned(), place);
        }
        for (index, line) in task.lines.iter().enumerate() {
            let (time, text) = timed(line);
            let time = time.to_owned();
            let text = text.to_owned();
            let is_stderr = task.stderr.binary_search(&index).is_ok();
            self.held.push(Line { time, task: task.task.clone(), node: task.node.clone(), is_stderr, text });
        }
    }

    /// Drains all buffered lines in time order.
    fn rest(&mut self) -> Vec<Line> {
        // The stable sort keeps lines with equal timestamps in arrival order.
        self.held.sort_by(|a, b| a.time.cmp(&b.time));
        std::mem::take(&mut self.held)
    }

    /// Removes and returns the buffered lines up to the newest timestamp seen in earlier polls.
    /// Newer lines stay buffered for one more poll, because another node may still deliver lines
    /// that precede them.
    fn settled(&mut self) -> Vec<Line> {
        let mut lines = self.rest();
        let newest = lines.last().map(|line| line.time.clone()).unwrap_or_default();
        self.held = lines.split_off(lines.partition_point(|line| line.time <= self.horizon));
        self.horizon = newest.max(std::mem::take(&mut self.horizon));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(name: &str, next: Option<&str>, lines: &[&str]) -> LogView {
        let lines = lines.iter().map(|line| format!("2026-01-02T03:04:{line}")).collect();
        let next = next.map(str::to_owned);
        LogView {
            task: name.to_owned(),
            node: "n1".to_owned(),
            lines,
            stderr: Vec::new(),
            error: None,
            next,
            gap: false,
        }
    }

    fn texts(lines: Vec<Line>) -> Vec<String> {
        lines.into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn timestamp_is_split_from_the_line() {
        assert_eq!(timed("2026-01-02T03:04:05.000000001Z hello you"), ("2026-01-02T03:04:05.000000001Z", "hello you"));
        assert_eq!(timed("hello you"), ("", "hello you"));
        assert_eq!(timed(""), ("", ""));
    }

    #[test]
    fn merge_orders_by_time_and_keeps_identical_lines() {
        let mut merge = Merge::default();
        let mut places = BTreeMap::new();
        merge.take(
            task("web.1.a", Some("1.2.3"), &["01.000000001Z one", "03.000000001Z again", "03.000000001Z again"]),
            &mut places,
        );
        merge.take(task("web.2.b", Some("1.1.0"), &["02.000000001Z two"]), &mut places);
        assert_eq!(positions(&places), "a=1.2.3,b=1.1.0");
        // New lines are held for one poll, because another node may still deliver older ones.
        assert!(merge.settled().is_empty());
        merge.take(task("web.2.b", Some("1.1.1"), &["02.500000000Z late", "09.000000001Z new"]), &mut places);
        assert_eq!(texts(merge.settled()), ["one", "two", "late", "again", "again"]);
        assert_eq!(texts(merge.settled()), ["new"]);
        assert!(merge.settled().is_empty());
    }
}
