//! Translates the networks, aliases and ports of a compose project.

use super::Keys;
use crate::Report;
use crate::model::{self, Ipam, IpamPool, Network, Project, Service, ServiceNetwork};
use crate::normalize::DEFAULT_NETWORK;
use container::NetworkRef;
use container::overlay::{Membership, NETWORK, Overlay, Subnet};
use service::{Port, PortMode, STACK_LABEL, ServiceSpec};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::str::FromStr;

/// The name of the host's network. Swarm files declare it as an external network.
const HOST: &str = "host";
/// The name of the network that connects to nothing.
const NONE: &str = "none";
/// The values of `network_mode` that select the default network of one host.
const DEFAULT_MODES: [&str; 2] = ["bridge", "default"];

/// Puts the services that ask for a host's default network on the stack's, as Swarm does.
pub(super) fn join_default(project: &mut Project) {
    for service in project.services.values_mut().filter(|own| DEFAULT_MODES.contains(&own.network_mode.as_str())) {
        service.networks.insert(DEFAULT_NETWORK.to_owned(), None);
        let default = || Network { name: format!("{}_{DEFAULT_NETWORK}", project.name), ..Network::default() };
        project.networks.entry(DEFAULT_NETWORK.to_owned()).or_insert_with(default);
    }
}

/// Returns the networks that the stack creates.
pub(super) fn overlays(project: &Project, report: &mut Report) -> Vec<Overlay> {
    let mut overlays: Vec<Overlay> = Vec::new();
    for (key, network) in &project.networks {
        if !report.allow_copy(&network.origin.place, overlays.len()) {
            break;
        }
        let keys = &mut Keys { section: format!("networks.{key}"), origin: &network.origin, report };
        let overlay = overlay(network, &project.name, keys);
        if network.external || [HOST, NONE, NETWORK].contains(&network.name.as_str()) {
            if !network.external && (overlay.internal || !overlay.subnets.is_empty()) {
                keys.fail("name", format!("{} is a pre-defined network, whose settings cannot change", network.name));
            }
        } else if overlays.iter().any(|other| other.name == overlay.name && *other != overlay) {
            keys.fail("name", format!("another network with other settings has the name {} too", overlay.name));
        } else if !overlays.contains(&overlay) {
            overlays.push(overlay);
        }
    }
    overlays
}

fn overlay(network: &Network, stack: &str, keys: &mut Keys<'_>) -> Overlay {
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
    match driver.as_str() {
        HOST if name != HOST => keys.warn("driver", "has no effect: use `network_mode: host` in the services"),
        "" | "overlay" | "bridge" | HOST => {}
        _ => keys.fail("driver", format!("{driver} is not supported: a stack creates overlay networks")),
    }
    if *enable_ipv4 == Some(false) {
        keys.fail("enable_ipv4", "not supported: every instance has an IPv4 address");
    }
    let mut overlay = Overlay {
        name: name.clone(),
        labels: labels.clone(),
        attachable: *attachable,
        internal: *internal,
        ipv6: *enable_ipv6 == Some(true),
        subnets: subnets(ipam, &mut keys.below("ipam", &ipam.origin)),
        options: driver_opts.clone(),
        // The node assigns these three.
        v: 0,
        id: String::new(),
        created_ms: 0,
    };
    overlay.labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
    keys.check("ipam", overlay.check_subnets());
    overlay
}

fn subnets(ipam: &Ipam, keys: &mut Keys<'_>) -> Vec<Subnet> {
    let Ipam { driver, config, options, extensions: _, origin: _ } = ipam;
    let ignored = [("driver", !["", "default"].contains(&driver.as_str())), ("options", !options.is_empty())];
    for (key, _) in ignored.into_iter().filter(|(_, is_set)| *is_set) {
        keys.warn(key, "has no effect: the mesh assigns the addresses itself");
    }
    let each = config.iter().filter_map(|pool| subnet(pool, &mut keys.below("config", &pool.origin)));
    let mut subnets: Vec<Subnet> = each.collect();
    subnets.sort_by_key(|own| own.gateway.is_ipv6());
    subnets
}

fn subnet(pool: &IpamPool, keys: &mut Keys<'_>) -> Option<Subnet> {
    let IpamPool { subnet, gateway, ip_range, aux_addresses, extensions: _, origin: _ } = pool;
    if subnet.is_empty() && !(gateway.is_empty() && ip_range.is_empty() && aux_addresses.is_empty()) {
        keys.fail("subnet", "is needed for gateway, ip_range and aux_addresses");
    }
    let default = Subnet::new(parse("subnet", subnet, keys)?);
    let reserved = aux_addresses.iter();
    Some(Subnet {
        subnet: default.subnet,
        gateway: parse("gateway", gateway, keys).unwrap_or(default.gateway),
        range: parse("ip_range", ip_range, keys),
        reserved: reserved.filter_map(|(name, ip)| Some((name.clone(), parse("aux_addresses", ip, keys)?))).collect(),
    })
}

/// Parses the value of `key`, unless it is empty.
fn parse<T: FromStr<Err: Display>>(key: &str, text: &str, keys: &mut Keys<'_>) -> Option<T> {
    let parsed = Some(text).filter(|text| !text.is_empty())?.parse();
    keys.check(key, parsed.map_err(|error| format!("invalid value {text:?}: {error}")))
}

/// Sets the networks and the aliases of the service `name`.
pub(super) fn apply(project: &Project, name: &str, service: &Service, spec: &mut ServiceSpec, keys: &mut Keys<'_>) {
    match service.network_mode.as_str() {
        "" | HOST | NONE => {}
        mode if DEFAULT_MODES.contains(&mode) => {
            keys.warn("network_mode", "has no effect: instances join the stack's default network");
        }
        _ => keys.fail("network_mode", "not supported in services: use host or none, or leave the key out"),
    }
    let links = project.services.values().flat_map(|other| &other.links).filter_map(|link| link.split_once(':'));
    let linked: Vec<&str> = links.filter(|(target, _)| *target == name).map(|(_, alias)| alias).collect();
    // Returns `own` and the aliases that the `links` of other services give this one.
    let with_links = |own: Vec<&String>| -> Vec<String> {
        let all: BTreeSet<&str> = own.into_iter().map(String::as_str).chain(linked.iter().copied()).collect();
        all.into_iter().filter(|alias| *alias != name).map(str::to_owned).collect()
    };
    let overlays = &mut spec.template.overlays;
    for (key, own) in &service.networks {
        let Some(network) = project.networks.get(key) else { continue };
        let own = own.as_ref().map(|own| membership(own, &mut keys.below(&format!("networks.{key}"), &own.origin)));
        let mut own = own.unwrap_or_default();
        own.aliases = with_links(own.aliases.iter().collect());
        if overlays.insert(network.name.clone(), own.clone()).is_some_and(|other| other != own) {
            keys.fail("networks", format!("the network {} is listed twice with different settings", network.name));
        }
    }
    let is_named = |mode: &&str| service.network_mode == *mode || overlays.contains_key(*mode);
    let Some(mode) = [NONE, HOST].into_iter().find(is_named) else { return };
    if service.networks.len() > 1 {
        keys.warn("networks", format!("the networks other than {mode} have no effect"));
    }
    if overlays.values().any(|own| own.addresses().next().is_some()) {
        keys.fail("networks", format!("a service on the network {mode} cannot have a fixed address"));
    }
    spec.aliases = with_links(std::mem::take(overlays).values().flat_map(|own| &own.aliases).collect());
    spec.template.container.networks = vec![NetworkRef::from(mode)];
}

fn membership(attachment: &ServiceNetwork, keys: &mut Keys<'_>) -> Membership {
    let ServiceNetwork {
        driver_opts,
        gw_priority,
        interface_name,
        ipv4_address,
        ipv6_address,
        link_local_ips,
        mac_address,
        priority,
        aliases,
        extensions: _,
        origin: _,
    } = attachment;
    let refused = [
        ("driver_opts", driver_opts.len()),
        ("interface_name", interface_name.len()),
        ("link_local_ips", link_local_ips.len()),
        ("mac_address", mac_address.len()),
    ];
    for (key, _) in refused.into_iter().filter(|(_, length)| *length > 0) {
        keys.fail(key, "not supported in services: the mesh sets up each instance's interface");
    }
    for (key, _) in [("gw_priority", gw_priority), ("priority", priority)].into_iter().filter(|(_, value)| **value != 0)
    {
        keys.warn(key, "has no effect: an instance has one interface for all its overlay networks");
    }
    Membership {
        aliases: aliases.clone(),
        ip: parse("ipv4_address", ipv4_address, keys),
        ip6: parse("ipv6_address", ipv6_address, keys),
    }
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
