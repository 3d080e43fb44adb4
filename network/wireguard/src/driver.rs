//! WireGuard in the kernel, configured over generic netlink. The numbers come from
//! `include/uapi/linux/wireguard.h`.

use crate::config::{Config, Endpoints, KEEPALIVE_SECONDS, Peer};
use crate::key::SecretKey;
use container::overlay::{Channel, Slot, TUNNEL_RANGE, TunnelAddress, WIREGUARD_DEVICE, WIREGUARD_MTU, slot};
use ipnet::IpNet;
use kernel::netlink::message::{ACK, Attributes, Buffer, DUMP, ne16};
use kernel::netlink::route::{self, Route, Via};
use kernel::netlink::{Family, Socket, link};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

/// The generic netlink headers of the two commands: the command and the protocol version.
const GET_DEVICE: [u8; 4] = [0, 1, 0, 0];
const SET_DEVICE: [u8; 4] = [1, 1, 0, 0];
const DEVICE_NAME: u16 = 2;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_PUBLIC_KEY: u16 = 4;
const DEVICE_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;
const PEER_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_KEEPALIVE: u16 = 5;
const PEER_ALLOWED: u16 = 9;
const FLAG_REMOVE: u32 = 1;
const FLAG_REPLACE_ALLOWED: u32 = 2;
const ALLOWED_FAMILY: u16 = 1;
const ALLOWED_ADDRESS: u16 = 2;
const ALLOWED_PREFIX: u16 = 3;
const AF_INET: u16 = 2;
/// The prefix length of all tunnel addresses that lead through one peer.
const PEER_PREFIX: u8 = 20;
/// The time in which the kernel decrypts the packets that it has already received.
const DECRYPTED_WITHIN: Duration = Duration::from_millis(20);

/// A peer as the kernel has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    key: [u8; 32],
    slot: Option<Slot>,
    endpoint: Option<SocketAddrV4>,
    keepalive: u16,
}

/// Creates the device with its address and route, unless it is there. Returns false if the kernel
/// has no driver.
pub(crate) fn create(socket: &mut Socket, config: &Config) -> io::Result<bool> {
    let own = IpNet::from(IpAddr::V4(TunnelAddress::of(slot(config.subnet)).ip()));
    if let Some(device) = link::find(socket, WIREGUARD_DEVICE)? {
        if device.up && route::addresses(socket, device.index)? == [own] {
            return Ok(true);
        }
        remove(socket)?;
    }
    match socket.acknowledged(&link::wireguard_request(WIREGUARD_DEVICE, WIREGUARD_MTU)) {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => return Ok(false),
        created => created?,
    }
    let index = link::find(socket, WIREGUARD_DEVICE)?.ok_or(io::ErrorKind::NotFound)?.index;
    link::up(socket, index)?;
    route::route_add(socket, &Route::new(TUNNEL_RANGE.into(), Via::Link, index))?;
    // The address comes last, so that a device with an address is complete.
    route::address_add(socket, index, own)?;
    Ok(true)
}

pub(crate) fn remove(socket: &mut Socket) -> io::Result<()> {
    link::remove(socket, WIREGUARD_DEVICE)
}

/// Writes the differences between `config` and the device, and returns the resulting endpoints.
pub(crate) fn configure(config: &Config) -> io::Result<Endpoints> {
    let mut socket = Socket::open(Family::Generic)?;
    let family = family(&mut socket)?;
    let message = |flags, command: &[u8]| {
        let mut b = Buffer::message(family, flags, command);
        b.text(DEVICE_NAME, WIREGUARD_DEVICE);
        b
    };
    let answers = socket.query(&message(DUMP, &GET_DEVICE))?;
    let parts = || answers.iter().filter_map(|answer| answer.payload.get(4..));
    let lists = parts().filter_map(|part| Attributes::find(part, DEVICE_PEERS));
    let present: Vec<Entry> = lists.flat_map(Attributes).filter_map(|(_, peer)| parse(peer)).collect();
    if parts().find_map(|part| Attributes::find(part, DEVICE_PUBLIC_KEY)) != Some(&config.key.public().0[..]) {
        let mut b = message(ACK, &SET_DEVICE);
        b.raw(DEVICE_PRIVATE_KEY, &config.key.0);
        b.raw(DEVICE_PORT, &Channel::WIREGUARD.local_port.to_ne_bytes());
        socket.acknowledged(&b)?;
    }
    let wanted: Vec<Entry> = config.peers.iter().map(|peer| entry(peer, &present)).collect();
    let mut change = |key: &[u8], fill: &dyn Fn(&mut Buffer)| {
        let mut b = message(ACK, &SET_DEVICE);
        b.nest(DEVICE_PEERS, |b| {
            b.nest(0, |b| {
                b.raw(PEER_KEY, key);
                fill(b);
            });
        });
        socket.acknowledged(&b)
    };
    for gone in present.iter().filter(|old| wanted.iter().all(|new| new.key != old.key)) {
        change(&gone.key, &|b| b.u32(PEER_FLAGS, FLAG_REMOVE))?;
    }
    // The kernel follows a peer to the source of each packet, so those that still come through the
    // relay would undo a return to the direct path. It drops them while their source belongs to
    // another peer. Nobody has that peer's key, and the next call removes it.
    let abandoned: Vec<Ipv4Addr> = wanted.iter().filter_map(|new| abandoned_relay(new, &present)).collect();
    for source in &abandoned {
        change(&SecretKey::generate().public().0, &|b| b.nest(PEER_ALLOWED, |b| allow(b, *source, 32)))?;
    }
    if !abandoned.is_empty() {
        std::thread::sleep(DECRYPTED_WITHIN);
    }
    for new in wanted.iter().filter(|new| !present.contains(new)) {
        change(&new.key, &|b| encode(b, new))?;
    }
    Ok(wanted.iter().filter_map(|entry| entry.slot.zip(entry.endpoint)).collect())
}

/// Returns the source of a peer's relayed packets, if `new` returns it to a direct path.
fn abandoned_relay(new: &Entry, present: &[Entry]) -> Option<Ipv4Addr> {
    let old = *present.iter().find(|old| old.key == new.key)?.endpoint?.ip();
    (TUNNEL_RANGE.contains(&old) && !TUNNEL_RANGE.contains(new.endpoint?.ip())).then_some(old)
}

/// Returns the entry for a peer. A peer with a new key keeps the endpoint of its subnet.
fn entry(peer: &Peer, present: &[Entry]) -> Entry {
    let slot = Some(slot(peer.subnet));
    let known = present.iter().filter(|entry| entry.slot == slot).find_map(|entry| entry.endpoint);
    let keepalive = if peer.needs_keepalive { KEEPALIVE_SECONDS } else { 0 };
    Entry { key: peer.key.0, slot, endpoint: peer.endpoint(known), keepalive }
}

fn encode(b: &mut Buffer, entry: &Entry) {
    b.u32(PEER_FLAGS, FLAG_REPLACE_ALLOWED);
    if let Some(endpoint) = entry.endpoint {
        let family = AF_INET.to_ne_bytes();
        b.raw(PEER_ENDPOINT, &[&family[..], &endpoint.port().to_be_bytes(), &endpoint.ip().octets(), &[0; 8]].concat());
    }
    b.raw(PEER_KEEPALIVE, &entry.keepalive.to_ne_bytes());
    b.nest(PEER_ALLOWED, |b| {
        let Some(via) = entry.slot else { return };
        allow(b, TunnelAddress { via, node: 0 }.ip(), PEER_PREFIX);
    });
}

fn allow(b: &mut Buffer, address: Ipv4Addr, prefix: u8) {
    b.nest(0, |b| {
        b.raw(ALLOWED_FAMILY, &AF_INET.to_ne_bytes());
        b.raw(ALLOWED_ADDRESS, &address.octets());
        b.u8(ALLOWED_PREFIX, prefix);
    });
}

fn parse(peer: &[u8]) -> Option<Entry> {
    let ipv4 = |bytes: &[u8]| <[u8; 4]>::try_from(bytes).ok().map(Ipv4Addr::from);
    let endpoint = |socket: &[u8]| {
        let address = ipv4(socket.get(4..8)?).filter(|_| ne16(socket, 0) == AF_INET)?;
        Some(SocketAddrV4::new(address, u16::from_be_bytes([socket[2], socket[3]])))
    };
    let slot = |allowed| {
        let (_, first) = Attributes(allowed).next()?;
        Some(TunnelAddress::parse(ipv4(Attributes::find(first, ALLOWED_ADDRESS)?)?)?.via)
    };
    Some(Entry {
        key: Attributes::find(peer, PEER_KEY)?.try_into().ok()?,
        slot: Attributes::find(peer, PEER_ALLOWED).and_then(slot),
        endpoint: Attributes::find(peer, PEER_ENDPOINT).and_then(endpoint),
        // A dump continues a peer in its next message without this attribute.
        keepalive: ne16(Attributes::find(peer, PEER_KEEPALIVE)?, 0),
    })
}

/// Asks the kernel for the message type of WireGuard's protocol.
fn family(socket: &mut Socket) -> io::Result<u16> {
    const CONTROLLER: u16 = 0x10;
    const GET_FAMILY: [u8; 4] = [3, 1, 0, 0];
    const ID: u16 = 1;
    const NAME: u16 = 2;
    let mut b = Buffer::message(CONTROLLER, 0, &GET_FAMILY);
    b.text(NAME, "wireguard");
    let answers = socket.query(&b)?;
    let id = answers.iter().find_map(|answer| Attributes::find(answer.payload.get(4..)?, ID));
    Ok(ne16(id.ok_or(io::ErrorKind::NotFound)?, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_return_to_the_direct_path_shuts_out_relayed_packets() {
        let at = |ip| Entry { key: [1; 32], slot: Some(9), endpoint: Some(SocketAddrV4::new(ip, 1)), keepalive: 0 };
        let [one, two] = [1, 2].map(|via| TunnelAddress { via, node: 9 }.ip());
        let direct = Ipv4Addr::new(192, 0, 2, 1);
        let changes = [(one, direct), (one, two), (direct, one), (direct, direct)];
        assert_eq!(changes.map(|(old, new)| abandoned_relay(&at(new), &[at(old)])), [Some(one), None, None, None]);
    }
}
