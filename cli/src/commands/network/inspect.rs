//! `network inspect`: prints networks in docker's JSON format.

use crate::commands::Global;
use crate::commands::connection::direct_client;
use crate::commands::container::open;
use crate::error::Error;
use clap::Args;
use docker::document::network::Entry;
use engine::filter::ListFilter;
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
pub(crate) fn run(global: &Global, args: &Inspect) -> Result<ExitCode, Error> {
    if let Some(client) = direct_client() {
        let own = super::ls::overlays(&client, &ListFilter::networks(&[]).map_err(super::invalid_filter)?)?;
        return crate::output::inspect(&args.networks, args.format.as_deref(), &|name| Ok(find(&own, name)?.summary()));
    }
    let engine = &open(global)?;
    crate::output::inspect(&args.networks, args.format.as_deref(), &|name| {
        Ok(Entry::find(engine, name)?.inspect(engine)?)
    })
}

/// Finds one of a member's networks by its name, or by a unique start of its id.
fn find<'a>(networks: &'a [Entry], text: &str) -> Result<&'a Entry, Error> {
    let mut by_id = networks.iter().filter(|entry| !text.is_empty() && entry.id.starts_with(text));
    match (networks.iter().find(|entry| entry.name == text), by_id.next(), by_id.next()) {
        (Some(entry), _, _) | (None, Some(entry), None) => Ok(entry),
        _ => Err(Error::new(format!("your projects have no network {text}")).hint("`shoal network ls` lists them")),
    }
}
