//! The rules for the namespace from which a node probes its network.

use super::guard::{TCP, TO_PORT, Version};
use crate::Subnet;
use crate::overlay::{DEVICE, Local, PROBE_PORTS, probe_address};
use container::overlay::range_of;
use ipnet::IpNet;
use kernel::nftables::{Batch, Hook, R1, Rule, meta, octets};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The sources of probes that stand for outside clients. RFC 5737 and RFC 3849 reserve them.
const CLIENT4: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254));
const CLIENT6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x7368, 0, 0, 0, 0, 0xfe));

fn to_port(rule: Rule, port: u16) -> Rule {
    rule.protocol(TCP).transport_header(TO_PORT, 2, R1).equals(R1, &port.to_be_bytes())
}

fn of_client(endpoint: IpAddr) -> Rule {
    let version = Version::of(endpoint);
    to_port(version.rule().within(version.source, endpoint.into()), PROBE_PORTS[1])
}

/// Returns the rule that publishes an endpoint's port on its gateway, for that endpoint alone.
pub(crate) fn publish_endpoint(gateway: IpAddr, endpoint: IpAddr) -> Rule {
    let version = Version::of(endpoint);
    let to_gateway = of_client(endpoint).within(version.destination, gateway.into());
    to_gateway.load(&octets(endpoint), R1).dnat_address(version.family, R1)
}

/// Starts the rules that match probes to the endpoint of any node. `subnet` is this node's.
pub(super) fn to_endpoint(subnet: IpNet) -> [Rule; 2] {
    let version = Version::of(subnet.addr());
    let mask = octets(subnet.hostmask());
    let host = Vec::from_iter(octets(probe_address(subnet)).iter().zip(&mask).map(|(byte, mask)| byte & mask));
    PROBE_PORTS.map(|port| {
        let in_mesh = to_port(version.rule(), port).within(version.destination, range_of(subnet.addr()));
        in_mesh.network_header(version.destination, version.length, R1).mask(R1, &mask).equals(R1, &host)
    })
}

pub(super) fn frame(batch: &mut Batch<'_>, local: &Local) {
    let hook = |number, priority| Some(Hook { kind: "nat", number, priority });
    batch.chain("probes-in", hook(0, -104)).chain("probes-out", hook(4, 97));
    for subnet in local.subnets() {
        let endpoint = probe_address(subnet);
        let version = Version::of(endpoint);
        let client = octets(if endpoint.is_ipv4() { CLIENT4 } else { CLIENT6 });
        let [_, published] = to_endpoint(subnet);
        let leaving = published.within(version.source, endpoint.into()).interface_prefix(meta::OIFNAME, DEVICE);
        batch
            .rule("probes-in", &publish_endpoint(Subnet::new(subnet).gateway, endpoint))
            .rule("probes-out", &leaving.load(&client, R1).snat(version.family, R1));
    }
}
