//! `compose down`.

use super::console;
use super::lifecycle::Timeout;
use crate::commands::Global;
use crate::error::Error;
use project::down::{self, RemoveImages};

/// Stop and remove the containers and networks of the project
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Also remove containers of services that are not in the compose file, and those of `compose
    /// run`
    #[arg(long)]
    remove_orphans: bool,
    /// Also remove images: all, or only those of services without an `image` key (local)
    #[arg(long, value_name = "TYPE", value_parser = ["local", "all"])]
    rmi: Option<String>,
    /// Also remove the named and anonymous volumes of the selected services
    #[arg(short, long, alias = "volume")]
    volumes: bool,
    #[command(flatten)]
    timeout: Timeout,
    /// Service names [default: all services]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let options = down::Options {
        services: &args.services,
        remove_orphans: args.remove_orphans,
        volumes: args.volumes,
        images: args.rmi.as_ref().map(|kind| if kind == "all" { RemoveImages::All } else { RemoveImages::Local }),
        timeout: args.timeout.timeout,
    };
    down::run(&console::open(global, &args.services)?, &options)?;
    Ok(())
}
