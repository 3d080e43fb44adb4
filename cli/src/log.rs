//! Logging: formats `tracing` events as text or JSON, one line per event.
//!
//! `--log-level` (or `SHOAL_LOG`) and `--log-format` configure the log. It goes to stderr, except
//! that a detached node writes to a size-limited file. Ordinary commands install no subscriber
//! unless a level is set.
//!
//! Events must record fields with [`std::fmt::Display`], never with `Debug`, which could expose
//! every field of a struct. `tests/suites/tidy.rs` enforces this.
//!
//! The filter is `Targets`, because `EnvFilter` inspects every span. The formatter is our own,
//! because `tracing_subscriber::fmt` nests the fields of spans in JSON.

use crate::error::Error;
use base::journal::Journal;
use base::journal::spool::{BoundedFile, Spool};
use clap::{Args, ValueEnum};
use serde_json::{Map, Value};
use std::fmt::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;

/// Maximum logged length of one field value, in bytes. Longer values, such as error output from
/// other programs, are truncated.
const VALUE_BYTES_MAX: usize = 4 << 10;
/// Size in bytes at which the log file of a background mesh node is rotated. One rotated file is
/// kept. The size is enough for weeks of normal logging, or hours at the most verbose level.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The crates that the target `node` also selects.
const NODE_CRATES: [&str; 16] = [
    "base",
    "cluster",
    "data",
    "discovery",
    "fleet",
    "host",
    "images",
    "members",
    "monitoring",
    "operation",
    "replicas",
    "secrets",
    "services",
    "storage",
    "teams",
    "traffic",
];

/// Logging flags. They are listed in the top-level help and hidden from each command's help.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Log {
    /// Log level (error, warn, info, debug or trace), or per-module levels such as
    /// node=debug,p2p=info
    #[arg(long, global = true, env = "SHOAL_LOG", value_name = "LEVEL", hide = true)]
    log_level: Option<Filter>,
    /// Log output format
    #[arg(long, global = true, value_name = "FORMAT", default_value = "text", hide = true)]
    log_format: Format,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

/// Log levels by module path prefix, such as `node` or `p2p::swarm`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Filter {
    /// The level for targets not listed in `named`.
    rest: Option<LevelFilter>,
    named: Vec<(String, LevelFilter)>,
}

impl std::str::FromStr for Filter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let level = |word: &str| {
            let known = ["off", "error", "warn", "info", "debug", "trace"].contains(&word);
            let level = known.then(|| word.parse().ok()).flatten();
            level.ok_or_else(|| format!("unknown level {word:?}: use error, warn, info, debug, trace or off"))
        };
        let mut filter = Self::default();
        for part in text.split(',').map(str::trim) {
            match part.split_once('=') {
                Some((target, word)) => filter.named.push((target.to_owned(), level(word)?)),
                None => filter.rest = Some(level(part)?),
            }
        }
        Ok(filter)
    }
}

impl Filter {
    fn targets(&self, rest: LevelFilter) -> Targets {
        // openraft logs an error for each message that a missing voter does not answer.
        let quiet = Targets::new().with_target("openraft", LevelFilter::OFF);
        let of_node = self.named.iter().filter(|(target, _)| target == "node");
        let of_crates = of_node.flat_map(|(_, level)| NODE_CRATES.map(|name| (name, *level)));
        quiet.with_default(self.rest.unwrap_or(rest)).with_targets(of_crates).with_targets(self.named.iter().cloned())
    }
}

/// A guard that flushes the log of a node or server when dropped.
#[derive(Debug)]
pub(crate) struct Running {
    lines: Spool,
    /// The mesh node's event journal, which is flushed along with the log. `None` if the process is
    /// not a mesh node, as with `shoal image serve`.
    journal: Option<Arc<Journal>>,
}

impl Drop for Running {
    /// Flushes queued lines, so that the last messages before exit are not lost.
    fn drop(&mut self) {
        self.lines.flush();
        if let Some(journal) = &self.journal {
            journal.flush();
        }
    }
}

impl Log {
    /// Initializes logging to stderr if a log level is set.
    pub(crate) fn begin(&self) -> Result<(), Error> {
        if self.log_level.is_none() {
            return Ok(());
        }
        self.begin_with(LevelFilter::OFF, |line: String| eprintln!("{line}"))
    }

    /// Initializes non-blocking logging for a foreground server. The default level is `warn`.
    pub(crate) fn begin_server(&self) -> Result<Running, Error> {
        let lines = self.spool(None)?;
        let queue = lines.clone();
        self.begin_with(LevelFilter::WARN, move |line| queue.line(line))?;
        Ok(Running { lines, journal: None })
    }

    /// Starts a background thread that writes queued log lines to `file`, or to stderr if `file` is
    /// `None`. If the queue overflows, the thread logs how many lines were dropped.
    fn spool(&self, mut file: Option<BoundedFile>) -> Result<Spool, Error> {
        let format = self.log_format;
        Ok(Spool::start("log", move |line, lost| {
            if lost > 0 {
                put(&mut file, &format.line(&LogEntry::lost(lost)));
            }
            put(&mut file, line);
        })?)
    }

    /// Installs a global `tracing` subscriber that passes each formatted line to `write`. `rest` is
    /// the log level for modules that `--log-level` does not cover.
    fn begin_with(&self, rest: LevelFilter, write: impl Fn(String) + Send + Sync + 'static) -> Result<(), Error> {
        let lines = Lines { format: self.log_format, write };
        let filter = self.log_level.clone().unwrap_or_default().targets(rest);
        tracing::subscriber::set_global_default(tracing_subscriber::registry().with(lines.with_filter(filter)))
            .map_err(Error::from)
    }

    /// Initializes logging and the event journal for a node. The default level is `info`.
    ///
    /// If `file` is set, both the log and stderr are written to it.
    pub(crate) fn begin_node(&self, journal: &Arc<Journal>, file: Option<&Path>) -> Result<Running, Error> {
        let format = self.log_format;
        let lines = self.spool(file.map(|path| BoundedFile::new(path, FILE_BYTES_MAX)))?;
        let queue = lines.clone();
        let layer = Lines { format, write: move |line| queue.line(line) };
        let filter = self.log_level.clone().unwrap_or_default().targets(LevelFilter::INFO);
        let log = tracing_subscriber::registry().with(layer.with_filter(filter)).with(journal.layer());
        tracing::subscriber::set_global_default(log)?;
        Ok(Running { lines, journal: Some(Arc::clone(journal)) })
    }
}

/// Writes a log line to `file` or stderr. If the write fails, such as on a full disk, the line is
/// dropped.
fn put(file: &mut Option<BoundedFile>, line: &str) {
    match file.as_mut().map(|file| file.write(line)) {
        None => eprintln!("{line}"),
        // The log was rotated to a new file. Point stderr at that file, so that panics and fatal
        // errors are written to it too.
        Some(Ok(Some(file))) => drop(nix::unistd::dup2_stderr(file)),
        Some(_) => {}
    }
}

/// The fields of a span or event, in recording order.
#[derive(Debug, Default, Clone)]
struct Fields(Vec<(&'static str, Value)>);

impl Fields {
    fn put(&mut self, field: &Field, value: Value) {
        self.0.retain(|(name, _)| *name != field.name());
        self.0.push((field.name(), value));
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value[..value.floor_char_boundary(VALUE_BYTES_MAX)].into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_u128(&mut self, field: &Field, value: u128) {
        self.put(field, u64::try_from(value).unwrap_or(u64::MAX).into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }
}

/// A log event ready for formatting.
struct LogEntry {
    level: Level,
    target: &'static str,
    message: String,
    fields: Vec<(&'static str, Value)>,
}

impl LogEntry {
    /// Creates the warning that `count` log lines were dropped.
    fn lost(count: u64) -> Self {
        let message = "lines of this log were lost: the disk or the reader was too slow".to_owned();
        Self { level: Level::WARN, target: "shoal::log", message, fields: vec![("count", count.into())] }
    }
}

impl Format {
    fn line(self, entry: &LogEntry) -> String {
        let time = text::time::rfc3339(kernel::time::now());
        // Truncate to millisecond precision.
        let time = format!("{}Z", &time[..23]);
        match self {
            Self::Text => {
                let mut line = format!("{time} {:<5} {}: ", entry.level, entry.target);
                escape(&mut line, &entry.message);
                for (name, value) in &entry.fields {
                    let _ = write!(line, " {name}=");
                    match value {
                        Value::String(text) if text.is_empty() || text.contains([' ', '"', '=']) => {
                            let _ = write!(line, "{text:?}");
                        }
                        Value::String(text) => escape(&mut line, text),
                        value => drop(write!(line, "{value}")),
                    }
                }
                line
            }
            Self::Json => {
                let mut object: Map<String, Value> =
                    entry.fields.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
                let level = entry.level.as_str().to_lowercase();
                for (name, value) in
                    [("time", time.as_str()), ("level", &level), ("target", entry.target), ("message", &entry.message)]
                {
                    object.insert(name.to_owned(), value.into());
                }
                Value::Object(object).to_string()
            }
        }
    }
}

/// Appends `text` with control characters escaped, so that untrusted input cannot inject lines or
/// terminal escape sequences.
fn escape(line: &mut String, text: &str) {
    for letter in text.chars() {
        match letter.is_control() {
            true => line.extend(letter.escape_default()),
            false => line.push(letter),
        }
    }
}

/// A `tracing` layer that formats each event as a line, including the fields of its enclosing
/// spans.
struct Lines<W> {
    format: Format,
    write: W,
}

impl<S, W> Layer<S> for Lines<W>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    W: Fn(String) + 'static,
{
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        if let Some(span) = context.span(id) {
            span.extensions_mut().replace(fields);
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if let Some(span) = context.span(id)
            && let Some(fields) = span.extensions_mut().get_mut::<Fields>()
        {
            values.record(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut own = Fields::default();
        event.record(&mut own);
        let mut entry = LogEntry {
            level: *event.metadata().level(),
            target: event.metadata().target(),
            message: String::new(),
            fields: Vec::new(),
        };
        for span in context.event_scope(event).into_iter().flat_map(|scope| scope.from_root()) {
            let extensions = span.extensions();
            let Some(Fields(fields)) = extensions.get::<Fields>() else { continue };
            entry.fields.extend(fields.iter().cloned());
        }
        for (name, value) in own.0 {
            match (name, value) {
                ("message", Value::String(text)) => entry.message = text,
                // If an enclosing span has a field of the same name, replace it with the event's
                // field.
                (name, value) => {
                    entry.fields.retain(|(known, _)| *known != name);
                    entry.fields.push((name, value));
                }
            }
        }
        (self.write)(self.format.line(&entry));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    /// Returns the lines that `work` logs.
    fn logged(format: Format, filter: &str, work: impl FnOnce()) -> Vec<String> {
        let lines = Arc::<Mutex<Vec<String>>>::default();
        let kept = Arc::clone(&lines);
        let layer = Lines { format, write: move |line| kept.lock().unwrap().push(line) };
        let filter: Filter = filter.parse().unwrap();
        let log = tracing_subscriber::registry().with(layer.with_filter(filter.targets(LevelFilter::OFF)));
        tracing::subscriber::with_default(log, work);
        let lines = lines.lock().unwrap();
        lines.clone()
    }

    fn deploy() {
        let span = tracing::info_span!("instance", service = "web", revision = "5f", instance = "web.1");
        let _in = span.entered();
        tracing::info!(container = "c1", ms = 12, "runs");
        tracing::warn!(target: "p2p::swarm", peer = %"a b", revision = "60", "two\nlines \u{1b}[31m");
        tracing::debug!("not asked for");
    }

    #[test]
    fn a_line_of_text_has_the_fields_of_its_spans() {
        let lines = logged(Format::Text, "info", deploy);
        let ends: Vec<&str> = lines.iter().map(|line| &line[25..]).collect();
        assert_eq!(
            ends,
            [
                "INFO  shoal::log::tests: runs service=web revision=5f instance=web.1 container=c1 ms=12",
                r#"WARN  p2p::swarm: two\nlines \u{1b}[31m service=web instance=web.1 peer="a b" revision=60"#,
            ]
        );
    }

    #[test]
    fn a_line_of_json_is_flat() {
        let lines = logged(Format::Json, "info,p2p=off", deploy);
        assert_eq!(lines.len(), 1);
        let object: Value = serde_json::from_str(&lines[0]).unwrap();
        assert_eq!(object["service"], "web");
        assert_eq!((&object["ms"], &object["level"], &object["message"]), (&12.into(), &"info".into(), &"runs".into()));
    }

    #[test]
    fn filter_sets_levels_per_target_and_rejects_unknown_levels() {
        let filter: Filter = "fleet=warn, node=debug, p2p=warn".parse().unwrap();
        let targets = filter.targets(LevelFilter::INFO);
        assert!(targets.would_enable("node::api", &Level::DEBUG) && !targets.would_enable("p2p::swarm", &Level::INFO));
        assert!(targets.would_enable("traffic::routes", &Level::DEBUG) && !targets.would_enable("fleet", &Level::INFO));
        assert!(targets.would_enable("image::pull", &Level::INFO), "other targets keep the default level");
        for text in ["loud", "node=loud", "", "node"] {
            assert!(text.parse::<Filter>().is_err(), "{text}");
        }
    }
}
