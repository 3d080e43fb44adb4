//! Publishes container ports in the table `inet shoal` and reserves them on the host. A call
//! publishes either all of its ports or none.

use super::super::firewall::table::PortElement;
use super::super::firewall::{Firewall, PublishFailure};
use crate::host::Networks;
use crate::{Attachment, Error, Member, Network, PortMapping, PublishedPort, Step, plan, services};
use container::HostPort;
use kernel::trace::timed;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

/// Maximum number of ports in one nftables transaction. Each port takes about 130 bytes, and the
/// whole transaction must fit in the netlink send buffer.
const PORTS_A_TRANSACTION: usize = 512;

impl Networks {
    /// Publishes additional ports of an attached container and returns them with the chosen host
    /// ports. On failure, none is published.
    pub fn publish(&self, attachment: &Attachment, wanted: &[PortMapping]) -> Result<Vec<PublishedPort>, Error> {
        if self.uplink.is_none() {
            return self.publish_here(attachment, wanted);
        }
        // Choose host ports for the mappings that do not specify one. Explicit host ports need no
        // check, because the container's monitor process has held them since the container started.
        let wanted = settle(wanted, &attachment.container)?;
        let wanted: Vec<PortMapping> = wanted.iter().map(PublishedPort::wanted).collect();
        self.make(|| self.publish_here(attachment, &wanted))
    }

    /// Publishes a container's ports in the calling thread's network namespace, which must be the
    /// one that contains the networks' bridges.
    pub(super) fn publish_here(
        &self,
        attachment: &Attachment,
        wanted: &[PortMapping],
    ) -> Result<Vec<PublishedPort>, Error> {
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        services::refuse(wanted, &self.service_ports())?;
        let mut firewall = Firewall::open().step(|| "open nf_tables".to_owned())?;
        let mut published = Vec::with_capacity(wanted.len());
        let result = self.publish_each(&mut firewall, attachment, wanted, &mut published);
        if result.is_err() {
            let elements: Vec<_> = published.iter().flat_map(|port| elements(attachment, port)).collect();
            // Publishing failed, so unpublish the ports that did succeed. Ignore errors here,
            // because removing the container deletes any remaining firewall entries.
            let _ = firewall.unpublish(&elements);
        }
        result.map(|()| published)
    }

    fn publish_each(
        &self,
        firewall: &mut Firewall,
        attachment: &Attachment,
        wanted: &[PortMapping],
        published: &mut Vec<PublishedPort>,
    ) -> Result<(), Error> {
        // First publish the mappings that name a specific host port, in batches. Mappings that
        // still need a free host port are published one at a time below.
        let fixed: Vec<PublishedPort> = wanted.iter().filter_map(fixed).collect();
        for part in fixed.chunks(PORTS_A_TRANSACTION) {
            timed("publish", || self.publish_fixed(firewall, attachment, part))?;
            published.extend_from_slice(part);
        }
        for mapping in wanted.iter().filter(|mapping| self::fixed(mapping).is_none()) {
            published.push(self.publish_any(firewall, attachment, mapping)?);
        }
        if published.iter().any(|port| port.protocol == container::Protocol::Udp) {
            forget_udp(published)?;
        }
        Ok(())
    }

    /// Publishes those ports of an attachment again that the firewall has lost.
    pub(crate) fn publish_missing(&self, firewall: &mut Firewall, attachment: &Attachment) -> Result<(), Error> {
        let missing = missing_ports(firewall, attachment);
        missing.chunks(PORTS_A_TRANSACTION).try_for_each(|part| self.publish_fixed(firewall, attachment, part))?;
        forget_udp(&missing)
    }

    /// Removes the ports that lead into `network` although no container has published them, as
    /// those of a saved ruleset do. Other targets may belong to another data root.
    pub(crate) fn unpublish_stale(&self, firewall: &mut Firewall, network: &Network) -> Result<(), Error> {
        let mut known = BTreeSet::new();
        let mut wanted = BTreeSet::new();
        for Member { attachment, .. } in self.members(network)? {
            known.extend(attachment.addresses.iter().map(ipnet::IpNet::addr));
            let all = attachment.ports.iter().flat_map(|port| elements(&attachment, port));
            wanted.extend(all.map(|port| port.element()));
        }
        let leases = self.leases(&network.id);
        let removed = firewall.unpublish_if(|target, element| {
            // Entries for the gateway redirect DNS. A lease without a member has unknown ports.
            network.subnets.iter().any(|own| own.subnet.contains(&target) && own.gateway != target)
                && !wanted.contains(element)
                && (known.contains(&target) || matches!(leases.holder(target), Ok(None)))
        });
        removed.step(|| format!("remove stale published ports of network {}", network.name))
    }

    fn publish_fixed(
        &self,
        firewall: &mut Firewall,
        attachment: &Attachment,
        ports: &[PublishedPort],
    ) -> Result<(), Error> {
        let owners: Vec<(&PublishedPort, PortElement)> = ports
            .iter()
            .flat_map(|port| elements(attachment, port).into_iter().map(move |element| (port, element)))
            .collect();
        let list: Vec<PortElement> = owners.iter().map(|(_, element)| element.clone()).collect();
        // Publishing fails if a leftover firewall entry of a removed container occupies one of the
        // ports. Each retry removes one such entry, so at most one retry per port is needed.
        for _ in 0..=list.len() {
            match firewall.publish(&list) {
                Ok(()) => return Ok(()),
                Err(PublishFailure::Kernel(source)) => {
                    return Err(Error::Io { step: format!("publish ports of {}", attachment.network), source });
                }
                Err(PublishFailure::Taken(at)) => {
                    let (port, element) = &owners[at.min(owners.len() - 1)];
                    if !self.reclaim_port(firewall, attachment, element)? {
                        let holder = self.port_holder(firewall, element)?;
                        return Err(Error::PortTaken { port: port_text(port), holder });
                    }
                }
            }
        }
        Err(Error::PortTaken {
            port: port_text(&ports[0]),
            holder: "containers that are starting concurrently".to_owned(),
        })
    }

    fn publish_any(
        &self,
        firewall: &mut Firewall,
        attachment: &Attachment,
        mapping: &PortMapping,
    ) -> Result<PublishedPort, Error> {
        let of_services = self.service_ports();
        for port in candidates(mapping, &attachment.container) {
            let on_host = HostPort { port: port.host_port, protocol: port.protocol, address: port.host_ip };
            if services::holder(&of_services, on_host).is_some() || reserve(std::slice::from_ref(&port)).is_err() {
                continue;
            }
            match self.publish_fixed(firewall, attachment, std::slice::from_ref(&port)) {
                Ok(()) => return Ok(port),
                Err(Error::PortTaken { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Err(none_free(mapping))
    }

    /// Removes the firewall entry that occupies a host port, if it forwards to this container or to
    /// a container that no longer exists. Returns true if the port is now free.
    fn reclaim_port(
        &self,
        firewall: &mut Firewall,
        attachment: &Attachment,
        element: &PortElement,
    ) -> Result<bool, Error> {
        let Some(target) = self.port_target(firewall, element)? else { return Ok(true) };
        let holder = self.holder_of(target)?;
        let gone = match &holder {
            Some(id) => *id == attachment.container || matches!(self.containers.join(id).try_exists(), Ok(false)),
            None => self.ours(target)?,
        };
        if gone {
            firewall.unpublish_key(element).step(|| "remove a stale published port".to_owned())?;
        }
        Ok(gone)
    }

    fn port_target(&self, firewall: &mut Firewall, element: &PortElement) -> Result<Option<IpAddr>, Error> {
        let data = firewall.lookup(element.map(), element.element()).step(|| "look up a published port".to_owned())?;
        Ok(data.and_then(|data| {
            if element.target.is_ipv4() {
                <[u8; 4]>::try_from(data.get(..4)?).ok().map(IpAddr::from)
            } else {
                <[u8; 16]>::try_from(data.get(..16)?).ok().map(IpAddr::from)
            }
        }))
    }

    /// Returns true if the address is in one of this engine's networks.
    fn ours(&self, address: IpAddr) -> Result<bool, Error> {
        Ok(self.list()?.iter().any(|network| network.subnets.iter().any(|subnet| subnet.subnet.contains(&address))))
    }

    /// Returns the container that has leased the address on any of this engine's networks.
    fn holder_of(&self, address: IpAddr) -> Result<Option<String>, Error> {
        for network in self.list()? {
            if network.subnets.iter().any(|subnet| subnet.subnet.contains(&address))
                && let Some(holder) =
                    self.leases(&network.id).holder(address).step(|| format!("read the lease of {address}"))?
            {
                return Ok(Some(holder));
            }
        }
        Ok(None)
    }

    fn port_holder(&self, firewall: &mut Firewall, element: &PortElement) -> Result<String, Error> {
        let Some(target) = self.port_target(firewall, element)? else { return Ok("another program's rule".to_owned()) };
        for network in self.list()? {
            if let Some(member) = self
                .members(&network)?
                .into_iter()
                .find(|member| member.attachment.addresses.iter().any(|net| net.addr() == target))
            {
                return Ok(format!("container {}", member.name));
            }
        }
        Ok(format!("a firewall rule that forwards it to {target}"))
    }

    /// Unpublishes ports of an attached container. Ignores ports that are not published.
    pub fn unpublish(&self, attachment: &Attachment, ports: &[PublishedPort]) -> Result<(), Error> {
        if ports.is_empty() {
            return Ok(());
        }
        let list: Vec<PortElement> = ports.iter().flat_map(|port| elements(attachment, port)).collect();
        let mut firewall = Firewall::open().step(|| "open nf_tables".to_owned())?;
        firewall.unpublish(&list).step(|| format!("unpublish ports of container {}", attachment.container))?;
        forget_udp(ports)?;
        let is_own = |by| attachment.addresses.iter().any(|net| net.addr() == by);
        // Delete the conntrack entries of TCP connections to the unpublished ports. Ignore a
        // failure, because the entries time out eventually.
        let _ = super::super::firewall::conntrack::forget_tcp(|_, by| is_own(by));
        Ok(())
    }
}

/// Assigns a host port to every mapping. A mapping that names a single host port keeps it, without
/// a check that it is free. Every other mapping gets a port that is currently free.
pub fn settle(wanted: &[PortMapping], container: &str) -> Result<Vec<PublishedPort>, Error> {
    // Keep each chosen port bound until this function returns, so that no port is chosen twice.
    let mut held = Vec::new();
    let mut choose = |mapping: &PortMapping| {
        let free = |port: PublishedPort| Some((reserve(std::slice::from_ref(&port)).ok()?, port));
        let (taken, port) = candidates(mapping, container).find_map(free).ok_or_else(|| none_free(mapping))?;
        held.push(taken);
        Ok(port)
    };
    wanted.iter().map(|mapping| fixed(mapping).map_or_else(|| choose(mapping), Ok)).collect()
}

/// Returns the candidate host ports for a mapping, in the order to try them.
fn candidates(mapping: &PortMapping, container: &str) -> impl Iterator<Item = PublishedPort> {
    let (low, high) = mapping.host_ports.unwrap_or_else(ephemeral_range);
    let size = u64::from(high - low) + 1;
    let first = match mapping.host_ports {
        Some(_) => 0,
        None => plan::spread(&[container, &mapping.container_port.to_string()]) % size,
    };
    let host_ip = mapping.host_ip;
    let container_port = mapping.container_port;
    let protocol = mapping.protocol;
    (0..size).map(move |step| {
        let offset = u16::try_from((first + step) % size).expect("a range of ports has at most 65,536");
        PublishedPort { host_ip, host_port: low + offset, container_port, protocol }
    })
}

fn none_free(mapping: &PortMapping) -> Error {
    let (low, high) = mapping.host_ports.unwrap_or_else(ephemeral_range);
    Error::NoFreePort { low, high, protocol: mapping.protocol }
}

fn fixed(mapping: &PortMapping) -> Option<PublishedPort> {
    let (low, high) = mapping.host_ports?;
    (low == high).then_some(PublishedPort {
        host_ip: mapping.host_ip,
        host_port: low,
        container_port: mapping.container_port,
        protocol: mapping.protocol,
    })
}

/// Returns the nftables map entries for a published port: one for the container's IPv4 address and
/// one for its IPv6 address. If the port is published on a specific host address, only that
/// address's family is included.
fn elements(attachment: &Attachment, port: &PublishedPort) -> Vec<PortElement> {
    let targets = [attachment.ipv4().map(IpAddr::V4), attachment.ipv6().map(IpAddr::V6)];
    targets
        .into_iter()
        .flatten()
        .filter(|target| port.host_ip.is_none_or(|host| host.is_ipv4() == target.is_ipv4()))
        // Skip ports published on [::1], because the kernel cannot route that address to a bridge.
        // The container's monitor process proxies those connections instead.
        .filter(|_| port.host_ip != Some(IpAddr::V6(Ipv6Addr::LOCALHOST)))
        .map(|target| PortElement {
            host: port.host_ip.filter(|host| !host.is_unspecified()),
            host_port: port.host_port,
            protocol: port.protocol,
            target,
            target_port: port.container_port,
        })
        .collect()
}

/// Returns the published ports that the firewall does not forward to this attachment.
pub(crate) fn missing_ports(firewall: &mut Firewall, attachment: &Attachment) -> Vec<PublishedPort> {
    attachment.ports.iter().filter(|port| !firewall.forwards(&elements(attachment, port))).cloned().collect()
}

fn port_text(port: &PublishedPort) -> String {
    let address = port.host_ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    format!("{}/{}", SocketAddr::new(address, port.host_port), port.protocol)
}

/// Returns the host's ephemeral port range, or the Linux default if it cannot be read.
fn ephemeral_range() -> (u16, u16) {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let mut numbers = text.split_whitespace().map(str::parse::<u16>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(low)), Some(Ok(high))) if low > 0 && low < high => (low, high),
        _ => (32_768, 60_999),
    }
}

/// Keeps host ports reserved by holding sockets that are bound but not listening. Dropping it
/// releases the ports.
///
/// Thousands of open sockets would exceed the file descriptor limit. They are therefore sent into
/// Unix socket pairs as `SCM_RIGHTS` messages and never read. This keeps them alive without a
/// descriptor each.
#[derive(Debug, Default)]
pub struct Reservation {
    pairs: Vec<(UnixStream, UnixStream)>,
}

impl Reservation {
    fn keep(&mut self, sockets: &[OwnedFd]) -> io::Result<()> {
        let pair = UnixStream::pair()?;
        kernel::descriptor::send_descriptors(pair.0.as_fd(), sockets)?;
        self.pairs.push(pair);
        Ok(())
    }
}

/// Binds every published port so that no host program can take it.
///
/// The monitor holds the reservation while the container runs. The sockets receive no traffic,
/// because DNAT redirects it first.
pub fn reserve(ports: &[PublishedPort]) -> Result<Reservation, Error> {
    reserve_except(ports, |_, _| false)
}

/// Reserves host ports like [`reserve`], but skips each address and port for which the predicate
/// `led` returns true. Callers use this for ports on which they already listen.
pub fn reserve_except(
    ports: &[PublishedPort],
    led: impl Fn(IpAddr, &PublishedPort) -> bool,
) -> Result<Reservation, Error> {
    let mut reservation = Reservation::default();
    let mut sockets = Vec::with_capacity(SOCKETS_PER_MESSAGE.min(ports.len() * 2));
    for port in ports {
        let step = || format!("reserve host port {}", port_text(port));
        for address in port.host_addresses().into_iter().filter(|address| !led(*address, port)) {
            match super::super::reserve::bind(address, port.host_port, port.protocol) {
                Ok(Some(socket)) => sockets.push(socket),
                Ok(None) => {}
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    return Err(Error::PortBusy { port: port_text(port) });
                }
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(Error::PortPrivileged { port: port_text(port) });
                }
                Err(source) => return Err(Error::Io { step: step(), source }),
            }
            if sockets.len() >= SOCKETS_PER_MESSAGE {
                reservation.keep(&sockets).step(step)?;
                sockets.clear();
            }
        }
    }
    if !sockets.is_empty() {
        reservation.keep(&sockets).step(|| "reserve host ports".to_owned())?;
    }
    Ok(reservation)
}

/// Sockets per `SCM_RIGHTS` message. The kernel's limit is 253 (SCM_MAX_FD).
const SOCKETS_PER_MESSAGE: usize = 200;

/// Deletes the conntrack entries of UDP flows to these host ports. Otherwise an existing flow keeps
/// its old target for minutes.
fn forget_udp(ports: &[PublishedPort]) -> Result<(), Error> {
    let udp: Vec<u16> =
        ports.iter().filter(|port| port.protocol == container::Protocol::Udp).map(|port| port.host_port).collect();
    if udp.is_empty() {
        return Ok(());
    }
    super::super::firewall::conntrack::forget_udp(&udp)
        .map(|_| ())
        .step(|| "delete conntrack entries of UDP ports".to_owned())
}
