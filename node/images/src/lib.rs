//! Images across the mesh: transfers between peers, pinned digests, mirrors and the registry.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

pub mod blobs;
mod entitled;
pub mod mirror;
pub mod operations;
pub mod pin;
mod queue;
pub mod registry;
pub mod sources;
#[cfg(test)]
mod tests;
pub mod transfers;

pub use operations::Context;

use cluster::Startup;
use host::traits::{Engine, Images};
use image::remote::config::Loopback;
use mirror::Pushes;
use oci::Reference;
use secrets::Secrets;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

/// The registry name that marks an image as having no registry. Such an image can be fetched only
/// from other nodes of the mesh.
const NO_REGISTRY: &str = "localhost";

/// The answer of a registry about an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    Stored,
    Deleted,
    /// The registry did not answer, or cannot serve all of the image now.
    Unknown,
}

/// Returns true for `localhost/` images, which can only come from the mesh.
pub fn names_no_registry(image: &str) -> bool {
    image.parse::<Reference>().is_ok_and(|reference| reference.registry() == NO_REGISTRY)
}

/// Starts running mirrors. Returns the handle that wakes them.
pub fn start(node: &mut Startup, secrets: Secrets, loopback: Arc<OnceLock<Loopback>>) -> Arc<Pushes> {
    let images: Arc<dyn Images> = Arc::<dyn Engine>::clone(&node.engine);
    let pushes = Pushes::new();
    let context = mirror::Context {
        mesh: node.mesh.clone(),
        images,
        secrets,
        loopback,
        site: node.options.mesh.site.clone(),
        handle: node.handle.clone(),
        clock: node.clock,
        me: node.me.clone(),
        pushes: Arc::clone(&pushes),
    };
    node.control("mirror", |controller| mirror::Runner::new(context).run(controller));
    pushes
}

/// Returns the name by which a project can own an image that was built or loaded on a host.
pub fn local_repository(image: &Reference) -> Option<&str> {
    let path = image.repository();
    match image.registry() {
        "docker.io" => Some(path.strip_prefix("library/").unwrap_or(path)),
        registry => is_loopback(registry).then_some(path),
    }
}

/// Returns true if `registry`, with or without a port, is a loopback address or `localhost`.
pub fn is_loopback(registry: &str) -> bool {
    let has_port = |(_, port): &(&str, &str)| port.parse::<u16>().is_ok();
    let host = registry.rsplit_once(':').filter(has_port).map_or(registry, |(host, _)| host);
    host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns true if an operator has chosen or built `image`. Of any other index, a node has checked
/// only its own entry.
pub async fn trusts_all_entries(handle: &cluster::Handle, image: &str) -> bool {
    names_no_registry(image) || is_trusted(handle, image).await
}

/// Returns true if a service outside all projects has `image`, so that an operator has chosen it.
pub async fn is_trusted(handle: &cluster::Handle, image: &str) -> bool {
    let image = image.to_owned();
    let query = handle.query(move |core, _| {
        let mut specs = core.services().flat_map(|(row, _)| row.specs());
        specs.any(|spec| spec.project().is_none() && spec.template.container.image == image)
    });
    query.await.unwrap_or(false)
}
