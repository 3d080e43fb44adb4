//! `network prune`.

use super::invalid_filter;
use crate::error::Error;
use crate::output::prompt::agreed;
use clap::Args;
use engine::Engine;
use engine::host::objects::prune_filter;

/// Remove all networks that no container or service uses, including overlay networks
#[derive(Debug, Args)]
pub(crate) struct Prune {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Remove only networks that match a filter: label=KEY[=VALUE], label!=KEY[=VALUE] or
    /// until=TIME
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
}

/// Removes unused networks and prints their names.
pub(crate) fn run(engine: &Engine, args: &Prune) -> Result<(), Error> {
    let filters = prune_filter(&args.filter).map_err(invalid_filter)?;
    if !agreed("all networks not used by at least one container or service", args.force)? {
        return Ok(());
    }
    let mut removed = engine.prune_networks(&filters)?;
    let overlays = docker::overlays::prune(engine, &filters, &mut removed);
    print(&removed);
    super::warn(&overlays?);
    Ok(())
}

/// Prints the names of the removed networks in docker's format.
pub(super) fn print(removed: &[String]) {
    if !removed.is_empty() {
        println!("Deleted Networks:\n{}\n", removed.join("\n"));
    }
}
