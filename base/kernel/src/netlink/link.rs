//! Creates, lists and removes network interfaces over netlink: bridges, veth pairs, macvlan,
//! VXLAN and WireGuard.

use super::Socket;
use super::message::{ACK, Attributes, Buffer, CREATE, DUMP, EXCL, ne32, text};
use super::tolerate;
use libc::{RTM_DELLINK, RTM_GETLINK, RTM_NEWLINK};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_LINK: u16 = 5;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_GROUP: u16 = 27;
const IFLA_NET_NS_FD: u16 = 28;
const IFLA_EXT_MASK: u16 = 29;
const RTEXT_FILTER_SKIP_STATS: u32 = 8;
const IFLA_NUM_TX_QUEUES: u16 = 31;
const IFLA_NUM_RX_QUEUES: u16 = 32;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_INFO_SLAVE_KIND: u16 = 4;
const IFLA_INFO_SLAVE_DATA: u16 = 5;
const IFLA_BR_FORWARD_DELAY: u16 = 1;
const IFLA_BR_MCAST_SNOOPING: u16 = 23;
const IFLA_BR_NF_CALL_IPTABLES: u16 = 36;
const IFLA_BR_NF_CALL_IP6TABLES: u16 = 37;
const IFLA_BR_NF_CALL_ARPTABLES: u16 = 38;
const IFLA_BRPORT_MODE: u16 = 4;
const IFLA_BRPORT_ISOLATED: u16 = 33;
const VETH_INFO_PEER: u16 = 1;
const IFLA_MACVLAN_MODE: u16 = 1;
const MACVLAN_MODE_BRIDGE: u32 = 4;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_COLLECT_METADATA: u16 = 25;
const IFF_UP: u32 = 1;
const IFF_LOWER_UP: u32 = 1 << 16;

/// The interface group of shoal's bridges whose custom name does not identify them.
pub const BRIDGE_GROUP: u32 = 0x7368_6272;

/// A MAC address.
pub type Mac = [u8; 6];

/// Options of a bridge port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortMode {
    /// Allows frames to leave through the port they arrived on. With `bridge-nf-call-iptables`, a
    /// container needs this to reach its own published port.
    pub hairpin: bool,
    /// If true, this port cannot exchange frames with other isolated ports of the same bridge.
    pub isolated: bool,
}

/// A network interface, as reported by the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// Index of the bridge that this interface is attached to, or 0 if there is none.
    pub master: u32,
    /// The MAC address, or empty if the interface has none.
    pub address: Vec<u8>,
    /// The MTU in bytes.
    pub mtu: u32,
    /// True if the link is administratively up.
    pub up: bool,
    /// True if the link is up and has a carrier.
    pub has_carrier: bool,
    /// The type of a virtual interface, such as `bridge`, `veth` or `vxlan`. Empty for a physical
    /// one.
    pub kind: String,
    /// The interface group, which is 0 by default.
    pub group: u32,
}

/// One end of a new veth pair.
#[derive(Debug, Clone, Copy)]
pub struct VethEnd<'a> {
    pub name: &'a str,
    /// The MAC address, or `None` to let the kernel choose.
    pub mac: Option<Mac>,
}

fn info(index: u32, flags: u32, change: u32) -> [u8; 16] {
    let mut header = [0; 16];
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..12].copy_from_slice(&flags.to_ne_bytes());
    header[12..16].copy_from_slice(&change.to_ne_bytes());
    header
}

/// Encodes a request to create a bridge and bring it up, with its br_netfilter options turned off.
/// The MAC address is set explicitly, because the kernel would otherwise change it as interfaces
/// join and leave the bridge.
pub fn bridge_request(name: &str, mac: Mac) -> Buffer {
    let mut b = Buffer::message(RTM_NEWLINK, ACK | CREATE | EXCL, &info(0, IFF_UP, IFF_UP));
    b.text(IFLA_IFNAME, name);
    b.raw(IFLA_ADDRESS, &mac);
    b.nest(IFLA_LINKINFO, |b| {
        b.text(IFLA_INFO_KIND, "bridge");
        b.nest(IFLA_INFO_DATA, |b| {
            b.u32(IFLA_BR_FORWARD_DELAY, 0);
            b.u8(IFLA_BR_MCAST_SNOOPING, 0);
            b.u8(IFLA_BR_NF_CALL_IPTABLES, 0);
            b.u8(IFLA_BR_NF_CALL_IP6TABLES, 0);
            b.u8(IFLA_BR_NF_CALL_ARPTABLES, 0);
        });
    });
    b
}

/// Encodes a request to create a veth pair. The host end is attached to `bridge` and brought up.
/// The peer end is created inside the network namespace `namespace`.
pub fn veth_request(host: VethEnd<'_>, peer: VethEnd<'_>, namespace: BorrowedFd<'_>, bridge: u32, mtu: u32) -> Buffer {
    let mut b = Buffer::message(RTM_NEWLINK, ACK | CREATE | EXCL, &info(0, IFF_UP, IFF_UP));
    b.text(IFLA_IFNAME, host.name);
    b.u32(IFLA_MTU, mtu);
    b.u32(IFLA_MASTER, bridge);
    one_queue(&mut b);
    if let Some(mac) = host.mac {
        b.raw(IFLA_ADDRESS, &mac);
    }
    b.nest(IFLA_LINKINFO, |b| {
        b.text(IFLA_INFO_KIND, "veth");
        b.nest(IFLA_INFO_DATA, |b| {
            b.nest(VETH_INFO_PEER, |b| {
                b.inline(&info(0, 0, 0));
                b.text(IFLA_IFNAME, peer.name);
                b.u32(IFLA_MTU, mtu);
                one_queue(b);
                if let Some(mac) = peer.mac {
                    b.raw(IFLA_ADDRESS, &mac);
                }
                b.u32(IFLA_NET_NS_FD, namespace.as_raw_fd().cast_unsigned());
            });
        });
    });
    b
}

/// Asks for one queue in each direction. By default, the veth driver creates a pair of queues for
/// each possible CPU, with their sysfs files, and then removes all but the first.
fn one_queue(b: &mut Buffer) {
    b.u32(IFLA_NUM_TX_QUEUES, 1);
    b.u32(IFLA_NUM_RX_QUEUES, 1);
}

/// Encodes a request to create a bridge-mode macvlan interface in `namespace`.
pub fn macvlan_request(
    name: &str,
    parent: u32,
    mac: Option<Mac>,
    namespace: BorrowedFd<'_>,
    mtu: Option<u32>,
) -> Buffer {
    let mut b = Buffer::message(RTM_NEWLINK, ACK | CREATE | EXCL, &info(0, 0, 0));
    b.text(IFLA_IFNAME, name);
    b.u32(IFLA_LINK, parent);
    if let Some(mtu) = mtu {
        b.u32(IFLA_MTU, mtu);
    }
    if let Some(mac) = mac {
        b.raw(IFLA_ADDRESS, &mac);
    }
    b.u32(IFLA_NET_NS_FD, namespace.as_raw_fd().cast_unsigned());
    b.nest(IFLA_LINKINFO, |b| {
        b.text(IFLA_INFO_KIND, "macvlan");
        b.nest(IFLA_INFO_DATA, |b| b.u32(IFLA_MACVLAN_MODE, MACVLAN_MODE_BRIDGE));
    });
    b
}

/// Encodes a request to create a VXLAN device in `external` mode. Each route supplies its tunnel
/// endpoint, so one device serves all peers.
pub fn vxlan_request(name: &str, mac: Mac, port: u16, mtu: u32) -> Buffer {
    let mut b = Buffer::message(RTM_NEWLINK, ACK | CREATE | EXCL, &info(0, IFF_UP, IFF_UP));
    b.text(IFLA_IFNAME, name);
    b.raw(IFLA_ADDRESS, &mac);
    b.u32(IFLA_MTU, mtu);
    b.nest(IFLA_LINKINFO, |b| {
        b.text(IFLA_INFO_KIND, "vxlan");
        b.nest(IFLA_INFO_DATA, |b| {
            b.u8(IFLA_VXLAN_COLLECT_METADATA, 1);
            b.u8(IFLA_VXLAN_LEARNING, 0);
            b.be16(IFLA_VXLAN_PORT, port);
        });
    });
    b
}

/// Encodes a request to create a WireGuard device. A kernel without the driver answers
/// `EOPNOTSUPP`.
pub fn wireguard_request(name: &str, mtu: u32) -> Buffer {
    let mut b = Buffer::message(RTM_NEWLINK, ACK | CREATE | EXCL, &info(0, 0, 0));
    b.text(IFLA_IFNAME, name);
    b.u32(IFLA_MTU, mtu);
    b.nest(IFLA_LINKINFO, |b| b.text(IFLA_INFO_KIND, "wireguard"));
    b
}

/// Sets a link's MAC address.
pub fn set_mac(socket: &mut Socket, index: u32, mac: Mac) -> io::Result<()> {
    let mut b = Buffer::message(RTM_NEWLINK, ACK, &info(index, 0, 0));
    b.raw(IFLA_ADDRESS, &mac);
    socket.acknowledged(&b)
}

/// Makes a link a port of the bridge with the index `bridge`.
pub fn set_master(socket: &mut Socket, index: u32, bridge: u32) -> io::Result<()> {
    let mut b = Buffer::message(RTM_NEWLINK, ACK, &info(index, 0, 0));
    b.u32(IFLA_MASTER, bridge);
    socket.acknowledged(&b)
}

/// Finds a link by name.
pub fn find(socket: &mut Socket, name: &str) -> io::Result<Option<Link>> {
    let mut b = Buffer::message(RTM_GETLINK, 0, &info(0, 0, 0));
    b.text(IFLA_IFNAME, name);
    get(socket, b)
}

/// Looks up a link by its index.
pub fn by_index(socket: &mut Socket, index: u32) -> io::Result<Option<Link>> {
    get(socket, Buffer::message(RTM_GETLINK, 0, &info(index, 0, 0)))
}

fn get(socket: &mut Socket, mut b: Buffer) -> io::Result<Option<Link>> {
    // The kernel would add up the link's IPv6 counters over all CPUs.
    b.u32(IFLA_EXT_MASK, RTEXT_FILTER_SKIP_STATS);
    match socket.query(&b) {
        Ok(answers) => Ok(answers.iter().find_map(|answer| parse(&answer.payload))),
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Lists the links of the socket's namespace.
pub fn list(socket: &mut Socket) -> io::Result<Vec<Link>> {
    let answers = socket.query(&Buffer::message(RTM_GETLINK, DUMP, &info(0, 0, 0)))?;
    Ok(answers.iter().filter_map(|answer| parse(&answer.payload)).collect())
}

/// Parses the payload of a message `RTM_NEWLINK` or `RTM_DELLINK`.
pub fn parse(payload: &[u8]) -> Option<Link> {
    let attributes = payload.get(16..)?;
    Some(Link {
        index: ne32(payload, 4),
        name: text(Attributes::find(attributes, IFLA_IFNAME)?),
        master: Attributes::find(attributes, IFLA_MASTER).map_or(0, |value| ne32(value, 0)),
        address: Attributes::find(attributes, IFLA_ADDRESS).map(<[u8]>::to_vec).unwrap_or_default(),
        mtu: Attributes::find(attributes, IFLA_MTU).map_or(0, |value| ne32(value, 0)),
        group: Attributes::find(attributes, IFLA_GROUP).map_or(0, |value| ne32(value, 0)),
        up: ne32(payload, 8) & IFF_UP != 0,
        has_carrier: ne32(payload, 8) & IFF_LOWER_UP != 0,
        kind: Attributes::find(attributes, IFLA_LINKINFO)
            .and_then(|info| Attributes::find(info, IFLA_INFO_KIND))
            .map(text)
            .unwrap_or_default(),
    })
}

/// Brings a link up.
pub fn up(socket: &mut Socket, index: u32) -> io::Result<()> {
    socket.acknowledged(&Buffer::message(RTM_NEWLINK, ACK, &info(index, IFF_UP, IFF_UP)))
}

/// Moves a network interface into another network namespace and renames it in one step. The kernel
/// removes the interface's addresses and sets it down.
pub fn move_to(socket: &mut Socket, index: u32, namespace: BorrowedFd<'_>, name: &str) -> io::Result<()> {
    let mut b = Buffer::message(RTM_NEWLINK, ACK, &info(index, 0, 0));
    b.u32(IFLA_NET_NS_FD, namespace.as_raw_fd().cast_unsigned());
    b.text(IFLA_IFNAME, name);
    socket.acknowledged(&b)
}

/// Sets a link's MTU.
///
/// For a bridge, use this instead of passing the MTU at creation. The kernel overrides an MTU from
/// creation with that of the attached interfaces (see `br_mtu_auto_adjust`), but keeps one that is
/// set afterwards.
pub fn mtu(socket: &mut Socket, index: u32, mtu: u32) -> io::Result<()> {
    let mut b = Buffer::message(RTM_NEWLINK, ACK, &info(index, 0, 0));
    b.u32(IFLA_MTU, mtu);
    socket.acknowledged(&b)
}

/// Sets the mode of a bridge's port.
pub fn port_mode(socket: &mut Socket, name: &str, mode: PortMode) -> io::Result<()> {
    let mut b = Buffer::message(RTM_NEWLINK, ACK, &info(0, 0, 0));
    b.text(IFLA_IFNAME, name);
    b.nest(IFLA_LINKINFO, |b| {
        b.text(IFLA_INFO_SLAVE_KIND, "bridge");
        b.nest(IFLA_INFO_SLAVE_DATA, |b| {
            b.u8(IFLA_BRPORT_MODE, u8::from(mode.hairpin));
            b.u8(IFLA_BRPORT_ISOLATED, u8::from(mode.isolated));
        });
    });
    socket.acknowledged(&b)
}

/// Puts a link into an interface group, which firewall rules can match. A missing link is not an
/// error.
pub fn set_group(socket: &mut Socket, name: &str, group: u32) -> io::Result<()> {
    let mut b = Buffer::message(RTM_NEWLINK, ACK, &info(0, 0, 0));
    b.u32(IFLA_GROUP, group);
    apply_if_present(socket, b, name)
}

/// Removes a link by name, if it exists.
pub fn remove(socket: &mut Socket, name: &str) -> io::Result<()> {
    apply_if_present(socket, Buffer::message(RTM_DELLINK, ACK, &info(0, 0, 0)), name)
}

/// Sets a link down by name. A missing link is not an error.
pub fn down(socket: &mut Socket, name: &str) -> io::Result<()> {
    apply_if_present(socket, Buffer::message(RTM_NEWLINK, ACK, &info(0, 0, IFF_UP)), name)
}

fn apply_if_present(socket: &mut Socket, mut b: Buffer, name: &str) -> io::Result<()> {
    b.text(IFLA_IFNAME, name);
    tolerate(socket.acknowledged(&b), &[libc::ENODEV])
}
