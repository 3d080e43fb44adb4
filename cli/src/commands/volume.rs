//! The `shoal volume` commands.

pub(crate) mod backup;
pub(crate) mod handover;
mod member;
pub(crate) mod mesh;
pub(crate) mod promote;

use crate::commands::Global;
use crate::commands::connection::{HostFlag, direct_client};
use crate::commands::container::open;
use crate::commands::network::{invalid_filter, pair};
use crate::error::Error;
use crate::output::prompt::agreed;
use crate::output::{Column, Format, each, labels};
use clap::Args;
use docker::document;
use engine::filter::{ListFilter, PruneFilter};
use engine::host::objects::prune_filter;
use engine::{Engine, volume};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::ExitCode;
use text::quantity::show_total;

/// Create a volume
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Volume driver
    #[arg(short, long, default_value = "local", value_parser = ["local"])]
    driver: String,
    /// Set a driver option (keys: type, device, o)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = pair)]
    opt: Vec<(String, String)>,
    /// Set a label on the volume
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    label: Vec<(String, String)>,
    /// Name of the volume; omit it to create an anonymous volume
    name: Option<String>,
}

/// List volumes on all mesh nodes (only on this host with --quiet, --format or --filter)
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Filter volumes (keys: name, label, driver, dangling=true|false)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Print only volume names
    #[arg(short, long)]
    quiet: bool,
}

/// Show details of volumes
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// Remove volumes
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Do not fail on volumes that do not exist
    #[arg(short, long)]
    force: bool,
    /// Volumes to remove; use NODE:VOLUME for a volume on another node
    #[arg(required = true, value_name = "[NODE:]VOLUME")]
    volumes: Vec<String>,
}

/// Remove unused anonymous volumes, except those of services
#[derive(Debug, Args)]
pub(crate) struct Prune {
    /// Also remove unused named volumes
    #[arg(short, long)]
    all: bool,
    /// On all nodes, remove volumes of deleted services and old copies of moved volumes
    #[arg(long, conflicts_with_all = ["all", "filter"])]
    services: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Remove only volumes that match a filter: label=KEY[=VALUE] or label!=KEY[=VALUE]
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
}

/// Export the contents of a volume as a tar archive
#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Write to a file instead of stdout
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Volume to export; use NODE:VOLUME for a volume on another node
    #[arg(value_name = "[NODE:]VOLUME", value_parser = mesh::place)]
    volume: mesh::Place,
}

/// Extract a tar archive into a volume, creating it if needed and overwriting files of the same
/// name
#[derive(Debug, Args)]
pub(crate) struct Import {
    /// Import even if a running container uses the volume
    #[arg(short, long)]
    force: bool,
    /// Volume to import into; use NODE:VOLUME for a volume on another node
    #[arg(value_name = "[NODE:]VOLUME", value_parser = mesh::place)]
    volume: mesh::Place,
    /// Tar archive to import, optionally compressed (`-` for stdin)
    #[arg(default_value = "-", value_name = "FILE")]
    source: PathBuf,
}

/// Copy a volume between nodes; run the command again to resume an interrupted copy
#[derive(Debug, Args)]
pub(crate) struct Copy {
    /// Source volume, which must not be in use by a running container
    #[arg(value_name = "[NODE:]VOLUME", value_parser = mesh::place)]
    from: mesh::Place,
    /// Destination volume, which must not exist yet
    #[arg(value_name = "[NODE:]VOLUME", value_parser = mesh::place)]
    to: mesh::Place,
    #[command(flatten)]
    at: HostFlag,
}

/// Give up the lost data of a volume, and use another copy or its present content instead
#[derive(Debug, Args)]
pub(crate) struct Adopt {
    /// Number of the replica that gets the copy, if several replicas had their own volume
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replica: Option<u32>,
    /// Never again count an empty folder as a loss, because the volume's program empties it
    #[arg(long)]
    may_be_empty: bool,
    /// Copy to use: a volume, or the absolute path of a host folder
    #[arg(value_name = "[NODE:]VOLUME", value_parser = mesh::place)]
    volume: mesh::Place,
    #[command(flatten)]
    at: HostFlag,
}

pub(crate) fn create(global: &Global, args: Create) -> Result<(), Error> {
    if let Some(client) = direct_client() {
        return member::create(&client, args);
    }
    let engine = open(global)?;
    let options = args.opt.into_iter().collect();
    let labels = args.label.into_iter().collect();
    let volume = engine.create_volume(args.name.as_deref().unwrap_or_default(), &options, &labels)?;
    println!("{}", volume.name);
    Ok(())
}

pub(crate) fn ls(global: &Global, args: &Ls) -> Result<(), Error> {
    if let Some(client) = direct_client() {
        return member::ls(&client, args);
    }
    let plain = !args.quiet && args.format.is_none() && args.filter.is_empty();
    match plain.then(|| mesh::all(global)).flatten() {
        Some(view) => mesh::print(&view),
        None => {
            list(&open(global)?, args)?;
            if plain {
                mesh::warn_only_local(global);
            }
            Ok(())
        }
    }
}

pub(crate) fn rm(global: &Global, args: &Rm) -> Result<(), Error> {
    if let Some(client) = direct_client() {
        return each(&args.volumes, |name| member::remove(global, &client, name, args.force));
    }
    let engine = open(global)?;
    each(&args.volumes, |name| {
        if let Some((node, volume)) = name.rsplit_once(':') {
            return mesh::remove(global, node, volume, args.force);
        }
        match engine.remove_volume(name) {
            Ok(volume) => {
                if volume.is_kept() {
                    mesh::forget(global, name);
                }
                Ok(Some(name.to_owned()))
            }
            Err(volume::Error::NotFound { .. }) if args.force => Ok(None),
            Err(error) => Err(mesh::missing(global, name, error)),
        }
    })
}

fn list(engine: &Engine, args: &Ls) -> Result<(), Error> {
    let found = engine.list_volumes(&ListFilter::volumes(&args.filter).map_err(invalid_filter)?)?;
    if args.quiet && args.format.is_none() {
        found.iter().for_each(|volume| println!("{}", volume.name));
        return Ok(());
    }
    let rows: Vec<Value> = found
        .iter()
        .map(|volume| {
            json!({
                "Driver": volume.driver,
                "Name": volume.name,
                "Scope": "local",
                "Mountpoint": engine.volumes().path(volume),
                "Labels": labels(&volume.labels),
                "Label": volume.labels,
            })
        })
        .collect();
    print!("{}", Format::parse(args.format.as_deref())?.render(&rows, &COLUMNS, &MORE)?);
    Ok(())
}

const COLUMNS: [Column; 2] = [("Driver", "DRIVER"), ("Name", "VOLUME NAME")];
const MORE: [Column; 3] = [("Scope", "SCOPE"), ("Mountpoint", "MOUNTPOINT"), ("Labels", "LABELS")];

pub(crate) fn inspect(global: &Global, args: &Inspect) -> Result<ExitCode, Error> {
    if let Some(client) = direct_client() {
        return crate::output::inspect(&args.volumes, args.format.as_deref(), &|name| member::inspect(&client, name));
    }
    let engine = open(global)?;
    let volumes = engine.volumes();
    crate::output::inspect(&args.volumes, args.format.as_deref(), &|name| {
        Ok(document::volume::inspect(&volumes, &volumes.require(name)?))
    })
}

pub(crate) fn prune(global: &Global, args: &Prune) -> Result<ExitCode, Error> {
    if args.services {
        return mesh::prune(global, args.force);
    }
    let filters = prune_filter(&args.filter).map_err(invalid_filter)?;
    let what = if args.all { "all local volumes" } else { "anonymous local volumes" };
    if !agreed(&format!("{what} not used by at least one container (those of services stay)"), args.force)? {
        return Ok(ExitCode::SUCCESS);
    }
    println!("Total reclaimed space: {}", show_total(remove_unused(&open(global)?, args.all, &filters)?));
    Ok(ExitCode::SUCCESS)
}

/// Removes unused anonymous volumes, and unused named volumes too if `all` is set. Prints their
/// names in docker's format and returns the bytes freed.
pub(super) fn remove_unused(engine: &Engine, all: bool, filters: &PruneFilter) -> Result<u64, Error> {
    let (names, bytes) = engine.prune_volumes(all, filters)?;
    if !names.is_empty() {
        println!("Deleted Volumes:\n{}\n", names.join("\n"));
    }
    Ok(bytes)
}

/// Removes unused anonymous volumes for `system prune --volumes` and returns the bytes freed.
pub(crate) fn prune_volumes(engine: &Engine, filters: &[String]) -> Result<u64, Error> {
    remove_unused(engine, false, &prune_filter(filters).map_err(invalid_filter)?)
}
