//! Finds the existing objects that a project's name owns.

use crate::Context;
use access::rights::owns;
use base::tables::shared::QUOTAS;
use client::view::VolumeView;
use client::{Problem, request};
use cluster::catalog::rows::{EXTERNAL_NODES, REGISTRATIONS};
use cluster::locks::Consistency;
use fleet::Fleet;
use images::local_repository;
use oci::Reference;
use operation::{Call, FleetOperation, Operation};
use p2p::table::Table;
use scheduler::core::Core;
use service::FileKind;
use std::collections::BTreeSet;
use std::sync::Arc;
use traffic::routes::edge::rows::ROUTE_PREFIX;

/// The objects of one project.
#[derive(Debug, Default)]
pub(super) struct Objects {
    project: String,
    /// The kind and the name of each object.
    pub(super) found: BTreeSet<String>,
    /// The requests that give the volumes in `found` to the project.
    pub(super) adoptions: Vec<request::ProjectAdopt>,
    /// The places that could not be searched.
    pub(super) warnings: Vec<String>,
    /// A failure to list the consistent keys, or the volumes of a node.
    pub(super) failure: Option<Problem>,
}

impl Objects {
    /// Searches a host without a node.
    pub(super) async fn of_host(fleet: &Fleet, call: &Call, project: &str) -> Result<Self, Problem> {
        let mut objects = Self { project: project.to_owned(), ..Self::default() };
        let volumes = FleetOperation::run(request::VolumeList::default(), fleet, call).await?.volumes;
        objects.add_volumes(&volumes, |_| "self".to_owned());
        let repositories = FleetOperation::run(request::RepositoryList::default(), fleet, call).await?;
        objects.add("repository", repositories.iter().map(|view| view.name.as_str()));
        Ok(objects)
    }

    /// Searches the mesh's tables and the volumes of all nodes.
    pub(super) async fn of_mesh(context: &Arc<Context>, call: &Call, project: &str) -> Result<Self, Problem> {
        let mut objects = Self { project: project.to_owned(), ..Self::default() };
        for (kind, table, prefix) in [
            ("service", Table::SERVICE, ""),
            ("network", Table::NETWORK, ""),
            ("route", Table::ROUTE, ROUTE_PREFIX),
            ("key", Table::KV, ""),
        ] {
            let rows = context.mesh.rows_with(table, &format!("{prefix}{project}"), true).await?;
            objects.add(kind, rows.iter().filter_map(|row| row.key.id.strip_prefix(prefix)));
        }
        let registered = REGISTRATIONS.values(&context.mesh).await?;
        objects.add("Consul service", registered.iter().filter_map(|row| Some(row.service.as_ref()?.name.as_str())));
        let stacks = Operation::run(request::StackList, &context.services, call).await?;
        objects.add("stack", stacks.iter().map(|stack| stack.name.as_str()));
        for kind in [FileKind::Secret, FileKind::Config] {
            let records = context.secrets().list(kind).await?;
            objects.add(&kind.to_string(), records.iter().map(|record| record.name.as_str()));
        }
        let keys = request::ConsistentList { prefix: Some(project.to_owned()), stale: true };
        match Operation::run(keys, &context.discovery, call).await {
            Ok(keys) => objects.add("consistent key", keys.iter().map(|view| view.key.as_str())),
            Err(problem) => {
                objects.warnings.push(format!("failed to list the consistent keys: {}", problem.detail));
                objects.failure = Some(problem);
            }
        }
        let volumes = Operation::run(request::VolumeList::default(), &context.storage, call).await?;
        objects.add_volumes(&volumes.volumes, |view| view.node.clone());
        for (node, cause) in volumes.silent {
            let warning = format!("failed to list the volumes of {node}: {cause}");
            let detail = format!("{warning}; try again when it answers, or run `shoal node rm {node}` if it is lost");
            objects.failure = Some(Problem::conflict(detail));
            objects.warnings.push(warning);
        }
        let repositories = Operation::run(request::RepositoryList::default(), context, call).await?;
        objects.add("repository", repositories.iter().map(|view| view.name.as_str()));
        Ok(objects)
    }

    /// Adds the replicas that outlast their service, and still have its access to the project.
    pub(super) async fn add_stopping_replicas(&mut self, context: &Context) -> Result<(), Problem> {
        let query = |core: &Core, _| -> Vec<String> {
            let running = core.instances().filter(|row| !row.phase.ended() && !core.is_gone(&row.node));
            running.filter(|row| core.service(&row.service).is_none()).map(|row| row.service.clone()).collect()
        };
        let services = context.query(query).await?;
        self.add("stopping replica of", services.iter().map(String::as_str));
        Ok(())
    }

    /// Adds the objects that a new project would get, although they prevent no removal.
    pub(super) async fn add_remains(&mut self, context: &Context) -> Result<(), Problem> {
        self.add("quota of stack", QUOTAS.ids_below(&context.mesh, "").await?.iter().map(String::as_str));
        for node in EXTERNAL_NODES.values(&context.mesh).await? {
            let services = node.registrations.iter().filter_map(|row| row.service.as_ref());
            self.add("Consul service", services.map(|service| service.name.as_str()));
        }
        let list = |state: &locks::State| -> Vec<String> {
            let locks = state.locks().map(|(name, _)| name.name.clone());
            locks.chain(state.sessions().map(|session| session.config.name.clone())).collect()
        };
        match context.locks.read(Consistency::Stale, list).await.map_err(cluster::locks::problem) {
            Ok(names) => self.add("lock or session", names.iter().map(String::as_str)),
            Err(problem) => self.warnings.push(format!("failed to list the locks: {}", problem.detail)),
        }
        Ok(())
    }

    /// Adds the images in the stores of the nodes, which outlast their repositories. `hosted`
    /// returns the repository of an image from the mesh's registry.
    pub(super) async fn add_images(
        &mut self,
        fleet: &Fleet,
        call: &Call,
        hosted: impl Fn(&Reference) -> Option<String> + Send,
    ) -> Result<(), Problem> {
        let listed = FleetOperation::run(request::ImageList { node: None }, fleet, call).await?;
        self.warnings.extend(listed.warnings.iter().map(|cause| format!("failed to list the images: {cause}")));
        let names = listed.images.iter().flat_map(|view| &view.repositories);
        for image in names.filter_map(|name| name.parse::<Reference>().ok()) {
            let repository = hosted(&image).or_else(|| local_repository(&image).map(str::to_owned));
            if repository.is_some_and(|name| owns(&self.project, &name)) {
                self.found.insert(format!("image {}", image.familiar_name()));
            }
        }
        Ok(())
    }

    /// Returns the first objects, for an error.
    pub(super) fn named(&self) -> String {
        Vec::from_iter(self.found.iter().take(super::NAMED_MAX).map(String::as_str)).join(", ")
    }

    fn add_volumes(&mut self, views: &[VolumeView], node: fn(&VolumeView) -> String) {
        self.add("volume", views.iter().map(|view| view.volume.name.as_str()));
        let project = &self.project;
        for view in views.iter().filter(|view| owns(project, &view.volume.name)) {
            let volume = view.volume.name.clone();
            self.adoptions.push(request::ProjectAdopt { project: project.clone(), node: node(view), volume });
        }
    }

    fn add<'a>(&mut self, kind: &str, names: impl Iterator<Item = &'a str>) {
        self.found.extend(names.filter(|name| owns(&self.project, name)).map(|name| format!("{kind} {name}")));
    }
}
