//! `compose watch`.

use super::console;
use super::lifecycle::Services;
use crate::commands::Global;
use crate::error::Error;
use project::converge::{self, Options};
use project::images::{Builds, Pull};
use project::order;
use project::watch::Watch;

/// Update the containers of services when their source files change
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Do not build and start the services first
    #[arg(long)]
    no_up: bool,
    /// Remove the image that a rebuild replaces
    #[arg(long, value_name = "BOOL", default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    prune: bool,
    /// Do not print the progress of builds
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    names: Services,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let session = console::load(global, &args.names.services)?;
    let graph = session.selection(&args.names.services, false);
    let pull = Pull { builds: Builds::Always, quiet_build: args.quiet, ..Pull::default() };
    let watch = Watch::new(&session, &graph, pull, args.prune)?;
    if !args.no_up {
        let members = converge::run(&session, &graph, &Options { pull, ..Options::default() })?;
        order::start(&session, &graph, &members)?;
    }
    if !session.progress.dry_run {
        watch.run(&session)?;
    }
    Ok(())
}
