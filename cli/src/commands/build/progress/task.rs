//! The state of a running task, and the interface of the styles that show it.

use builder::error::Diagnostic;
use builder::excerpt::without_escapes;
use builder::progress::Outcome;
use std::borrow::Cow;
use std::time::{Duration, Instant};
use text::quantity::{show_memory, show_size};

/// The number of bytes at the end of a task's output that are kept for errors and for terminals.
const TAIL_BYTES: usize = 4096;
/// The number of unfinished transfers of one task that are followed.
const TRANSFERS_MAX: usize = 64;
/// The time between two reports of one transfer.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Turns the changes of tasks into text for stderr.
pub(super) trait Style: Send {
    fn started(&mut self, task: &Task) -> Vec<u8>;
    fn output(&mut self, task: &Task, is_stderr: bool, bytes: &[u8]) -> Vec<u8>;
    fn status(&mut self, task: &Task, status: &Status) -> Vec<u8>;
    fn finished(&mut self, task: &Task, outcome: Outcome<'_>, result: &str) -> Vec<u8>;
    fn warning(&mut self, file: &str, diagnostic: &Diagnostic) -> Vec<u8>;

    /// Redraws the running tasks.
    fn refresh(&mut self, _running: &[&Task], _is_last: bool) -> Vec<u8> {
        Vec::new()
    }
}

/// A task that has started.
pub(super) struct Task {
    /// The position among all tasks, counted from 1.
    pub(super) number: usize,
    pub(super) title: String,
    pub(super) started: Instant,
    pub(super) transfers: Vec<Status>,
    output_bytes: usize,
    tail: Vec<u8>,
}

/// The progress of a transfer, or a message if there are no bytes.
#[derive(Clone)]
pub(super) struct Status {
    pub(super) text: String,
    pub(super) done: u64,
    pub(super) total: Option<u64>,
    pub(super) started: Instant,
    reported: Instant,
}

impl Task {
    pub(super) fn new(number: usize, title: String) -> Self {
        Self { number, title, started: Instant::now(), transfers: Vec::new(), output_bytes: 0, tail: Vec::new() }
    }

    /// Records output, and returns the part of it that is within the limit.
    pub(super) fn record<'a>(&mut self, bytes: &'a [u8], limit: usize) -> Option<Cow<'a, [u8]>> {
        self.tail.extend(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
        let left = limit.checked_sub(self.output_bytes)?;
        self.output_bytes = self.output_bytes.saturating_add(bytes.len());
        if bytes.len() <= left {
            return Some(bytes.into());
        }
        let note = format!("\n[output clipped, log limit {} reached]\n", show_memory(limit as u64));
        Some([&bytes[..left], note.as_bytes()].concat().into())
    }

    /// Records the progress of a transfer, and returns it if a report is due.
    pub(super) fn update(&mut self, text: String, done: u64, total: Option<u64>) -> Option<Status> {
        let now = Instant::now();
        let earlier = self.transfers.iter().position(|status| status.text == text);
        let (started, reported) =
            earlier.map_or((now, now), |at| (self.transfers[at].started, self.transfers[at].reported));
        let mut status = Status { text, done, total, started, reported };
        let is_due = earlier.is_none() || status.is_complete() || now - reported >= REPORT_EVERY;
        if is_due {
            status.reported = now;
        }
        match earlier {
            Some(at) if status.is_complete() => drop(self.transfers.remove(at)),
            Some(at) => self.transfers[at] = status.clone(),
            None if status.is_complete() || self.transfers.len() >= TRANSFERS_MAX => {}
            None => self.transfers.push(status.clone()),
        }
        is_due.then_some(status)
    }

    /// Returns the last lines of output that are not empty, as a terminal would show them.
    pub(super) fn last_lines(&self, count: usize) -> Vec<String> {
        let text = String::from_utf8_lossy(&self.tail);
        let visible = |line: &str| without_escapes(line.trim_end().rsplit('\r').next().unwrap_or_default());
        let mut lines: Vec<String> =
            text.lines().rev().map(visible).filter(|line| !line.is_empty()).take(count).collect();
        lines.reverse();
        lines
    }

    pub(super) fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }
}

impl Status {
    pub(super) fn is_complete(&self) -> bool {
        self.total.map_or(self.done == 0, |total| self.done >= total)
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.done, self.total) {
            (0, None | Some(0)) => write!(out, "{}", self.text),
            (done, None) => write!(out, "{} {}", self.text, show_size(done)),
            (done, Some(total)) => write!(out, "{} {} / {}", self.text, show_size(done), show_size(total)),
        }
    }
}

/// Formats a warning as one line, without a line break.
pub(super) fn warning_line(file: &str, diagnostic: &Diagnostic) -> String {
    let rule = diagnostic.rule.as_ref().map_or_else(String::new, |rule| format!("{rule}: "));
    let place = match diagnostic.location.line {
        0 => String::new(),
        line => format!(" ({file}:{line})"),
    };
    without_escapes(&format!("WARN: {rule}{}{place}", diagnostic.message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_clipped_once_and_its_end_is_kept() {
        let mut task = Task::new(1, String::new());
        assert_eq!(task.record(b"abc", 4).unwrap().as_ref(), b"abc");
        assert!(task.record(b"def", 4).unwrap().starts_with(b"d\n[output clipped"));
        assert!(task.record(&[b'x'; 3 * TAIL_BYTES], 4).is_none());
        assert!(task.record(b"\n10%\r\x1b[1m100%\r\n\nend", 4).is_none());
        assert_eq!(task.last_lines(2), ["100%", "end"]);
        assert_eq!(task.tail.len(), TAIL_BYTES);
    }
}
