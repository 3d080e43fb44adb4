//! Creates the containers of a project that another engine has run, for `shoal migrate`.

use crate::converge::{self, Options, Replicas};
use crate::error::Error;
use crate::images::Pull;
use crate::member::{Member, of_service};
use crate::resources::Needed;
use crate::session::{Host, Session};
use crate::source::{Policy, Source};
use crate::template::Template;
use compose::graph::Graph;
use compose::labels;
use compose::plan::{Recreate, is_draft_name};
use engine::container::record::{Record, Status};
use std::collections::BTreeMap;

/// A loaded project, with the services that had containers in the other engine.
#[derive(Debug)]
pub(super) struct Adoption {
    session: Session,
    /// The services that had containers, and their dependencies.
    graph: Graph,
    replicas: Replicas,
}

impl Adoption {
    /// Reads the compose files as if the command ran in the project directory. The profiles of the
    /// services in `replicas` are enabled, and services that the files lack are left out.
    pub(super) fn load(host: &Host, files: &compose::Options, mut replicas: Replicas) -> Result<Self, Error> {
        let mut options = compose::Options {
            environment: host.frontend.variables(),
            services: replicas.keys().cloned().collect(),
            ..files.clone()
        };
        options.environment.insert("PWD".to_owned(), files.current_dir.to_string_lossy().into_owned());
        let session = Session::of_files(Source::load(&options, host.frontend.clone())?, host.clone());
        replicas.retain(|service, _| session.graph.contains(service));
        if replicas.is_empty() {
            return Err(Error::new("its compose files have none of the services of its containers"));
        }
        let graph = session.graph.with_dependencies(&replicas.keys().cloned().collect::<Vec<_>>());
        let count = |all: &Vec<_>| u32::try_from(all.len()).unwrap_or(u32::MAX);
        let scale: Vec<_> = replicas.iter().map(|(service, all)| (service.clone(), count(all))).collect();
        Ok(Self { session: session.scaled(&scale)?, graph, replicas })
    }

    /// Returns the services that get containers.
    pub(super) fn services(&self) -> impl Iterator<Item = &str> {
        self.graph.services()
    }

    /// Returns the image names of the services that get containers.
    pub(super) fn images(&self) -> Vec<String> {
        self.services().filter_map(|service| Some(self.session.source.as_ref()?.image(service).ok()?.name)).collect()
    }

    /// Returns the names of all volumes that the compose files declare.
    pub(super) fn volumes(&self) -> impl Iterator<Item = String> {
        self.session.source.iter().flat_map(|source| source.volumes(None)).map(|(_, volume)| volume.name.clone())
    }

    /// Fails if the containers cannot be created even when their images and volumes exist.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.session.files()?.check(&self.graph)?;
        Needed::of(&self.session, &self.graph)?.check_external_networks(&self.session)?;
        Template::check_all(&self.session, &self.graph)
    }

    /// Returns true if this host has all containers of the project, or has started one of them.
    /// Fails if it has a project with the same name from another directory.
    pub(super) fn is_complete(&self) -> Result<bool, Error> {
        let members = self.session.members()?;
        let folder = self.session.files()?.project.folder.to_string_lossy();
        let mut folders = members.iter().map(|member| member.label(labels::WORKING_DIR));
        if let Some(other) = folders.find(|other| *other != folder) {
            return Err(Error::new(format!("shoal has another project with this name, from {other}")));
        }
        let is_complete = |service| {
            let found = of_service(&members, service).iter().filter(|member| !is_draft_name(member.name())).count();
            self.session.replicas(service).is_ok_and(|wanted| found >= wanted as usize)
        };
        Ok(members.iter().any(|member| member.status() != Status::Created) || self.services().all(is_complete))
    }

    /// Creates the missing networks, volumes and containers, and starts nothing. Returns the
    /// containers of each service, sorted by replica number.
    pub(super) fn create(&self) -> Result<BTreeMap<String, Vec<Record>>, Error> {
        let options = Options {
            recreate: Recreate::Never,
            recreate_dependencies: Recreate::Never,
            inherited: Some(&self.replicas),
            pull: Pull { policy: Some(Policy::Missing), ..Pull::default() },
            ..Options::default()
        };
        let mut records = BTreeMap::<String, Vec<Record>>::new();
        for Member { container, service, .. } in converge::run(&self.session, &self.graph, &options)? {
            records.entry(service).or_default().push(*container.record);
        }
        Ok(records)
    }
}
