//! The registry that the members of a mesh serve together.
//!
//! Tags and manifests are rows ([`hosted`]), which every member copies into a store of its own
//! ([`replica`]). The content of each blob is on at least two members ([`copies`]), and the others
//! fetch it on demand ([`content`]). That store is apart from the host's images, so `image prune`
//! never sees it.

mod cache;
pub(crate) mod commit;
pub(crate) mod content;
pub mod copies;
mod exclusion;
mod handle;
pub(crate) mod peers;
mod placement;
mod protocol;
pub(crate) mod pull;
pub(crate) mod replica;
pub mod saved;
pub mod server;

pub use handle::MeshRegistry;

use cluster::{Startup, hosted};
use std::time::Duration;

/// The time after which a pass over the repositories counts as stuck. Projects decide their size.
const LONG_PASS: Duration = Duration::from_secs(24 * 3_600);

/// Starts answering other nodes, and following the rows. Nothing is stored before the registry is
/// first enabled.
pub async fn start(node: &mut Startup) -> Result<MeshRegistry, p2p::mesh::Error> {
    let folder = node.options.mesh.dir.with_file_name("registry");
    let settings = hosted::Settings::read(&node.mesh).await?;
    let registry = MeshRegistry::new(node.mesh.clone(), node.handle.clone(), folder, settings);
    peers::serve(&registry).await?;
    let streams = base::peers::accept(&node.mesh, exclusion::LOCKS).await?;
    let own = registry.clone();
    let grant = move |peer, stream| own.clone().serve_lock(peer, stream);
    let server = base::peers::serve_streams(streams, exclusion::STREAMS_MAX, node.handle.tasks.clone(), grant);
    node.defer("registry locks", server);
    let rows = replica::Rows::new(registry.clone()).await?;
    node.control("registry rows", |controller| rows.run(controller));
    node.control("registry settings", |controller| replica::follow_settings(controller, registry.clone()));
    node.control("registry copies", |controller| copies::repair(controller, registry.clone()));
    node.control("registry garbage", |controller| copies::collect_garbage(controller, registry.clone()));
    node.control("registry cache", |controller| cache::run(controller, registry.clone()));
    node.symptoms.add(&registry, MeshRegistry::symptoms);
    Ok(registry)
}
