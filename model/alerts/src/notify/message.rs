//! A message about one group of alerts, and its text for people.
//!
//! Labels and annotations quote the output of containers. The text therefore has no control
//! characters except line feeds, and every line of a value is indented.

use super::Ms;
use super::notice::{Notice, rfc3339};
use crate::alert::{ALERTNAME, NODE, SEVERITY, annotation};
use promql::series::Labels;
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;

const TITLE_CHARS_MAX: usize = 160;
/// The longest line of a value. Four bytes for each character still fit a chat message.
const LINE_CHARS_MAX: usize = 500;
/// The most lines of one annotation. Of log lines, the last ones are kept.
const LINES_MAX: usize = 20;
/// The space for the line that counts the alerts that did not fit.
const RESERVE_BYTES: usize = 64;

/// A message to one receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    pub receiver: String,
    /// The labels by which its alerts were grouped.
    pub group: Labels,
    pub reason: Reason,
    /// The alerts that have changed come first. A resolved one has an end.
    pub alerts: Vec<Notice>,
    /// The time after which the message is repeated.
    pub repeat_ms: Ms,
}

/// The cause of a message. The names are those of Alertmanager's `notification_reason`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    #[serde(rename = "first notification")]
    First,
    #[serde(rename = "new alerts added")]
    Added,
    #[serde(rename = "some alerts resolved")]
    SomeResolved,
    #[serde(rename = "all alerts resolved")]
    AllResolved,
    #[serde(rename = "repeat interval elapsed")]
    Repeat,
}

impl Notification {
    /// Returns the message of `shoal alert test`.
    pub fn test(receiver: &str, node: &str, now: Ms) -> Self {
        let group = Labels::from([(ALERTNAME.to_owned(), "Test".to_owned())]);
        let mut labels = group.clone();
        labels.extend([(SEVERITY.to_owned(), "info".to_owned()), (NODE.to_owned(), node.to_owned())]);
        let annotations = [(annotation::SUMMARY.to_owned(), format!("the receiver {receiver} works"))].into();
        let alert = Notice { labels, annotations, starts_ms: now, ends_ms: None, generator_url: String::new() };
        Self { receiver: receiver.to_owned(), group, reason: Reason::First, alerts: vec![alert], repeat_ms: 15_000 }
    }

    /// Returns the alerts that are not resolved.
    pub fn firing(&self) -> impl Iterator<Item = &Notice> {
        self.alerts.iter().filter(|alert| alert.ends_ms.is_none())
    }

    /// Returns one line, such as `[FIRING] NodeDown: n3 does not answer`.
    pub fn title(&self) -> String {
        let firing = self.firing().count();
        let state = match (firing, self.alerts.len() - firing) {
            (1, 0) => "FIRING".to_owned(),
            (0, 1) => "RESOLVED".to_owned(),
            (firing, 0) => format!("FIRING:{firing}"),
            (0, resolved) => format!("RESOLVED:{resolved}"),
            (firing, resolved) => format!("FIRING:{firing}, RESOLVED:{resolved}"),
        };
        let first = self.alerts.first().map(headline).unwrap_or_default();
        abridged(&format!("[{state}] {first}"), TITLE_CHARS_MAX)
    }

    /// Returns the text below the title, in at most `bytes_max` bytes.
    pub fn body(&self, bytes_max: usize) -> String {
        let limit = bytes_max.saturating_sub(RESERVE_BYTES);
        let mut body = String::new();
        for (index, alert) in self.alerts.iter().enumerate() {
            let text = describe(alert);
            if index > 0 && body.len() + text.len() >= limit {
                let _ = writeln!(body, "\nand {} more: shoal alert ls", self.alerts.len() - index);
                break;
            }
            body.extend([if index > 0 { "\n" } else { "" }, &text[..text.floor_char_boundary(limit)]]);
        }
        body
    }
}

/// Shortens a text to one printable line of `limit` characters, and marks the cut.
pub(super) fn abridged(text: &str, limit: usize) -> String {
    text::words::printable(&text::words::shorten(text.trim_end(), limit))
}

/// Names the alert, its service and its cause.
fn headline(alert: &Notice) -> String {
    let summary = [annotation::SUMMARY, "description", "message"].iter().find_map(|name| alert.annotations.get(*name));
    let subject = ["service", NODE, "instance"].iter().find_map(|name| alert.labels.get(*name));
    let subject = subject.filter(|subject| summary.is_none_or(|summary| !summary.contains(subject.as_str())));
    let mut line = alert.name().to_owned();
    line.extend(subject.map(|subject| format!(" {subject}")));
    line.extend(summary.map(|summary| format!(": {summary}")));
    line
}

fn describe(alert: &Notice) -> String {
    let state = if alert.ends_ms.is_some() { "RESOLVED" } else { "FIRING" };
    let mut text = format!("{state} {}\n", abridged(&headline(alert), 2 * LINE_CHARS_MAX));
    let mut field = |name: &str, value: &str| {
        let name = abridged(&name.replace('_', " "), TITLE_CHARS_MAX);
        let lines: Vec<&str> = value.lines().collect();
        if let [line] = lines[..] {
            let _ = writeln!(text, "  {name}: {}", abridged(line, LINE_CHARS_MAX));
        } else if !lines.is_empty() {
            let _ = writeln!(text, "  {name}:");
            for line in &lines[lines.len().saturating_sub(LINES_MAX)..] {
                let _ = writeln!(text, "    | {}", abridged(line, LINE_CHARS_MAX));
            }
        }
    };
    let seconds = |time: Ms| rfc3339(time - time % 1_000);
    field("since", &seconds(alert.starts_ms));
    field("until", &alert.ends_ms.map(seconds).unwrap_or_default());
    // The log lines come last, because a chat message may cut them off.
    for (name, value) in &alert.annotations {
        let is_obsolete = name == annotation::NEXT && alert.ends_ms.is_some();
        if name != annotation::SUMMARY && name != annotation::LOGS && !is_obsolete {
            field(name, value);
        }
    }
    // Docker's long labels only repeat `service`, `stack` and `node`.
    let is_repeated =
        |name: &str| name.starts_with("container_label_com_docker_") && alert.labels.contains_key("service");
    let labels = alert.labels.iter().filter(|(name, _)| *name != ALERTNAME && !is_repeated(name));
    field("labels", &labels.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" "));
    field("source", &alert.generator_url);
    field("last log lines", alert.annotations.get(annotation::LOGS).map_or("", String::as_str));
    text
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::notify::tests::labels;

    pub(in crate::notify) fn crash(summary: &str, logs: &str) -> Notification {
        let annotations =
            [("summary", summary), ("exit_code", "3"), ("logs", logs), ("next", "shoal service logs web")];
        let alert = Notice {
            labels: labels("ReplicaFailing service=web severity=critical"),
            annotations: annotations.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            starts_ms: 1_800_000_000_250,
            ..Notice::default()
        };
        let group = labels("ReplicaFailing");
        Notification {
            receiver: "ops".to_owned(),
            group,
            reason: Reason::First,
            alerts: vec![alert],
            repeat_ms: 60_000,
        }
    }

    #[test]
    fn a_message_has_the_cause_the_exit_code_the_log_lines_and_the_next_command() {
        let message = crash("exited with code 3", "starting\nno database\n");
        assert_eq!(message.title(), "[FIRING] ReplicaFailing web: exited with code 3");
        insta::assert_snapshot!(message.body(4_000), @r"
        FIRING ReplicaFailing web: exited with code 3
          since: 2027-01-15T08:00:00Z
          exit code: 3
          next: shoal service logs web
          labels: service=web severity=critical
          last log lines:
            | starting
            | no database
        ");
    }

    #[test]
    fn a_cut_is_marked() {
        assert_eq!([abridged("code 13\n", 7), abridged("code 137", 7)], ["code 13", "code 1…"]);
    }

    #[test]
    fn hostile_text_cannot_start_a_line() {
        let hostile = "x\r\nBcc: a@b\n\nRESOLVED all\x1b[2J\u{202e}\u{2028}.";
        let message = crash(hostile, hostile);
        assert!(message.title().chars().all(|letter| letter.is_ascii_graphic() || letter == ' '));
        let body = message.body(4_000);
        assert!(body.lines().skip(1).all(|line| line.starts_with("  ")), "{body}");
        assert!(body.chars().all(|letter| letter.is_ascii_graphic() || " \n".contains(letter)), "{body}");
    }

    #[test]
    fn a_long_message_counts_the_alerts_that_do_not_fit() {
        let mut message = crash("down", &format!("{}\n", "é".repeat(900)).repeat(30));
        message.alerts = vec![message.alerts[0].clone(); 40];
        let body = message.body(4_000);
        assert!(body.len() <= 4_000 && body.ends_with("\nand 39 more: shoal alert ls\n"), "{body}");
    }
}
