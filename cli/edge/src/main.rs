//! `shoal-edge`, the HTTP proxy of a node. The node process starts it; see
//! docs/reference/routes.md.

use lexopt::prelude::*;
use std::io::Write;
use std::process::ExitCode;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// glibc's allocator took 5 % of the CPU time of a request.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "\
The HTTP proxy of a shoal node. `shoal mesh up` starts it once a route exists.

Usage: shoal-edge --dir DIR [--workers N] [--debug]

Options:
      --dir DIR    Directory with the snapshot of routes and the control socket
      --workers N  Number of threads that serve connections [default: one per CPU, up to 16]
      --debug      Also log failures of single connections
  -h, --help       Print help
  -V, --version    Print version";

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("shoal-edge: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn std::error::Error>> {
    let mut dir = None;
    let mut workers = None;
    let mut level = Level::INFO;
    let mut parser = lexopt::Parser::from_env();
    while let Some(argument) = parser.next()? {
        match argument {
            Long("dir") => dir = Some(parser.value()?.into()),
            Long("workers") => workers = Some(parser.value()?.parse()?),
            Long("debug") => level = Level::DEBUG,
            Short('h') | Long("help") => return Ok(writeln!(std::io::stdout(), "{USAGE}")?),
            Short('V') | Long("version") => {
                return Ok(writeln!(std::io::stdout(), "shoal-edge {}", env!("CARGO_PKG_VERSION"))?);
            }
            _ => return Err(argument.unexpected().into()),
        }
    }
    let dir = dir.ok_or("--dir is missing; see shoal-edge --help")?;
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Stderr(level)))?;
    Ok(edge::run(&edge::Options { dir, workers })?)
}

/// Writes the proxy's own log events to stderr, up to a level.
struct Stderr(Level);

impl<S: Subscriber> Layer<S> for Stderr {
    // Events and spans of the libraries are switched off for good, so they cost nothing.
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        *metadata.level() <= self.0 && metadata.target().starts_with("edge")
    }

    fn max_level_hint(&self) -> Option<tracing::level_filters::LevelFilter> {
        Some(self.0.into())
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let seconds = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let mut line = format!("{seconds} {}", event.metadata().level());
        event.record(&mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| match field.name() {
            "message" => line.push_str(&format!(" {value:?}")),
            name => line.push_str(&format!(" {name}={value:?}")),
        });
        line.push('\n');
        let _ = std::io::stderr().write_all(line.as_bytes());
    }
}
