//! Derives shoal's chains from the output of `iptables -S`, without doing any I/O.
//!
//! The jump to each chain comes after the administrator's rules and just before the default, so an
//! explicit rule always wins. Its comment holds a version and a hash of shoal's rules.

use crate::Advice;
use crate::overlay::DEVICE;
use crate::plan::{BRIDGE_PREFIX, spread};
use container::overlay::{PORT, WIREGUARD_DEVICE};
use container::{HostPort, Protocol};
use kernel::netlink::link::BRIDGE_GROUP;
use std::collections::{BTreeMap, BTreeSet};

/// The version of the rules. Those of a later build stay, because monitors outlive upgrades.
const VERSION: u32 = 2;
const BUILT_IN: [&str; 3] = ["INPUT", "FORWARD", "OUTPUT"];
const OWN: &str = "SHOAL-";
const ESTABLISHED: &str = "-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT";

/// The table `filter` of one address family.
pub(super) struct Listing<'a> {
    pub(super) ipv6: bool,
    /// The built-in chains with the policy DROP.
    dropping: Vec<&'a str>,
    chains: BTreeMap<&'a str, Vec<&'a str>>,
}

fn value<'a>(rule: &'a str, option: &str) -> Option<&'a str> {
    rule.split(' ').skip_while(|word| *word != option).nth(1)
}

fn is_own_jump(rule: &str) -> bool {
    value(rule, "-j").is_some_and(|target| target.starts_with(OWN))
}

/// Returns the matches of a rule that drops or rejects.
fn refusal(rule: &str) -> Option<&str> {
    let (matches, target) = rule.rsplit_once("-j ")?;
    matches!(target.split(' ').next(), Some("DROP" | "REJECT")).then_some(matches)
}

fn has_option(rule: &str, options: &[&str]) -> bool {
    options.iter().any(|option| value(rule, option).is_some())
}

/// Returns the target of a rule that matches every packet.
fn unconditional(rule: &str) -> Option<&str> {
    let rest = match rule.strip_prefix("-m comment --comment ") {
        Some(comment) if comment.starts_with('"') => comment.split_once("\" ")?.1,
        Some(comment) => comment.split_once(' ')?.1,
        None => rule,
    };
    rest.strip_prefix("-j ")?.split(' ').next()
}

/// Returns true if a rule logs or refuses new connections, and selects them at most by their
/// protocol and by a link of the host on which they arrive.
fn is_general(rule: &str) -> bool {
    const OPTIONS: [&str; 9] =
        ["-p", "-i", "-m", "--state", "--ctstate", "--tcp-flags", "--comment", "--limit", "--limit-burst"];
    let logged = || rule.split_once("-j LOG").map(|(matches, _)| matches);
    let state = value(rule, "--ctstate").or_else(|| value(rule, "--state"));
    refusal(rule).or_else(logged).is_some_and(|matches| {
        matches.split(' ').all(|word| !word.starts_with('-') || OPTIONS.contains(&word))
            && !matches.replace("! -i lo ", "").contains('!')
            && (value(rule, "--tcp-flags").is_none() || rule.contains("FIN,SYN,RST,ACK SYN "))
            && state.is_none_or(|state| state.contains("NEW"))
            && !value(rule, "-i").is_some_and(|link| link.starts_with(BRIDGE_PREFIX) || link == "sh+")
    })
}

impl<'a> Listing<'a> {
    pub(super) fn new(text: &'a str, ipv6: bool) -> Self {
        let mut listing = Self { ipv6, dropping: Vec::new(), chains: BTreeMap::new() };
        for line in text.lines() {
            match Vec::from_iter(line.splitn(3, ' '))[..] {
                ["-P", chain, "DROP"] => listing.dropping.push(chain),
                ["-N", chain] => listing.chains.entry(chain).or_default().clear(),
                ["-A", chain] => listing.chains.entry(chain).or_default().push(""),
                ["-A", chain, rule] => listing.chains.entry(chain).or_default().push(rule),
                _ => {}
            }
        }
        listing
    }

    fn rules(&self, chain: &str) -> &[&'a str] {
        self.chains.get(chain).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns true if no packet gets past `rule`. The kernel allows no loops of chains.
    fn is_final(&self, rule: &str) -> bool {
        unconditional(rule).is_some_and(|target| {
            let mut rules = self.rules(target).iter().take_while(|own| value(own, "-j") != Some("RETURN"));
            matches!(target, "DROP" | "REJECT") || !target.starts_with(OWN) && rules.any(|own| self.is_final(own))
        })
    }

    fn blocks(&self, chain: &str) -> bool {
        self.dropping.contains(&chain) || self.rules(chain).iter().any(|rule| self.is_final(rule))
    }

    /// Returns the number of the other programs' rules that come before shoal's jump, and the
    /// refusals after it that amount to the chain's default, such as `-p tcp -j REJECT`.
    fn split(&self, chain: &str) -> (usize, Vec<&'a str>) {
        let others = self.rules(chain).iter().copied().filter(|rule| !is_own_jump(rule));
        // ufw logs every packet that gets this far as blocked.
        let rules = Vec::from_iter(others.take_while(|rule| !self.is_final(rule) && !rule.contains("-after-logging-")));
        let explicit = rules.iter().rposition(|rule| !is_general(rule)).map_or(0, |last| last + 1);
        let defaults = Vec::from_iter(rules[explicit..].iter().copied().filter_map(refusal));
        // A ban of UDP or ICMP alone is an explicit choice.
        let is_default = defaults.iter().any(|rule| has_protocol(rule, Protocol::Tcp));
        if is_default { (explicit, defaults) } else { (rules.len(), Vec::new()) }
    }

    fn needs_exceptions(&self, chain: &str) -> bool {
        self.blocks(chain) || !self.split(chain).1.is_empty()
    }

    /// Returns true if `chain` refuses `protocol` by default, on whichever link it arrives.
    pub(super) fn closes(&self, chain: &str, protocol: Protocol) -> bool {
        self.blocks(chain) || self.split(chain).1.iter().any(|rule| !names_link(rule) && has_protocol(rule, protocol))
    }

    /// If `chain` ends in another chain, shoal's jump precedes all of that. Returns the rules that
    /// leave the packets to it which it refuses by their address or port.
    fn deferrals(&self, chain: &str) -> Vec<String> {
        let last = self.rules(chain).iter().copied().find(|rule| self.is_final(rule));
        let Some(next) = last.and_then(unconditional) else { return Vec::new() };
        let refusals = self.rules(next).iter().copied().filter_map(refusal);
        let explicit =
            refusals.filter(|matches| has_option(matches, &["-s", "-d", "--dport", "--dports", "--match-set"]));
        explicit.map(|matches| format!("{matches}-j RETURN")).chain(self.deferrals(next)).collect()
    }

    /// Returns the user's rules of an active ufw, as rules for forwarded connections.
    pub(super) fn ufw(&self) -> Option<Vec<String>> {
        let rules = self.chains.get(if self.ipv6 { "ufw6-user-input" } else { "ufw-user-input" })?;
        Some(rules.iter().copied().flat_map(before_translation).collect())
    }

    /// Returns true if nothing but dockerd's policy blocks packets, so the host has no firewall.
    fn is_only_docker(&self) -> bool {
        self.chains.contains_key("DOCKER")
            && !self.needs_exceptions("INPUT")
            && self.split("FORWARD").1.is_empty()
            && !self.rules("FORWARD").iter().any(|rule| self.is_final(rule))
    }

    /// Returns the rules of each of shoal's chains, by the name after [`OWN`].
    fn wanted(&self, has_named_bridges: bool) -> BTreeMap<&'static str, Vec<String>> {
        let links = |flag: &str, side: &str, rest: &str| {
            let named = has_named_bridges.then(|| format!("-m devgroup --{side}-group {BRIDGE_GROUP} {rest}"));
            Vec::from_iter([format!("{flag} {BRIDGE_PREFIX}+ {rest}")].into_iter().chain(named))
        };
        let from = |rest: &str| links("-i", "src", rest);
        let to = |rest: &str| links("-o", "dst", rest);
        let mut chains: BTreeMap<&'static str, Vec<String>> = BTreeMap::new();
        if self.needs_exceptions("INPUT") {
            let mut rules = from(ESTABLISHED);
            for protocol in ["udp", "tcp"] {
                rules.extend(from(&format!("-p {protocol} -m conntrack --ctorigdstport 53 -j ACCEPT")));
            }
            if self.ipv6 {
                rules.extend(from("-p ipv6-icmp -j ACCEPT"));
            } else {
                rules.push(format!("-i {DEVICE}+ -p icmp -j ACCEPT"));
                rules.push(format!("-i {WIREGUARD_DEVICE} -p udp --dport {PORT} -j ACCEPT"));
            }
            chains.insert("INPUT", rules);
        }
        if self.needs_exceptions("OUTPUT") {
            chains.insert("OUTPUT", to("-j ACCEPT"));
        }
        let ufw = self.ufw();
        if self.needs_exceptions("FORWARD") || ufw.is_some() {
            // Before version 28, only the policy protects the unpublished ports of dockerd.
            let bridges = self.rules("FORWARD").iter().filter_map(|rule| rule.strip_suffix(" -j DOCKER"));
            let spared: Vec<String> = bridges.map(|bridge| format!("{bridge} -j RETURN")).collect();
            let published = to(&format!("-m conntrack --ctstate DNAT -j {OWN}PORTS"));
            chains.insert("FORWARD", [spared, from("-j ACCEPT"), to(ESTABLISHED), published].concat());
            let default = match &ufw {
                Some(_) => Some(if self.blocks("INPUT") { "-j DROP" } else { "-j ACCEPT" }),
                None => self.is_only_docker().then_some("-j ACCEPT"),
            };
            chains.insert("PORTS", ufw.into_iter().flatten().chain(default.map(str::to_owned)).collect());
        }
        for chain in BUILT_IN {
            // A final rule for one link is an explicit ban if that link is a bridge of shoal.
            let bans = self.split(chain).1.into_iter().filter(|rule| has_named_bridges && names_link(rule));
            let mut first = self.deferrals(chain);
            first.extend(bans.map(|matches| format!("{matches}-m devgroup --src-group {BRIDGE_GROUP} -j RETURN")));
            chains.entry(chain).and_modify(|rules| *rules = [first, std::mem::take(rules)].concat());
        }
        chains
    }

    /// Returns the input of `iptables-restore --noflush`, unless shoal's chains are up to date.
    pub(super) fn script(&self, has_named_bridges: bool) -> Option<String> {
        let wanted = self.wanted(has_named_bridges);
        let hash = spread(&Vec::from_iter(wanted.values().flatten().map(String::as_str)));
        let comment = format!("shoal-{VERSION}-{hash:x}");
        let present = self.chains.iter().filter_map(|(name, rules)| Some((name.strip_prefix(OWN)?, rules.len())));
        let present: BTreeMap<&str, usize> = present.collect();
        let mut is_current = present == BTreeMap::from_iter(wanted.iter().map(|(name, rules)| (*name, rules.len())));
        // Declaring a chain creates or empties it.
        let names: BTreeSet<String> =
            present.keys().map(ToString::to_string).chain(wanted.keys().map(ToString::to_string)).collect();
        let mut lines = Vec::from_iter(names.iter().map(|name| format!(":{OWN}{name} - [0:0]")));
        for chain in BUILT_IN {
            let mut found = Vec::new();
            for (at, rule) in self.rules(chain).iter().enumerate().filter(|(_, rule)| is_own_jump(rule)) {
                let marked = value(rule, "--comment").unwrap_or_default().trim_matches('"');
                if marked.split('-').nth(1).and_then(|version| version.parse::<u32>().ok()) > Some(VERSION) {
                    return None;
                }
                found.push((at, marked));
                lines.push(format!("-D {chain} {rule}"));
            }
            let position = wanted.contains_key(chain).then(|| self.split(chain).0);
            is_current &= found == Vec::from_iter(position.map(|at| (at, comment.as_str())));
            let jump = |at: usize| format!("-I {chain} {} -m comment --comment {comment} -j {OWN}{chain}", at + 1);
            lines.extend(position.map(jump));
        }
        for name in names {
            match wanted.get(name.as_str()) {
                Some(rules) => lines.extend(rules.iter().map(|rule| format!("-A {OWN}{name} {rule}"))),
                None => lines.push(format!("-X {OWN}{name}")),
            }
        }
        (!is_current).then(|| format!("*filter\n{}\nCOMMIT\n", lines.join("\n")))
    }

    /// Returns true if the administrator can expect this table to protect a new port.
    pub(super) fn restricts(&self) -> bool {
        let mut refusals = self.rules("INPUT").iter().copied().filter_map(refusal);
        let filters =
            self.needs_exceptions("FORWARD") || refusals.any(|matches| !has_option(matches, &["-s", "--match-set"]));
        self.blocks("INPUT") || filters && self.ufw().is_none()
    }

    /// Advises on those published `ports` that no rule names. Their packets pass `chain`.
    pub(super) fn advice(&self, ports: &[HostPort], chain: &str) -> Vec<Advice> {
        let ufw = self.ufw();
        let is_relayed = chain == "INPUT";
        let unused = if is_relayed { "FORWARD" } else { "INPUT" };
        let chains = self.chains.iter().filter(|(name, _)| !name.starts_with(OWN) && **name != unused);
        let mut rules = ufw.clone().unwrap_or_default();
        for rule in chains.flat_map(|(_, rules)| rules) {
            rules.extend(if is_relayed { before_translation(rule) } else { vec![rule.to_string()] });
        }
        let option =
            if is_relayed { "--dport" } else { "-m conntrack --ctstate DNAT --ctdir ORIGINAL --ctorigdstport" };
        let program = if self.ipv6 { "ip6tables" } else { "iptables" };
        let advise = |(range, protocol): (String, Protocol)| {
            let port = format!("{range}/{protocol}");
            let rule = format!("{program} -I {chain} -p {protocol} {option} {range}");
            let [cause, remedy] = if ufw.is_some() {
                [
                    format!("ufw has no rule for port {port}, so it is closed unless a wider rule opens it"),
                    format!("to open it to everybody, run: ufw allow {port}"),
                ]
            } else if self.closes(chain, protocol) && !self.is_only_docker() {
                [
                    format!("{program} has no rule that opens port {port}"),
                    format!("to open it, run and save: {rule} -j ACCEPT"),
                ]
            } else {
                [
                    format!("port {port} is open to everybody, unless a rule in chain {chain} of {program} drops it"),
                    format!("to admit only one network, run and save: {rule} ! -s NETWORK -j DROP"),
                ]
            };
            Advice { cause, remedy }
        };
        ranges(ports.iter().filter(|port| !rules.iter().any(|rule| names_port(rule, port))))
            .into_iter()
            .map(advise)
            .collect()
    }
}

fn names_link(rule: &str) -> bool {
    value(rule, "-i").is_some() && !rule.contains("! -i lo ")
}

fn has_protocol(rule: &str, protocol: Protocol) -> bool {
    value(rule, "-p").is_none_or(|own| own == protocol.to_string())
}

fn names_port(rule: &str, port: &HostPort) -> bool {
    let Some(range) = value(rule, "--ctorigdstport") else { return false };
    let (first, last) = range.split_once(':').unwrap_or((range, range));
    has_protocol(rule, port.protocol)
        && first.parse().is_ok_and(|first: u16| first <= port.port)
        && last.parse().is_ok_and(|last: u16| port.port <= last)
}

/// Joins consecutive ports to ranges such as `8000:8010`.
pub(super) fn ranges<'a>(ports: impl Iterator<Item = &'a HostPort>) -> Vec<(String, Protocol)> {
    let sorted = Vec::from_iter(ports.map(|port| (port.protocol, port.port)).collect::<BTreeSet<_>>());
    let show = |run: &[(Protocol, u16)]| match run {
        [(protocol, first), .., (_, last)] => (format!("{first}:{last}"), *protocol),
        _ => (run[0].1.to_string(), run[0].0),
    };
    sorted.chunk_by(|one, next| one.0 == next.0 && one.1 + 1 == next.1).map(show).collect()
}

/// Rewrites a rule of ufw, so that it matches the address and port that the client connected to.
/// The result names none of ufw's chains, which ufw could otherwise not delete.
fn before_translation(rule: &str) -> Vec<String> {
    let (matches, target) = match rule.rsplit_once("-j ") {
        None => (rule, String::new()),
        Some((_, target)) if target.contains("-logging-") => return Vec::new(),
        Some((matches, target)) if target.ends_with("-limit-accept") => (matches, "-j ACCEPT".to_owned()),
        Some((matches, target)) if target.starts_with("ufw") => (matches, "-j REJECT".to_owned()),
        Some((matches, target)) => (matches, format!("-j {target}")),
    };
    let matches = matches.replace("-m multiport --dports ", "--dport ");
    let mut words = matches.split_whitespace();
    let mut original = vec![String::new()];
    let mut others = Vec::new();
    while let Some(word) = words.next() {
        let option = match word {
            "-d" => "--ctorigdst",
            "--dport" => "--ctorigdstport",
            _ => {
                others.push(word);
                continue;
            }
        };
        let not = if others.pop_if(|last| *last == "!").is_some() { "! " } else { "" };
        let each = words.next().unwrap_or_default().split(',');
        let extended =
            each.flat_map(|own| original.iter().map(move |all| format!("{all}-m conntrack {not}{option} {own} ")));
        original = extended.collect();
    }
    // These matches come first, because `recent` counts every packet that reaches it.
    original.iter().map(|original| format!("{original}{} {target}", others.join(" "))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jump_precedes_only_the_final_rule() {
        let text = "-N END\n-A FORWARD -s 10.0.0.1/32 -j DROP\n-A FORWARD -m comment --comment \"the rest\" -j END\n\
                    -A END -d 10.0.0.0/8 -j DROP\n-A END -j REJECT --reject-with icmp-host-prohibited";
        let script = Listing::new(text, false).script(false).unwrap();
        assert!(script.contains("-I FORWARD 2 ") && !script.contains("INPUT"), "{script}");
        assert!(script.contains("-d 10.0.0.0/8 -j RETURN\n-A SHOAL-FORWARD -i sh-+ -j ACCEPT"), "{script}");
    }

    #[test]
    fn an_open_table_and_the_rules_of_a_later_build_stay_unchanged() {
        for text in ["-A INPUT -s 10.0.0.1/32 -j DROP", "-A INPUT -m comment --comment shoal-3-0 -j SHOAL-INPUT"] {
            assert_eq!(Listing::new(text, false).script(false), None);
        }
    }

    #[test]
    fn advice_leaves_out_the_ports_that_ufw_names() {
        let text = "-P INPUT DROP\n-A ufw-user-input -p tcp -m multiport --dports 1,4:5 -j ACCEPT";
        let advice =
            Listing::new(text, false).advice(&[1, 2, 3, 5].map(|port| HostPort::any(port, Protocol::Tcp)), "FORWARD");
        assert_eq!(
            Vec::from_iter(advice.iter().map(|own| &*own.remedy)),
            ["to open it to everybody, run: ufw allow 2:3/tcp"]
        );
    }

    #[test]
    fn a_ban_of_one_address_is_no_firewall() {
        assert!(Listing::new("-A INPUT -i eth0 -j DROP", false).restricts());
        assert!(!Listing::new("-A INPUT -s 10.0.0.1/32 -j DROP", false).restricts());
    }

    #[test]
    fn final_rules_by_protocol_link_or_state_count_as_the_default() {
        let script = |rules: &[&str]| {
            let text = rules
                .iter()
                .fold("-A FORWARD -s 10.0.0.1/32 -j DROP".to_owned(), |all, own| all + "\n-A FORWARD " + own);
            Listing::new(&text, false).script(false)
        };
        let by_protocol = ["-m limit --limit 5/min -j LOG", "-p udp -j REJECT", "-p tcp -j REJECT", "-j REJECT"];
        for rules in [&by_protocol[..], &["-i eth0 -j DROP"], &["-m conntrack --ctstate INVALID,NEW -j DROP"]] {
            assert!(script(rules).is_some_and(|script| script.contains("-I FORWARD 2 ")), "{rules:?}");
        }
        for explicit in ["-p udp -j DROP", "-o eth1 -j DROP", "-i sh-+ -j DROP", "-m state --state INVALID -j DROP"] {
            assert_eq!(script(&[explicit]), None, "{explicit}");
        }
    }

    #[test]
    fn a_final_ban_of_shoals_own_bridge_stays_in_force() {
        let wanted = Listing::new("-A FORWARD -i lab0 -j DROP", false).wanted(true);
        assert_eq!(wanted["FORWARD"][0], format!("-i lab0 -m devgroup --src-group {BRIDGE_GROUP} -j RETURN"));
        assert_eq!(Listing::new("-A FORWARD -i sh+ -j DROP", false).script(false), None);
    }
}
