//! Gives builds on this host access to the other members of the mesh, through the local node.

use crate::local::Client;
use crate::request::{self, NodeList};
use crate::view::NodeView;
use builder::Builder;
use builder::host::mesh::{Member, Members};
use service::{Availability, NodeLiveness};
use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// The environment variable whose value `off` keeps builds on this host.
const SWITCH: &str = "SHOAL_BUILD_MESH";
/// The node label that lists the platforms whose steps a member takes, instead of its own.
const PLATFORMS_LABEL: &str = "build.platforms";
/// The time after which a build goes on without a node that does not answer.
const NODE_PATIENCE: Duration = Duration::from_secs(5);
/// The time after which a member fails a step because its own node does not answer.
const MEMBER_PATIENCE: Duration = Duration::from_secs(30);

/// Lets `builder` use the mesh if a node runs on this host.
pub fn attach(builder: &mut Builder, roots: &engine::Roots) {
    let client = Client::local(roots).with_timeout(NODE_PATIENCE);
    if client.has_socket() && std::env::var_os(SWITCH).is_none_or(|value| value != "off") {
        builder.use_mesh(Box::new(Node(client)));
    }
}

/// Asks the node of this host for the platforms whose steps it takes.
pub fn own_platforms(roots: &engine::Roots) -> io::Result<Vec<oci::Platform>> {
    let nodes = Node(Client::local(roots).with_timeout(MEMBER_PATIENCE)).nodes()?;
    Ok(nodes.into_iter().filter(|node| node.is_self).flat_map(|node| member(node).platforms).collect())
}

struct Node(Client);

impl Node {
    fn nodes(&self) -> io::Result<Vec<NodeView>> {
        self.0.call(&NodeList).map_err(io::Error::other)
    }
}

impl Members for Node {
    /// Members of this node's site come first, and among them those with the fewest instances.
    fn list(&self) -> Vec<Member> {
        let mut nodes = self.nodes().unwrap_or_default();
        let site = nodes.iter().find(|node| node.is_self).map(|node| node.site.clone());
        nodes.retain(|node| !node.is_self && !node.reader && !node.worker && node.liveness == NodeLiveness::Alive);
        nodes.sort_by_key(|node| (Some(&node.site) != site.as_ref(), node.instances));
        nodes.into_iter().map(member).collect()
    }

    fn connect(&self, member: &Member) -> io::Result<UnixStream> {
        // The member speaks only after a call, so the reader has buffered nothing.
        let stream = self.0.upgrade(&request::Builder { node: member.id.clone() });
        stream.map(|(_, socket)| socket).map_err(io::Error::other)
    }
}

fn member(node: NodeView) -> Member {
    let platforms = node.labels.get(PLATFORMS_LABEL).cloned().unwrap_or_else(|| format!("linux/{}", node.arch));
    let offered = platforms.split([',', ' ']).filter(|_| node.availability == Availability::Active);
    Member {
        platforms: offered.filter_map(|text| text.parse().ok()).collect(),
        id: node.id.to_string(),
        name: node.name,
    }
}
