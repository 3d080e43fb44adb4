//! Translates the networks, links and published ports of a `create` request.

use crate::containers::resources::given;
use crate::document::container::types::{self, IpamConfig, PortBinding};
use crate::error::ApiError;
use container::{Endpoint, MacAddress, NetworkRef, PublishedRange, Setting};
use network::DEFAULT;
use network::plan::container_mac;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::str::FromStr;

/// The network settings of a request, as fields of `ContainerConfig`.
pub(super) struct Networks {
    pub(super) networks: Vec<NetworkRef>,
    pub(super) endpoints: BTreeMap<String, Endpoint>,
    pub(super) mac: Option<Setting<MacAddress>>,
    pub(super) links: Vec<String>,
}

impl Networks {
    /// Reads `NetworkMode`, `EndpointsConfig`, `MacAddress` and `Links`. As in docker, a container
    /// joins the networks of `endpoints`, and the one of `mode` only if there are none.
    pub(super) fn parse(
        mode: &str,
        endpoints: BTreeMap<String, types::Endpoint>,
        mac: String,
        links: Vec<String>,
    ) -> Result<Self, ApiError> {
        let mode = if matches!(mode, "" | "default") { DEFAULT } else { mode };
        let named = |(name, endpoint): (String, _)| match name.as_str() {
            "" | "default" => (mode.to_owned(), endpoint),
            _ => (name, endpoint),
        };
        let mut wanted: Vec<(String, types::Endpoint)> = endpoints.into_iter().map(named).collect();
        // The first network provides the default route.
        wanted.sort_by_key(|(name, endpoint)| Reverse((endpoint.gw_priority, name == mode)));
        let mut own =
            Self { networks: Vec::new(), endpoints: BTreeMap::new(), mac: given(mac.into()), links: Vec::new() };
        for (name, endpoint) in wanted {
            if let Some(mut endpoint) = given(self::endpoint(endpoint)?) {
                if own.networks.is_empty() {
                    endpoint.mac = endpoint.mac.or_else(|| own.mac.clone());
                }
                own.endpoints.insert(name.clone(), endpoint);
            }
            own.networks.push(name.into());
        }
        // The engine refuses to combine one of these modes with a network.
        let mode = NetworkRef::from(mode);
        if own.networks.is_empty() || mode.is_exclusive() && !own.networks.contains(&mode) {
            own.networks.insert(0, mode);
        }
        for link in links.into_iter().map(|text| link(&text)) {
            if !own.links.contains(&link) {
                own.links.push(link);
            }
        }
        Ok(own)
    }
}

/// Translates the settings that a client requests on one network.
pub(crate) fn endpoint(wanted: types::Endpoint) -> Result<Endpoint, ApiError> {
    let types::Endpoint {
        ipam_config,
        aliases,
        mac_address,
        driver_opts,
        ip_address,
        gw_priority,
        links,
        // A client that copies an inspected container also sends the state of that container.
        network_id: _,
        gateway: _,
        endpoint_id: _,
        ip_prefix_len: _,
        ipv6_gateway: _,
        global_ipv6_address: _,
        global_ipv6_prefix_len: _,
        dns_names: _,
    } = wanted;
    let IpamConfig { ipv4_address, ipv6_address, link_local_ips } = ipam_config.unwrap_or_default();
    let link_local =
        link_local_ips.iter().filter_map(|text| address::<std::net::IpAddr>(text, "link local IP").transpose());
    // The engine derives the default MAC address from the IP address. A copy of a running container
    // must not keep it, because another container may get that IP address later.
    let derived = ip_address.parse().ok().map(|ip| container_mac(Some(ip), "", "").map(|byte| format!("{byte:02x}")));
    let is_generated = derived.is_some_and(|derived| derived.join(":") == mac_address);
    Ok(Endpoint {
        ip: address(&ipv4_address, "IPv4")?,
        ip6: address(&ipv6_address, "IPv6")?,
        aliases: aliases.unwrap_or_default(),
        links: links.iter().flatten().map(|text| if text.contains('/') { link(text) } else { text.clone() }).collect(),
        mac: given(mac_address.into()).filter(|_| !is_generated),
        link_local: link_local.collect::<Result<_, _>>()?,
        driver_options: driver_opts.unwrap_or_default(),
        gw_priority: given(gw_priority),
    })
}

fn address<T: FromStr>(text: &str, family: &str) -> Result<Option<T>, ApiError> {
    let invalid = |_| ApiError::bad_request(format!("invalid {family} address: {text}"));
    (!text.is_empty()).then(|| text.parse().map_err(invalid)).transpose()
}

/// Converts `NAME[:ALIAS]`, or `/NAME:/OWN/ALIAS` as `inspect` shows it, to `NAME:ALIAS`.
fn link(text: &str) -> String {
    let (name, alias) = text.split_once(':').unwrap_or((text, text));
    format!("{}:{}", name.trim_start_matches('/'), alias.rsplit('/').next().unwrap_or(alias))
}

/// Converts `PortBindings` to the syntax of `-p`.
pub(super) fn publish(bindings: BTreeMap<String, Vec<PortBinding>>) -> Result<Vec<Setting<PublishedRange>>, ApiError> {
    let mut publish = Vec::new();
    for (port, hosts) in bindings {
        for PortBinding { host_ip, host_port } in hosts {
            // Some clients repeat the protocol behind the host's port.
            let host_port = host_port.split('/').next().unwrap_or_default();
            let text = match (host_ip.as_str(), host_port) {
                ("", "") => port.clone(),
                ("", _) => format!("{host_port}:{port}"),
                _ => format!("{host_ip}:{host_port}:{port}"),
            };
            let ports = Setting::from(&text);
            if port.contains(':') || host_port.contains(':') || ports.value().is_none() {
                return Err(ApiError::bad_request(format!("invalid port specification: {text:?}")));
            }
            publish.push(ports);
        }
    }
    Ok(publish)
}
