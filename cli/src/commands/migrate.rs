//! `shoal migrate`: copies images, volumes and compose projects from Docker, and converts the
//! definitions of Marathon and Chronos.

use super::compose::console;
use crate::commands::Global;
use crate::error::Error;
use crate::output::table;
use project::migrate::{self, Docker, Filter, Inventory, Migration, Row};
use std::path::{Path, PathBuf};

/// The address at which dockerd listens by default.
const DOCKER_SOCKET: &str = "unix:///var/run/docker.sock";

/// Copy images, volumes and compose projects from Docker on this host
///
/// Docker is only read. Nothing in shoal is overwritten, and no container is started. The command
/// can be repeated: it skips the objects that it has already copied.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Socket of the Docker daemon
    #[arg(long, value_name = "unix://PATH", default_value = DOCKER_SOCKET, env = "DOCKER_HOST", hide_env_values = true)]
    from: String,
    /// Print the plan without copying anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    select: Flags,
    /// Copy volumes even if running containers can write to them. Such a copy can be inconsistent,
    /// and a database in it may be corrupt
    #[arg(long)]
    allow_running: bool,
}

/// The flags that select objects.
#[derive(Debug, clap::Args)]
struct Flags {
    /// Migrate all objects of these kinds, separated by commas [default: every kind, unless objects
    /// are selected by name]
    #[arg(long, value_name = "KINDS", value_enum, value_delimiter = ',')]
    only: Vec<Kind>,
    /// Migrate the image with this tag or id, with all its tags (can be repeated)
    #[arg(long, value_name = "NAME")]
    image: Vec<String>,
    /// Migrate this volume (can be repeated)
    #[arg(long, value_name = "NAME")]
    volume: Vec<String>,
    /// Migrate this compose project with its images and volumes (can be repeated)
    #[arg(long, value_name = "NAME")]
    project: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Kind {
    /// Images that have a tag
    Images,
    /// Named volumes
    Volumes,
    /// Compose projects, with their images and volumes
    Projects,
}

/// Arguments of the commands that convert JSON.
#[derive(Debug, clap::Args)]
pub(crate) struct Definitions {
    /// JSON file with the definitions, or with an answer of the API (`-` for standard input)
    file: PathBuf,
}

pub(crate) fn marathon(_: &Global, args: &Definitions) -> Result<(), Error> {
    convert(&args.file, mesos::marathon)
}

pub(crate) fn chronos(_: &Global, args: &Definitions) -> Result<(), Error> {
    convert(&args.file, mesos::chronos)
}

/// Prints the compose file to stdout, and the differences to stderr.
fn convert(path: &Path, convert: fn(&str) -> Result<mesos::Conversion, mesos::ConvertError>) -> Result<(), Error> {
    let json =
        if path == Path::new("-") { std::io::read_to_string(std::io::stdin()) } else { std::fs::read_to_string(path) };
    let mesos::Conversion { compose, notes, ignored, errors } = convert(&json.map_err(Error::io("read", path))?)
        .map_err(|error| Error::new(format!("failed to convert {}: {error}", path.display())))?;
    print!("{compose}");
    if !notes.is_empty() {
        eprintln!("These fields are not in the file, or work differently:");
        notes.iter().for_each(|note| eprintln!("  {note}"));
    }
    if !ignored.is_empty() {
        eprintln!("Left out as state or defaults of the old scheduler: {}", Vec::from_iter(ignored).join(", "));
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(Error::new(format!("correct the printed file before you deploy it:\n  {}", errors.join("\n  "))))
}

pub(crate) fn docker(global: &Global, args: &Args) -> Result<(), Error> {
    let Args { from, dry_run, select, allow_running } = args;
    let only = select.only.iter().map(|kind| match kind {
        Kind::Images => migrate::Kind::Images,
        Kind::Volumes => migrate::Kind::Volumes,
        Kind::Projects => migrate::Kind::Projects,
    });
    let filter = Filter {
        only: only.collect(),
        image: select.image.clone(),
        volume: select.volume.clone(),
        project: select.project.clone(),
    };
    let docker = Docker::new(from).map_err(|error| Error::from(error).code(2))?;
    let inventory = Inventory::read(&docker)?;
    let host = console::host(global)?;
    let mut migration = Migration::plan(&host, &docker, &inventory, &filter, *allow_running)?;
    print_plan(migration.rows());
    if !dry_run {
        migration.run()?;
    }
    print_list("Not migrated:", &migration.left_out());
    if !dry_run {
        print_list("To switch from Docker to shoal, run:", &migration.switch_commands(global.root.as_deref(), from));
    }
    finish(migration.rows(), *dry_run)
}

fn print_plan<'a>(rows: impl Iterator<Item = &'a Row>) {
    let header = ["KIND", "NAME", "SIZE", "ACTION"].map(str::to_owned).to_vec();
    print!("{}", table::aligned(&std::iter::once(header).chain(rows.map(cells)).collect::<Vec<_>>()));
}

fn cells(row: &Row) -> Vec<String> {
    let action = row.action.as_deref().unwrap_or("fail: see the error below");
    let size = row.bytes.map_or_else(|| "-".to_owned(), text::quantity::show_size);
    vec![row.kind.to_owned(), row.name.clone(), size, action.to_owned()]
}

fn print_list(title: &str, lines: &[String]) {
    if !lines.is_empty() {
        println!("\n{title}\n  {}", lines.join("\n  "));
    }
}

/// Prints the error of each failed object, and fails if there is one.
fn finish<'a>(rows: impl Iterator<Item = &'a Row>, dry_run: bool) -> Result<(), Error> {
    let errors: Vec<Error> = rows.filter_map(|row| Some(Error::of(row.action.as_ref().err()?))).collect();
    if errors.is_empty() {
        return Ok(());
    }
    eprintln!();
    for error in &errors {
        error.report();
    }
    let outcome = if dry_run { "would fail" } else { "failed" };
    Err(Error::new(format!("{} of the selected objects {outcome} to migrate", errors.len())))
}
