//! The top-level `networks`, `volumes`, `secrets`, `configs` and `models`.
//!
//! After loading, each `name` holds the name on the host, which defaults to `PROJECT_KEY`.

use crate::read::{Merge, Reader, Section, forms, merge_keys, sections};
use std::collections::BTreeMap;
use yaml::{Node, Value};

sections! {
    /// One entry of the top-level `networks`.
    pub struct Network = resource {
        name: String,
        driver: String,
        driver_opts: BTreeMap<String, String> = forms::options,
        ipam: Ipam,
        external: bool = external,
        internal: bool,
        attachable: bool,
        labels: BTreeMap<String, String> = forms::labels,
        enable_ipv4: Option<bool>,
        enable_ipv6: Option<bool>,
    }

    /// The address management of a network.
    pub struct Ipam {
        driver: String,
        config: Vec<IpamPool> = pools,
        options: BTreeMap<String, String>,
    }

    /// One subnet of a network.
    pub struct IpamPool {
        subnet: String,
        gateway: String,
        ip_range: String,
        aux_addresses: BTreeMap<String, String>,
    }

    /// One entry of the top-level `volumes`.
    pub struct Volume = volume {
        name: String,
        driver: String,
        driver_opts: BTreeMap<String, String> = forms::options,
        external: bool = external,
        labels: BTreeMap<String, String> = forms::labels,
    }

    /// One entry of the top-level `secrets` or `configs`.
    pub struct FileSource = resource {
        name: String,
        file: String = forms::path,
        /// The name of the variable that holds the content.
        environment: String,
        /// The content itself. Only a config can have it.
        content: String,
        external: bool = external,
        labels: BTreeMap<String, String> = forms::labels,
        driver: String,
        driver_opts: BTreeMap<String, String> = forms::options,
        template_driver: String,
    }

    /// An AI model for Docker Model Runner.
    pub struct Model {
        name: String,
        model: String,
        context_size: i64,
        runtime_flags: Vec<String>,
    }
}

/// Reads the subnets of a network. They replace those of earlier files, but a subnet that is listed
/// again keeps its earlier settings.
fn pools(pools: &mut Vec<IpamPool>, node: &Node, reader: &mut Reader<'_>) {
    let mut earlier: BTreeMap<String, IpamPool> =
        pools.drain(..).rev().map(|pool| (pool.subnet.clone(), pool)).collect();
    for node in reader.list(node) {
        let subnet = node.get("subnet").and_then(Node::text);
        let mut pool = subnet.and_then(|subnet| earlier.remove(subnet)).unwrap_or_default();
        pool.merge(node, reader);
        pools.push(pool);
    }
}

/// Reads a resource that may be left empty, and the old form `external: {name: NAME}`.
fn resource<T: Section>(resource: &mut T, node: &Node, reader: &mut Reader<'_>) {
    if node.value == Value::Null {
        return;
    }
    merge_keys(resource, node, reader);
    let Some(name) = node.get("external").and_then(|external| external.get("name")) else { return };
    if node.get("name").is_some_and(|other| other != name) {
        return reader.fail(&name.place, "name and external.name differ; use only name");
    }
    reader.warn(&name.place, "external.name is deprecated; use name with external: true");
    resource.merge_key("name", name, reader);
}

fn external(external: &mut bool, node: &Node, reader: &mut Reader<'_>) {
    match node.value {
        Value::Map(_) => *external = true,
        _ => external.merge(node, reader),
    }
}

/// Reads a volume. If it binds a folder of the host, the folder's path is made absolute.
fn volume(volume: &mut Volume, node: &Node, reader: &mut Reader<'_>) {
    resource(volume, node, reader);
    if volume.driver == "local"
        && volume.driver_opts.get("o").is_some_and(|options| options == "bind")
        && let Some(device) = volume.driver_opts.get_mut("device")
    {
        *device = reader.path(device);
    }
}
