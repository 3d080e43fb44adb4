//! Limits each project to a share of the host's conntrack table.
//!
//! The kernel counts connections by walking a list of them. So a share consists of many short
//! lists, and a new connection joins a random one. The lists omit closed connections, and are empty
//! after a rewrite of the rules. [`crate::host::Census`] covers those entries.

use super::{Family, accept, discard, filter, named};
use crate::Subnet;
use crate::host::overlay::commit;
use crate::host::overlay::guard::{TO_PORT, UDP};
use crate::overlay::DEVICE;
use crate::plan;
use container::overlay::Isolation;
use kernel::nftables::{Batch, Data, Element, Kind, R1, Rule, Ruleset, Type, Verdict, ct, meta, octets};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::LazyLock;

/// A project's share is the table's size divided by this number.
pub(crate) const SHARES: u32 = 4;
/// The number of projects that can open connections at their full [`rate`] together.
pub(crate) const RATES: u32 = 3;
/// The chain that accepts the new connections of all projects, up to their common rate.
const COMMON: &str = "share-all";
/// The datagrams per second that a project may send to the resolver, whose socket has one queue.
const QUERY_RATE: u32 = 4096;
/// Longer lists slow down new connections, and shorter ones fill less evenly.
const LIST_MAX: u32 = 128;
/// The set of lists, in which each project has a range of keys. It outlives a project's containers,
/// as their connections do.
const LISTS: &str = "connections";

/// The conntrack labels that name a project. They stay when its address passes to another project.
pub(crate) type Label = [u8; 16];
/// The first bytes of a label are left to other programs.
const LABEL_START: usize = 4;

/// Returns a project's label. Each byte has one bit, because `nft` lists a label bit by bit.
pub(crate) fn label(project: &str) -> Label {
    let hash = plan::spread(&[project]);
    std::array::from_fn(|index| if index < LABEL_START { 0 } else { 1_u8 << ((hash >> (3 * index)) & 7) })
}

/// Returns the project's label among the labels of an entry.
pub(crate) fn label_in(mut bits: Label) -> Option<Label> {
    bits[..LABEL_START].fill(0);
    bits[LABEL_START..].iter().all(|byte| byte.is_power_of_two()).then_some(bits)
}

/// Returns the new connections per second that a project may open. The upper bound keeps all
/// projects together below the speed at which the node deletes entries.
pub(crate) fn rate(size: u32) -> u32 {
    (size / 16).clamp(2048, 16_384)
}

/// Reads `net.netfilter.nf_conntrack_{name}`. Returns `None` if it is missing or zero.
pub(crate) fn setting(name: &str) -> Option<u32> {
    let text = std::fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}")).ok()?;
    text.trim().parse::<u32>().ok().filter(|number| *number > 0)
}

/// The facts about the kernel on which the rules depend.
pub(crate) struct Support {
    /// The size of the conntrack table, or `None` if it has no limit.
    pub(crate) size: Option<u32>,
    has_count: bool,
    pub(crate) has_rate: bool,
    has_labels: bool,
}

impl Support {
    /// Returns the rules for a project's new connections. They count the drops by a rate.
    fn share(&self, project: &str, size: u32) -> Vec<Rule> {
        let start = u32::try_from(plan::spread(&[project]) >> 33).expect("31 bits remain");
        let list = Rule::new().random_from(start, (size / (SHARES * LIST_MAX)).max(1), R1);
        let steps = [
            (self.has_rate, discard(faster_than(rate(size)).counter())),
            (self.has_count, discard(list.connections_over(LISTS, R1, LIST_MAX))),
            (self.has_labels, Rule::new().ct_label(&label(project))),
            (self.has_rate, Rule::new().verdict(Verdict::Jump(COMMON))),
            (self.has_rate, discard(Rule::new().counter())),
        ];
        steps.into_iter().filter_map(|(is_supported, rule)| is_supported.then_some(rule)).collect()
    }

    /// Returns the names of the missing kernel options.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        let all =
            [(self.has_count, "NFT_CONNLIMIT"), (self.has_rate, "NFT_LIMIT"), (self.has_labels, "NF_CONNTRACK_LABELS")];
        all.into_iter().filter_map(|(is_present, name)| (!is_present).then_some(name)).collect()
    }
}

/// The kernel is asked once, because the old and the new rules of a patch must agree.
pub(crate) static SUPPORT: LazyLock<Support> = LazyLock::new(|| {
    let accepts = |rule: Rule| {
        let mut batch = Batch::new("shoal-probe");
        batch.table(false).set(LISTS, Type::MARK, Kind::Dynamic(1)).chain("probe", None);
        batch.rule("probe", &rule).table_remove();
        commit(batch, "try a rule").is_ok()
    };
    Support {
        has_count: accepts(Rule::new().meta(meta::MARK, R1).connections_over(LISTS, R1, 1)),
        has_rate: accepts(Rule::new().rate_over(1, 1).counter()),
        has_labels: accepts(Rule::new().ct_label(&label(""))),
        // The transactions have loaded the module that has the setting.
        size: setting("max"),
    }
});

fn faster_than(per_second: u32) -> Rule {
    Rule::new().rate_over(per_second, per_second / 4)
}

/// Returns the name of the chain that a project's new connections pass.
pub(crate) fn chain_of(project: &str) -> String {
    named("share", [project])
}

/// Returns a remote address that stays for each project of a patch, so that its chain stays too.
pub(crate) fn neighbours(applied: &Isolation, old: &Isolation, new: &Isolation) -> BTreeMap<IpAddr, String> {
    let mut changed: BTreeSet<&str> = old.projects().into_values().chain(new.projects().into_values()).collect();
    let mut staying = BTreeMap::new();
    for (address, id) in &applied.remote_projects {
        if !old.remote_projects.contains_key(address) && changed.remove(id.as_str()) {
            staying.insert(*address, id.clone());
        }
    }
    staying
}

impl Family<'_> {
    /// Adds the chain that drops a project's DNS queries beyond [`QUERY_RATE`].
    fn add_query_rates(&self, rules: &mut Ruleset) {
        let chain = |project: &str| named("queries", [project]);
        let senders = self.wanted.isolation.projects();
        for project in senders.values().copied().collect::<BTreeSet<&str>>() {
            rules.chain(&chain(project), None, [discard(faster_than(QUERY_RATE))]);
        }
        let owners = senders.into_iter().filter(|(address, _)| self.has(*address));
        let owners = owners.map(|(address, project)| Element {
            key: octets(address),
            data: Data::Jump(chain(project)),
            range_end: false,
        });
        let askers = self.name("askers");
        rules.set(&askers, self.version.address, Kind::VerdictMap, owners);
        let query = self.to(Subnet::new(self.subnet).gateway.into()).protocol(UDP);
        let query = query.transport_header(TO_PORT, 2, R1).equals(R1, &53_u16.to_be_bytes());
        let query = query.network_header(self.version.source, self.version.length, R1).map(&askers, R1, 0);
        rules.chain(&self.name("query-rates"), filter(0, -142), [query]);
    }

    /// Adds the chain that drops new connections of a project that has used its share or its rate.
    pub(super) fn add_connection_shares(&self, rules: &mut Ruleset) {
        if SUPPORT.has_rate {
            self.add_query_rates(rules);
        }
        let Some(size) = SUPPORT.size else { return };
        if SUPPORT.has_rate {
            rules.chain(COMMON, None, [faster_than(RATES * rate(size)).verdict(Verdict::Return), accept(Rule::new())]);
        }
        let senders = self.wanted.isolation.projects();
        for project in senders.values().copied().collect::<BTreeSet<&str>>() {
            rules.chain(&chain_of(project), None, SUPPORT.share(project, size));
        }
        let owners = senders.into_iter().filter(|(address, _)| self.has(*address)).map(|(address, project)| Element {
            key: octets(address),
            data: Data::Jump(chain_of(project)),
            range_end: false,
        });
        let version = self.version;
        let projects = self.name("projects");
        rules.set(&projects, version.address, Kind::VerdictMap, owners);
        if SUPPORT.has_count {
            // The kernel removes empty lists, so this set does not fill before the table.
            rules.set(LISTS, Type::MARK, Kind::Dynamic(size), []);
        }

        let first = || version.rule().ct(ct::STATUS, R1).mask(R1, &ct::CONFIRMED.to_ne_bytes()).equals(R1, &[0; 4]);
        let sent = first().interface(meta::IIFNAME, &self.wanted.local.bridge);
        let received = first().interface_prefix(meta::IIFNAME, DEVICE);
        // Only the sender is charged, so that nobody can use up the share of a receiver.
        let chain =
            [sent, received].map(|rule| rule.network_header(version.source, version.length, R1).map(&projects, R1, 0));
        // This runs after the chains `networks` and `egress`.
        rules.chain(&self.name("shares"), filter(0, -143), chain);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_without_the_options_gets_no_rule_that_needs_them() {
        let bare = Support { size: Some(4096), has_count: false, has_rate: false, has_labels: false };
        assert!(bare.share("a", 4096).is_empty());
        let labelling = Support { has_labels: true, ..bare };
        assert_eq!(labelling.share("a", 4096), [Rule::new().ct_label(&label("a"))]);
        assert_eq!(labelling.missing(), ["NFT_CONNLIMIT", "NFT_LIMIT"]);
    }
}
