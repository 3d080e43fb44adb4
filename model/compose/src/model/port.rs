//! The `ports` of a service.

use crate::read::{Item, Reader, append, forms, sections};
use std::net::IpAddr;
use yaml::{Node, Value};

sections! {
    /// One published port. After loading, `mode` and `protocol` are always set.
    pub struct Port {
        name: String,
        mode: String,
        host_ip: String,
        target: u16,
        /// A port of the host, or a range such as `8000-8009` to choose one from.
        published: String = forms::scalar,
        protocol: String,
        app_protocol: String,
    }
}

impl Port {
    /// Returns the port in the syntax of `run -p`.
    #[must_use]
    pub fn flag(&self) -> String {
        let Self { host_ip, published, target, protocol, .. } = self;
        match (host_ip.as_str(), published.as_str()) {
            ("", "") => format!("{target}/{protocol}"),
            ("", _) => format!("{published}:{target}/{protocol}"),
            _ if host_ip.contains(':') => format!("[{host_ip}]:{published}:{target}/{protocol}"),
            _ => format!("{host_ip}:{published}:{target}/{protocol}"),
        }
    }
}

impl Item for Port {
    fn identity(&self) -> Option<String> {
        let host_ip = if self.host_ip.is_empty() { "0.0.0.0" } else { &self.host_ip };
        Some(format!("{host_ip}:{}:{}/{}", self.published, self.target, self.protocol))
    }
}

/// Reads a list of ports. An entry with a range of container ports becomes one port for each.
pub(super) fn ports(ports: &mut Vec<Port>, node: &Node, reader: &mut Reader<'_>) {
    let nodes = reader.list(node).into_iter();
    let new = nodes.flat_map(|node| match node.value {
        Value::Map(_) => vec![long_form(node, reader)],
        _ => short_form(node, reader),
    });
    if !append(ports, new) {
        reader.fail(&node.place, "the list has too many ports");
    }
}

fn long_form(node: &Node, reader: &mut Reader<'_>) -> Port {
    let mut port = with_defaults(node);
    crate::read::merge_keys(&mut port, node, reader);
    if !port.host_ip.is_empty() && port.host_ip.parse::<IpAddr>().is_err() {
        reader.fail(port.origin.of("host_ip"), format!("invalid IP address {:?}", port.host_ip));
    }
    port
}

fn short_form(node: &Node, reader: &mut Reader<'_>) -> Vec<Port> {
    if !reader.report.may_continue() {
        return Vec::new();
    }
    let mut mappings = reader.parse(node, container::port::parse).unwrap_or_default();
    if !reader.report.allow_copy(&node.place, mappings.len() * size_of::<Port>()) {
        return Vec::new();
    }
    // docker compose sorts the ports of a range as text, so that 100 comes before 99.
    mappings.sort_by_cached_key(|mapping| format!("{}/", mapping.container_port));
    let any_port = if node.text().is_some_and(|text| text.rsplit(':').nth(1) == Some("0")) { "0" } else { "" };
    let port = |mapping: container::port::PortMapping| Port {
        host_ip: mapping.host_ip.map(|address| address.to_string()).unwrap_or_default(),
        target: mapping.container_port,
        published: match mapping.host_ports {
            None => any_port.to_owned(),
            Some((first, last)) if first == last => first.to_string(),
            Some((first, last)) => format!("{first}-{last}"),
        },
        protocol: mapping.protocol.to_string(),
        ..with_defaults(node)
    };
    mappings.into_iter().map(port).collect()
}

fn with_defaults(node: &Node) -> Port {
    let origin = crate::read::Origin::at(&node.place);
    Port { mode: "ingress".to_owned(), protocol: "tcp".to_owned(), origin, ..Port::default() }
}
