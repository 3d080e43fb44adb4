//! `shoal search`.

use super::registry_args::{RegistryArgs, block_on};
use crate::commands::Global;
use crate::error::Error;
use crate::output::listing::{Entry, Output};
use image::remote::search::{Found, search};

/// Search a registry for repositories
///
/// Example: shoal search registry.example.com/api
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Maximum number of results from each registry
    #[arg(long, value_name = "N", default_value_t = 25, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    output: Output,
    /// Part of a name. `REGISTRY/` alone lists all [default registry: those of short image names]
    #[arg(value_name = "[REGISTRY/]TERM")]
    term: String,
}

/// Maximum number of characters of a description in the table, as in docker.
const DESCRIPTION_MAX: usize = 45;

pub(crate) fn run(_: &Global, args: &Args) -> Result<(), Error> {
    let settings = args.registry.settings()?;
    let (registries, term) = match args.term.split_once('/').filter(|_| oci::reference::names_registry(&args.term)) {
        Some((registry, term)) => (vec![registry.to_owned()], term),
        None => (settings.config.search_registries(), args.term.as_str()),
    };
    if registries.len() > 1 && args.registry.creds.is_some() {
        return Err(Error::new("--creds needs the name of one registry").hint("shoal search REGISTRY/TERM").code(2));
    }
    let mut found = Vec::new();
    for registry in &registries {
        found.extend(block_on(search(&settings, registry, term, args.limit.into()))??);
    }
    args.output.print(&["NAME", "DESCRIPTION"], &found, |Found { name, description }| {
        let length = if args.output.no_trunc { usize::MAX } else { DESCRIPTION_MAX };
        let description = description.chars().map(|letter| if letter.is_control() { ' ' } else { letter });
        let description = description.take(length).collect();
        Entry { id: name.clone(), name: name.clone(), cells: vec![name.clone(), description] }
    })
}
