//! Advises on the tables that an administrator has written with `nft`. shoal never changes them.

use super::iptables::ranges;
use crate::Advice;
use crate::host::firewall::foreign::{ForeignDrop, KEEP_RULES};
use crate::overlay::TABLE;
use container::HostPort;

/// The files from which distributions load the ruleset at boot.
const FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];

/// Reports a saved ruleset that includes the mesh's table. nft 1.0.6 lists that table in a form
/// that it cannot read, and then loads no rule of the file.
pub fn unloadable_ruleset() -> Option<Advice> {
    let head = format!("table inet {TABLE} {{");
    let file = FILES
        .iter()
        .find(|file| std::fs::read_to_string(file).is_ok_and(|text| text.lines().any(|line| line == head)))?;
    Some(Advice {
        cause: format!("{file} includes shoal's tables, which nft cannot load, so the host boots without its firewall"),
        remedy: format!("remove them from the file: sed -i -E '/^table [a-z]+ shoal(-mesh)? /,/^}}/d' {file}"),
    })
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
}
