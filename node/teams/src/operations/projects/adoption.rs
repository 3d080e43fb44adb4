//! Gives existing volumes to projects.

use crate::Context;
use client::Problem;
use client::request::ProjectAdopt;
use client::view::Done;
use fleet::{ErrorKind, Fleet, FleetError, Work};
use operation::accounts::{current, refused};
use operation::{Call, FleetOperation, Operation};
use std::sync::Arc;

/// Checks and records an adoption on the node with this name, and returns the project's id.
async fn admit(fleet: &Fleet, call: &Call, request: &ProjectAdopt, node: &str) -> Result<String, Problem> {
    let ProjectAdopt { project, node: _, volume } = request;
    let id = current(fleet).await?.project(project).map_err(refused)?.id.clone();
    if confinement::resolve(project, confinement::Reference::Volume, volume).is_err() {
        return Err(Problem::refused(format!(
            "{volume} is not a name of project {project}; copy it to {project}_NAME with `shoal volume copy`"
        )));
    }
    let action = format!("give volume {volume} on {node} to project {project}");
    fleet.audit_about(&call.actor, action, std::slice::from_ref(volume)).await?;
    Ok(id)
}

impl Operation<Context> for ProjectAdopt {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let node = operation::nodes::find(context, &self.node).await?;
        let id = admit(&context.fleet, call, &self, &node.name).await?;
        context.storage.volumes.give(&node.id, &self.volume, &id).await.map_err(|error| error.on(&node.name))?;
        Ok(Done { subject: format!("{}:{}", node.name, self.volume), durability: None, count: None })
    }
}

impl FleetOperation<Context> for ProjectAdopt {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let node = fleet.nodes(Some(&self.node)).await?.remove(0);
        let id = admit(fleet, call, &self, &node.name).await?;
        let volume = self.volume.clone();
        let given = fleet.blocking(Work::Action, move |host| {
            replicas::adapter::volumes::give(host.engine(), &volume, &id)
                .map_err(|error| FleetError::new(ErrorKind::Conflict, error))
        });
        given.await?;
        Ok(Done { subject: format!("{}:{}", node.name, self.volume), durability: None, count: None })
    }
}
