//! Formats a container's exposed and published ports for the PORTS column of `ps`.
//!
//! As in docker, consecutive ports are merged into ranges.

use container::Protocol;
use network::PublishedPort;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// A run of consecutive container ports that is displayed as one range. The ports are either not
/// published, or each is published on the host port with the same number.
struct Range {
    host: Option<IpAddr>,
    protocol: Protocol,
    first: u16,
    last: u16,
}

/// Formats the PORTS column of `ps`. Port ranges come first, followed by mappings whose host port
/// differs from the container port, such as `0.0.0.0:8080->80/tcp`.
pub(super) fn column(published: &[&PublishedPort], exposed: impl Iterator<Item = (u16, Protocol)>) -> String {
    let mut all = BTreeSet::new();
    for port in published {
        for address in port.host_addresses() {
            all.insert((port.container_port, port.protocol, Some((address, port.host_port))));
        }
    }
    let taken: BTreeSet<_> = published.iter().map(|port| (port.container_port, port.protocol)).collect();

    all.extend(exposed.filter(|port| !taken.contains(port)).map(|(port, protocol)| (port, protocol, None)));
    let mut ranges: Vec<Range> = Vec::new();
    let mut others: Vec<String> = Vec::new();
    for (port, protocol, host) in all {
        match host {
            Some((address, public)) if public != port => {
                others.push(format!("{}->{port}/{protocol}", SocketAddr::new(address, public)));
            }
            _ => {
                let host = host.map(|(address, _)| address);
                let known = ranges.iter_mut().rev().find(|range| range.host == host && range.protocol == protocol);
                match known {
                    Some(range) if range.last.checked_add(1) == Some(port) => range.last = port,
                    _ => ranges.push(Range { host, protocol, first: port, last: port }),
                }
            }
        }
    }
    ranges.iter().map(shown).chain(others).collect::<Vec<_>>().join(", ")
}

fn shown(range: &Range) -> String {
    let ports = match range.first == range.last {
        true => range.first.to_string(),
        false => format!("{}-{}", range.first, range.last),
    };
    match range.host {
        None => format!("{ports}/{}", range.protocol),
        Some(IpAddr::V4(address)) => format!("{address}:{ports}->{ports}/{}", range.protocol),
        Some(IpAddr::V6(address)) => format!("[{address}]:{ports}->{ports}/{}", range.protocol),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn consecutive_ports_are_merged_into_a_range() {
        let port = |host_port, container_port| PublishedPort {
            host_ip: Some("127.0.0.1".parse().unwrap()),
            host_port,
            container_port,
            protocol: Protocol::Tcp,
        };
        let ports = [port(8080, 80), port(9001, 9001), port(9000, 9000), port(9002, 9002), port(9005, 9005)];
        let exposed = [(80, Protocol::Tcp), (443, Protocol::Tcp), (53, Protocol::Udp), (54, Protocol::Udp)];
        assert_eq!(
            column(&ports.iter().collect::<Vec<_>>(), exposed.into_iter()),
            "53-54/udp, 443/tcp, 127.0.0.1:9000-9002->9000-9002/tcp, 127.0.0.1:9005->9005/tcp, 127.0.0.1:8080->80/tcp"
        );
    }
}
