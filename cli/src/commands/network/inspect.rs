//! `network inspect`: prints networks in docker's JSON format.

use crate::error::Error;
use clap::Args;
use docker::document::network::Entry;
use engine::Engine;
use std::process::ExitCode;

/// Show details of networks
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Network names or IDs
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
}

/// Prints the requested networks. If one is missing, still prints the others and returns a failure
/// code.
pub(crate) fn run(engine: &Engine, args: &Inspect) -> Result<ExitCode, Error> {
    crate::output::inspect(&args.networks, args.format.as_deref(), &|name| {
        Ok(Entry::find(engine, name)?.inspect(engine)?)
    })
}
