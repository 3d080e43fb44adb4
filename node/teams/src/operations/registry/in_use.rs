//! Lists the images that the mesh's services, jobs and containers run, or can roll back to.

use crate::Context;
use ::registry::InUse;
use cluster::hosted::Settings;
use fleet::FleetError;
use fleet::registry::{UsedImages, may_keep};
use p2p::membership::Liveness;
use scheduler::core::Core;
use services::operations::stacks;
use std::io;

/// Fails unless this node can know all of them.
pub(super) async fn images(context: &Context) -> io::Result<InUse> {
    // A member behind a partition may deploy any tag.
    if let Some(away) =
        context.images.registry.members().await?.iter().find(|member| member.liveness != Liveness::Alive)
    {
        return Err(io::Error::other(format!("the services of {} are unknown; start or evict that node", away.name)));
    }
    let registry = Settings::read(&context.mesh).await?;
    let running = move |core: &Core, _| {
        let counted = core.instances().filter(|row| {
            let project = core.service(&row.service).and_then(|(service, _)| service.spec.project());
            !row.phase.ended() && may_keep(registry.as_ref(), project, &row.image)
        });
        core.is_current().then(|| Vec::from_iter(counted.map(|row| row.image.clone())))
    };
    let images = context.handle.query(running).await.flatten();
    let mut images = images.ok_or_else(|| io::Error::other("this node is still catching up; try again"))?;
    images.extend(Box::pin(ask_nodes(context)).await?);
    let released = stacks::released_images(&context.services).await;
    // The cause would name a stack, which may belong to another project than the caller's.
    images.extend(released.ok_or_else(|| io::Error::other("a release of a stack is unreadable here; try again"))?);
    let mut in_use = InUse::default();
    images.iter().for_each(|image| in_use.add(image));
    Ok(in_use)
}

async fn ask_nodes(context: &Context) -> io::Result<Vec<String>> {
    let failed = |error: FleetError| io::Error::other(error.message);
    let fleet = context.fleet.for_party(base::request_slots::current_party());
    let mut nodes = fleet.nodes(None).await.map_err(failed)?;
    // A worker could delay retention under its locks, or keep any image. Rows name its replicas.
    nodes.retain(|node| node.peer.as_ref().is_none_or(|member| member.role.is_trusted()));
    let all = fleet.ask_all(nodes, &UsedImages {}).await.map_err(failed)?;
    if let Some((node, error)) = all.failures.first() {
        // The cause may name a container of another project than the caller's.
        tracing::warn!("failed to list the images in use on {}: {}", node.name, error.message);
        let name = &node.name;
        return Err(io::Error::other(format!("{name} did not list its own; try again, or see this node's log")));
    }
    Ok(all.answers.into_iter().flat_map(|(_, images)| images).collect())
}
