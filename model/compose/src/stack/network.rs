//! Translates the networks, aliases and ports of a compose project.
//!
//! The mesh has a single network on which all services reach each other, and a stack creates no
//! others. Of the networks in a file, only `host`, `none` and external ones change a service.

use super::{Keys, Unencrypted};
use crate::Report;
use crate::model::{self, Ipam, Network, Project, Service, ServiceNetwork};
use container::NetworkRef;
use service::{Port, PortMode};

/// The name of the host's network. Swarm files declare it as an external network.
const HOST: &str = "host";
/// The name of the network that connects to nothing.
const NONE: &str = "none";

/// Reports the settings of the project's networks that the mesh does not apply.
pub(super) fn check(project: &Project, unencrypted: Unencrypted, report: &mut Report) {
    for (key, network) in &project.networks {
        check_network(
            network,
            unencrypted,
            &mut Keys { section: format!("networks.{key}"), origin: &network.origin, report },
        );
    }
    let on_mesh = |service: &Service| !service.networks.is_empty() && outside_mesh(project, service).is_none();
    let services: Vec<_> = project.services.iter().filter(|(_, service)| on_mesh(service)).collect();
    let mut pairs =
        services.iter().enumerate().flat_map(|(index, one)| services[..index].iter().map(move |other| (other, one)));
    let is_apart = |one: &Service, other: &Service| !one.networks.keys().any(|key| other.networks.contains_key(key));
    if let Some(((first, _), (second, service))) = pairs.find(|(one, other)| is_apart(one.1, other.1)) {
        let message =
            format!("{first} and {second} share no network in this file; on the mesh all services reach each other");
        report.warn(service.origin.of("networks"), message);
    }
}

fn check_network(network: &Network, unencrypted: Unencrypted, keys: &mut Keys<'_>) {
    let Network {
        driver,
        driver_opts,
        ipam,
        internal,
        attachable,
        labels,
        enable_ipv4,
        enable_ipv6,
        name,
        external: _,
        extensions: _,
        origin: _,
    } = network;
    if !["", "overlay", "bridge", HOST].contains(&driver.as_str()) {
        keys.fail("driver", format!("{driver} is not supported: the mesh has its own network"));
    }
    if *internal {
        keys.fail("internal", "not supported: the mesh has one network, which always allows outbound traffic");
    }
    if *enable_ipv4 == Some(false) {
        keys.fail("enable_ipv4", "not supported: every instance has an IPv4 address");
    }
    let not_encrypted = "the mesh does not encrypt the traffic of containers between nodes";
    match (driver_opts.get("encrypted").is_some_and(|value| value != "false"), unencrypted) {
        (true, Unencrypted::Refuse) => {
            keys.fail(
                "driver_opts",
                format!("{not_encrypted}; connect the nodes through a VPN and add --allow-unencrypted"),
            );
        }
        (true, Unencrypted::Allow) => keys.warn("driver_opts", not_encrypted),
        (false, _) => {}
    }
    let harmless = [
        ("attachable", *attachable),
        ("driver", driver == HOST && name != HOST),
        ("driver_opts", driver_opts.keys().any(|key| key != "encrypted")),
        ("enable_ipv6", *enable_ipv6 == Some(true)),
        ("ipam", *ipam != Ipam::default()),
        ("labels", !labels.is_empty()),
    ];
    for (key, _) in harmless.into_iter().filter(|(_, is_set)| *is_set) {
        keys.warn(key, "has no effect: a stack creates no networks of its own");
    }
}

/// Returns `host` or `none` if the service names that network, as its mode or among its networks.
fn outside_mesh(project: &Project, service: &Service) -> Option<&'static str> {
    let names = || service.networks.keys().filter_map(|key| project.networks.get(key)).map(|network| &network.name);
    [NONE, HOST].into_iter().find(|mode| service.network_mode == *mode || names().any(|name| name == mode))
}

/// Returns the names of a service's external networks, other than `host` and `none`.
pub(super) fn external<'a>(project: &'a Project, service: &Service) -> Vec<&'a str> {
    let networks = service.networks.keys().filter_map(|key| project.networks.get(key));
    let names = networks.filter(|network| network.external).map(|network| network.name.as_str());
    names.filter(|name| ![HOST, NONE].contains(name)).collect()
}

/// Returns the networks of a service's containers. An empty list selects the mesh's network.
pub(super) fn networks(project: &Project, service: &Service, keys: &mut Keys<'_>) -> Vec<NetworkRef> {
    for (key, own) in service.networks.iter().filter_map(|(key, own)| Some((key, own.as_ref()?))) {
        check_attachment(own, &mut keys.below(&format!("networks.{key}"), &own.origin));
    }
    if let Some(mode) = outside_mesh(project, service).filter(|_| service.networks.len() > 1) {
        keys.warn("networks", format!("the networks other than {mode} have no effect"));
    }
    match service.network_mode.as_str() {
        "" | HOST | NONE => {}
        "bridge" | "default" => keys.warn("network_mode", "has no effect: instances join the mesh's network"),
        _ => keys.fail("network_mode", "not supported in services: use host or none, or leave the key out"),
    }
    outside_mesh(project, service).map(NetworkRef::from).into_iter().collect()
}

fn check_attachment(attachment: &ServiceNetwork, keys: &mut Keys<'_>) {
    let ServiceNetwork {
        driver_opts,
        gw_priority,
        interface_name,
        ipv4_address,
        ipv6_address,
        link_local_ips,
        mac_address,
        priority,
        aliases: _,
        extensions: _,
        origin: _,
    } = attachment;
    let refused = [
        ("driver_opts", driver_opts.len()),
        ("interface_name", interface_name.len()),
        ("ipv4_address", ipv4_address.len()),
        ("ipv6_address", ipv6_address.len()),
        ("link_local_ips", link_local_ips.len()),
        ("mac_address", mac_address.len()),
    ];
    for (key, _) in refused.into_iter().filter(|(_, length)| *length > 0) {
        keys.fail(key, "not supported in services: the mesh sets up each instance's interface and address");
    }
    for (key, _) in [("gw_priority", gw_priority), ("priority", priority)].into_iter().filter(|(_, value)| **value != 0)
    {
        keys.warn(key, "has no effect: instances join only the mesh's network");
    }
}

/// Returns the further names of the service `name`: its own aliases, and those that the `links` of
/// other services give it.
pub(super) fn aliases(project: &Project, name: &str, service: &Service) -> Vec<String> {
    let own = service.networks.values().flatten().flat_map(|network| &network.aliases).map(String::as_str);
    let links = project.services.values().flat_map(|other| &other.links).filter_map(|link| link.split_once(':'));
    let linked = links.filter(|(target, _)| *target == name).map(|(_, alias)| alias);
    let all: std::collections::BTreeSet<&str> = own.chain(linked).filter(|alias| *alias != name).collect();
    all.into_iter().map(str::to_owned).collect()
}

pub(super) fn ports(service: &Service, keys: &mut Keys<'_>) -> Vec<Port> {
    service.ports.iter().filter_map(|one| port(one, &mut keys.below("ports", &one.origin))).collect()
}

fn port(port: &model::Port, keys: &mut Keys<'_>) -> Option<Port> {
    // `name` and `app_protocol` only describe the port to a reader.
    let model::Port { mode, host_ip, target, published, protocol, name: _, app_protocol: _, extensions: _, origin } =
        port;
    let number = if published.is_empty() { Ok(0) } else { published.parse() };
    let mut port = Port {
        target: *target,
        published: keys.check("published", number.map_err(|_| format!("expected one port, found {published:?}")))?,
        protocol: keys.check("protocol", protocol.to_ascii_lowercase().parse())?,
        mode: keys.choose("mode", mode, &[("ingress", PortMode::Ingress), ("host", PortMode::Host)]),
        host_ip: if host_ip.is_empty() { None } else { Some(keys.check("host_ip", host_ip.parse())?) },
    };
    if let Some(warning) = port.drop_wildcard() {
        keys.report.warn(&origin.place, format!("{}: {warning}", keys.section));
    }
    Some(port)
}
