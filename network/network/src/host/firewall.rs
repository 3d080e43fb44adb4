//! Manages the nftables table `inet shoal` over netlink.
//!
//! Networks and published ports are stored as set elements and changed in transactions. This module
//! never modifies other tables and runs no external program.

pub(crate) mod conntrack;
pub(crate) mod foreign;
pub(crate) mod table;

use container::{HostPort, Protocol};
use kernel::file::absent;
use kernel::netlink::message::{Attributes, Buffer, DUMP, Message, be32, split, text};
use kernel::netlink::tolerate;
use kernel::netlink::{Family, Socket, link, route};
use kernel::nftables::{self, Batch, INET, SUBSYSTEM, encode_elements, octets};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use table::{ForeignInterfaces, GENERATION, NetworkRules, PortElement, TABLE, apart_elements, network_elements};

const GETTABLE: u16 = SUBSYSTEM | 1;
const GETCHAIN: u16 = SUBSYSTEM | 4;
const NEWRULE: u16 = SUBSYSTEM | 6;
pub(super) const GETRULE: u16 = SUBSYSTEM | 7;
const GETSETELEM: u16 = SUBSYSTEM | 13;

/// A connection to nf_tables in one network namespace, with the table `inet shoal` present.
#[derive(Debug)]
pub(crate) struct Firewall {
    socket: Socket,
}

impl Firewall {
    /// Opens nf_tables in the current network namespace and creates the table if it is missing.
    pub(crate) fn open() -> io::Result<Self> {
        let mut firewall = Self { socket: Socket::open(Family::Netfilter)? };
        if !firewall.current()? {
            match firewall.commit(table::create()) {
                // Either another process has just created the table, or its rules are of another
                // generation.
                Err(error) if error.raw_os_error() == Some(libc::EEXIST) => {
                    if !firewall.current()? {
                        let batch = if firewall.is_newer()? { table::mark() } else { table::replace_rules() };
                        firewall.commit(batch)?;
                    }
                }
                other => other?,
            }
        }
        Ok(firewall)
    }

    /// Connects to nf_tables. Returns `None` if the table `inet shoal` is missing, or has rules of
    /// another generation.
    pub(crate) fn present() -> io::Result<Option<Self>> {
        let mut firewall = Self { socket: Socket::open(Family::Netfilter)? };
        Ok(firewall.current()?.then_some(firewall))
    }

    fn current(&mut self) -> io::Result<bool> {
        let mut b = Buffer::message(GETCHAIN, 0, &[INET, 0, 0, 0]);
        b.text(1, TABLE);
        b.text(3, GENERATION);
        Ok(absent(self.socket.query(&b))?.is_some())
    }

    /// Returns true if a later build wrote the rules. They stay, because monitors outlive upgrades.
    fn is_newer(&mut self) -> io::Result<bool> {
        let number = |chain: &str| chain.strip_prefix("generation-")?.parse::<u32>().ok();
        let chains = self.socket.dump(GETCHAIN, &[INET, 0, 0, 0])?;
        Ok(of_table(&chains).any(|chain| number(&text(nested(chain, &[3]))) > number(GENERATION)))
    }

    /// Returns true if the rules are neither those of this build nor those of a later one.
    pub(crate) fn has_wrong_rules(&mut self) -> io::Result<bool> {
        let mut b = Buffer::message(GETRULE, DUMP, &[INET, 0, 0, 0]);
        b.text(1, TABLE);
        let found = self.socket.query(&b)?;
        let mut written = split(table::create().finish().0.bytes());
        written.retain(|message| message.kind == NEWRULE);
        Ok(rules_by_chain(&found) != rules_by_chain(&written) && !self.is_newer()?)
    }

    /// Returns true if the sets have all entries of a network, and none of other settings.
    pub(crate) fn has_network(&mut self, rules: &NetworkRules) -> io::Result<bool> {
        for (set, elements) in network_elements(rules) {
            // A second element is the end of a range.
            if self.find(set, &elements[..1])?.is_none() {
                return Ok(false);
            }
        }
        Ok(self.former_settings(rules)?.is_empty())
    }

    /// Returns the entries that contradict a network's settings. A saved ruleset can have them from
    /// an earlier network with the same bridge name or subnet. Those that allow traffic come first.
    fn former_settings(&mut self, rules: &NetworkRules) -> io::Result<Vec<(&'static str, Vec<nftables::Element>)>> {
        let mut former = Vec::new();
        for subnet in rules.subnets.iter().filter(|_| rules.internal || !rules.masquerade) {
            let set = if subnet.addr().is_ipv4() { "masq4" } else { "masq6" };
            let range = range_of(subnet);
            if self.ranges(set)?.contains(&range) {
                former.push((set, nftables::Element::range(range.start, Some(range.end))));
            }
        }
        for (set, is_wanted) in [("routed", rules.routed), ("internal", rules.internal)] {
            let bridge = vec![nftables::Element::key(nftables::ifname(&rules.bridge))];
            if !is_wanted && self.find(set, &bridge)?.is_some() {
                former.push((set, bridge));
            }
        }
        Ok(former)
    }

    /// Lists a set's address ranges.
    fn ranges(&mut self, set: &str) -> io::Result<Vec<Range<Vec<u8>>>> {
        let mut bounds = self.keys(set)?;
        // `nft` adds an end at address zero.
        bounds.retain(|key| key.iter().any(|byte| *byte != 0));
        bounds.sort();
        let pairs = bounds.iter().zip(bounds.iter().skip(1)).step_by(2);
        Ok(pairs.map(|(start, end)| start.clone()..end.clone()).collect())
    }

    /// Returns true if each of the ports is forwarded to its target.
    pub(crate) fn forwards(&mut self, ports: &[PortElement]) -> bool {
        ports.iter().all(|port| matches!(self.target(port), Ok(Some(true))))
    }

    /// Commits one transaction.
    pub(crate) fn commit(&mut self, batch: Batch<'_>) -> io::Result<()> {
        commit(&mut self.socket, batch)
    }

    /// Adds a network's bridge name and subnets to the nftables sets, and removes them from the
    /// sets of other settings. Calling it twice is harmless.
    pub(crate) fn network_add(&mut self, rules: &NetworkRules) -> io::Result<()> {
        let mut batch = Batch::new(TABLE);
        for (set, elements) in network_elements(rules) {
            batch.add(set, &elements, false);
        }
        match self.commit(batch) {
            // Some kernels return EEXIST for an address range that is already in a set, even
            // without `NLM_F_EXCL`, and this aborts the whole transaction. Retry with one
            // transaction per set and ignore EEXIST.
            Err(error) if error.raw_os_error() == Some(libc::EEXIST) => {
                for (set, elements) in network_elements(rules) {
                    let mut batch = Batch::new(TABLE);
                    batch.add(set, &elements, false);
                    tolerate(self.commit(batch), &[libc::EEXIST])?;
                }
            }
            other => other?,
        }
        let former = self.former_settings(rules)?;
        self.remove_each(former)
    }

    /// Removes a network's bridge name and subnets from the nftables sets. Missing entries are
    /// ignored.
    pub(crate) fn network_remove(&mut self, rules: &NetworkRules) -> io::Result<()> {
        self.remove_each(network_elements(rules))
    }

    fn remove_each(&mut self, entries: Vec<(&'static str, Vec<nftables::Element>)>) -> io::Result<()> {
        for (set, elements) in entries {
            let mut batch = Batch::new(TABLE);
            batch.remove(set, &elements);
            tolerate(self.commit(batch), &[libc::ENOENT])?;
        }
        Ok(())
    }

    /// Removes the entries and ports of networks whose bridge is gone. Only the kernel is asked,
    /// because other data roots share the table. A bridge has its addresses before its entries.
    pub(crate) fn remove_orphans(&mut self) -> io::Result<()> {
        let mut ranges = Vec::new();
        for set in ["nets4", "nets6", "masq4", "masq6"] {
            ranges.extend(self.ranges(set)?.into_iter().map(|range| (set, range)));
        }
        let mut host = Socket::open(Family::Route)?;
        let mut live: Vec<ipnet::IpNet> = Vec::new();
        for key in self.keys("bridges")? {
            let bridge = text(&key);
            if let Some(found) = link::find(&mut host, &bridge)? {
                live.extend(route::addresses(&mut host, found.index)?);
            } else {
                let subnets = Vec::new();
                self.network_remove(&NetworkRules { bridge, subnets, internal: true, masquerade: true, routed: true })?;
            }
        }
        for net in &live {
            let used = range_of(net);
            ranges.retain(|(_, range)| *range != used);
        }
        for (set, range) in ranges {
            self.unpublish_if(|target, _| {
                let bytes = octets(target);
                bytes.len() == range.start.len()
                    && range.contains(&bytes)
                    && !live.iter().any(|net| net.contains(&target))
            })?;
            let mut batch = Batch::new(TABLE);
            batch.remove(set, &nftables::Element::range(range.start, Some(range.end)));
            tolerate(self.commit(batch), &[libc::ENOENT])?;
        }
        Ok(())
    }

    /// Blocks forwarding between the given host interfaces, except for connections that use NAT.
    pub(crate) fn keep_apart(&mut self, apart: &ForeignInterfaces, ipv6: bool) -> io::Result<()> {
        let mut batch = Batch::new(TABLE);
        for (set, elements) in apart_elements(apart, ipv6).iter().filter(|(_, elements)| !elements.is_empty()) {
            batch.add(set, elements, false);
        }
        self.commit(batch)
    }

    /// Returns true if the nftables table still blocks forwarding for this host interface, as set
    /// up by `keep_apart`. The block is lost when the table is recreated.
    pub(crate) fn knows_apart(&mut self, interface: &str) -> io::Result<bool> {
        let apart = ForeignInterfaces { all: vec![interface.to_owned()], from: Vec::new() };
        let [.., (set, pairs)] = apart_elements(&apart, false);
        Ok(self.find(set, &pairs)?.is_some())
    }

    /// Publishes ports atomically. On a conflict, the error identifies the port in use.
    pub(crate) fn publish(&mut self, ports: &[PortElement]) -> Result<(), PublishFailure> {
        if ports.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::new(TABLE);
        let mut sequences = Vec::with_capacity(ports.len());
        for port in ports {
            sequences.push(batch.next_sequence());
            batch.add(port.map(), &[port.element()], true);
        }
        let (buffer, last) = batch.finish();
        let failed = self.socket.transaction(&buffer, last).map_err(PublishFailure::Kernel)?;
        match failed.into_iter().next() {
            None => Ok(()),
            Some((sequence, libc::EEXIST | libc::EBUSY)) => {
                Err(PublishFailure::Taken(sequences.iter().position(|number| *number == sequence).unwrap_or(0)))
            }
            Some((_, code)) => Err(PublishFailure::Kernel(io::Error::from_raw_os_error(code))),
        }
    }

    /// Unpublishes ports, except those that now point to another container.
    pub(crate) fn unpublish(&mut self, ports: &[PortElement]) -> io::Result<()> {
        let mut batch = Batch::new(TABLE);
        let mut any = false;
        for port in ports {
            if self.target(port)? == Some(true) {
                batch.remove(port.map(), &[port.element()]);
                any = true;
            }
        }
        if any { tolerate(self.commit(batch), &[libc::ENOENT]) } else { Ok(()) }
    }

    /// Unpublishes a port regardless of its target. A missing port is not an error.
    pub(crate) fn unpublish_key(&mut self, port: &PortElement) -> io::Result<()> {
        let mut batch = Batch::new(TABLE);
        batch.remove(port.map(), &[port.element()]);
        tolerate(self.commit(batch), &[libc::ENOENT])
    }

    /// Removes every published port that points to one of the addresses.
    pub(crate) fn unpublish_targets(&mut self, targets: &[IpAddr]) -> io::Result<()> {
        self.unpublish_if(|target, _| targets.contains(&target))
    }

    /// Removes the published ports that `is_gone` selects by their target and their map entry.
    pub(crate) fn unpublish_if(&mut self, is_gone: impl Fn(IpAddr, &nftables::Element) -> bool) -> io::Result<()> {
        for map in ["port4", "port6", "addrport4", "addrport6"] {
            let gone = self.map(map)?.into_iter().filter_map(|(key, data)| {
                let ipv4 = data.first_chunk::<4>().copied().map(IpAddr::from);
                let target = data.first_chunk::<16>().copied().map(IpAddr::from).or(ipv4)?;
                let element = nftables::Element::value(key, data);
                is_gone(target, &element).then_some(element)
            });
            // Delete each port mapping in its own transaction. If another process has already
            // deleted one of them, only that transaction fails.
            for element in gone {
                let mut batch = Batch::new(TABLE);
                batch.remove(map, &[element]);
                tolerate(self.commit(batch), &[libc::ENOENT])?;
            }
        }
        Ok(())
    }

    /// Lists a set's keys.
    pub(crate) fn keys(&mut self, set: &str) -> io::Result<Vec<Vec<u8>>> {
        Ok(self.elements(set)?.into_iter().map(|(key, _)| key).collect())
    }

    /// Lists a map's keys and data.
    pub(crate) fn map(&mut self, map: &str) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        Ok(self.elements(map)?.into_iter().filter_map(|(key, data)| Some((key, data?))).collect())
    }

    fn elements(&mut self, set: &str) -> io::Result<Vec<Element>> {
        dump(&mut self.socket, TABLE, set)
    }

    /// Checks where a host port is currently forwarded. Returns `Some(true)` if it goes to the
    /// container address and port in `port`, `Some(false)` if it goes elsewhere, and `None` if it
    /// is not published.
    pub(crate) fn target(&mut self, port: &PortElement) -> io::Result<Option<bool>> {
        let nftables::Data::Value(expected) = port.element().data else { return Ok(None) };
        Ok(self.lookup(port.map(), port.element())?.map(|found| found == expected))
    }

    /// Returns the data of one key of a map.
    pub(crate) fn lookup(&mut self, map: &str, element: nftables::Element) -> io::Result<Option<Vec<u8>>> {
        let answers = self.find(map, &[element])?.unwrap_or_default();
        Ok(answers.iter().find_map(|answer| elements(answer).into_iter().find_map(|(_, data)| data)))
    }

    /// Looks up elements by key. Returns `None` if any is missing.
    fn find(&mut self, set: &str, keys: &[nftables::Element]) -> io::Result<Option<Vec<Message>>> {
        let mut b = Buffer::message(GETSETELEM, 0, &[INET, 0, 0, 0]);
        encode_elements(&mut b, TABLE, set, keys, false);
        absent(self.socket.query(&b))
    }
}

fn range_of(net: &ipnet::IpNet) -> Range<Vec<u8>> {
    octets(net.network())..table::after(net.broadcast()).unwrap_or_default()
}

/// Returns true if a table of this name has the flag `dormant`, which turns off all its rules.
pub(super) fn is_dormant(table: &str) -> io::Result<bool> {
    const DORMANT: u32 = 1;
    let tables = Socket::open(Family::Netfilter)?.dump(GETTABLE, &[0, 0, 0, 0])?;
    Ok(tables.iter().filter_map(|message| message.payload.get(4..)).any(|bytes| {
        let flags = be32(Attributes::find(bytes, 2).unwrap_or_default(), 0);
        text(nested(bytes, &[1])) == table && flags & DORMANT != 0
    }))
}

/// Returns the number of packets that the counters of a chain have seen. A missing chain has none.
pub(super) fn counted_packets(socket: &mut Socket, table: &str, chain: &str) -> io::Result<u64> {
    let mut b = Buffer::message(GETRULE, DUMP, &[INET, 0, 0, 0]);
    b.text(1, table);
    b.text(2, chain);
    let rules = absent(socket.query(&b))?.unwrap_or_default();
    let expressions = rules.iter().filter_map(|rule| Attributes::find(rule.payload.get(4..)?, 4)).flat_map(Attributes);
    let counters = expressions.filter(|(_, expression)| nested(expression, &[1]) == b"counter");
    let packets = counters.filter_map(|(_, counter)| Attributes::find(Attributes::find(counter, 2)?, 2));
    Ok(packets.filter_map(|bytes| <[u8; 8]>::try_from(bytes).ok()).map(u64::from_be_bytes).sum())
}

/// Returns the attributes of each message about the table `shoal`.
fn of_table(messages: &[Message]) -> impl Iterator<Item = &[u8]> {
    let all = messages.iter().filter_map(|message| message.payload.get(4..));
    all.filter(|bytes| text(nested(bytes, &[1])) == TABLE)
}

/// Returns a nested attribute without its trailing zeros, so that a missing one equals zero.
fn nested<'a>(bytes: &'a [u8], path: &[u16]) -> &'a [u8] {
    let value = path.iter().copied().try_fold(bytes, Attributes::find).unwrap_or_default();
    &value[..value.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

/// The names and operands of a rule's expressions.
type RuleContent<'a> = Vec<&'a [u8]>;

/// Returns the parts of rules that the kernel reports as they were written. It renumbers registers
/// and adds defaults, so whole messages cannot be compared.
fn rules_by_chain(messages: &[Message]) -> BTreeMap<&[u8], Vec<RuleContent<'_>>> {
    let mut chains: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for rule in of_table(messages) {
        let mut content = Vec::new();
        for (_, expression) in Attributes(Attributes::find(rule, 4).unwrap_or_default()) {
            let name = nested(expression, &[1]);
            let operands: &[&[u16]] = match name {
                b"meta" | b"ct" => &[&[2]],                // key
                b"payload" => &[&[2], &[3], &[4]],         // header, offset, length
                b"cmp" => &[&[2], &[3, 1]],                // operator, value
                b"bitwise" => &[&[4, 1]],                  // mask
                b"lookup" => &[&[1], &[5]],                // set, negation
                b"fib" => &[&[2], &[3]],                   // result, flags
                b"immediate" => &[&[2, 2, 1], &[2, 2, 2]], // verdict, chain
                _ => &[],
            };
            let data = Attributes::find(expression, 2).unwrap_or_default();
            content.push(name);
            content.extend(operands.iter().map(|path| nested(data, path)));
        }
        chains.entry(nested(rule, &[2])).or_default().push(content);
    }
    chains
}

/// Returns the host ports that the firewall forwards to single containers.
pub fn container_ports() -> Vec<HostPort> {
    let mut ports = host_ports(TABLE, &["port4", "port6", "addrport4", "addrport6"]);
    ports.retain(|port| !port.address.is_some_and(|address| super::is_resolver(address, port.port)));
    ports
}

/// Returns the keys of `maps`, which consist of an optional address, a protocol and a port. A
/// missing map counts as empty.
pub(super) fn host_ports(table: &str, maps: &[&str]) -> Vec<HostPort> {
    let Ok(mut socket) = Socket::open(Family::Netfilter) else { return Vec::new() };
    let decode = |(key, _): Element| {
        let (address, &[number, _, _, _, high, low, _, _]) = key.split_last_chunk::<8>()?;
        let protocol = [Protocol::Tcp, Protocol::Udp].into_iter().find(|protocol| protocol.number() == number)?;
        let ipv4 = <[u8; 4]>::try_from(address).map(IpAddr::from);
        let address = ipv4.or_else(|_| <[u8; 16]>::try_from(address).map(IpAddr::from)).ok();
        Some(HostPort { port: u16::from_be_bytes([high, low]), protocol, address })
    };
    maps.iter().flat_map(|map| dump(&mut socket, table, map).unwrap_or_default()).filter_map(decode).collect()
}

fn dump(socket: &mut Socket, table: &str, set: &str) -> io::Result<Vec<Element>> {
    let mut b = Buffer::message(GETSETELEM, DUMP, &[INET, 0, 0, 0]);
    b.text(1, table);
    b.text(2, set);
    Ok(socket.query(&b)?.iter().flat_map(elements).collect())
}

/// Commits one transaction on any table in the network namespace of `socket`.
pub(super) fn commit(socket: &mut Socket, batch: Batch<'_>) -> io::Result<()> {
    let (buffer, last) = batch.finish();
    match socket.transaction(&buffer, last)?.first() {
        None => Ok(()),
        Some((_, code)) => Err(io::Error::from_raw_os_error(*code)),
    }
}

/// An error publishing ports.
#[derive(Debug)]
pub(crate) enum PublishFailure {
    /// The port at this index is already in use.
    Taken(usize),
    /// The kernel refused for another reason.
    Kernel(io::Error),
}

impl From<PublishFailure> for io::Error {
    fn from(failure: PublishFailure) -> Self {
        match failure {
            PublishFailure::Taken(_) => Self::from_raw_os_error(libc::EEXIST),
            PublishFailure::Kernel(error) => error,
        }
    }
}

/// An element's key and, for maps, its value.
type Element = (Vec<u8>, Option<Vec<u8>>);

/// Parses the elements of a netlink reply.
fn elements(message: &Message) -> Vec<Element> {
    let Some(list) = message.payload.get(4..).and_then(|bytes| Attributes::find(bytes, 3)) else { return Vec::new() };
    let value = |element: &[u8], kind| {
        Attributes::find(element, kind).and_then(|nested| Attributes::find(nested, 1)).map(<[u8]>::to_vec)
    };
    Attributes(list).filter_map(|(_, element)| Some((value(element, 1)?, value(element, 2)))).collect()
}
