//! Assigns each service a virtual IPv4 and IPv6 address. Every node balances connections to these
//! addresses over the service's working instances.
//!
//! The address is a hash of the service's id, so all nodes agree on it without communicating.
//! `service create` picks an id whose address is free. Two services created during a network
//! partition can still collide. The older one then keeps the address, and the newer one's DNS names
//! resolve directly to its instances.

use crate::discovery::table::RouteTable;
use ipnet::{Ipv4Net, Ipv6Net};
use service::random::mix;
use service::subnets::{Ranges, virtual_range};
use service::{EndpointMode, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The subnet id that is appended to the mesh's IPv6 /48 prefix to form the /64 for services'
/// virtual addresses. It cannot collide with a node's subnet, because nodes use ids below 0x1000.
const NETWORK6: u16 = 0xffff;

/// Maps each virtual address of a service to the instance addresses, of the same IP version, over
/// which its connections are balanced.
pub type Endpoint = BTreeMap<IpAddr, BTreeSet<IpAddr>>;

/// Derives a service's virtual IPv4 address from its id. The last octet is never 0 or 255.
#[must_use]
pub fn address(service_id: &str, range: Ipv4Net) -> Ipv4Addr {
    /// Usable addresses in each /24.
    const EACH: u64 = 254;
    let number = mix("virtual-address", service_id) % (256 * EACH);
    let host = ((number / EACH) << 8) | (number % EACH + 1);
    Ipv4Addr::from(u32::from(virtual_range(range).network()) | u32::try_from(host).expect("16 bits"))
}

/// Returns the network of the virtual IPv6 addresses. `mesh` is the mesh's /48.
#[must_use]
pub fn network6(mesh: Ipv6Net) -> Ipv6Net {
    let prefix = u128::from(mesh.network()) | (u128::from(NETWORK6) << 64);
    Ipv6Net::new_assert(Ipv6Addr::from(prefix), 64)
}

/// Returns true if no service has the virtual address for a service id.
#[must_use]
pub fn is_free<'a>(id: &str, mut services: impl Iterator<Item = &'a ServiceRow>, range: Ipv4Net) -> bool {
    let own = address(id, range);
    !services.any(|row| address(&row.id, range) == own)
}

/// Returns the virtual addresses and their backends for all services that have any, keyed by
/// service name.
#[must_use]
pub fn all<'a>(
    services: impl Iterator<Item = &'a ServiceRow>,
    table: &RouteTable,
    ranges: Ranges,
) -> BTreeMap<String, Endpoint> {
    let mut rows: Vec<&ServiceRow> = services.filter(|row| row.spec.endpoint_mode == EndpointMode::Vip).collect();
    rows.sort_by(|a, b| (a.created_ms, &a.id).cmp(&(b.created_ms, &b.id)));
    let mut taken = BTreeSet::new();
    let mut endpoints = BTreeMap::new();
    for row in rows {
        let own = address(&row.id, ranges.v4);
        if !taken.insert(own) {
            continue;
        }
        let backends = table.services.get(&row.spec.name).map(Vec::as_slice).unwrap_or_default();
        // Collect one IPv4 or IPv6 address per instance, or `None` if some instance has no address
        // of that version. A service gets a virtual IPv6 address only if all its instances have
        // IPv6. Clients prefer IPv6, so instances without it would otherwise get no connections.
        let of_all = |ipv4: bool| -> Option<BTreeSet<IpAddr>> {
            let of = |addresses: &[IpAddr]| {
                addresses.iter().copied().find(|address| address.is_ipv4() == ipv4 && ranges.contains(address))
            };
            backends.iter().map(|backend| of(&backend.addresses)).collect()
        };
        // If an instance uses the host network or a private network, it has no IPv4 address on the
        // overlay network. Its service then gets no virtual address.
        let Some(four) = of_all(true) else { continue };
        let mut endpoint = Endpoint::from([(own.into(), four)]);
        if let Some(six) = of_all(false).filter(|six| !six.is_empty()) {
            let own6 = u128::from(network6(ranges.v6).network()) | u128::from(u32::from(own));
            endpoint.insert(Ipv6Addr::from(own6).into(), six);
        }
        endpoints.insert(row.spec.name.clone(), endpoint);
    }
    endpoints
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::table::Backend;
    use container::overlay::DEFAULT_RANGE;
    use service::ServiceSpec;

    fn row(name: &str, id: &str, created_ms: u64) -> ServiceRow {
        let row = serde_json::json!({
            "v": 1, "id": id, "generation": 1, "spec": ServiceSpec::new(name, "a"), "created_ms": created_ms, "updated_ms": 0,
        });
        serde_json::from_value(row).expect("a row")
    }

    fn table(service: &str, backends: &[&[&str]]) -> RouteTable {
        let backend = |addresses: &&[&str]| Backend {
            instance: String::new(),
            node: "a".into(),
            site: String::new(),
            addresses: addresses.iter().map(|text| text.parse().expect("an address")).collect(),
        };
        RouteTable {
            services: [(service.to_owned(), backends.iter().map(backend).collect())].into(),
            ..RouteTable::default()
        }
    }

    fn address(id: &str) -> Ipv4Addr {
        super::address(id, DEFAULT_RANGE)
    }

    fn endpoints(rows: &[ServiceRow], table: &RouteTable) -> BTreeMap<String, Endpoint> {
        let ranges = Ranges { v4: DEFAULT_RANGE, v6: "fd12::/48".parse().expect("a network") };
        all(rows.iter(), table, ranges)
    }

    #[test]
    fn service_gets_a_virtual_address_per_family_common_to_its_instances() {
        let rows = [row("web", "1", 0)];
        let own = address("1");
        assert!(virtual_range(DEFAULT_RANGE).contains(&own) && ![0, 255].contains(&own.octets()[3]), "{own}");
        let known = |backends: &[&[&str]]| endpoints(&rows, &table("web", backends)).remove("web");
        let both = known(&[&["10.208.1.2", "fd12::1"], &["10.208.2.2", "fd12::2"]]).expect("an endpoint");
        assert_eq!(both[&IpAddr::from(own)].len(), 2);
        let (own6, six) = both.last_key_value().expect("an IPv6 address");
        assert!(own6.to_string().starts_with("fd12::ffff:") && six.len() == 2, "{both:?}");
        let one = known(&[&["10.208.1.2", "fd12::1"], &["10.208.2.2"]]).expect("an endpoint");
        assert_eq!(one.len(), 1, "by IPv6 all connections would go to one instance");
        assert_eq!(
            known(&[]).expect("an endpoint")[&IpAddr::from(own)].len(),
            0,
            "nothing runs: connections are refused"
        );
        assert_eq!(known(&[&["192.168.1.2"]]), None, "on a private network");
        let mut plain = rows[0].clone();
        plain.spec.endpoint_mode = EndpointMode::Dnsrr;
        assert!(endpoints(&[plain], &RouteTable::default()).is_empty());
    }

    #[test]
    fn older_service_wins_an_address_collision() {
        let mut seen = BTreeMap::new();
        let (one, other) = (0..u32::MAX)
            .find_map(|number| Some((seen.insert(address(&number.to_string()), number)?, number)))
            .map(|(one, other)| (one.to_string(), other.to_string()))
            .expect("two ids collide within a /16");
        let rows = [row("late", &one, 9), row("early", &other, 5)];
        assert_eq!(endpoints(&rows, &RouteTable::default()).into_keys().collect::<Vec<_>>(), ["early"]);
        assert!(!is_free(&one, rows.iter(), DEFAULT_RANGE) && is_free(&one, [].iter(), DEFAULT_RANGE));
    }
}
