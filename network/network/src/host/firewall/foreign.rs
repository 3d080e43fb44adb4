//! Reads the tables of other programs.

use super::table::TABLE;
use super::{GETCHAIN, GETRULE, GETTABLE, nested};
use crate::Advice;
use crate::plan::BRIDGE_PREFIX;
use kernel::netlink::message::{Attributes, Buffer, DUMP, be32, text};
use kernel::netlink::{Family, Socket};
use kernel::nftables::{INET, IPV4, IPV6};
use std::collections::BTreeSet;
use std::io;

/// Lists the family and name of each table.
pub(crate) fn tables() -> io::Result<Vec<(u8, String)>> {
    let tables = Socket::open(Family::Netfilter)?.dump(GETTABLE, &[0, 0, 0, 0])?;
    let parts = tables.iter().filter_map(|table| table.payload.split_first_chunk::<4>());
    Ok(parts.map(|(header, attributes)| (header[0], text(nested(attributes, &[1])))).collect())
}

/// Returns the constants, such as names of links, that the rules of an inet table compare with.
pub(crate) fn compared_values(table: &str) -> io::Result<BTreeSet<Vec<u8>>> {
    let mut b = Buffer::message(GETRULE, DUMP, &[INET, 0, 0, 0]);
    b.text(1, table);
    let rules = Socket::open(Family::Netfilter)?.query(&b)?;
    let expressions = rules.iter().filter_map(|rule| Attributes::find(rule.payload.get(4..)?, 4)).flat_map(Attributes);
    let comparisons = expressions.filter(|(_, expression)| nested(expression, &[1]) == b"cmp");
    Ok(comparisons.map(|(_, expression)| nested(expression, &[2, 3, 1]).to_vec()).collect())
}

/// Introduces commands of nft. Saving the whole ruleset would include shoal's tables.
pub(crate) const KEEP_RULES: &str = "copy the rules into nftables.conf, and run";

/// The place at which a chain sees a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Prerouting,
    Input,
    Forward,
    Output,
}

/// A chain of another program that drops packets of containers.
#[derive(Debug)]
pub(crate) struct ForeignDrop {
    pub(crate) family: &'static str,
    pub(crate) table: String,
    pub(crate) chain: String,
    pub(crate) direction: Direction,
}

impl ForeignDrop {
    /// Returns `None` unless `family` is one for IP packets.
    pub(crate) fn new(family: u8, table: String, chain: String, direction: Direction) -> Option<Self> {
        let (_, family) = [(INET, "inet"), (IPV4, "ip"), (IPV6, "ip6")].into_iter().find(|(own, _)| *own == family)?;
        Some(Self { family, table, chain, direction })
    }

    /// Names the chain as the cause of `effect`, with the cure in the words of its program.
    pub(crate) fn advice(&self, effect: &str) -> Advice {
        let Self { family, table, chain, direction } = self;
        let (culprit, remedy) = if table == "firewalld" && *direction == Direction::Prerouting {
            let cure = "sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf";
            ("firewalld's IPv6_rpfilter".to_owned(), format!("run: {cure}; systemctl restart firewalld"))
        } else if table == "firewalld" {
            let cure = format!("firewall-cmd --zone=trusted --change-interface={BRIDGE_PREFIX}+");
            (format!("firewalld's chain {chain}"), format!("to trust containers, run: {cure} --permanent; {cure}"))
        } else if chain.starts_with("ufw") && chain.contains("-user-") {
            let remedy = match direction {
                Direction::Forward => {
                    "narrow that rule; or exempt only the traffic between containers: ufw route prepend allow in on sh-+ out on sh-+"
                }
                _ => "limit the denying rule to the host's own links, as in `deny in on eth0`: ufw status numbered",
            };
            ("a rule of ufw".to_owned(), remedy.to_owned())
        } else if self.is_of_iptables() || chain.starts_with("ufw") {
            let rules: &[&str] = match direction {
                Direction::Prerouting => &["-i sh-+"],
                Direction::Input if *family == "ip" => &["-i sh-+ -m conntrack --ctorigdstport 53"],
                Direction::Input => &["-i sh-+ -m conntrack --ctorigdstport 53", "-i sh-+ -p ipv6-icmp"],
                Direction::Forward => &["-i sh-+ -o sh-+"],
                Direction::Output => &["-o sh-+"],
            };
            let all = rules.iter().map(|rule| format!("{family}tables -t {table} -I {chain} {rule} -j ACCEPT"));
            (
                format!("chain {chain} of {family}tables"),
                format!(
                    "narrow the rule; or, to exempt only this traffic, run and save: {}",
                    Vec::from_iter(all).join("; ")
                ),
            )
        } else {
            (format!("chain {chain} of table {family} {table}"), self.nft_remedy())
        };
        Advice { cause: format!("{effect}, because {culprit} drops the packets"), remedy }
    }

    pub(crate) fn is_of_iptables(&self) -> bool {
        self.family != "inet"
            && ["filter", "raw", "mangle"].contains(&self.table.as_str())
            && self.chain.contains(|letter: char| letter.is_ascii_uppercase())
    }

    /// Warns of a closed forward chain.
    pub(crate) fn warning(&self) -> Advice {
        self.advice("containers may have no connectivity")
    }

    fn nft_remedy(&self) -> String {
        let Self { family, table, chain, direction } = self;
        let rules: &[&str] = match direction {
            Direction::Prerouting => &["iifname 'sh-*'"],
            Direction::Input => &["iifname 'sh-*' ct status dnat", "iifname 'sh-*' meta l4proto '{1,58}'"],
            Direction::Forward => &["iifname 'sh-*'", "oifname 'sh-*'"],
            Direction::Output => &["oifname 'sh-*'"],
        };
        let all = rules.iter().map(|rule| format!("nft insert rule {family} {table} {chain} {rule} accept"));
        let risk = if *direction == Direction::Forward { ", which opens published ports to everybody" } else { "" };
        format!("to let them through{risk}, {KEEP_RULES}: {}", Vec::from_iter(all).join("; "))
    }
}

/// Finds the input and forward chains of other programs that drop packets by default, each with
/// true if it has a rule for shoal's links. This is cheap enough for each start of a container.
pub(crate) fn closed_chains() -> io::Result<Vec<(ForeignDrop, bool)>> {
    let mut socket = Socket::open(Family::Netfilter)?;
    let mut found = Vec::new();
    for answer in socket.dump(GETCHAIN, &[0, 0, 0, 0])? {
        let Some((&[family, ..], attributes)) = answer.payload.split_first_chunk::<4>() else { continue };
        let [table, chain] = [1, 3].map(|kind| text(nested(attributes, &[kind])));
        let direction = match be32(nested(attributes, &[4, 1]), 0) {
            _ if table.starts_with(TABLE) || table == "firewalld" => continue,
            1 => Direction::Input,
            2 => Direction::Forward,
            _ => continue,
        };
        let mut b = Buffer::message(GETRULE, DUMP, &[family, 0, 0, 0]);
        b.text(1, &table);
        let answers = socket.query(&b)?;
        let rules = answers.iter().filter_map(|rule| rule.payload.get(4..));
        let rules =
            Vec::from_iter(rules.filter_map(|rule| Some((text(nested(rule, &[2])), Attributes::find(rule, 4)?))));
        let is_closed =
            nested(attributes, &[5]).is_empty() || rules.iter().any(|(own, body)| *own == chain && refuses_all(body));
        let has_exception = rules.iter().any(|(own, body)| {
            (*own == chain || own.to_ascii_lowercase().contains("input") == (direction == Direction::Input))
                && body.windows(BRIDGE_PREFIX.len()).any(|bytes| bytes == BRIDGE_PREFIX.as_bytes())
        });
        found.extend(
            ForeignDrop::new(family, table, chain, direction).filter(|_| is_closed).map(|own| (own, has_exception)),
        );
    }
    Ok(found)
}

/// Returns true if a rule with these expressions drops or rejects every packet.
fn refuses_all(expressions: &[u8]) -> bool {
    let mut all = Attributes(expressions).map(|(_, expression)| (nested(expression, &[1]), expression));
    all.find(|(name, _)| *name != b"counter" && *name != b"log").is_some_and(|(name, expression)| {
        // The verdict has the register 0, and `drop` has the code 0.
        let is_drop = nested(expression, &[2, 1]).is_empty() && nested(expression, &[2, 2, 2, 1]).is_empty();
        name == b"reject" || name == b"immediate" && is_drop
    })
}
