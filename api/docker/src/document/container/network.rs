//! Builds docker's `NetworkSettings` of a container, and its list of ports.

use super::types::{Endpoint, IpamConfig};
use crate::document::network::built_in_id;
use container::Protocol;
use engine::Container;
use engine::container::record::Record;
use network::{Attachment, DEFAULT, Mode};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// Builds `NetworkSettings`. `ids` maps network names to ids, for a container without attachments.
pub(super) fn settings(container: &Container, attachments: &[Attachment], ids: &BTreeMap<String, String>) -> Value {
    let record = &container.record;
    let first = attachments.first().map(|attachment| connected(record, attachment)).unwrap_or_default();
    let binding = |host: &SocketAddr| json!({"HostIp": host.ip(), "HostPort": host.port().to_string()});
    let ports = ports(record, attachments).into_iter().map(|((port, protocol), hosts)| {
        let bindings = if hosts.is_empty() { Value::Null } else { hosts.iter().map(binding).collect() };
        (format!("{port}/{protocol}"), bindings)
    });
    json!({
        "Bridge": "",
        "SandboxID": record.id,
        "SandboxKey": container.run.join("netns").to_string_lossy(),
        "HairpinMode": false,
        "LinkLocalIPv6Address": "",
        "LinkLocalIPv6PrefixLen": 0,
        "SecondaryIPAddresses": null,
        "SecondaryIPv6Addresses": null,
        "EndpointID": first.endpoint_id,
        "Gateway": first.gateway,
        "GlobalIPv6Address": first.global_ipv6_address,
        "GlobalIPv6PrefixLen": first.global_ipv6_prefix_len,
        "IPAddress": first.ip_address,
        "IPPrefixLen": first.ip_prefix_len,
        "IPv6Gateway": first.ipv6_gateway,
        "MacAddress": first.mac_address,
        "Ports": ports.collect::<Map<_, _>>(),
        "Networks": endpoints(record, attachments, ids),
    })
}

/// Returns each exposed port with the host addresses on which it is published. A container without
/// attachments, such as a stopped one or one on the host's network, has no ports.
pub(super) fn ports(record: &Record, attachments: &[Attachment]) -> BTreeMap<(u16, Protocol), Vec<SocketAddr>> {
    if attachments.is_empty() {
        return BTreeMap::new();
    }
    let mut ports: BTreeMap<_, Vec<_>> = record.exposed().into_iter().map(|port| (port, Vec::new())).collect();
    for port in attachments.iter().flat_map(|attachment| &attachment.ports) {
        let hosts = port.host_addresses().into_iter().map(|address| SocketAddr::new(address, port.host_port));
        ports.entry((port.container_port, port.protocol)).or_default().extend(hosts);
    }
    ports
}

/// Builds `NetworkSettings.Networks`. Without attachments, each configured network gets an entry
/// with empty addresses.
pub(super) fn endpoints(
    record: &Record,
    attachments: &[Attachment],
    ids: &BTreeMap<String, String>,
) -> BTreeMap<String, Endpoint> {
    if !attachments.is_empty() {
        return attachments.iter().map(|one| (one.network.clone(), connected(record, one))).collect();
    }
    let names = match Mode::parse(&record.config.networks) {
        Ok(Mode::Networks(names)) => names,
        Ok(Mode::Host) => vec!["host".to_owned()],
        Ok(Mode::None) => vec!["none".to_owned()],
        Ok(Mode::Container(_)) | Err(_) => Vec::new(),
    };
    let endpoint = |name: String| {
        let network_id = match name.as_str() {
            "host" | "none" => built_in_id(&name),
            _ => ids.get(&name).cloned().unwrap_or_default(),
        };
        (name.clone(), Endpoint { network_id, ..requested(record, &name) })
    };
    names.into_iter().map(endpoint).collect()
}

/// Returns the addresses and aliases that the user requested on `network`.
fn requested(record: &Record, network: &str) -> Endpoint {
    let config = &record.config;
    let is_first = config.networks.first().is_none_or(|first| *first == network.into());

    let container::Endpoint { ip, ip6, aliases, links, mac, link_local, driver_options, gw_priority } =
        config.endpoint(network, is_first).unwrap_or_default();
    let ipam_config = (ip.is_some() || ip6.is_some() || !link_local.is_empty()).then(|| IpamConfig {
        ipv4_address: ip.map(|ip| ip.to_string()).unwrap_or_default(),
        ipv6_address: ip6.map(|ip| ip.to_string()).unwrap_or_default(),
        link_local_ips: link_local.iter().map(ToString::to_string).collect(),
    });
    Endpoint {
        ipam_config,
        links: (!links.is_empty()).then_some(links),
        aliases: Some(aliases),
        mac_address: mac.unwrap_or_default().to_string(),
        driver_opts: (!driver_options.is_empty()).then_some(driver_options),
        gw_priority: gw_priority.unwrap_or(0),
        ..Endpoint::default()
    }
}

fn connected(record: &Record, attachment: &Attachment) -> Endpoint {
    let family = |is_wanted: fn(&IpAddr) -> bool| {
        let net = attachment.addresses.iter().find(|net| is_wanted(&net.addr()));
        let gateway = attachment.gateways.iter().find(|gateway| is_wanted(gateway));
        let (address, length) = net.map(|net| (net.addr().to_string(), net.prefix_len().into())).unwrap_or_default();
        (address, length, gateway.map(ToString::to_string).unwrap_or_default())
    };
    let (ip_address, ip_prefix_len, gateway) = family(IpAddr::is_ipv4);
    let (global_ipv6_address, global_ipv6_prefix_len, ipv6_gateway) = family(IpAddr::is_ipv6);
    Endpoint {
        aliases: Some(attachment.aliases.clone()),
        mac_address: attachment.mac.clone(),
        network_id: attachment.network_id.clone(),
        endpoint_id: attachment.host_interface.clone(),
        gateway,
        ip_address,
        ip_prefix_len,
        ipv6_gateway,
        global_ipv6_address,
        global_ipv6_prefix_len,
        dns_names: (attachment.network != DEFAULT).then(|| dns_names(record, attachment)),
        ..requested(record, &attachment.network)
    }
}

/// Returns the container's DNS names on a network.
fn dns_names(record: &Record, attachment: &Attachment) -> Vec<String> {
    let mut names = vec![record.name.clone()];
    let others = attachment.aliases.iter().map(String::as_str).chain(record.id.get(..12));
    for name in others.chain([attachment.hostname.as_str()]) {
        if !name.is_empty() && !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
        }
    }
    names
}
