//! The rules that let WireGuard and the other [`Channel`]s share the overlay's port, that fit TCP
//! segments into the tunnels, and that relay WireGuard packets in the kernel.

use super::guard::{FROM_PORT, OWN, PAYLOAD, TO_PORT, V4, on_port, to_overlay_port};
use crate::overlay::{DEVICE, Wanted};
use container::overlay::{Channel, PORT, Slot, TunnelAddress, WIREGUARD_DEVICE, WIREGUARD_MTU, slot};
use kernel::nftables::{Batch, Element, Hook, IPV4, Kind, R1, R2, Rule, Ruleset, Type, meta};

/// The bits of a datagram's first byte that hold [`Channel::tag`].
const TAG_MASK: u8 = 0xf8;

fn filter(number: u32, priority: i32) -> Option<Hook> {
    Some(Hook { kind: "filter", number, priority })
}

/// Adds the chains that never change.
///
/// Ports are rewritten before all other output chains and after all other input chains, so
/// conntrack and the host's firewall see only the overlay's port.
pub(super) fn frame(batch: &mut Batch<'_>) {
    batch.chain("channels-in", filter(1, 500)).chain("channels-out", filter(3, -450)).chain("clamp", filter(2, -150));
    for Channel { local_port, tag } in Channel::ALL {
        let tagged =
            |rule: Rule| rule.family(IPV4).transport_header(PAYLOAD, 1, R1).mask(R1, &[TAG_MASK]).equals(R1, &[tag]);
        let leaving = tagged(on_port(local_port, FROM_PORT)).set_udp_source(PORT);
        batch
            .rule("channels-in", &tagged(on_port(PORT, TO_PORT)).set_udp_destination(local_port))
            .rule("channels-out", &leaving.meta_set_value(meta::PRIORITY, OWN));
    }
    for side in [meta::IIFNAME, meta::OIFNAME] {
        batch.rule("clamp", &Rule::new().interface_prefix(side, DEVICE).clamp_mss());
    }
}

/// Returns the rules that pass a WireGuard packet from one peer on to another. They rewrite both
/// tunnel addresses, because WireGuard accepts only sources that belong to the sending peer.
pub(super) fn relay(wanted: &Wanted) -> Ruleset {
    let mut rules = Ruleset::default();
    if wanted.relayed.len() < 2 {
        return rules;
    }
    let via = slot(wanted.local.subnet);
    let pair = |node: &Slot| [TunnelAddress::of(*node), TunnelAddress { via, node: *node }].map(|at| at.ip().octets());
    let pairs = || wanted.relayed.iter().map(pair);
    let key = Type::IPV4_ADDR;
    let kind = Kind::Map(Type::IPV4_ADDR);
    rules.set("relay-from", key, kind, pairs().map(|[own, relayed]| Element::value(own.into(), relayed.into())));
    rules.set("relay-to", key, kind, pairs().map(|[own, relayed]| Element::value(relayed.into(), own.into())));
    let arrived = || to_overlay_port(false).family(IPV4).interface(meta::IIFNAME, WIREGUARD_DEVICE);
    let source = arrived().network_header(V4.source, 4, R2).map("relay-from", R2, R2);
    let both = source.network_header(V4.destination, 4, R1).map("relay-to", R1, R1);
    // A longer packet would leave in fragments, which `shoal-tunnel` does not reassemble.
    let too_long = arrived().longer_than(WIREGUARD_MTU).verdict(kernel::nftables::Verdict::Drop);
    let rewritten = both.set_address4(V4.source, R2).set_address4(V4.destination, R1);
    rules.chain("relay-tunnels", filter(0, -350), [too_long, rewritten]);
    rules
}
