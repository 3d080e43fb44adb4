//! Tells the node process and one monitor when another program has changed the host's network.

use super::firewall::table::TABLE;
use super::overlay::is_own_rule;
use super::sources::{RENEW_EVERY, Sources};
use super::{Networks, exceptions};
use crate::plan::{BRIDGE_PREFIX, PORT_GROUP};
use kernel::netlink::changes::ForeignChanges;
use kernel::netlink::message::{Attributes, Message, text};
use kernel::netlink::{link, route};
use nix::fcntl::Flock;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

/// The delay of a check, in which the other program can finish a change of several steps.
const SETTLE: Duration = Duration::from_secs(1);
/// The interval of the checks of iptables' legacy backend, which sends no notifications.
const LEGACY_EVERY: Duration = Duration::from_secs(5);

/// A comparison of the kernel's state with the wanted one, which may be due.
#[derive(Debug, Default)]
pub struct PendingCheck(Option<Instant>);

impl PendingCheck {
    /// Makes the check due in a second at the latest.
    pub fn request(&mut self) {
        self.request_in(SETTLE);
    }

    fn request_in(&mut self, delay: Duration) {
        self.0 = self.0.into_iter().chain([Instant::now() + delay]).min();
    }

    /// Returns true, once, if the check is due.
    pub fn take(&mut self) -> bool {
        self.0.take_if(|due| *due <= Instant::now()).is_some()
    }
}

/// A watch on the host's network. Its descriptor is readable when [`Self::saw_damage`] has work.
#[derive(Debug)]
pub struct HostWatch {
    /// The check of links, addresses, routes, routing rules and sysctls.
    pub links: PendingCheck,
    /// The check of the exceptions in the host's firewall.
    pub exceptions: PendingCheck,
    has_news: bool,
    sources: Sources,
    renewal: PendingCheck,
    filters: ForeignChanges,
    routing: ForeignChanges,
    both: Epoll,
    networks: Networks,
    _lock: Flock<File>,
}

impl HostWatch {
    pub(super) fn new(networks: Networks, lock: Flock<File>) -> io::Result<Self> {
        let filters = ForeignChanges::of_nftables()?;
        let routing = ForeignChanges::of_routing()?;
        let both = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        for changes in [&filters, &routing] {
            both.add(changes, EpollEvent::new(EpollFlags::EPOLLIN, 0))?;
        }
        // Nobody may have watched until now.
        let soon = || PendingCheck(Some(Instant::now() + SETTLE));
        Ok(Self {
            links: soon(),
            exceptions: soon(),
            has_news: false,
            sources: Sources::default(),
            renewal: soon(),
            filters,
            routing,
            both,
            networks,
            _lock: lock,
        })
    }

    /// Reads the notifications, and requests the checks that they call for. Returns true if another
    /// program may have damaged shoal's tables, which must be restored without delay.
    pub fn saw_damage(&mut self) -> bool {
        let has_new_address = Cell::new(false);
        let has_news = Cell::new(false);
        let may_be_cut = self.routing.take(|message| {
            // Each new peer brings routes and rules.
            if message.kind == libc::RTM_NEWROUTE || is_own_new_rule(message) {
                return false;
            }
            has_news.set(true);
            has_new_address.update(|seen| seen || message.kind == libc::RTM_NEWADDR);
            may_cut_traffic(message)
        });
        if may_be_cut {
            self.links.request();
        }
        let has_firewall_changed = Cell::new(false);
        // Lost notifications count as damage too, but are no reason to blame anybody.
        let is_certain = Cell::new(false);
        let saw_damage = self.filters.take(|message| {
            has_firewall_changed.update(|seen| seen || exceptions::TABLES.contains(&table_of(message).as_str()));
            is_certain.update(|seen| seen || is_damage(message));
            is_certain.get()
        });
        if is_certain.get() {
            self.networks.record_repair("the packet filters have changed");
        }
        if saw_damage || has_firewall_changed.get() {
            self.exceptions.request();
        }
        if saw_damage {
            self.sources.rewrite();
        }
        if saw_damage || may_be_cut || has_new_address.get() {
            self.renewal.request();
        }
        self.has_news |= has_news.get() || may_be_cut || saw_damage || has_firewall_changed.get();
        saw_damage
    }

    /// Returns true, once, if a link, address, rule or filter has changed, or a route is gone.
    pub fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// Renews the source addresses of outgoing connections, if that is due.
    pub fn keep_sources(&mut self) {
        if self.renewal.take() {
            // After a failure, the entries expire, and the rules fall back to `masquerade`.
            let _ = self.sources.maintain(super::overlay::is_present().unwrap_or(false));
            self.renewal.request_in(RENEW_EVERY);
        }
    }

    /// Returns true, once, if the exceptions in the host's firewall must be checked now.
    pub fn take_exceptions(&mut self) -> bool {
        let is_due = self.exceptions.take();
        if is_due && ["ip", "ip6"].into_iter().any(exceptions::has_legacy_table) {
            self.exceptions.request_in(LEGACY_EVERY);
        }
        is_due
    }

    /// Returns the time at which the next check is due.
    pub fn due(&self) -> Option<Instant> {
        self.links.0.into_iter().chain(self.exceptions.0).chain(self.renewal.0).min()
    }
}

impl AsFd for HostWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.both.0.as_fd()
    }
}

fn table_of(message: &Message) -> String {
    message.payload.get(4..).and_then(|bytes| Attributes::find(bytes, 1)).map(text).unwrap_or_default()
}

pub(super) fn is_damage(message: &Message) -> bool {
    // `NFT_MSG_DEL*` and `NFT_MSG_DESTROY*` for tables, chains, rules, sets and elements. A saved
    // ruleset that is loaded without a flush deletes nothing, so `NFT_MSG_NEWRULE` counts too.
    // `NFT_MSG_NEWTABLE` reports the flag `dormant`.
    matches!(message.kind & 0xff, 0 | 2 | 5 | 6 | 8 | 11 | 14 | 26..=30)
        && [TABLE, crate::overlay::TABLE].contains(&table_of(message).as_str())
}

fn is_own_new_rule(message: &Message) -> bool {
    message.kind == libc::RTM_NEWRULE && route::parse_rule(&message.payload).is_some_and(|rule| is_own_rule(&rule))
}

fn may_cut_traffic(message: &Message) -> bool {
    const NETCONFA_FORWARDING: u16 = 2;
    const NETCONFA_RP_FILTER: u16 = 3;
    let has = |kind| Attributes::find(message.payload.get(4..).unwrap_or_default(), kind).is_some();
    match message.kind {
        libc::RTM_NEWLINK | libc::RTM_DELLINK => link::parse(&message.payload).is_some_and(|link| match link.group {
            PORT_GROUP => !link.up || link.master == 0,
            group => !link.up && (group == link::BRIDGE_GROUP || link.name.starts_with(BRIDGE_PREFIX)),
        }),
        // A routing daemon deletes its own routes all the time.
        libc::RTM_DELROUTE => matches!(message.payload.get(5), Some(&(libc::RTPROT_KERNEL | libc::RTPROT_STATIC))),
        libc::RTM_DELADDR | libc::RTM_NEWRULE | libc::RTM_DELRULE => true,
        // A new link reports all its settings, and a change only one.
        libc::RTM_NEWNETCONF => has(NETCONFA_RP_FILTER) && !has(NETCONFA_FORWARDING),
        _ => false,
    }
}
