//! Progress as numbered lines, in the form of BuildKit's plain output.

use super::task::{Status, Style, Task, warning_line};
use builder::error::Diagnostic;
use builder::excerpt::{harmless, without_escapes};
use builder::progress::Outcome;
use std::collections::BTreeMap;

/// The length at which output without a line break is printed anyway.
const LINE_BYTES_MAX: usize = 16 << 10;

#[derive(Default)]
pub(super) struct Plain {
    /// The unfinished last line of each task's stdout and stderr.
    partial: BTreeMap<(usize, bool), Vec<u8>>,
}

impl Style for Plain {
    fn started(&mut self, task: &Task) -> Vec<u8> {
        format!("#{} {}\n", task.number, task.title).into_bytes()
    }

    fn output(&mut self, task: &Task, is_stderr: bool, bytes: &[u8]) -> Vec<u8> {
        let partial = self.partial.entry((task.number, is_stderr)).or_default();
        let prefix = prefix(task);
        let mut out = Vec::new();
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            partial.extend(part);
            if partial.ends_with(b"\n") || partial.len() >= LINE_BYTES_MAX {
                add_line(&mut out, &prefix, partial);
                partial.clear();
            }
        }
        out
    }

    fn status(&mut self, task: &Task, status: &Status) -> Vec<u8> {
        format!("#{} {status}\n", task.number).into_bytes()
    }

    fn finished(&mut self, task: &Task, outcome: Outcome<'_>, result: &str) -> Vec<u8> {
        let mut out = Vec::new();
        for is_stderr in [false, true] {
            if let Some(line) = self.partial.remove(&(task.number, is_stderr)).filter(|line| !line.is_empty()) {
                add_line(&mut out, &prefix(task), &line);
            }
        }
        let end = match outcome {
            Outcome::Done => format!("DONE {:.1}s {result}", task.seconds()),
            Outcome::Cached => format!("CACHED {result}"),
            Outcome::Skipped => "skipped".to_owned(),
            Outcome::Cancelled => "CANCELED".to_owned(),
            Outcome::Failed(reason) => format!("ERROR: {}", without_escapes(reason)),
        };
        out.extend(format!("#{} {}\n\n", task.number, end.trim_end()).bytes());
        out
    }

    fn warning(&mut self, file: &str, diagnostic: &Diagnostic) -> Vec<u8> {
        (warning_line(file, diagnostic) + "\n").into_bytes()
    }
}

fn prefix(task: &Task) -> String {
    format!("#{} {:.3} ", task.number, task.seconds())
}

fn add_line(out: &mut Vec<u8>, prefix: &str, line: &[u8]) {
    out.extend(prefix.bytes());
    out.extend(harmless(&String::from_utf8_lossy(line.strip_suffix(b"\n").unwrap_or(line))).bytes());
    out.push(b'\n');
}
