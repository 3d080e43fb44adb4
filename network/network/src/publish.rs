//! Published ports: checks the mappings of a container against each other and derives the
//! forwarding rules. This module does not check whether a host port is free.

use container::Protocol;
use container::port::{PortError, PortMapping};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// A published port with its host port assigned.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The host's address, `None` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The host's port.
    pub host_port: u16,
    /// The container's port.
    pub container_port: u16,
    pub protocol: Protocol,
}

impl PublishedPort {
    /// Returns a mapping that requests exactly this host port.
    pub fn wanted(&self) -> PortMapping {
        PortMapping {
            host_ip: self.host_ip,
            host_ports: Some((self.host_port, self.host_port)),
            container_port: self.container_port,
            protocol: self.protocol,
        }
    }

    /// Returns the host addresses on which the port is published: `host_ip` if it is set, and
    /// otherwise both `0.0.0.0` and `::`.
    pub fn host_addresses(&self) -> Vec<IpAddr> {
        self.host_ip.map_or_else(
            || vec![IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)],
            |address| vec![address],
        )
    }
}

/// A host port that is proxied in user space because the kernel cannot forward it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Forward {
    /// The host's address and port.
    pub listen: SocketAddr,
    pub protocol: Protocol,
    /// The container's address and port.
    pub target: SocketAddr,
    /// True if another shoal process has already bound this port on the wildcard address. The proxy
    /// must then set `SO_REUSEADDR` to bind it on a specific address too.
    #[serde(default)]
    pub beside: bool,
}

/// Returns the published ports that need a user-space proxy.
///
/// The kernel cannot route packets for `[::1]` to a bridge, or deliver IPv6 packets to an IPv4-only
/// container.
pub fn forwards(ports: &[PublishedPort], ipv4: Option<Ipv4Addr>, ipv6: Option<Ipv6Addr>) -> Vec<Forward> {
    let Some(target) = ipv6.map(IpAddr::V6).or_else(|| ipv4.map(IpAddr::V4)) else { return Vec::new() };
    let mut forwards = Vec::new();
    for port in ports.iter().filter(|port| port.protocol != Protocol::Sctp) {
        for address in port.host_addresses().into_iter().filter(IpAddr::is_ipv6) {
            // A proxy is needed if the container has no IPv6 address, or if the port must be
            // reachable on `[::1]`. The wildcard `[::]` includes `[::1]`, so it needs a proxy too.
            if ipv6.is_none() || address.is_loopback() || address.is_unspecified() {
                forwards.push(Forward {
                    listen: SocketAddr::new(address, port.host_port),
                    protocol: port.protocol,
                    target: SocketAddr::new(target, port.container_port),
                    beside: false,
                });
            }
        }
    }
    forwards
}

/// Returns a user-space proxy entry for every published TCP and UDP port. This is used when the
/// host has no route to the container's bridge, as in rootless mode.
pub fn forwards_of_all(ports: &[PublishedPort], target: IpAddr) -> Vec<Forward> {
    let all = ports.iter().filter(|port| port.protocol != Protocol::Sctp);
    all.flat_map(|port| port.host_addresses().into_iter().map(move |address| (address, port)))
        .map(|(address, port)| Forward {
            listen: SocketAddr::new(address, port.host_port),
            protocol: port.protocol,
            target: SocketAddr::new(target, port.container_port),
            beside: false,
        })
        .collect()
}

/// Removes duplicate mappings. Fails if one host port is mapped to different container ports.
pub fn unique(ports: Vec<PortMapping>) -> Result<Vec<PortMapping>, PortError> {
    let mut all: Vec<PortMapping> = Vec::with_capacity(ports.len());
    // Check for conflicts only among mappings with a single host port. Mappings with a host port
    // range may overlap, because each later picks a free port from its range.
    let mut taken = std::collections::HashMap::new();
    let mut seen = std::collections::HashSet::new();
    for port in ports {
        if !seen.insert(port.clone()) {
            continue;
        }
        if let Some((host, last)) = port.host_ports
            && host == last
            && let Some(other) = taken.insert((port.host_ip, host, port.protocol), port.container_port)
        {
            return Err(PortError::Twice { host, one: other, other: port.container_port, protocol: port.protocol });
        }
        all.push(port);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::port::{parse, parse_exposed};

    fn one(text: &str) -> PortMapping {
        let mut all = parse(text).expect("a port");
        assert_eq!(all.len(), 1, "{text}");
        all.remove(0)
    }

    #[test]
    fn every_documented_form_is_read() {
        assert_eq!(one("80").host_ports, None);
        assert_eq!(one("8080:80").host_ports, Some((8080, 8080)));
        assert_eq!(one("127.0.0.1:8080:80").host_ip, Some("127.0.0.1".parse().expect("an address")));
        assert_eq!(one("127.0.0.1::80").host_ports, None);
        assert_eq!(one("[::1]:8080:80/udp").host_ip, Some("::1".parse().expect("an address")));
        assert_eq!(one("53:53/UDP").protocol, Protocol::Udp);
        assert_eq!(one("8000-9000:80").host_ports, Some((8000, 9000)));
        let range = parse("7000-7002:6000-6002").expect("a range");
        assert_eq!(range.len(), 3);
        assert_eq!((range[2].host_ports, range[2].container_port), (Some((7002, 7002)), 6002));
    }

    #[test]
    fn invalid_ports_are_rejected_with_docker_messages() {
        assert_eq!(parse("").expect_err("empty").to_string(), "no port specified: <empty>");
        assert_eq!(parse("80:").expect_err("empty").to_string(), "no port specified: 80:<empty>");
        assert_eq!(parse("80:x").expect_err("letters").to_string(), "invalid containerPort: x");
        assert_eq!(parse("x:80").expect_err("letters").to_string(), "invalid hostPort: x");
        assert_eq!(
            parse("1-2:3-5").expect_err("lengths").to_string(),
            "invalid ranges specified for container and host Ports: 3-5 and 1-2"
        );
        assert!(parse("80/icmp").expect_err("protocol").to_string().starts_with("invalid proto: icmp"));
        for text in ["0", "65536", "9-8", "1.2.3:80:80", "+80", "80-", ":", "a:b:c:d"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn unroutable_ports_are_proxied() {
        let port = |host_ip: Option<&str>| PublishedPort {
            host_ip: host_ip.map(|text| text.parse().expect("an address")),
            host_port: 8080,
            container_port: 80,
            protocol: Protocol::Tcp,
        };
        let ports = [port(None), port(Some("::1")), port(Some("fd00::1")), port(Some("127.0.0.1"))];
        let led = |ipv6: Option<&str>| {
            let ipv6 = ipv6.map(|text| text.parse().expect("an address"));
            let list = forwards(&ports, Some(Ipv4Addr::new(10, 0, 0, 2)), ipv6);
            list.iter().map(|forward| format!("{} {}", forward.listen, forward.target)).collect::<Vec<_>>()
        };
        assert_eq!(led(None), ["[::]:8080 10.0.0.2:80", "[::1]:8080 10.0.0.2:80", "[fd00::1]:8080 10.0.0.2:80"]);
        assert_eq!(led(Some("fd91::2")), ["[::]:8080 [fd91::2]:80", "[::1]:8080 [fd91::2]:80"]);
        assert!(forwards(&ports, None, None).is_empty());
    }

    #[test]
    fn unique_merges_duplicates_and_rejects_conflicts() {
        let all = |texts: &[&str]| unique(texts.iter().flat_map(|text| parse(text).expect("ports")).collect());
        assert_eq!(all(&["80:80", "80:80", "80:80/udp", "127.0.0.1:80:80"]).expect("no conflict").len(), 3);
        assert_eq!(all(&["8000-8010:80", "8000-8010:81", "::70"]).expect("ranges can be shared").len(), 3);
        let refused = all(&["18095:80", "18095:81"]).expect_err("one port").to_string();
        assert!(refused.contains("18095:80 and -p 18095:81"), "{refused}");
    }

    #[test]
    fn exposed_ports_are_ranges_too() {
        assert_eq!(parse_exposed("80-81/udp").expect("a range"), [(80, Protocol::Udp), (81, Protocol::Udp)]);
        assert!(parse_exposed("/tcp").is_err());
    }
}
