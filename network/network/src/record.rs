//! The record of a network, and the choice of subnets, gateway and bridge for a new one.

use super::{DEFAULT, Error, plan};
pub use container::overlay::Subnet;
use container::overlay::{Overlay, overlap};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The version of `network.json`.
pub(crate) const VERSION: u32 = 1;

/// The driver of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// A bridge with addresses, NAT and published ports.
    #[default]
    Bridge,
    /// Macvlan interfaces on top of a host interface.
    Macvlan,
    /// A network of the mesh. The bridge of the network `mesh` carries all of them.
    Overlay,
}

impl std::fmt::Display for Driver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Bridge => "bridge",
            Self::Macvlan => "macvlan",
            Self::Overlay => "overlay",
        })
    }
}

impl std::str::FromStr for Driver {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "bridge" => Ok(Self::Bridge),
            "macvlan" => Ok(Self::Macvlan),
            "overlay" => Ok(Self::Overlay),
            _ => Err(Error::Invalid { reason: "supported drivers are bridge, macvlan and overlay".to_owned() }),
        }
    }
}

/// A network as recorded in `data/networks/NAME/network.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Network {
    /// Format version.
    pub version: u32,
    /// The network's id: 64 hexadecimal digits.
    pub id: String,
    /// The name, unique on this host.
    pub name: String,
    pub driver: Driver,
    /// Creation time in nanoseconds since the Unix epoch.
    pub created: u64,
    /// The subnets, with IPv4 before IPv6.
    pub subnets: Vec<Subnet>,
    /// Blocks traffic to and from other networks.
    #[serde(default)]
    pub internal: bool,
    /// True if containers outside services may join an overlay. Any container can join the others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attachable: bool,
    /// True if containers get IPv6 addresses.
    #[serde(default)]
    pub ipv6: bool,
    /// The MTU. Defaults to that of the interface with the default route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The parent interface of a macvlan network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// The bridge's name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub bridge: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Driver options as given.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// Unknown fields written by a newer version, preserved on rewrite.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// Option that allows or blocks traffic between the containers of a network.
const OPTION_ICC: &str = "com.docker.network.bridge.enable_icc";
const OPTION_MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
/// Option that sets the default host address for published ports.
const OPTION_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";
/// Option that sets the bridge's interface name.
const OPTION_NAME: &str = "com.docker.network.bridge.name";
/// Option that selects `nat` or `routed` mode. In `routed` mode, other hosts can connect to
/// containers directly, even on ports that are not published.
const OPTION_GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_ipv4";
/// Option that sets the MTU. `mtu` is an alias.
const OPTION_MTU: &str = "com.docker.network.driver.mtu";
/// Option that sets the parent interface of a macvlan network.
const OPTION_PARENT: &str = "parent";

impl Network {
    fn flag(&self, option: &str, default: bool) -> bool {
        self.options.get(option).map_or(default, |value| value == "true" || value == "1")
    }

    /// Returns true for an overlay network, which includes `mesh`.
    pub fn is_of_mesh(&self) -> bool {
        self.driver == Driver::Overlay || self.is_mesh()
    }

    /// Returns true for the bridge `mesh`, which a node has created.
    pub fn is_mesh(&self) -> bool {
        self.name == container::overlay::NETWORK && self.routed()
    }

    /// Returns whether containers of this network may talk to each other.
    pub fn talks(&self) -> bool {
        self.flag(OPTION_ICC, true)
    }

    /// Returns true if outgoing traffic is masqueraded with the host's address.
    pub fn masquerades(&self) -> bool {
        self.flag(OPTION_MASQUERADE, true) && !self.routed()
    }

    /// Returns true if the network is in `routed` mode, in which other hosts can connect to any
    /// container port directly.
    pub fn routed(&self) -> bool {
        self.options.get(OPTION_GATEWAY_MODE).is_some_and(|mode| mode == "routed")
    }

    /// Returns true if container names resolve on this network, as on all bridge networks except
    /// the default one.
    pub fn has_names(&self) -> bool {
        self.name != DEFAULT && self.driver == Driver::Bridge
    }
}

impl Network {
    /// Applies the network's default host address to the mappings that have none.
    pub fn bound(&self, mut ports: Vec<super::PortMapping>) -> Vec<super::PortMapping> {
        let address = self.options.get(OPTION_BINDING).and_then(|text| text.parse().ok());
        ports.iter_mut().filter(|port| port.host_ip.is_none()).for_each(|port| port.host_ip = address);
        ports
    }
}

/// The parameters of `network create`.
#[derive(Debug, Clone, Default)]
pub struct Create {
    pub name: String,
    pub driver: Driver,
    pub subnets: Vec<IpNet>,
    /// `--gateway`, each within one subnet.
    pub gateways: Vec<IpAddr>,
    /// `--ip-range`, each within one subnet.
    pub ranges: Vec<IpNet>,
    /// Named addresses that are never given to containers (`--aux-address`).
    pub reserved: BTreeMap<String, IpAddr>,
    pub internal: bool,
    pub attachable: bool,
    pub ipv6: bool,
    /// Disables IPv4 on the network.
    pub no_ipv4: bool,
    pub labels: BTreeMap<String, String>,
    /// Driver options (`-o`).
    pub options: BTreeMap<String, String>,
}

impl Create {
    /// Returns the overlay network that the request describes. The node assigns its id.
    pub fn overlay(&self) -> Result<Overlay, Error> {
        if self.no_ipv4 {
            let reason = "an overlay network cannot disable IPv4: every container on it has an IPv4 address";
            return Err(Error::Invalid { reason: reason.to_owned() });
        }
        Ok(Overlay {
            name: self.name.clone(),
            labels: self.labels.clone(),
            attachable: self.attachable,
            internal: self.internal,
            ipv6: self.ipv6,
            subnets: describe_subnets(self, self.subnets.clone())?,
            options: self.options.clone(),
            ..Overlay::default()
        })
    }
}

/// Validates a request and builds the new network's record, without I/O.
pub(crate) fn build_record(request: &Create, id: &str, taken: &[IpNet], salt: u64, now: u64) -> Result<Network, Error> {
    let invalid = |reason: String| Error::Invalid { reason };
    let option = |name: &str| request.options.get(name);
    let mtu = option(OPTION_MTU)
        .or_else(|| option("mtu"))
        .map(|text| {
            text.parse::<u32>()
                .ok()
                .filter(|mtu| (68..=65_535).contains(mtu))
                .ok_or_else(|| invalid(format!("mtu {text} is not between 68 and 65535")))
        })
        .transpose()?;
    check_options(request)?;
    let subnets = choose_subnets(request, id, taken, salt)?;
    let bridge = match request.driver {
        Driver::Bridge => option(OPTION_NAME).cloned().unwrap_or_else(|| plan::bridge_name(id)),
        Driver::Macvlan | Driver::Overlay => String::new(),
    };
    // `nft` lists a name without escaping it, and reads an asterisk as a wildcard.
    if bridge.len() > 15 || bridge.contains(['/', ' ', '"', '*']) {
        return Err(invalid(format!(
            "{bridge} is not a valid interface name: at most 15 characters, no slash, space, quote or asterisk"
        )));
    }
    Ok(Network {
        version: VERSION,
        id: id.to_owned(),
        name: request.name.clone(),
        driver: request.driver,
        created: now,
        ipv6: subnets.iter().any(|subnet| subnet.subnet.addr().is_ipv6()),
        subnets,
        internal: request.internal,
        attachable: request.attachable,
        mtu,
        parent: option(OPTION_PARENT).cloned(),
        bridge,
        labels: request.labels.clone(),
        options: request.options.clone(),
        unknown: BTreeMap::new(),
    })
}

fn check_options(request: &Create) -> Result<(), Error> {
    let known: &[&str] = match request.driver {
        Driver::Bridge => {
            &[OPTION_ICC, OPTION_MASQUERADE, OPTION_NAME, OPTION_GATEWAY_MODE, OPTION_BINDING, OPTION_MTU, "mtu"]
        }
        Driver::Macvlan => &[OPTION_PARENT, OPTION_MTU, "mtu", "macvlan_mode"],
        Driver::Overlay => {
            let name = &request.name;
            let command = "shoal network create -d overlay";
            return Err(Error::Invalid { reason: format!("an overlay belongs to the mesh: run `{command} {name}`") });
        }
    };
    for (name, value) in &request.options {
        if !known.contains(&name.as_str()) {
            return Err(Error::Invalid {
                reason: format!(
                    "driver {} has no option {name}; supported options: {}",
                    request.driver,
                    known.join(", ")
                ),
            });
        }
        let fits = match name.as_str() {
            OPTION_ICC | OPTION_MASQUERADE => matches!(value.as_str(), "true" | "false" | "1" | "0"),
            OPTION_BINDING => value.parse::<std::net::Ipv4Addr>().is_ok(),
            OPTION_GATEWAY_MODE => matches!(value.as_str(), "nat" | "routed"),
            "macvlan_mode" => value == "bridge",
            _ => !value.is_empty(),
        };
        if !fits {
            return Err(Error::Invalid { reason: format!("option {name} cannot be {value:?}") });
        }
    }
    if request.driver == Driver::Macvlan && request.subnets.is_empty() {
        return Err(Error::Invalid {
            reason: "a macvlan network needs --subnet: use the subnet of the parent interface".to_owned(),
        });
    }
    Ok(())
}

fn choose_subnets(request: &Create, id: &str, taken: &[IpNet], salt: u64) -> Result<Vec<Subnet>, Error> {
    let invalid = |reason: String| Error::Invalid { reason };
    let mut nets = request.subnets.clone();
    if request.driver == Driver::Bridge {
        for (at, net) in nets.iter().enumerate() {
            if let Some(other) = taken.iter().chain(&nets[..at]).find(|other| overlap(net, other)) {
                return Err(invalid(format!("subnet {net} overlaps {other}, which this host already uses")));
            }
        }
        if request.no_ipv4 {
            if let Some(net) = nets.iter().find(|net| net.addr().is_ipv4()) {
                return Err(invalid(format!("subnet {net} is IPv4, but IPv4 is disabled for this network")));
            }
        } else if nets.iter().all(|net| net.addr().is_ipv6()) {
            let default = request.name == DEFAULT;
            let free = plan::free_subnet4(taken, default, salt)
                .ok_or_else(|| Error::NoSubnet { name: request.name.clone() })?;
            nets.insert(0, IpNet::V4(free));
        }
    }
    if request.ipv6 && !nets.iter().any(|net| net.addr().is_ipv6()) {
        nets.push(IpNet::V6(plan::subnet6(id)));
    }
    describe_subnets(request, nets)
}

/// Gives each of `nets` its gateway, range and reserved addresses from `request`.
fn describe_subnets(request: &Create, mut nets: Vec<IpNet>) -> Result<Vec<Subnet>, Error> {
    let invalid = |reason: String| Error::Invalid { reason };
    nets.iter().try_for_each(|net| Subnet::new(*net).check()).map_err(|error| invalid(error.to_string()))?;
    nets.sort_by_key(|net| net.addr().is_ipv6());
    let outside = |what: &str, address: String| invalid(format!("{what} {address} is in none of the subnets"));
    if let Some(gateway) = request.gateways.iter().find(|gateway| !nets.iter().any(|net| net.contains(*gateway))) {
        return Err(outside("gateway", gateway.to_string()));
    }
    if let Some(range) = request.ranges.iter().find(|range| !nets.iter().any(|net| net.contains(*range))) {
        return Err(outside("ip-range", range.to_string()));
    }
    if let Some(address) = request.reserved.values().find(|address| !nets.iter().any(|net| net.contains(*address))) {
        return Err(outside("aux-address", address.to_string()));
    }
    Ok(nets
        .into_iter()
        .map(|subnet| Subnet {
            subnet,
            gateway: request
                .gateways
                .iter()
                .copied()
                .find(|gateway| subnet.contains(gateway))
                .unwrap_or_else(|| Subnet::new(subnet).gateway),
            range: request.ranges.iter().copied().find(|range| subnet.contains(range)),
            reserved: request
                .reserved
                .iter()
                .filter(|(_, address)| subnet.contains(*address))
                .map(|(name, address)| (name.clone(), *address))
                .collect(),
        })
        .collect())
}

/// Returns true if `name` can be a network's folder, and is no mode such as `container:NAME`.
pub(crate) fn is_name(name: &str) -> bool {
    let is_forbidden = |letter: char| letter.is_control() || matches!(letter, '/' | ':');
    !name.trim().is_empty() && !name.starts_with('.') && !name.contains(is_forbidden) && name.len() <= 128
}

pub(crate) fn check_name(name: &str) -> Result<(), Error> {
    if matches!(name, "host" | "none" | "default" | "container" | "pasta" | "slirp4netns") {
        return Err(Error::Invalid { reason: format!("{name} is a pre-defined network") });
    }
    if !is_name(name) {
        return Err(Error::Invalid {
            reason: format!("invalid network name {name:?}: use 1 to 128 bytes, without '/', ':' or a leading '.'"),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make(request: &Create) -> Result<Network, Error> {
        build_record(request, &"ab".repeat(32), &["192.0.2.0/24".parse().expect("a network")], 0, 1)
    }

    fn request(name: &str) -> Create {
        Create { name: name.to_owned(), ..Create::default() }
    }

    #[test]
    fn a_plain_network_gets_a_subnet_and_its_first_address_as_gateway() {
        let network = make(&request("web")).expect("valid");
        assert_eq!(network.subnets[0].subnet.to_string(), "10.93.0.0/24");
        assert_eq!(network.subnets[0].gateway.to_string(), "10.93.0.1");
        assert_eq!(network.bridge, "sh-abababababab");
        assert!(!network.ipv6);
    }

    #[test]
    fn ipv6_gets_a_unique_local_subnet() {
        let network = make(&Create { ipv6: true, ..request("web") }).expect("valid");
        assert_eq!(network.subnets.len(), 2);
        assert!(network.ipv6 && network.subnets[1].subnet.to_string().starts_with("fd"));
        let subnets = vec!["fd99::/64".parse().expect("a network")];
        let own = Create { ipv6: true, subnets, ..request("web") };
        assert_eq!(make(&own).expect("valid").subnets.len(), 2, "an IPv4 subnet is added");
        assert_eq!(make(&Create { no_ipv4: true, ..own }).expect("valid").subnets.len(), 1);
    }

    #[test]
    fn invalid_requests_are_rejected() {
        let net = |text: &str| text.parse::<IpNet>().expect("a network");
        let wrong = [
            Create { subnets: vec![net("192.0.2.0/25")], ..request("a") },
            Create { subnets: vec![net("10.0.0.1/24")], ..request("a") },
            Create { subnets: vec![net("10.0.0.0/31")], ..request("a") },
            Create {
                subnets: vec![net("10.0.0.0/24")],
                gateways: vec!["10.1.0.1".parse().expect("an address")],
                ..request("a")
            },
            Create { options: [("colour".to_owned(), "red".to_owned())].into(), ..request("a") },
            Create { options: [("mtu".to_owned(), "12".to_owned())].into(), ..request("a") },
            Create { options: [(OPTION_NAME.to_owned(), "a*".to_owned())].into(), ..request("a") },
            Create { driver: Driver::Macvlan, ..request("a") },
        ];
        for request in wrong {
            assert!(make(&request).is_err(), "{request:?}");
        }
        assert!(check_name("host").is_err() && check_name("../x").is_err() && check_name("a-b.c_d").is_ok());
    }

    #[test]
    fn unknown_fields_are_preserved() {
        let mut value = serde_json::to_value(make(&request("web")).expect("valid")).expect("JSON");
        value["colour"] = "red".into();
        let network: Network = serde_json::from_value(value).expect("a record");
        assert_eq!(serde_json::to_value(&network).expect("JSON")["colour"], "red");
    }
}
