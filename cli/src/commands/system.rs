//! The `system prune`, `generate` and `boot` commands.

pub(super) mod compact;
pub(super) mod df;
pub(super) mod doctor;
pub(super) mod events;
pub(super) mod info;
pub(super) mod service;

use crate::commands::Global;
use crate::commands::container::{open, prune};
use crate::error::Error;
use crate::output::prompt::warned;
use engine::Engine;
use engine::boot::{container_unit, node_unit};
use std::process::ExitCode;
use text::quantity::show_total;

/// Remove stopped containers, unused networks, unused images and unused build cache
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Remove all unused images, not only untagged ones
    #[arg(short, long)]
    all: bool,
    /// Also remove unused anonymous volumes
    #[arg(long)]
    volumes: bool,
    /// Also remove this host's stored metrics, archived logs and the logs of removed containers
    #[arg(long, conflicts_with = "filter")]
    history: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Remove only objects that match a filter: label=KEY[=VALUE], label!=KEY[=VALUE] or until=TIME
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
}

/// Print the default AppArmor profile for containers; load it with `apparmor_parser -r`
#[derive(Debug, clap::Args)]
pub(crate) struct ApparmorArgs {}

/// Generate a systemd unit for a container or for this host's mesh node
#[derive(Debug, clap::Args)]
pub(crate) struct SystemdArgs {
    /// Container name or ID
    #[arg(required_unless_present = "mesh", conflicts_with = "mesh")]
    container: Option<String>,
    /// Generate a unit for the node that was set up with `mesh up`
    #[arg(long)]
    mesh: bool,
}

/// Start containers that should be running, after a reboot or after their monitor was killed
#[derive(Debug, clap::Args)]
pub(crate) struct BootArgs {}

pub(crate) fn prune(global: &Global, args: &PruneArgs) -> Result<ExitCode, Error> {
    let engine = &open(global)?;
    if args.volumes && args.filter.iter().any(|filter| filter.starts_with("until=")) {
        return Err(Error::new("the \"until\" filter is not supported with \"--volumes\"").code(2));
    }
    if let Some(filter) =
        args.filter.iter().find(|text| !["label=", "label!=", "until="].iter().any(|known| text.starts_with(known)))
    {
        return Err(Error::new(format!("invalid filter '{filter}'"))
            .hint("supported filters: label=, label!= and until=")
            .code(2));
    }
    let mut what =
        "This will remove:\n  - all stopped containers\n  - all networks not used by at least one container\n"
            .to_owned();
    if args.volumes {
        what.push_str("  - all anonymous volumes not used by at least one container\n");
    }
    if args.history {
        what.push_str("  - all stored metrics, archived logs and logs of removed containers\n");
    }
    what.push_str(if args.all {
        "  - all images without at least one container associated to them\n  - all build cache\n"
    } else {
        "  - all dangling images\n  - unused build cache\n"
    });
    for filter in &args.filter {
        what.push_str(&format!("\n  Items to be pruned will be filtered with: {filter}\n"));
    }
    if !args.force && !warned(&what)? {
        return Ok(ExitCode::FAILURE);
    }
    let mut pruned = prune::prune(engine, &args.filter)?;
    crate::commands::network::prune_networks(engine, &args.filter)?;
    if args.volumes {
        pruned.bytes += crate::commands::volume::prune_volumes(engine, &args.filter)?;
    }
    if args.history {
        pruned.bytes += observe::Host::open_existing(engine.roots()).prune_history()?;
    }
    pruned.bytes += crate::commands::image::prune_for_system(global, args.all, &args.filter)?;
    pruned.bytes += crate::commands::build::cache::prune_for_system(engine, args.all, &args.filter)?;
    // A filter may have kept the entries of an image that was removed.
    crate::commands::image::limit_build_cache(global);
    println!("Total reclaimed space: {}", show_total(pruned.bytes));
    Ok(pruned.code)
}

pub(crate) fn apparmor(_global: &Global, _args: &ApparmorArgs) -> Result<(), Error> {
    print!("{}", engine::container::apparmor::PROFILE);
    Ok(())
}

pub(crate) fn systemd(global: &Global, args: &SystemdArgs) -> Result<(), Error> {
    let engine = open(global)?;
    let own = engine::host::program::shoal()?;
    let Some(container) = &args.container else {
        let root = global.root.as_ref().map_or(String::new(), |root| format!(" --root {}", root.display()));
        print!("{}", node_unit(&own, &root, &engine.roots().data));
        return Ok(());
    };
    let container = engine.find(container)?;
    let flags = format!(" {}", global.local_flags().join(" ".as_ref()).display());
    print!("{}", container_unit(&container, &own, &flags, &engine.roots().data));
    Ok(())
}

pub(crate) fn boot(engine: &Engine, _args: &BootArgs) -> Result<ExitCode, Error> {
    let (containers, damaged) = engine.all()?;
    damaged.iter().for_each(|container| eprintln!("WARNING: container {container}"));
    let errors = engine::boot::resume(engine, &containers, &|container, warnings| {
        crate::output::warn(warnings);
        println!("{}", container.name());
    });
    let code = ExitCode::from(u8::from(!errors.is_empty()));
    for error in errors {
        Error::from(error).report();
    }
    Ok(code)
}
