//! Allows or denies requests by the client's address.

use super::context::Refusal;
use crate::forwarded::Origin;
use http::StatusCode;
use ipnet::{IpNet, Ipv6Net};
use routes::middleware::{IpList, IpStrategy};
use std::net::IpAddr;

/// Checks the client against an allow list or a deny list. Both refuse an unknown address.
pub(super) fn check(list: &IpList, allow: bool, origin: &Origin) -> Result<(), Refusal> {
    let IpList { ranges, strategy, status } = list;
    if select(strategy, origin).is_some_and(|address| contains(ranges, address) == allow) {
        return Ok(());
    }
    let status = status.filter(|&status| status >= 200).and_then(|status| StatusCode::from_u16(status).ok());
    Err(status.unwrap_or(StatusCode::FORBIDDEN).into())
}

/// Returns the address that `strategy` selects, if the request has one at that place.
pub(super) fn select(strategy: &IpStrategy, origin: &Origin) -> Option<IpAddr> {
    let IpStrategy { depth, excluded, ipv6_subnet } = strategy;
    let address = if *depth > 0 {
        origin.hops().nth(*depth as usize - 1)??
    } else if excluded.is_empty() {
        origin.address
    } else {
        origin.hops().find(|hop| hop.is_none_or(|address| !contains(excluded, address)))??
    };
    Some(match (address, ipv6_subnet) {
        (IpAddr::V6(v6), Some(length)) => Ipv6Net::new(v6, *length).map_or(address, |subnet| subnet.network().into()),
        _ => address,
    })
}

fn contains(networks: &[IpNet], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(&address))
}
