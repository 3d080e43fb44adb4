//! `healthcheck run`.

use crate::error::Error;
use engine::Engine;
use std::io::IsTerminal as _;
use std::process::ExitCode;

/// Run a container's health check now; exit with 0 if healthy and 1 otherwise
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Container name or ID
    container: String,
}

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<ExitCode, Error> {
    let entry = engine.probe(&args.container)?;
    // When printing to a terminal, replace control characters in the health check's output with
    // `?`, so that the container cannot inject escape sequences.
    let terminal = std::io::stdout().is_terminal();
    let shown = |letter: char| if terminal && letter.is_control() && letter != '\n' { '?' } else { letter };
    println!("{}", entry.output.trim_end().chars().map(shown).collect::<String>());
    Ok(ExitCode::from(u8::from(entry.exit_code != 0)))
}
