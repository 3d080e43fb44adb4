//! The options of a node, and the facts that it publishes from them.

use service::NodeFacts;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Options for running a node.
#[derive(Debug, Clone)]
pub struct Options {
    /// The mesh's configuration: folder, name, site, labels, addresses, token.
    pub mesh: p2p::mesh::Config,
    /// The path of the API's unix socket.
    pub socket: PathBuf,

    /// The resources that services may reserve. Detected from the host if absent.
    pub capacity: Option<container::Amount>,
    /// The generic resources that the node offers, each as `KIND=COUNT` or `KIND=NAME`.
    pub generic_resources: BTreeSet<String>,
    /// The IPv4 range of a new mesh. A node that joins one takes the range of its members.
    pub range: Option<ipnet::Ipv4Net>,
    /// True if traffic to the nodes of this site that say so too needs no encryption.
    pub is_lan_trusted: bool,
    /// The settings for ordering certificates. Without them, this node orders none.
    pub acme: Option<crate::acme::Acme>,
    /// The address on which the node accepts GELF messages, over UDP and TCP.
    pub gelf: Option<std::net::SocketAddr>,
    /// The URL of `--consul`. With one, the node registers its containers as Registrator would.
    pub consul_url: Option<String>,
    /// The address on which the node answers the queries of hosts for `*.consul`.
    pub consul_dns: Option<std::net::SocketAddr>,
}

/// Returns the description of this host that is published to the mesh. If the CPU count or memory
/// size cannot be read, it is reported as zero, so the scheduler places instances that reserve CPU
/// or memory on other nodes.
#[must_use]
pub fn facts(options: &Options) -> NodeFacts {
    let mesh = &options.mesh;
    NodeFacts {
        v: 1,
        name: mesh.name.clone(),
        site: mesh.site.clone(),
        labels: mesh.labels.clone(),
        os: "linux".to_owned(),
        arch: host::architecture().to_owned(),
        capacity: options.capacity.unwrap_or_else(host::capacity),
        version: mesh.version.clone(),
        addresses: mesh.advertise.clone(),
        overlay: None,
        images: BTreeSet::new(),
        networks: None,
        devices: container::DeviceCatalog::default(),
        lacks_user_namespaces: false,
        generic_resources: options.generic_resources.clone(),
        volumes: None,
        missing_volumes: BTreeMap::new(),
        absence: None,
        disk_fault: None,
        table_repair: None,
        host_addresses: BTreeSet::new(),
        bindable_addresses: None,
        lans: BTreeSet::new(),
        tunnel: None,
        floating: BTreeSet::new(),
        proxy: service::ProxyFacts::default(),
        api: None,
        extra: BTreeMap::new(),
    }
}
