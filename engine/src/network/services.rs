//! Rejects container port mappings that conflict with the ports of mesh services.

use super::{Error, PortMapping};
use container::Protocol;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

/// Service names by host port and protocol.
pub type ServicePorts = BTreeMap<(u16, Protocol), String>;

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
        let mut holders = (low..=high).map(|port| services.get(&(port, mapping.protocol)));
        if let Some(Some(service)) = holders.next()
            && holders.all(|holder| holder.is_some())
        {
            return Err(Error::PortOfService { port: format!("{low}/{}", mapping.protocol), service: service.clone() });
        }
    }
    Ok(())
}
