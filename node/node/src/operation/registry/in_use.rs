//! Lists the images that the mesh's services and jobs run, or can roll back to.

use crate::operation::context::Context;
use crate::operation::stacks;
use ::registry::InUse;
use p2p::membership::Liveness;
use p2p::table::Table;
use scheduler::core::Core;
use service::ServiceRow;
use std::io;

/// Fails unless this node can know all of them.
pub(super) async fn images(context: &Context) -> io::Result<InUse> {
    // A member behind a partition may deploy any tag.
    if let Some(away) = context.registry.members().await?.iter().find(|member| member.liveness != Liveness::Alive) {
        return Err(io::Error::other(format!("the services of {} are unknown; start or evict that node", away.name)));
    }
    let running = |core: &Core, _| {
        core.is_current()
            .then(|| Vec::from_iter(core.instances().filter(|row| !row.phase.ended()).map(|row| row.image.clone())))
    };
    let images = context.handle.query(running).await.flatten();
    let mut images = images.ok_or_else(|| io::Error::other("this node is still catching up; try again"))?;
    for row in context.mesh.rows_with(Table::SERVICE, "", true).await.map_err(io::Error::other)? {
        let unreadable = |_| io::Error::other("the row of a service is unreadable; upgrade shoal on this node");
        let service = row.body.parse::<ServiceRow>().map_err(unreadable)?;
        images.extend(service.specs().map(|spec| spec.template.container.image.clone()));
    }
    let released = stacks::released_images(context).await;
    // The cause would name a stack, which may belong to another project than the caller's.
    images.extend(released.ok_or_else(|| io::Error::other("a release of a stack is unreadable here; try again"))?);
    let mut in_use = InUse::default();
    images.iter().for_each(|image| in_use.add(image));
    Ok(in_use)
}
