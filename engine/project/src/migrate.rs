//! Copies images, volumes and compose projects from Docker.
//!
//! A migration reads an [`Inventory`] from Docker, makes a plan for each selected object, and
//! carries out the plans: images first, then volumes, then the projects that need both. It stores
//! no progress. A repeated run finds the finished objects in shoal and skips them.

pub(crate) mod adopt;
mod docker;
mod images;
mod plan;
mod projects;
mod select;
mod volumes;

pub use docker::{Docker, Inventory};
pub use plan::Row;
pub use select::{Filter, Kind};

use crate::error::Error;
use crate::session::Host;
use engine::host::images::Images;
use select::Selection;
use std::path::Path;

/// The plans for all selected objects.
#[derive(Debug)]
pub struct Migration<'a> {
    inventory: &'a Inventory,
    selection: Selection,
    ours: Images,
    copier: volumes::Copier<'a>,
    images: Vec<images::Plan<'a>>,
    volumes: Vec<volumes::Plan<'a>>,
    projects: Vec<projects::Plan<'a>>,
}

impl<'a> Migration<'a> {
    /// Plans the migration, and changes nothing. With `allow_running`, volumes are copied even
    /// while containers can write to them.
    pub fn plan(
        host: &'a Host,
        docker: &'a Docker,
        inventory: &'a Inventory,
        filter: &Filter,
        allow_running: bool,
    ) -> Result<Self, Error> {
        let ours = Images::open(host.engine.roots()).map_err(Error::other)?;
        let mut selection = Selection::new(filter, inventory)?;
        let mut projects = projects::plan(host, inventory, &selection.projects);
        for project in &projects {
            selection.images.extend(project.images.iter().cloned());
            selection.volumes.extend(project.volumes.iter().cloned());
        }
        let images = images::plan(&ours.store, inventory, &selection.images)?;
        let copier = volumes::Copier { docker, engine: &host.engine, frontend: &*host.frontend, allow_running };
        let volumes = copier.plan(inventory, &selection.volumes);
        projects::check_needs(&mut projects, &images, &volumes);
        Ok(Self { inventory, selection, ours, copier, images, volumes, projects })
    }

    /// Carries out the plans. The failure of one object is recorded in its row.
    pub fn run(&mut self) -> Result<(), Error> {
        let volumes::Copier { docker, frontend, .. } = self.copier;
        images::copy(frontend, docker, &self.ours, &mut self.images);
        self.copier.copy(&mut self.volumes)?;
        projects::check_needs(&mut self.projects, &self.images, &self.volumes);
        projects::create(frontend, docker, self.inventory, &mut self.projects);
        Ok(())
    }

    /// Returns a row for each image, volume and project.
    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        let images = self.images.iter().map(|plan| &plan.row);
        let volumes = self.volumes.iter().map(|plan| &plan.row);
        images.chain(volumes).chain(self.projects.iter().map(|plan| &plan.row))
    }

    /// Describes the objects that a migration of everything leaves in Docker, one per line.
    pub fn left_out(&self) -> Vec<String> {
        self.selection.left_out(self.inventory)
    }

    /// Returns the shell commands that stop each project in the daemon at the address `docker`, and
    /// start it in shoal with the state directory `root`.
    pub fn switch_commands(&self, root: Option<&Path>, docker: &str) -> Vec<String> {
        projects::switch_commands(root, docker, &self.projects)
    }
}
