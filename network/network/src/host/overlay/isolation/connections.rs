//! Limits each project to a share of the host's conntrack table.
//!
//! The kernel counts connections by walking a list of them. So a share consists of many short
//! lists, and a new connection joins a random one.

use super::{Family, discard, filter, named};
use crate::host::overlay::commit;
use crate::overlay::DEVICE;
use crate::plan;
use kernel::nftables::{Batch, Data, Element, Kind, R1, Rule, Ruleset, Type, ct, meta, octets};
use std::sync::LazyLock;

/// The number of projects that can fill the table together.
const SHARES: u32 = 4;
/// Longer lists slow down new connections, and shorter ones fill less evenly.
const LIST_MAX: u32 = 128;
/// The set of lists, in which each project has a range of keys. It outlives a project's containers,
/// as their connections do.
const LISTS: &str = "connections";

/// The size of the conntrack table, or `None` if it has no limit or the kernel cannot count. It is
/// read once, because the old and the new rules of a patch must agree on it.
static TABLE_SIZE: LazyLock<Option<u32>> = LazyLock::new(|| {
    // This transaction also loads the module that has the setting.
    let mut batch = Batch::new("shoal-probe");
    batch.table(false).set(LISTS, Type::MARK, Kind::Dynamic(1)).chain("count", None);
    batch.rule("count", &Rule::new().meta(meta::MARK, R1).connections_over(LISTS, R1, 1)).table_remove();
    commit(batch, "count connections").ok()?;
    let text = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_max").ok()?;
    text.trim().parse().ok().filter(|size| *size > 0)
});

impl Family<'_> {
    /// Adds the chain that drops new connections of a project that has used its share.
    pub(super) fn add_connection_shares(&self, rules: &mut Ruleset) {
        let Some(size) = *TABLE_SIZE else { return };
        let mut owners = Vec::new();
        for own in &self.wanted.isolation.containers {
            let Some(project) = &own.project else { continue };
            let start = u32::try_from(plan::spread(&[project.as_str()]) >> 33).expect("31 bits remain");
            let list = Rule::new().random_from(start, size.div_ceil(SHARES * LIST_MAX), R1);
            let chain = named("share", [project.as_str()]);
            rules.chain(&chain, None, [discard(list.connections_over(LISTS, R1, LIST_MAX))]);
            let jump = |key| Element { key, data: Data::Jump(chain.clone()), range_end: false };
            let addresses = own.addresses.iter().filter(|address| self.has(**address));
            owners.extend(addresses.copied().map(octets).map(jump));
        }
        let version = self.version;
        let projects = self.name("projects");
        rules.set(&projects, version.address, Kind::VerdictMap, owners);
        // The kernel removes empty lists, so this set does not fill before the table.
        rules.set(LISTS, Type::MARK, Kind::Dynamic(size), []);

        let first = || version.rule().ct(ct::STATUS, R1).mask(R1, &ct::CONFIRMED.to_ne_bytes()).equals(R1, &[0; 4]);
        let sent = first().interface(meta::IIFNAME, &self.wanted.local.bridge);
        let from_peer = first().interface_prefix(meta::IIFNAME, DEVICE);
        let received = from_peer.header_in((version.source, version.length), &self.name("known"));
        let chain = [(sent, version.source), (received, version.destination)]
            .map(|(rule, offset)| rule.network_header(offset, version.length, R1).map(&projects, R1, 0));
        // This runs after the chains `networks` and `egress`.
        rules.chain(&self.name("shares"), filter(0, -143), chain);
    }
}
