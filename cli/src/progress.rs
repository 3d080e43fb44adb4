//! Progress output on stderr, as bars, plain lines or JSON lines.
//!
//! Terminal control sequences are used only if stderr is a terminal.

use clap::ValueEnum;
use image::progress::{Content, Event, Progress};
use indicatif::{DecimalBytes, MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use kernel::sync::locked;
use oci::Digest;
use serde_json::json;
use std::collections::HashMap;
use std::io::IsTerminal as _;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Minimum interval between JSON progress updates for one blob.
const JSON_EVERY: Duration = Duration::from_millis(200);

/// The style of progress output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum Mode {
    /// Progress bars on a terminal, plain text otherwise
    #[default]
    Auto,
    /// Plain text, one line per event
    Plain,
    /// One JSON object per line
    Json,
    /// No progress output
    None,
}

/// Prints the progress events of image operations in the selected style.
pub(crate) enum Reporter {
    Bars(Mutex<Bars>),
    Plain(Mutex<HashMap<Digest, u64>>),
    Json(Mutex<HashMap<Digest, Instant>>),
    Quiet,
}

/// The terminal progress bars, one per blob.
pub(crate) struct Bars {
    all: MultiProgress,
    by_digest: HashMap<Digest, ProgressBar>,
    verb: &'static str,
}

impl Reporter {
    /// Creates a reporter for `mode`. `verb` is the label shown for a finished blob, such as
    /// "Pushed".
    pub(crate) fn new(mode: Mode, quiet: bool, verb: &'static str) -> Self {
        let terminal = std::io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
        match mode {
            _ if quiet => Self::Quiet,
            Mode::None => Self::Quiet,
            Mode::Json => Self::Json(Mutex::default()),
            Mode::Auto if terminal => {
                let all = MultiProgress::with_draw_target(ProgressDrawTarget::stderr_with_hz(10));
                Self::Bars(Mutex::new(Bars { all, by_digest: HashMap::new(), verb }))
            }
            Mode::Auto | Mode::Plain => Self::Plain(Mutex::default()),
        }
    }
}

impl Progress for Reporter {
    fn event(&self, event: Event<'_>) {
        match self {
            Self::Quiet => {}
            Self::Bars(bars) => locked(bars).event(&event),
            Self::Plain(sizes) => plain(&mut locked(sizes), &event),
            Self::Json(last) => json(&mut locked(last), &event),
        }
    }
}

impl Bars {
    fn event(&mut self, event: &Event<'_>) {
        match event {
            Event::Queued { digest, size, content } => {
                let style = "{prefix} {bar:24} {decimal_bytes:>10}/{decimal_total_bytes:<10} {decimal_bytes_per_sec:>12} {eta:>4}";
                let style = ProgressStyle::with_template(style).unwrap_or_else(|_| ProgressStyle::default_bar());
                let bar = self.all.add(ProgressBar::new(*size).with_style(style).with_prefix(digest.short()));
                bar.set_message(match content {
                    Content::Config => "config",
                    _ => "",
                });
                self.by_digest.insert(**digest, bar);
            }
            Event::Moved { digest, done, .. } => self.with(digest, |bar| bar.set_position(*done)),
            Event::Delta { digest, size } => self.with(digest, |bar| {
                let _ = self.all.println(delta_line(digest, *size, bar.length().unwrap_or(0)));
                bar.set_length(*size);
            }),
            Event::Whole { digest, size, reason } => {
                let _ = self.all.println(whole_line(digest, reason));
                self.with(digest, |bar| {
                    bar.reset();
                    bar.set_length(*size);
                });
            }
            Event::Unpacking { digest, done, .. } => self.with(digest, |bar| {
                bar.set_position(*done);
                bar.set_message("unpacking");
            }),
            Event::Retry { digest, cause, .. } => self.with(digest, |bar| bar.set_message((*cause).to_owned())),
            Event::Exists { digest } => self.with(digest, |bar| {
                bar.set_style(ProgressStyle::with_template("{prefix} {msg}").unwrap_or_else(|_| bar.style()));
                bar.finish_with_message("Already exists");
            }),
            Event::Done { digest } => {
                let verb = self.verb;
                self.with(digest, |bar| {
                    bar.set_position(bar.length().unwrap_or(0));
                    bar.finish_with_message(verb);
                });
            }
            Event::Message(text) => {
                let _ = self.all.println(text);
            }
        }
    }

    fn with(&self, digest: &Digest, act: impl FnOnce(&ProgressBar)) {
        if let Some(bar) = self.by_digest.get(digest) {
            act(bar);
        }
    }
}

fn plain(sizes: &mut HashMap<Digest, u64>, event: &Event<'_>) {
    // Our `eprintln!` ignores write errors: a closed stderr must not abort the transfer.
    match event {
        Event::Queued { digest, size, .. } => _ = sizes.insert(**digest, *size),
        Event::Exists { digest } => eprintln!("{}: Already exists", digest.short()),
        Event::Retry { digest, cause, wait_ms } => {
            eprintln!("{}: Retrying in {wait_ms} ms: {cause}", digest.short())
        }
        Event::Delta { digest, size } => {
            eprintln!("{}", delta_line(digest, *size, sizes.insert(**digest, *size).unwrap_or_default()));
        }
        Event::Whole { digest, size, reason } => {
            sizes.insert(**digest, *size);
            eprintln!("{}", whole_line(digest, reason));
        }
        Event::Done { digest } => {
            let size = sizes.get(*digest).copied().unwrap_or_default();
            eprintln!("{}: Complete ({})", digest.short(), DecimalBytes(size))
        }
        Event::Message(text) => eprintln!("{text}"),
        Event::Moved { .. } | Event::Unpacking { .. } => {}
    }
}

fn delta_line(digest: &Digest, size: u64, whole: u64) -> String {
    format!("{}: Using a delta of {} in place of {}", digest.short(), DecimalBytes(size), DecimalBytes(whole))
}

fn whole_line(digest: &Digest, reason: &str) -> String {
    format!("{}: Using the whole layer, because {reason}", digest.short())
}

fn json(last: &mut HashMap<Digest, Instant>, event: &Event<'_>) {
    if let Event::Moved { digest, done, size } | Event::Unpacking { digest, done, size } = event {
        if done < size && last.get(*digest).is_some_and(|at| at.elapsed() < JSON_EVERY) {
            return;
        }
        last.insert(**digest, Instant::now());
    }
    let line = match event {
        Event::Queued { digest, size, content } => {
            json!({"event": "queued", "digest": digest, "size": size, "content": format!("{content:?}").to_lowercase()})
        }
        Event::Exists { digest } => json!({"event": "exists", "digest": digest}),
        Event::Moved { digest, done, size } => {
            json!({"event": "moved", "digest": digest, "done": done, "size": size})
        }
        Event::Unpacking { digest, done, size } => {
            json!({"event": "unpacking", "digest": digest, "done": done, "size": size})
        }
        Event::Retry { digest, cause, wait_ms } => {
            json!({"event": "retry", "digest": digest, "cause": cause, "wait_ms": wait_ms})
        }
        Event::Delta { digest, size } => json!({"event": "delta", "digest": digest, "size": size}),
        Event::Whole { digest, size, reason } => {
            json!({"event": "whole", "digest": digest, "size": size, "reason": reason})
        }
        Event::Done { digest } => json!({"event": "done", "digest": digest}),
        Event::Message(text) => json!({"event": "message", "text": text}),
    };
    eprintln!("{line}");
}

/// A progress bar for a single transfer, shown only on a terminal.
#[derive(Debug)]
pub(crate) struct Transfer {
    bar: ProgressBar,
    begun: std::cell::Cell<bool>,
}

impl Transfer {
    /// Creates a progress bar labeled `name`.
    pub(crate) fn new(name: &str) -> Self {
        let style = "{prefix} {bar:28} {bytes:>10}/{total_bytes:<10} {bytes_per_sec:>12} {eta:>4} {msg}";
        let style = ProgressStyle::with_template(style).unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr_with_hz(10));
        Self { bar: bar.with_style(style).with_prefix(name.to_owned()), begun: std::cell::Cell::new(false) }
    }

    /// Updates the bytes transferred and the estimated total.
    pub(crate) fn show(&self, done: u64, total: u64) {
        self.begun.set(true);
        self.bar.set_length(total);
        self.bar.set_position(done);
    }

    /// Returns `true` once any progress has been reported.
    pub(crate) fn is_begun(&self) -> bool {
        self.begun.get()
    }

    /// Completes the bar and leaves it on screen.
    pub(crate) fn end(&self) {
        self.bar.set_position(self.bar.length().unwrap_or(0));
        self.bar.abandon();
    }
}
