//! Logging to stderr or the `--log` file, in the text and JSON formats that runc's callers parse.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::rc::Rc;

use runtime::error::words;
use runtime::report::Report;
use runtime::trace::Trace;

use crate::args::Global;
use crate::failure::Failure;

/// A logger with its destination and format.
#[derive(Debug, Clone, Default)]
pub(crate) struct Log {
    file: Option<Rc<RefCell<File>>>,
    json: bool,
    debug: bool,
}

impl Log {
    /// Opens the log selected by the global flags.
    ///
    /// Failing to open the file is fatal, because the caller expects to find errors there.
    pub(crate) fn open(global: &Global) -> Result<Self, Failure> {
        let open = |path: &PathBuf| {
            let file = File::options().append(true).create(true).open(path);
            file.map_err(|cause| Failure::usage(format!("open the log {}: {}", path.display(), words(&cause))))
        };
        let file = global.log.as_ref().map(open).transpose()?.map(|file| Rc::new(RefCell::new(file)));
        Ok(Self { file, json: global.log_json, debug: global.debug })
    }

    /// Logs a fatal error. If the log is a file, also prints the message to stderr.
    pub(crate) fn error(&self, message: &str, report: &Report) {
        self.write("error", message, Some(report));
        if self.file.is_some() {
            eprintln!("{message}");
        }
    }

    /// Logs a warning.
    pub(crate) fn warn(&self, message: &str) {
        self.write("warning", message, None);
    }

    /// Logs a message if `--debug` is set.
    pub(crate) fn debug(&self, message: &str) {
        if self.debug {
            self.write("debug", message, None);
        }
    }

    /// Returns a tracer that logs the runtime's phases if `--debug` is set.
    pub(crate) fn trace(&self) -> Trace {
        if !self.debug {
            return Trace::default();
        }
        let log = self.clone();
        Trace::new(move |line| log.debug(line))
    }

    fn write(&self, level: &str, message: &str, report: Option<&Report>) {
        let time = format!("{:.0}", text::time::timestamp(kernel::time::now()));
        let quoted = serde_json::Value::from(message);
        let line = if self.json {
            // Write the fields that runc logs (`level`, `msg`, `time`) first, then append the
            // machine-readable error details from `report`.
            let more = report.and_then(|report| serde_json::to_string(report).ok()).unwrap_or_default();
            let more = more.strip_prefix('{').map(|rest| format!(",{rest}")).unwrap_or_else(|| "}".into());
            format!("{{\"level\":\"{level}\",\"msg\":{quoted},\"time\":\"{time}\"{more}\n")
        } else {
            format!("time=\"{time}\" level={level} msg={quoted}\n")
        };
        // Ignore write errors, because a logging failure must not make the container operation
        // fail.
        let _ = match &self.file {
            Some(file) => file.borrow_mut().write_all(line.as_bytes()),
            None => std::io::stderr().write_all(line.as_bytes()),
        };
    }
}
