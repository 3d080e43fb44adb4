//! Moves host network interfaces into the container's network namespace. See "Network Devices" in
//! the runtime-spec's config-linux.md.
//!
//! One rtnetlink request moves and renames an interface. The kernel drops its addresses during the
//! move, so global addresses are read beforehand and restored inside the container. The interface
//! is then brought up.

use std::os::fd::{AsFd, OwnedFd};

use kernel::netlink::message::{ACK, Attributes, Buffer, CREATE, EXCL, ne32};
use kernel::netlink::{Family, Socket, link};
use nix::errno::Errno;

use super::procfs::Procfs;
use super::sys::clone::setns;
use crate::error::{During, Result};
use crate::namespaces::{Kind, Namespaces};

const RTM_NEWADDR: u16 = 20;
const RTM_GETADDR: u16 = 22;
const IFA_CACHEINFO: u16 = 6;
const IFA_FLAGS: u16 = 8;
/// `RT_SCOPE_UNIVERSE`, the scope of global IP addresses. Only global addresses are restored after
/// an interface is moved, because the kernel regenerates link-local ones.
const SCOPE_GLOBAL: u8 = 0;
/// `IFA_F_PERMANENT`, set on addresses that do not expire.
const FLAG_PERMANENT: u8 = 0x80;
const IFA_F_NODAD: u8 = 0x02;
/// Maximum number of IP addresses on an interface. Moving an interface that has more fails.
const ADDRESSES_MAX: usize = 4096;

/// Moves the interface `name` into the network namespace `target`, renames it to `inside`, restores
/// its addresses and brings it up.
pub fn move_to(name: &str, inside: &str, target: &OwnedFd, procfs: &Procfs) -> Result<()> {
    let operation = || format!("move the network interface {name} into the container as {inside}");
    let mut here = Socket::open(Family::Route).during(operation)?;
    let index = index_of(&mut here, name).during(|| format!("find the network interface {name}"))?;
    let addresses = addresses(&mut here, index).during(|| format!("read the addresses of {name}"))?;
    let mut there = open_in(procfs, target)?;
    let inside = &numbered(&mut there, inside).during(operation)?;
    link::move_to(&mut here, index, target.as_fd(), inside).during(operation)?;
    let index = index_of(&mut there, inside).during(|| format!("find {inside} in the container"))?;
    for address in &addresses {
        let request = address.request(index);
        there.acknowledged(&request).during(|| format!("restore the addresses of {inside}"))?;
    }
    link::up(&mut there, index).during(|| format!("bring {inside} up"))
}

/// Replaces `%d` in `name` with the lowest number that gives an unused name. The kernel could do
/// that too, but would not report its choice.
fn numbered(socket: &mut Socket, name: &str) -> std::io::Result<String> {
    let Some((head, tail)) = name.split_once("%d") else { return Ok(name.to_owned()) };
    let links = link::list(socket)?;
    let mut names = (0..=links.len()).map(|number| format!("{head}{number}{tail}"));
    Ok(names.find(|name| links.iter().all(|link| link.name != *name)).ok_or(Errno::ENFILE)?)
}

/// Opens the container's network namespace. If the container joins an existing namespace, opens the
/// configured path, because process `pid` may not have joined it yet.
pub fn target(namespaces: &Namespaces, procfs: &Procfs, pid: i32) -> Result<OwnedFd> {
    match namespaces.join.iter().find(|(kind, _)| *kind == Kind::Network) {
        None => procfs.namespace(&pid.to_string(), Kind::Network.proc_name()),
        Some((_, path)) => {
            let flags = nix::fcntl::OFlag::O_RDONLY | nix::fcntl::OFlag::O_CLOEXEC;
            nix::fcntl::open(path.as_str(), flags, nix::sys::stat::Mode::empty())
                .during(|| format!("open the network namespace {path}"))
        }
    }
}

/// Opens a netlink socket in the network namespace `theirs`, then returns to the original
/// namespace.
fn open_in(procfs: &Procfs, theirs: &OwnedFd) -> Result<Socket> {
    let kind = Kind::Network;
    let own = procfs.namespace("self", kind.proc_name())?;
    setns(theirs.as_fd(), kind.flag()).during(|| "join the container's network namespace")?;
    let socket = Socket::open(Family::Route);
    setns(own.as_fd(), kind.flag()).during(|| "leave the container's network namespace")?;
    socket.during(|| "open a netlink socket in the container")
}

/// An IP address of a network interface, as reported by rtnetlink.
#[derive(Debug)]
struct Address {
    /// `struct ifaddrmsg` without the interface: family, prefix length, flags and scope.
    head: [u8; 4],
    attributes: Vec<(u16, Vec<u8>)>,
}

impl Address {
    /// Parses an RTM_NEWADDR message. Returns `None` unless it is a permanent global address of
    /// interface `index`.
    fn parse(payload: &[u8], index: u32) -> Option<Self> {
        let (head, attributes) = payload.split_at_checked(8)?;
        if ne32(head, 4) != index || head[3] != SCOPE_GLOBAL || head[2] & FLAG_PERMANENT == 0 {
            return None;
        }
        // Omit two attributes that are not needed to add the address again: IFA_CACHEINFO
        // (lifetimes, always infinite here) and IFA_FLAGS (the header also has a flags field).
        let kept = Attributes(attributes).filter(|(kind, _)| ![IFA_CACHEINFO, IFA_FLAGS].contains(kind));
        let attributes = kept.map(|(kind, value)| (kind, value.to_vec())).collect();
        Some(Self { head: [head[0], head[1], IFA_F_NODAD, head[3]], attributes })
    }

    /// Builds the RTM_NEWADDR request that adds this address to the interface `index`.
    fn request(&self, index: u32) -> Buffer {
        let head = [self.head, index.to_ne_bytes()].concat();
        let mut request = Buffer::message(RTM_NEWADDR, ACK | CREATE | EXCL, &head);
        for (kind, value) in &self.attributes {
            request.raw(*kind, value);
        }
        request
    }
}

/// Returns the permanent global addresses of an interface.
fn addresses(socket: &mut Socket, index: u32) -> std::io::Result<Vec<Address>> {
    let answers = socket.dump(RTM_GETADDR, &[0; 8])?;
    let found: Vec<Address> = answers.iter().filter_map(|answer| Address::parse(&answer.payload, index)).collect();
    if found.len() > ADDRESSES_MAX { Err(Errno::E2BIG.into()) } else { Ok(found) }
}

fn index_of(socket: &mut Socket, name: &str) -> std::io::Result<u32> {
    Ok(link::find(socket, name)?.ok_or(Errno::ENODEV)?.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_global_addresses_of_the_interface_are_kept() {
        let body = |flags: u8, scope: u8, index: u32| {
            let mut body = Buffer::new();
            body.inline(&[2, 24, flags, scope]);
            body.inline(&index.to_ne_bytes());
            body.raw(2, &[10, 0, 0, 1]);
            body.raw(IFA_CACHEINFO, &[0; 16]);
            body.bytes().to_vec()
        };
        let kept = Address::parse(&body(FLAG_PERMANENT, 0, 3), 3).expect("kept");
        assert_eq!(kept.attributes, [(2, vec![10, 0, 0, 1])], "the lifetime is left out");
        assert!(Address::parse(&body(0, 0, 3), 3).is_none(), "it would expire");
        assert!(Address::parse(&body(FLAG_PERMANENT, 253, 3), 3).is_none(), "link-local");
        assert!(Address::parse(&body(FLAG_PERMANENT, 0, 3), 4).is_none(), "another interface's");
        assert!(Address::parse(&[2, 24], 3).is_none());
    }
}
