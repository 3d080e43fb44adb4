//! The published ports of a service and their validation.

use container::{HostPort, NetworkRef, Protocol};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The range from which a published port is assigned if the user does not specify one. Docker uses
/// the same range.
pub const GIVEN_PORTS: RangeInclusive<u16> = 30_000..=32_767;

/// A published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Port {
    /// The port inside the container.
    pub target: u16,
    /// The port on the host; 0 to have one assigned.
    #[serde(default)]
    pub published: u16,
    /// TCP or UDP.
    #[serde(default)]
    pub protocol: Protocol,
    /// The nodes on which the port is published.
    #[serde(default)]
    pub mode: PortMode,
    /// The only host address on which the port is published, such as 127.0.0.1. If absent, the port
    /// is published on all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
}

/// The nodes on which a port is published.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PortMode {
    /// The port is published on every node of the mesh.
    #[default]
    Ingress,
    /// The port is published only on nodes that run an instance.
    Host,
}

impl Port {
    /// Creates a TCP port that is published on all addresses of every node.
    #[must_use]
    pub fn new(published: u16, target: u16) -> Self {
        Self { target, published, protocol: Protocol::Tcp, mode: PortMode::Ingress, host_ip: None }
    }

    /// Returns the address, number and protocol that the port occupies on a host.
    #[must_use]
    pub fn on_host(&self) -> HostPort {
        HostPort { port: self.published, protocol: self.protocol, address: self.host_ip }
    }

    /// Replaces the address 0.0.0.0 with "all addresses", which includes those of IPv6. Returns a
    /// warning for the user if the port had that address.
    pub fn drop_wildcard(&mut self) -> Option<String> {
        self.host_ip.take_if(|address| address.is_ipv4() && address.is_unspecified())?;
        Some(format!("0.0.0.0 has no effect: port {} is published on all IPv4 and IPv6 addresses", self.target))
    }

    /// Returns the port in the syntax of `shoal run -p`.
    pub fn mapping(&self) -> String {
        let Self { target, published, protocol, mode: _, host_ip } = self;
        let published = if *published == 0 { String::new() } else { published.to_string() };
        match host_ip {
            Some(IpAddr::V4(address)) => format!("{address}:{published}:{target}/{protocol}"),
            Some(IpAddr::V6(address)) => format!("[{address}]:{published}:{target}/{protocol}"),
            None if published.is_empty() => format!("{target}/{protocol}"),
            None => format!("{published}:{target}/{protocol}"),
        }
    }
}

/// Validates the ports of a service. `networks` are the networks that its containers join.
pub(super) fn check(ports: &[Port], networks: &[NetworkRef]) -> Result<(), String> {
    for (index, port) in ports.iter().enumerate() {
        if port.target == 0 {
            return Err("the target port must not be 0".to_owned());
        }
        if port.protocol == Protocol::Sctp {
            return Err(format!("{}/sctp: services can publish only tcp and udp", port.target));
        }
        if port.published != 0 && ports[..index].iter().any(|other| other.on_host().overlaps(&port.on_host())) {
            return Err(format!("{} is published twice", port.on_host()));
        }
        if let Some(reason) = port.host_ip.and_then(|address| unusable(address, port.mode, networks)) {
            return Err(format!("{}: {reason}", port.mapping()));
        }
    }
    Ok(())
}

/// Returns the reason why a port cannot be restricted to `address`, if there is one.
fn unusable(address: IpAddr, mode: PortMode, networks: &[NetworkRef]) -> Option<&'static str> {
    Some(match address {
        _ if networks.contains(&NetworkRef::Host) => {
            "on the host's network the program chooses its addresses; remove the address or the network"
        }
        _ if address.is_unspecified() => "name one address, or omit it to publish on all IPv4 and IPv6 addresses",
        _ if address.is_multicast() || address != address.to_canonical() => "expected a unicast address of a host",
        IpAddr::V6(address) if address.is_unicast_link_local() => "link-local addresses are not supported",
        IpAddr::V6(address) if address.is_loopback() && mode == PortMode::Ingress => {
            "Linux cannot forward ::1 to another node; use 127.0.0.1, or publish the port with mode=host"
        }
        IpAddr::V4(_) | IpAddr::V6(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(address: &str) -> Port {
        Port { host_ip: address.parse().ok(), ..Port::new(8080, 80) }
    }

    #[test]
    fn a_port_may_repeat_only_on_different_addresses() {
        assert_eq!(check(&[on("127.0.0.1"), on("127.0.0.2"), on("fd00::1")], &[]), Ok(()));
        assert_eq!(check(&[on(""), on("127.0.0.1")], &[]).unwrap_err(), "127.0.0.1:8080/tcp is published twice");
        assert!(check(&[on("fd00::1"), on("fd00::1")], &[]).is_err());
    }

    #[test]
    fn addresses_that_cannot_be_honoured_are_rejected() {
        for address in ["0.0.0.0", "::", "::1", "224.0.0.1", "fe80::1", "::ffff:127.0.0.1"] {
            assert!(check(&[on(address)], &[]).is_err(), "{address}");
        }
        assert_eq!(check(&[Port { mode: PortMode::Host, ..on("::1") }], &[]), Ok(()));
        assert!(check(&[on("127.0.0.1")], &[NetworkRef::Host]).is_err());
    }

    #[test]
    fn only_the_ipv4_wildcard_is_dropped() {
        let mut ports = ["0.0.0.0", "::", "127.0.0.1"].map(on);
        assert_eq!(ports.each_mut().map(|port| port.drop_wildcard().is_some()), [true, false, false]);
        assert_eq!(ports.map(|port| port.mapping()), ["8080:80/tcp", "[::]:8080:80/tcp", "127.0.0.1:8080:80/tcp"]);
    }
}
