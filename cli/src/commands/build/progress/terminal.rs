//! Progress on a terminal. Finished steps scroll away, one line each. Below them, each running step
//! has a line with the end of its output.

use super::task::{Status, Style, Task, warning_line};
use builder::error::Diagnostic;
use builder::host::environment::variable;
use builder::progress::Outcome;
use std::fmt::Write as _;
use std::os::fd::AsFd;
use std::time::Instant;

/// The number of output lines that a running step shows if there is space.
const TAIL_LINES: usize = 6;
/// The size of a terminal that reports none, as rows and columns.
const SIZE_DEFAULT: (u16, u16) = (24, 80);

const BLUE: &str = "34";
const RED: &str = "31";
const YELLOW: &str = "33";
const FAINT: &str = "2";
const NORMAL: &str = "0";

pub(super) struct Terminal {
    began: Instant,
    has_colors: bool,
    finished: usize,
    /// Lines that the next refresh prints for good.
    pending: String,
    /// The number of lines that the next refresh erases.
    drawn: usize,
}

impl Terminal {
    pub(super) fn new() -> Self {
        let has_colors = variable("NO_COLOR").is_none();
        Self { began: Instant::now(), has_colors, finished: 0, pending: String::new(), drawn: 0 }
    }

    /// Returns a line with `left` cut to fit and `right` at the right edge.
    fn line(&self, color: &str, left: &str, right: &str) -> String {
        let width = size().1.saturating_sub(right.chars().count() + 2);
        self.colored(color, format!("{left:width$.width$} {right}").trim_end())
    }

    fn colored(&self, color: &str, text: &str) -> String {
        if self.has_colors { format!("\x1b[{color}m{text}\x1b[0m\n") } else { format!("{text}\n") }
    }

    /// Returns the lines of the running tasks, which must fit on the screen to be erased again.
    fn running(&self, running: &[&Task]) -> String {
        let space = size().0.saturating_sub(2);
        let details_max = (space / running.len().max(1)).saturating_sub(1).min(TAIL_LINES);
        let mut out = String::new();
        for task in running.iter().take(space) {
            out.push_str(&self.line(NORMAL, &format!(" => {}", task.title), &format!("{:.1}s", task.seconds())));
            let details = task.transfers.iter().map(Status::to_string).chain(task.last_lines(details_max));
            out.extend(details.take(details_max).map(|text| self.line(FAINT, &format!(" => => {text}"), "")));
        }
        out
    }
}

impl Style for Terminal {
    fn started(&mut self, _task: &Task) -> Vec<u8> {
        Vec::new()
    }

    fn output(&mut self, _task: &Task, _is_stderr: bool, _bytes: &[u8]) -> Vec<u8> {
        Vec::new()
    }

    fn status(&mut self, _task: &Task, status: &Status) -> Vec<u8> {
        // A message, such as the name of the image, stays on the screen.
        if status.total.is_none() && status.is_complete() {
            self.pending += &self.colored(BLUE, &format!(" => => {status}"));
        }
        Vec::new()
    }

    fn finished(&mut self, task: &Task, outcome: Outcome<'_>, result: &str) -> Vec<u8> {
        let (color, mark) = match outcome {
            Outcome::Done => (BLUE, ""),
            Outcome::Cached => (BLUE, "CACHED "),
            Outcome::Skipped => (FAINT, "skipped "),
            Outcome::Cancelled => (YELLOW, "CANCELED "),
            Outcome::Failed(_) => (RED, "ERROR "),
        };
        self.finished += 1;
        self.pending +=
            &self.line(color, &format!(" => {mark}{}", task.title), &format!("{result} {:5.1}s", task.seconds()));
        Vec::new()
    }

    fn warning(&mut self, file: &str, diagnostic: &Diagnostic) -> Vec<u8> {
        self.pending += &self.colored(YELLOW, &format!(" {}", warning_line(file, diagnostic)));
        Vec::new()
    }

    fn refresh(&mut self, running: &[&Task], is_last: bool) -> Vec<u8> {
        let mut out = if self.drawn > 0 { format!("\x1b[{}A\r\x1b[J", self.drawn) } else { String::new() };
        out.push_str(&std::mem::take(&mut self.pending));
        let seconds = self.began.elapsed().as_secs_f64();
        let all = self.finished + running.len();
        let summary =
            format!("[+] Building {seconds:.1}s ({}/{all}){}", self.finished, if is_last { " ended" } else { "" });
        let live = self.running(running) + &self.line(NORMAL, &summary, "");
        self.drawn = live.lines().count();
        // Turn line wrapping off meanwhile, because wide characters would spoil the count.
        let _ = write!(out, "\x1b[?7l{live}\x1b[?7h");
        out.into_bytes()
    }
}

/// Returns the rows and columns of the terminal on stderr.
fn size() -> (usize, usize) {
    let size = kernel::terminal::window_size(std::io::stderr().as_fd()).ok();
    let (rows, columns) = size.filter(|(rows, columns)| *rows > 0 && *columns > 0).unwrap_or(SIZE_DEFAULT);
    (rows.into(), columns.into())
}
