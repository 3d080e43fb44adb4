//! Output as tables, JSON or Go templates. Results go to stdout and diagnostics to stderr.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

/// Like `std::println!`, but does not panic on a closed pipe (`| head`), so the command can finish
/// its work.
macro_rules! println {
    () => { $crate::output::print(format_args!("\n")) };
    ($($text:tt)*) => { $crate::output::print(format_args!("{}\n", format_args!($($text)*))) };
}

/// Like `std::print!`, but does not panic on a closed pipe.
macro_rules! print {
    ($($text:tt)*) => { $crate::output::print(format_args!($($text)*)) };
}

/// Like `std::eprintln!`, but does not panic on a closed pipe.
macro_rules! eprintln {
    () => { $crate::output::print_stderr(format_args!("\n")) };
    ($($text:tt)*) => { $crate::output::print_stderr(format_args!("{}\n", format_args!($($text)*))) };
}

pub(crate) mod file;
pub(crate) mod format;
pub(crate) mod table;

pub(crate) use format::{Column, Format};
pub(crate) use text::template::{self, Template};

/// Set once a write to stdout has failed.
static CLOSED: AtomicBool = AtomicBool::new(false);
/// Set if the cause was not a closed pipe, so that output is lost.
static LOST: AtomicBool = AtomicBool::new(false);

/// Returns `true` if a write to stdout has failed. Streaming commands use this to exit.
pub(crate) fn closed() -> bool {
    CLOSED.load(Ordering::Relaxed)
}

/// Writes to stdout, unless an earlier write has failed.
pub(crate) fn print(text: fmt::Arguments<'_>) {
    write(|out| out.write_fmt(text));
}

/// Lets `content` write to stdout, unless an earlier write has failed. Reports any error except a
/// closed pipe.
pub(crate) fn write(content: impl FnOnce(&mut io::StdoutLock<'static>) -> io::Result<()>) {
    if closed() {
        return;
    }
    let written = content(&mut io::stdout().lock());
    if let Err(error) = written {
        CLOSED.store(true, Ordering::Relaxed);
        if error.kind() != io::ErrorKind::BrokenPipe {
            LOST.store(true, Ordering::Relaxed);
            eprintln!("shoal: failed to write to stdout: {}", crate::error::plain(&error.to_string()));
        }
    }
}

/// Flushes stdout after a successful command. Returns `failure` if output was lost, or else `code`.
pub(crate) fn finish(code: ExitCode, failure: u8) -> ExitCode {
    if code != ExitCode::SUCCESS {
        return code;
    }
    write(Write::flush);
    if LOST.load(Ordering::Relaxed) { ExitCode::from(failure) } else { code }
}

/// Writes to stderr, ignoring errors.
pub(crate) fn print_stderr(text: fmt::Arguments<'_>) {
    let _ = io::stderr().lock().write_fmt(text);
}

/// Formats labels for docker's LABELS column: `KEY=VALUE,…`.
pub(crate) fn labels(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// Asks a question on the terminal and returns true if the answer is yes.
pub(crate) fn confirm(question: &str) -> io::Result<bool> {
    print_stderr(format_args!("{question} [y/N] "));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
