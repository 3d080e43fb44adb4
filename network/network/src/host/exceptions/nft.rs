//! Advises on the tables that an administrator has written with `nft`. shoal never changes them.
//! Also chooses the types of sets that the host's `nft` can list.

use super::iptables::ranges;
use super::{installed, run};
use crate::Advice;
use crate::host::firewall::foreign::{ForeignDrop, KEEP_RULES};
use container::HostPort;
use kernel::nftables::Type;
use std::sync::LazyLock;

/// The first version of `nft` that is known to list a plain integer as a part of a key.
const LISTS_INTEGERS: [u32; 3] = [1, 0, 6];

/// Returns the type `integer`, with which `nft` can load its listing. If the host's `nft` is too
/// old to list that type at all, returns `named`, which must have the same length.
pub(crate) fn listable(integer: Type, named: Type) -> Type {
    static IS_OLD: LazyLock<bool> = LazyLock::new(|| {
        let version = installed("nft").and_then(|nft| run(&nft, &["--version".to_owned()], "").ok());
        version.is_some_and(|text| is_old(&text))
    });
    if *IS_OLD { named } else { integer }
}

fn is_old(version: &str) -> bool {
    version.split(['v', '.', ' ']).filter_map(|word| word.parse::<u32>().ok()).lt(LISTS_INTEGERS)
}

/// Advises on the `ports` that the closed input `chain` blocks. `listing` is its table as text.
pub(super) fn closed(chain: &ForeignDrop, listing: &str, ports: &[HostPort]) -> Vec<Advice> {
    let ForeignDrop { family, table, chain, .. } = chain;
    let unnamed = ranges(ports.iter().filter(|own| !names(listing, own)));
    Vec::from_iter(unnamed.iter().map(|(range, protocol)| {
        let range = range.replace(':', "-");
        Advice {
            cause: format!("table {family} {table} has no rule that opens port {range}/{protocol}"),
            remedy: format!(
                "to open it, {KEEP_RULES}: nft insert rule {family} {table} {chain} {protocol} dport {range} accept"
            ),
        }
    }))
}

/// Advises on the forwarded `ports`, which bypass a closed input chain.
pub(super) fn open(listing: &str, ports: &[HostPort]) -> Vec<Advice> {
    let of_original = Vec::from_iter(listing.lines().filter(|line| line.contains("proto-dst"))).join("\n");
    let unnamed = ranges(ports.iter().filter(|own| !names(&of_original, own)));
    Vec::from_iter(unnamed.iter().map(|(range, protocol)| {
        let range = range.replace(':', "-");
        Advice {
            cause: format!("port {range}/{protocol} is open to everybody, unless your forward chain drops it"),
            remedy: format!(
                "to restrict it, match it there with: meta l4proto {protocol} ct original proto-dst {range}"
            ),
        }
    }))
}

/// Returns true if a rule for its protocol, or a set, has the `wanted` port or a range with it.
fn names(listing: &str, wanted: &HostPort) -> bool {
    let protocol = wanted.protocol.to_string();
    let port = wanted.port;
    let covers = |word: &str| {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        first.parse().is_ok_and(|first: u16| first <= port) && last.parse().is_ok_and(|last: u16| port <= last)
    };
    listing.lines().any(|line| {
        // nft indents each line, so no number is the first of these words.
        let words: Vec<&str> = line.split([' ', ',', '\t']).collect();
        let has_protocol = ["tcp", "udp", "sctp"].iter().any(|name| words.contains(name));
        (!has_protocol || words.contains(&protocol.as_str()))
            && words.windows(2).any(|pair| !["sport", "packets", "bytes"].contains(&pair[0]) && covers(pair[1]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::Protocol;

    #[test]
    fn another_protocol_a_source_port_or_a_counter_opens_no_port() {
        let opens = |line: &str| names(line, &HostPort::any(4790, Protocol::Udp));
        for line in ["udp dport { 53, 4790 } accept", "meta l4proto { tcp, udp } th dport 4700-4799", "\t4790 }"] {
            assert!(opens(line), "{line}");
        }
        for line in ["tcp dport 4790 accept", "udp sport 1024-65535 udp dport 53", "counter packets 9 bytes 4790"] {
            assert!(!opens(line), "{line}");
        }
    }

    #[test]
    fn versions_are_compared_by_number() {
        let is_old = |version| super::is_old(&format!("nftables v{version} (Name #5)\n"));
        assert_eq!(["0.9.8", "1.0.2", "1.0.6", "1.0.10", "1.1.3"].map(is_old), [true, true, false, false, false]);
    }
}
