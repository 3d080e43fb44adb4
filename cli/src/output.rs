//! Output as tables, JSON or Go templates. Results go to stdout and diagnostics to stderr.

use crate::error::Error;
use kernel::time::now_ms;
use serde_json::Value;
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

pub(crate) mod backups;
pub(crate) mod conditions;
pub(crate) mod document;
pub(crate) mod file;
pub(crate) mod format;
pub(crate) mod listing;
pub(crate) mod plan;
pub(crate) mod prompt;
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

/// Calls `act` for each name and prints its result. Continues after errors; returns the last error
/// and prints the earlier ones.
pub(crate) fn each<T: Into<Option<String>>>(
    names: &[String],
    mut act: impl FnMut(&str) -> Result<T, Error>,
) -> Result<(), Error> {
    let mut failed: Option<Error> = None;
    for name in names {
        match act(name) {
            Ok(line) => line.into().iter().for_each(|line| println!("{line}")),
            Err(error) => {
                if let Some(before) = failed.replace(error) {
                    before.report();
                }
            }
        }
    }
    failed.map_or(Ok(()), Err)
}

/// Prints warnings on stderr.
pub(crate) fn warn(warnings: &[String]) {
    for warning in warnings {
        eprintln!("WARNING: {warning}");
    }
}

/// Describes how long ago a time in Unix milliseconds was.
pub(crate) fn ago(time_ms: u64) -> String {
    text::quantity::show_ago(std::time::Duration::from_millis(now_ms().saturating_sub(time_ms)))
}

/// Prints the document of each name as docker's `inspect` does: as indented or compact JSON, or
/// through a template. Reports the names that `find` fails on, and prints the others.
pub(crate) fn inspect(
    names: &[String],
    format: Option<&str>,
    find: &dyn Fn(&str) -> Result<Value, Error>,
) -> Result<ExitCode, Error> {
    let mut code = ExitCode::SUCCESS;
    let documents: Vec<Value> =
        names.iter().filter_map(|name| find(name).map_err(|error| code = error.report()).ok()).collect();
    match format {
        None | Some("") => println!("{:#}", Value::Array(documents)),
        Some("json") => println!("{}", Value::Array(documents)),
        Some(text) => {
            let template = Template::parse(text)?;
            for document in &documents {
                println!("{}", template.render(document)?);
            }
        }
    }
    Ok(code)
}
