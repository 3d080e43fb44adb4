//! Images across the mesh: transfers between peers, pinned digests, mirrors and remote builds.

pub mod blobs;
pub mod builds;
pub(crate) mod mirror;
pub(crate) mod pin;

use crate::host::traits::{Engine, Images};
use crate::startup::Startup;
use mirror::Pushes;
use std::sync::Arc;

/// Starts serving images and builds, and running mirrors. Returns the handle that wakes mirrors.
pub(crate) async fn start(node: &mut Startup) -> Result<Arc<Pushes>, p2p::mesh::Error> {
    let images: Arc<dyn Images> = Arc::<dyn Engine>::clone(&node.engine);
    blobs::serve(&node.mesh, Arc::clone(&images)).await?;
    if let Some(roots) = node.engine.roots() {
        builds::serve(&node.mesh, &roots, &mut node.tasks).await?;
    }
    let pushes = Pushes::new();
    let context = mirror::Context {
        mesh: node.mesh.clone(),
        images,
        handle: node.handle.clone(),
        clock: node.clock,
        me: node.me.clone(),
        pushes: Arc::clone(&pushes),
    };
    node.defer("mirror", mirror::follow(context));
    Ok(pushes)
}
