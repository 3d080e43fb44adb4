//! Asks the kernel which chain drops the packets of a probe, as `nft monitor trace` does.

use super::endpoint::Endpoint;
use crate::host::firewall::commit;
use crate::host::firewall::foreign::{Direction, ForeignDrop};
use crate::host::firewall::table::TABLE;
use crate::host::overlay::publish_endpoint;
use crate::overlay::DEVICE;
use kernel::netlink::changes::ForeignChanges;
use kernel::netlink::message::{Attributes, Message, be32, text};
use kernel::netlink::{Family, Socket};
use kernel::nftables::{Batch, DESTINATION4, DESTINATION6, Hook, IPV4, IPV6, Rule, SOURCE4, SOURCE6, Verdict, meta};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;

/// The chain that the packets to peers pass last.
const LEAVING: &str = "leaving";

/// A temporary table that traces the packets of an endpoint, and publishes its port.
pub(super) struct Trace {
    table: String,
    owner: Socket,
    events: ForeignChanges,
}

/// The fate of the traced packets.
#[derive(Default)]
pub(super) struct Seen {
    pub(super) dropped_by: Option<ForeignDrop>,
    /// True if a packet has entered the overlay, or shoal itself has no way to its peer.
    pub(super) has_left: bool,
    /// The direction of each packet by its id. Only the first event of a base chain has its links.
    directions: BTreeMap<u32, Direction>,
}

impl Trace {
    pub(super) fn start(endpoint: &Endpoint) -> io::Result<Self> {
        let table = format!("{TABLE}-probe-{}", endpoint.port);
        let events = ForeignChanges::of_traces()?;
        let mut owner = Socket::open(Family::Netfilter)?;
        // Linux before 5.12 cannot tie a table to a socket.
        commit(&mut owner, rules(&table, endpoint, true))
            .or_else(|_| commit(&mut owner, rules(&table, endpoint, false)))?;
        Ok(Self { table, owner, events })
    }

    /// Returns the fate of the packets since the last call.
    pub(super) fn take(&mut self) -> Seen {
        let seen = RefCell::new(Seen::default());
        self.events.take(|event| {
            seen.borrow_mut().add(event, &self.table);
            false
        });
        seen.into_inner()
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        let mut batch = Batch::new(&self.table);
        batch.table_remove();
        let _ = commit(&mut self.owner, batch);
    }
}

fn rules<'a>(table: &'a str, endpoint: &Endpoint, is_owned: bool) -> Batch<'a> {
    let hook = |kind, number, priority| Some(Hook { kind, number, priority });
    let mut batch = Batch::new(table);
    if is_owned {
        batch.table_of_socket();
    } else {
        batch.table(false).rules_remove();
    }
    batch
        .chain("prerouting", hook("filter", 0, -1_000))
        .chain("output", hook("filter", 3, -1_000))
        .chain("postrouting", hook("filter", 4, 1_000))
        .chain("publish", hook("nat", 0, -105))
        .chain(LEAVING, None)
        .rule("postrouting", &Rule::new().interface_prefix(meta::OIFNAME, DEVICE).verdict(Verdict::Jump(LEAVING)))
        .rule(LEAVING, &Rule::new().counter())
        // The tunnel's own packets are a matter for the node's pings.
        .rule(LEAVING, &Rule::new().trace(false));
    for (address, subnet) in &endpoint.addresses {
        let (family, fields) =
            if address.is_ipv4() { (IPV4, [SOURCE4, DESTINATION4]) } else { (IPV6, [SOURCE6, DESTINATION6]) };
        for (offset, _) in fields {
            let traced = Rule::new().family(family).within(offset, (*address).into()).trace(true);
            batch.rule("prerouting", &traced).rule("output", &traced);
        }
        batch.rule("publish", &publish_endpoint(subnet.gateway, *address));
    }
    batch
}

impl Seen {
    /// Reads a message `NFT_MSG_TRACE`.
    fn add(&mut self, event: &Message, own_table: &str) {
        const VERDICT: u16 = 5;
        const ID: u16 = 6;
        const IN_LINK: u16 = 10;
        const OUT_LINK: u16 = 12;
        const POLICY: u16 = 16;
        const DROP: u32 = 0;
        let Some((&[family, ..], attributes)) = event.payload.split_first_chunk::<4>() else { return };
        let value = |kind| Attributes::find(attributes, kind);
        let [table, chain] = [1, 2].map(|kind| value(kind).map(text).unwrap_or_default());
        let id = be32(value(ID).unwrap_or_default(), 0);
        self.has_left |= table == own_table && chain == LEAVING;
        let direction = self.directions.entry(id).or_insert(Direction::Forward);
        match (value(IN_LINK), value(OUT_LINK)) {
            (Some(_), Some(_)) => *direction = Direction::Forward,
            (Some(_), None) => *direction = Direction::Input,
            (None, Some(_)) => *direction = Direction::Output,
            (None, None) => {}
        }
        let verdict = value(VERDICT).and_then(|verdict| Attributes::find(verdict, 1)).or_else(|| value(POLICY));
        if verdict.map(|code| be32(code, 0)) != Some(DROP) {
            return;
        }
        if table.starts_with(TABLE) {
            self.has_left = true;
        } else if self.dropped_by.is_none() {
            self.dropped_by = ForeignDrop::new(family, table, chain, *direction);
        }
    }
}
