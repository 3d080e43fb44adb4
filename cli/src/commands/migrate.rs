//! `shoal migrate docker`: copies images, volumes and compose projects from Docker.
//!
//! The command reads an [`Inventory`] from Docker, makes a plan for each selected object, and
//! carries out the plans: images first, then volumes, then the projects that need both. It stores
//! no progress. A repeated run finds the finished objects in shoal and skips them.

pub(super) mod docker;
mod images;
mod plan;
mod projects;
mod select;
mod volumes;

use crate::commands::Global;
use crate::commands::container::open;
use crate::error::Error;
use crate::output::table;
use docker::{Docker, Inventory};
use engine::host::images::Images;
use plan::Row;
use select::Selection;
use std::process::ExitCode;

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
    select: select::Flags,
    /// Copy volumes even if running containers can write to them. Such a copy can be inconsistent,
    /// and a database in it may be corrupt
    #[arg(long)]
    allow_running: bool,
}

pub(crate) fn docker(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let Args { from, dry_run, select, allow_running } = args;
    let docker = Docker::new(from)?;
    let inventory = Inventory::read(&docker)?;
    let engine = open(global)?;
    let ours = Images::open(engine.roots())?;

    let mut selection = Selection::new(select, &inventory)?;
    let mut projects = projects::plan(global, &inventory, &selection.projects);
    for project in &projects {
        selection.images.extend(project.images.iter().cloned());
        selection.volumes.extend(project.volumes.iter().cloned());
    }
    let mut images = images::plan(&ours.store, &inventory, &selection.images)?;
    let copier = volumes::Copier { docker: &docker, engine: &engine, allow_running: *allow_running };
    let mut volumes = copier.plan(&inventory, &selection.volumes);
    projects::check_needs(&mut projects, &images, &volumes);

    print_plan(rows(&images, &volumes, &projects));
    if !dry_run {
        images::copy(&docker, &ours, &mut images);
        copier.copy(&mut volumes)?;
        projects::check_needs(&mut projects, &images, &volumes);
        projects::create(&docker, &inventory, &mut projects);
    }
    print_list("Not migrated:", &selection.left_out(&inventory));
    if !dry_run {
        print_list("To switch from Docker to shoal, run:", &projects::switch_commands(global, from, &projects));
    }
    finish(rows(&images, &volumes, &projects), *dry_run)
}

fn rows<'a>(
    images: &'a [images::Plan<'_>],
    volumes: &'a [volumes::Plan<'_>],
    projects: &'a [projects::Plan<'_>],
) -> impl Iterator<Item = &'a Row> {
    let (images, volumes) = (images.iter().map(|plan| &plan.row), volumes.iter().map(|plan| &plan.row));
    images.chain(volumes).chain(projects.iter().map(|plan| &plan.row))
}

fn print_plan<'a>(rows: impl Iterator<Item = &'a Row>) {
    let header = ["KIND", "NAME", "SIZE", "ACTION"].map(str::to_owned).to_vec();
    print!("{}", table::aligned(&std::iter::once(header).chain(rows.map(Row::cells)).collect::<Vec<_>>()));
}

fn print_list(title: &str, lines: &[String]) {
    if !lines.is_empty() {
        println!("\n{title}\n  {}", lines.join("\n  "));
    }
}

/// Prints the error of each failed object, and fails if there is one.
fn finish<'a>(rows: impl Iterator<Item = &'a Row>, dry_run: bool) -> Result<ExitCode, Error> {
    let errors: Vec<&Error> = rows.filter_map(Row::error).collect();
    if errors.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    eprintln!();
    for error in &errors {
        error.report();
    }
    let outcome = if dry_run { "would fail" } else { "failed" };
    Err(Error::new(format!("{} of the selected objects {outcome} to migrate", errors.len())))
}
