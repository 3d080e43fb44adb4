//! Prints the output of several containers, each line prefixed with its container's name.

use crate::commands::Global;
use project::Member;
use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};

/// ANSI colour codes for prefixes. Red is left out, because it would look like an error.
const COLOURS: [&str; 10] = ["36", "33", "32", "35", "34", "36;1", "33;1", "32;1", "35;1", "34;1"];

/// Flags that control the prefix of log lines.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct PrefixFlags {
    /// Do not colour the container names
    #[arg(long)]
    no_color: bool,
    /// Do not prefix lines with the container name
    #[arg(long)]
    no_log_prefix: bool,
}

/// Creates a [`Printer`] for each container, with aligned prefixes in different colours.
#[derive(Debug)]
pub(super) struct Printers {
    /// The width of the name column, or `None` if lines have no prefix.
    width: Option<usize>,
    colour: bool,
    timestamps: bool,
    count: AtomicUsize,
}

impl Printers {
    pub(super) fn new(global: &Global, flags: PrefixFlags, timestamps: bool, members: &[Member]) -> Self {
        let PrefixFlags { no_color, no_log_prefix } = flags;
        let width = members.iter().map(|member| member.short_name().len()).max().unwrap_or(0);
        Self {
            width: (!no_log_prefix).then_some(width),
            colour: !no_color && global.compose.has_colours(),
            timestamps,
            count: AtomicUsize::new(0),
        }
    }

    pub(super) fn printer(&self, member: &Member) -> Printer {
        let index = self.count.fetch_add(1, Ordering::Relaxed);
        let mut prefix = self.width.map(|width| format!("{:width$}  | ", member.short_name())).unwrap_or_default();
        if self.colour && !prefix.is_empty() {
            prefix = format!("\x1b[{}m{prefix}\x1b[0m", COLOURS[index % COLOURS.len()]);
        }

        Printer { prefix, timestamps: self.timestamps }
    }
}

/// Formats the output of one container.
#[derive(Debug)]
pub(super) struct Printer {
    prefix: String,
    timestamps: bool,
}

impl Printer {
    /// Writes the lines of `text` to `out` in one call, so that other threads cannot split a line.
    pub(super) fn write(&self, out: &mut impl Write, time: text::time::Nanos, text: &[u8]) -> io::Result<()> {
        let mut lines = Vec::with_capacity(self.prefix.len() + text.len() + 1);
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            lines.extend_from_slice(self.prefix.as_bytes());
            if self.timestamps {
                write!(lines, "{} ", text::time::rfc3339(time))?;
            }
            lines.extend_from_slice(line.strip_suffix(b"\n").unwrap_or(line));
            lines.push(b'\n');
        }
        out.write_all(&lines)
    }
}
