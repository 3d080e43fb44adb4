//! Rejects container port mappings that conflict with the ports of mesh services.

use super::{Error, PortMapping};
use container::Protocol;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

/// Service names by host port and protocol.
pub type ServicePorts = BTreeMap<(u16, Protocol), String>;

/// Rejects a mapping if services use all of its candidate host ports.
pub(crate) fn refuse(wanted: &[PortMapping], services: &ServicePorts) -> Result<(), Error> {
    for mapping in wanted {
        // Services are never published on [::1], so it cannot conflict.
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
