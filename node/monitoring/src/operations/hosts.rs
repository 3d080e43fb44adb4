//! Operations for the containers, images and local networks of all nodes.

use crate::Context;
use access::ProjectRole;
use client::view::{
    ContainerChange, ContainerDetails, ContainersView, HostNetwork, HostNetworksView, ImageRemoval, ImagesView,
    SessionView, Via,
};
use client::{Problem, request};
use fleet::containers::{self, Change, List, Located, REMOVED, Verb};
use fleet::images::{self, Remove};
use fleet::{ErrorKind, Fleet, networks};
use operation::context::given;
use operation::ownership::Replicas;
use operation::{Call, FleetOperation};

impl FleetOperation<Context> for request::ContainerList {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ContainersView, Problem> {
        let service = given(&self.service).map(str::to_owned);
        let request = List { service, container: None, removed: self.removed != Some(false) };
        let mut view = containers::list(fleet, fleet.nodes(given(&self.node)).await?, &request).await?;
        let replicas = Replicas::read(fleet, call).await?;
        view.containers.retain(|container| replicas.shows(call, container));
        // A warning may name a container whose record is damaged.
        if call.rights.mesh.is_none() && !view.warnings.is_empty() {
            view.warnings = vec!["the list may be incomplete; `shoal node ls` shows the nodes".to_owned()];
        }
        Ok(view)
    }
}

impl FleetOperation<Context> for request::ContainerGet {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ContainerDetails, Problem> {
        let replicas = Replicas::read(fleet, call).await?;
        let Located { node, container: found, doubt } =
            replicas.locate(fleet, call, ProjectRole::Viewer, (&self.id, given(&self.node))).await?;
        let mut details = containers::inspect(fleet, &node, &found.id).await.map_err(|error| error.on(&node.name))?;
        // The developers of this service get the answer without redaction, so no label may name it.
        if !call.rights.projects.is_empty() && !call.rights.is_operator() {
            details.container.service = replicas.service(&found).map(str::to_owned);
        }
        details.warnings.extend(doubt);
        details.answered_by = fleet.me().await?.name;
        Ok(details)
    }
}

impl FleetOperation<Context> for request::ContainerStart {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ContainerChange, Problem> {
        change(fleet, call, &self.id, given(&self.node), Verb::Start).await
    }
}

impl FleetOperation<Context> for request::ContainerStop {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ContainerChange, Problem> {
        change(fleet, call, &self.id, given(&self.node), Verb::Stop).await
    }
}

impl FleetOperation<Context> for request::ContainerRestart {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ContainerChange, Problem> {
        change(fleet, call, &self.id, given(&self.node), Verb::Restart).await
    }
}

async fn change(
    fleet: &Fleet,
    call: &Call,
    id: &str,
    node: Option<&str>,
    verb: Verb,
) -> Result<ContainerChange, Problem> {
    let replicas = Replicas::read(fleet, call).await?;
    let (node, found) = replicas.locate(fleet, call, ProjectRole::Developer, (id, node)).await?.certain()?;
    if found.status == REMOVED {
        return Err(Problem::conflict(format!("the container {} has been removed", found.name)));
    }
    let short_id = found.id.get(..12).unwrap_or_default();
    let service = operation::ownership::service_of(fleet, &found.id).await;
    let owner = service.as_ref().map(|name| format!(" of service {name}")).unwrap_or_default();
    let action = format!("{verb} container {} ({short_id}){owner} on {}", found.name, node.name);
    fleet.audit_about(&call.actor, action, service.as_slice()).await?;
    let changed =
        fleet.ask(&node, &Change { id: found.id.clone(), verb }).await.map_err(|error| error.on(&node.name))?;
    Ok(ContainerChange { id: found.id, node: node.name, ..changed })
}

impl FleetOperation<Context> for request::ImageList {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<ImagesView, Problem> {
        let all = fleet.ask_all(fleet.nodes(given(&self.node)).await?, &images::List {}).await?;
        let warnings = all.warnings();
        let answered_by = fleet.me().await?.name;
        Ok(ImagesView { images: images::merge(all.answers), answered_by, warnings })
    }
}

/// Removes an image from the nodes that have it. Fails only if no node removed it.
impl FleetOperation<Context> for request::ImageRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ImageRemoval, Problem> {
        if self.image.is_empty() {
            return Err(Problem::bad_request("image= is missing"));
        }
        let image = &self.image;
        let nodes = fleet.nodes(given(&self.node)).await?;
        let place = if let [node] = nodes.as_slice() { node.name.as_str() } else { "all nodes" };
        let repository = image.split([':', '@']).next().map(str::to_owned);
        fleet.audit_about(&call.actor, format!("remove image {image} on {place}"), repository.as_slice()).await?;
        let mut all = fleet.ask_all(nodes, &Remove { image: image.to_owned(), force: self.force }).await?;
        all.failures.retain(|(_, error)| error.kind != ErrorKind::NotFound);
        let warnings = all.warnings();
        match all.failures.first() {
            _ if !all.answers.is_empty() => {
                Ok(ImageRemoval { nodes: all.answers.into_iter().map(|(node, ())| node.name).collect(), warnings })
            }
            Some((_, error)) => Err(fleet::FleetError::new(error.kind, warnings.join("; ")).into()),
            None => Err(Problem::not_found(format!("no such image: {image}"))),
        }
    }
}

impl FleetOperation<Context> for request::HostNetworkList {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<HostNetworksView, Problem> {
        let all = fleet.ask_all(fleet.nodes(None).await?, &networks::List {}).await?;
        let warnings = all.warnings();
        let mut networks = Vec::new();
        for (node, own) in all.answers {
            networks.extend(own.into_iter().map(|network| HostNetwork { node: node.name.clone(), ..network }));
        }
        Ok(HostNetworksView { networks, warnings })
    }
}

impl FleetOperation<Context> for request::Session {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<SessionView, Problem> {
        let mesh = fleet.process().map(|process| &process.mesh);
        let expires_ms =
            call.credential.as_ref().and_then(|credential| match (&credential.session, &credential.subject) {
                (Some(session), _) => Some(session.expires_ms),
                (None, access::Subject::Robot { id }) => {
                    fleet.identity().directory().robots.get(id).map(|robot| robot.expires_ms)
                }
                (None, _) => None,
            });
        Ok(SessionView {
            role: call.rights.mesh.unwrap_or_default(),
            rights: call.rights.clone(),
            expires_ms,
            user: call.actor.who.clone(),
            mesh: mesh.is_some(),
            node: fleet.me().await?.name,
            node_id: mesh.map(|mesh| mesh.id().to_string()),
            via: if mesh.is_some() { Via::Local } else { Via::Host },
            version: env!("CARGO_PKG_VERSION").to_owned(),
            proof: None,
        })
    }
}
