//! The options of a test node, and a node without features.

use crate::idle::Idle;
use base::Clock;
use cluster::{Options, Startup};
use p2p::Mesh;
use std::sync::Arc;

/// Returns the options of a node `n1` that keeps its files in `folder`.
pub fn options(folder: &std::path::Path) -> Options {
    let mesh = p2p::mesh::Config {
        dir: folder.join("mesh"),
        name: "n1".to_owned(),
        listen: vec!["127.0.0.1:0".to_owned()],
        level: service::Level::OWN.0,
        ..p2p::mesh::Config::default()
    };

    Options {
        mesh,
        socket: folder.join("socket"),
        capacity: None,
        generic_resources: [].into(),
        acme: None,
        range: None,
        is_lan_trusted: false,
        gelf: None,
        consul_url: None,
        consul_dns: None,
    }
}

/// Starts a mesh of one node that has no scheduler and runs no containers.
pub async fn bare_node(folder: &std::path::Path) -> Startup {
    let options = options(folder);
    let mesh = Mesh::start(options.mesh.clone()).await.unwrap();
    Startup::new(options, mesh, Arc::new(Idle::default()), Clock::start()).0
}
