//! Recognizes the stack traces of Python, Java, .NET, Node.js, Go, Rust and Ruby among log lines.
//!
//! Every trace has *anchors*: indented lines, or Rust's `panicked at`. Its other lines lie close to
//! an anchor. A search therefore parses only the surroundings of anchors, and only near a match.

use engine::log::{Entry, Stream};
use memchr::memmem;
use std::cell::Cell;
use std::ops::Range;
use text::time::Nanos;

/// Maximum number of lines of a trace. Java prints up to 1,024 frames for one exception.
pub(super) const LINES_MAX: usize = 2_000;
/// Maximum time between two lines of a trace, and between its first line and its last.
pub(super) const PAUSE_MAX: Nanos = 1_000_000_000;
pub(super) const DURATION_MAX: Nanos = 10 * PAUSE_MAX;
/// Each line of a trace is at most this many lines away from an anchor, in both streams together.
pub(super) const NEAR: usize = 32;
/// Maximum number of further lines of a message that stands before the frames.
const MESSAGE_LINES_MAX: usize = 8;
const RUST_PANIC: &str = "panicked at";

/// A stack trace, or a line that belongs to none.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Group {
    /// The indexes of its lines.
    pub(super) members: Vec<usize>,
    /// The time of the last line of its stream, if lines after that one could still belong to it.
    pub(super) open_since: Option<Nanos>,
}

/// Returns true if a line is an anchor.
pub(super) fn is_anchor(text: &[u8]) -> bool {
    is_indented(text) || (text.starts_with(b"thread '") && contains(text, RUST_PANIC))
}

/// Returns true if an undecoded record may be an anchor.
pub(super) fn is_anchor_record(record: &[u8]) -> bool {
    let text = match record.strip_prefix(br#"{"log":""#) {
        Some(text) => text,
        None => record.splitn(4, |byte| *byte == b' ').nth(3).unwrap_or_default(),
    };
    matches!(text, [b' ' | b'\t', ..] | [b'\\', b't', ..]) || text.starts_with(b"thread '")
}

/// Returns the parts of a block of records that may hold lines of traces: the surroundings of its
/// anchors, and both ends, because the neighbouring blocks may have anchors.
pub(super) fn islands(block: &[u8]) -> Vec<Range<usize>> {
    let starts: Vec<usize> = [0].into_iter().chain(memchr::memchr_iter(b'\n', block).map(|end| end + 1)).collect();
    let count = starts.len() - 1;
    let anchors = (0..count).filter(|at| is_anchor_record(&block[starts[*at]..starts[at + 1]]));
    let mut islands: Vec<Range<usize>> = Vec::new();
    for at in [0].into_iter().chain(anchors).chain([count]) {
        let range = starts[at.saturating_sub(NEAR)]..starts[count.min(at + NEAR + 1)];
        match islands.last_mut().filter(|last| range.start <= last.end) {
            Some(last) => last.end = range.end,
            None => islands.push(range),
        }
    }
    islands
}

/// Puts each of the consecutive `lines` of a log into one group. Groups are ordered by their start.
pub(super) fn groups(lines: &[&Entry]) -> Vec<Group> {
    let mut groups = Vec::new();
    for stream in [Stream::Stdout, Stream::Stderr] {
        let own: Vec<usize> = (0..lines.len()).filter(|at| lines[*at].stream == stream).collect();
        let is_close =
            |one: &usize, next: &usize| next - one <= NEAR && lines[*next].time.abs_diff(lines[*one].time) <= PAUSE_MAX;
        for mut run in own.chunk_by(is_close) {
            let last = run[run.len() - 1];
            let can_grow = own.last() == Some(&last) && lines.len() - last <= NEAR;
            while !run.is_empty() {
                let rest = Rest { lines, run, has_seen_end: Cell::new(false) };
                let length = rest.trace().unwrap_or(1);
                let open_since = (can_grow && rest.has_seen_end.get()).then_some(lines[last].time);
                groups.push(Group { members: run[..length].to_vec(), open_since });
                run = &run[length..];
            }
        }
    }
    groups.sort_by_key(|group| group.members[0]);
    groups
}

/// The lines of one stream from a possible start of a trace on. Each parser takes the number of a
/// line, and returns the number of the first line behind its part.
struct Rest<'a> {
    lines: &'a [&'a Entry],
    run: &'a [usize],
    has_seen_end: Cell<bool>,
}

impl Rest<'_> {
    fn trace(&self) -> Option<usize> {
        [Self::python, Self::rust, Self::go, Self::ruby, Self::node, Self::exception]
            .iter()
            .find_map(|parse| parse(self, 0))
    }

    fn get(&self, at: usize) -> Option<&[u8]> {
        self.has_seen_end.set(self.has_seen_end.get() || at >= self.run.len());
        let line = self.lines[*self.run.get(at).filter(|_| at < LINES_MAX)?];
        (line.time.abs_diff(self.lines[self.run[0]].time) <= DURATION_MAX).then(|| line.text.trim_ascii_end())
    }

    fn one(&self, at: usize, test: impl Fn(&[u8]) -> bool) -> Option<usize> {
        self.get(at).is_some_and(test).then_some(at + 1)
    }

    fn starting(&self, at: usize, start: &str) -> Option<usize> {
        self.one(at, |line| line.starts_with(start.as_bytes()))
    }

    fn blank(&self, at: usize) -> Option<usize> {
        self.one(at, <[u8]>::is_empty)
    }

    fn indented(&self, at: usize) -> usize {
        repeat(at, |at| self.one(at, is_indented))
    }

    /// Skips the further lines of a message until `next` succeeds. The start of another trace ends
    /// the attempt, so that an ordinary line about an error does not swallow it.
    fn after_message(&self, at: usize, next: impl Fn(usize) -> Option<usize>) -> Option<usize> {
        for at in at..=at + MESSAGE_LINES_MAX {
            if let Some(end) = next(at) {
                return Some(end);
            }
            self.one(at, |line| !names_exception(line) && !is_python_start(line) && !line.starts_with(b"thread '"))?;
        }
        None
    }

    fn python(&self, at: usize) -> Option<usize> {
        let one = |at| {
            let end = self.indented(self.one(self.one(at, is_python_start)?, is_indented)?);
            Some(self.one(end, |line| leading_name(line).is_some()).unwrap_or(end))
        };
        let is_link = |line: &[u8]| line.starts_with(b"During handling of") || line.starts_with(b"The above exception");
        let chained = |at| one(self.blank(self.one(self.blank(at)?, is_link)?)?);
        Some(repeat(one(at)?, |at| self.after_message(at, chained)))
    }

    fn rust(&self, at: usize) -> Option<usize> {
        let head = self.one(at, |line| line.starts_with(b"thread '") && contains(line, RUST_PANIC))?;
        // Since Rust 1.73 the message has lines of its own.
        let message = self.one(at, |line| line.ends_with(b":")).and_then(|at| self.one(at, |_| true)).unwrap_or(head);
        let note = |at| self.one(at, |line| line.starts_with(b"note: ") && contains(line, "RUST_BACKTRACE"));
        let backtrace = |at| self.starting(at, "stack backtrace:").map(|at| self.indented(at));
        let ending = |at| backtrace(at).map(|end| note(end).unwrap_or(end)).or_else(|| note(at));
        Some(self.after_message(message, ending).unwrap_or_else(|| self.indented(message)))
    }

    fn go(&self, at: usize) -> Option<usize> {
        let frame = |at| self.starting(self.one(at, |line| !line.is_empty())?, "\t");
        let goroutine = |at| {
            let first = frame(self.one(at, |line| line.starts_with(b"goroutine ") && line.ends_with(b"]:"))?)?;
            Some(repeat(first, |at| self.starting(at, "...").or_else(|| frame(at))))
        };
        let is_panic = |line: &[u8]| {
            line.starts_with(b"panic: ") || line.starts_with(b"fatal error: ") || contains(line, "panic serving")
        };
        let first = goroutine(at).or_else(|| self.after_message(self.one(at, is_panic)?, goroutine))?;
        let end = repeat(first, |at| goroutine(self.blank(at)?));
        Some(self.starting(end, "exit status ").unwrap_or(end))
    }

    fn ruby(&self, at: usize) -> Option<usize> {
        let is_head = |line: &[u8]| !is_indented(line) && (contains(line, ":in `") || contains(line, ":in '"));
        // The cause of an exception follows it directly. One from the top level has no frames.
        let frame = |at| self.starting(self.one(at, is_head).unwrap_or(at), "\tfrom ");
        let one = |at| Some(self.indented(self.after_message(self.one(at, is_head)?, frame)?));
        Some(repeat(one(at)?, one))
    }

    /// Parses an uncaught exception of Node.js, which begins with an excerpt of the source.
    fn node(&self, at: usize) -> Option<usize> {
        let is_place = |line: &[u8]| {
            let digits = line.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
            digits > 0 && line[..line.len() - digits].ends_with(b":") && !line.contains(&b' ')
        };
        let source = self.one(self.one(at, is_place)?, |_| true)?;
        let marks = self.one(source, |line| line.trim_ascii_start().starts_with(b"^"))?;
        self.exception(self.blank(marks)?)
    }

    /// Parses an exception of Java, .NET or Node.js, whose frames begin with `at`.
    fn exception(&self, at: usize) -> Option<usize> {
        let frame = |at| self.one(at, is_frame);
        let first = self.after_message(self.one(at, names_exception)?, frame)?;
        let link = |at| self.starting(at, "Caused by: ").or_else(|| self.starting(at, "Emitted 'error' event"));
        let cause = |at| self.after_message(link(at)?, |at| self.one(at, is_indented));
        let end = repeat(first, |at| {
            let part = self.one(at, |line| is_indented(line) || line == b"}" || line.starts_with(b"--- End of "));
            part.or_else(|| cause(at))
        });
        Some(self.blank(end).and_then(|at| self.starting(at, "Node.js v")).unwrap_or(end))
    }
}

/// Applies a parser as often as it succeeds.
fn repeat(mut at: usize, parse: impl Fn(usize) -> Option<usize>) -> usize {
    while let Some(next) = parse(at) {
        at = next;
    }
    at
}

fn contains(line: &[u8], part: &str) -> bool {
    memmem::find(line, part.as_bytes()).is_some()
}

fn is_indented(line: &[u8]) -> bool {
    matches!(line, [b' ' | b'\t', ..])
}

/// Returns true for `at FUNCTION(...)` and `at FILE:LINE`, but not for `at most` or `at 05:00`.
fn is_frame(line: &[u8]) -> bool {
    let place = line.trim_ascii_start().strip_prefix(b"at ").filter(|_| is_indented(line)).unwrap_or_default();
    !place.first().is_some_and(u8::is_ascii_digit) && (place.contains(&b'(') || place.contains(&b':'))
}

fn is_python_start(line: &[u8]) -> bool {
    line.ends_with(b"Traceback (most recent call last):")
}

/// Returns the name in a line of the form `NAME` or `NAME: TEXT`.
fn leading_name(line: &[u8]) -> Option<&[u8]> {
    let length = line.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"._$".contains(byte)).count();
    let (name, rest) = line.split_at(length);
    (name.first().is_some_and(|first| !first.is_ascii_digit()) && (rest.is_empty() || rest.starts_with(b": ")))
        .then_some(name)
}

/// Returns true if a line may be the first one of an exception. A JSON line holds its own trace.
fn names_exception(line: &[u8]) -> bool {
    !is_indented(line)
        && !line.starts_with(b"{")
        && (contains(line, "Error")
            || contains(line, "Exception")
            || line.starts_with(b"error: ")
            || leading_name(line).is_some_and(|name| name.contains(&b'.')))
}
