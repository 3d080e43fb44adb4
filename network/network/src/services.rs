//! Rejects container port mappings that conflict with the ports of mesh services.

use super::{Error, PortMapping};
use container::HostPort;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

/// Service names by host port.
pub type ServicePorts = BTreeMap<HostPort, String>;

/// Returns the name of a service whose published port overlaps `port`.
pub(crate) fn holder(services: &ServicePorts, port: HostPort) -> Option<&String> {
    services.iter().find(|(other, _)| other.overlaps(&port)).map(|(_, service)| service)
}

/// Fails if a mapping asks for a host port that a cluster service already publishes. A mapping with
/// a host port range fails only if services occupy the whole range.
pub(crate) fn refuse(wanted: &[PortMapping], services: &ServicePorts) -> Result<(), Error> {
    for mapping in wanted {
        // Skip mappings on [::1]. They cannot conflict, because services are never published on
        // that address.
        let Some((low, high)) = mapping.host_ports.filter(|_| mapping.host_ip != Some(IpAddr::V6(Ipv6Addr::LOCALHOST)))
        else {
            continue;
        };
        let mut holders = (low..=high)
            .map(|port| holder(services, HostPort { port, protocol: mapping.protocol, address: mapping.host_ip }));
        if let Some(Some(service)) = holders.next()
            && holders.all(|holder| holder.is_some())
        {
            return Err(Error::PortOfService { port: format!("{low}/{}", mapping.protocol), service: service.clone() });
        }
    }
    Ok(())
}
