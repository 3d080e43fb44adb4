//! Keeps the exceptions for containers in the host's own firewall.
//!
//! A packet must pass every table, so shoal's tables cannot undo another one's drop. This module
//! writes the exceptions with the firewall's own program, so that this program can still list and
//! save its rules. It changes no configuration file. See `docs/reference/host-network.md`.

mod iptables;
mod nft;

pub(super) use nft::listable;

use super::firewall::foreign::{self, Direction};
use crate::plan::BRIDGE_PREFIX;
use crate::{Advice, Attachment, Error, Step};
use container::HostPort;
use iptables::Listing;
use kernel::file;
use kernel::netlink::{Family, Socket, link, route};
use kernel::nftables::{INET, IPV4, IPV6};
use nix::fcntl::FlockArg;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The names of the tables of iptables and of firewalld.
pub(super) const TABLES: [&str; 2] = ["filter", FIREWALLD];
const FIREWALLD: &str = "firewalld";
/// A zone of its own would need a reload, which discards the administrator's runtime settings.
const ZONE: &str = "--zone=trusted";
/// Bounds the wait for the lock of iptables' legacy backend, in seconds.
const WAIT: &str = "--wait=10";
/// A program that hangs must not keep containers from starting.
const RUN_SECONDS_MAX: &str = "30";

/// The firewalls of other programs in the caller's network namespace.
#[derive(Debug)]
pub struct HostFirewall {
    /// The variants of iptables that have a table `filter`, each with true for IPv6.
    iptables: Vec<(PathBuf, bool)>,
    has_firewalld: bool,
}

/// A call of a firewall's program.
struct Change {
    program: PathBuf,
    args: Vec<String>,
    input: String,
}

fn reading() -> String {
    "read the host's firewall".to_owned()
}

impl HostFirewall {
    /// Finds the firewalls without running a program. Returns `None` if there is none.
    pub fn find() -> Option<Self> {
        let tables = foreign::tables().ok()?;
        let has = |family, name: &str| tables.contains(&(family, name.to_owned()));
        let mut iptables = Vec::new();
        for (family, ip) in [(IPV4, "ip"), (IPV6, "ip6")] {
            let variant = |suffix| installed(&format!("{ip}tables{suffix}")).map(|path| (path, family == IPV6));
            if has(family, "filter") {
                iptables.extend(variant("-nft").or_else(|| variant("")));
            }
            if has_legacy_table(ip) {
                iptables.extend(variant("-legacy"));
            }
        }
        let has_firewalld = has(INET, FIREWALLD);
        (has_firewalld || !iptables.is_empty()).then_some(Self { iptables, has_firewalld })
    }

    /// Returns the calls that bring the exceptions up to date, or for a firewall the error.
    fn changes(&self) -> Vec<Result<Change, Error>> {
        let links = match Socket::open(Family::Route).and_then(|mut host| link::list(&mut host)).step(reading) {
            Ok(links) => links,
            Err(error) => return vec![Err(error)],
        };
        let named = Vec::from_iter(links.iter().filter(|own| own.group == link::BRIDGE_GROUP).map(|own| &*own.name));
        let mut changes = Vec::new();
        if !links.iter().any(is_own) {
            return changes;
        }
        for (program, ipv6) in &self.iptables {
            let script = list(program).map(|text| Listing::new(&text, *ipv6).script(!named.is_empty()));
            let program = PathBuf::from(format!("{}-restore", program.display()));
            let args = vec!["--noflush".to_owned(), WAIT.to_owned()];
            changes.extend(script.map(|script| script.map(|input| Change { program, args, input })).transpose());
        }
        if self.has_firewalld {
            changes.extend(bind_to_zone(&named).transpose());
        }
        changes
    }

    /// Names a zone of firewalld that the administrator has chosen for shoal's links. The probes
    /// pass in any zone that forwards between its own links.
    pub fn zone_advice(&self) -> Option<Advice> {
        let program = installed("firewall-cmd").filter(|_| self.has_firewalld)?;
        let answer = run(&program, &[format!("--get-zone-of-interface={BRIDGE_PREFIX}+")], "").ok()?;
        let zone = answer.trim();
        let cure = format!("firewall-cmd {ZONE} --change-interface={BRIDGE_PREFIX}+");
        (zone != "trusted").then(|| Advice {
            cause: format!("containers are in firewalld's zone {zone}, which may block their outgoing traffic"),
            remedy: format!("unless a policy of yours allows that traffic, run: {cure} --permanent; {cure}"),
        })
    }

    /// Returns true if the exceptions are up to date. Changes nothing.
    pub fn has_exceptions(&self) -> Result<bool, Error> {
        self.changes().into_iter().collect::<Result<Vec<_>, _>>().map(|changes| changes.is_empty())
    }

    /// Brings the exceptions up to date. A failure in one firewall does not stop the others.
    pub(super) fn keep(&self, folder: &Path) -> Result<(), Error> {
        if self.changes().is_empty() {
            return Ok(());
        }
        // Without the lock, two processes can both add a jump, which the next check corrects.
        let opened = file::open_lock(&folder.with_file_name("#exceptions"));
        let _lock = opened.and_then(|opened| file::flock(opened, FlockArg::LockExclusive));
        let apply = |Change { program, args, input }| {
            run(&program, &args, &input).map(drop).step(|| "let containers through the host's firewall".to_owned())
        };
        let results: Vec<_> = self.changes().into_iter().map(|change| change.and_then(apply)).collect();
        results.into_iter().collect()
    }

    fn advice(&self, ports: &[(HostPort, Delivery)]) -> BTreeSet<Advice> {
        let mut all = BTreeSet::new();
        // The check of the exceptions reports a failure.
        let mut texts =
            Vec::from_iter(self.iptables.iter().map(|(path, ipv6)| (list(path).unwrap_or_default(), *ipv6)));
        if texts.iter().all(|(_, ipv6)| !ipv6) {
            texts.push((String::new(), true));
        }
        let listings = Vec::from_iter(texts.iter().map(|(text, ipv6)| Listing::new(text, *ipv6)));
        // A host that restricts only IPv4 must hear that the port is open over IPv6.
        let filters = |ipv6| listings.iter().any(|own| own.ipv6 == ipv6 && own.restricts());
        let has_ufw = listings.iter().any(|own| own.ufw().is_some());
        let has_ipv6 = has_global_ipv6();
        for own in listings.iter().filter(|own| own.ufw().is_some() == has_ufw && (!own.ipv6 || has_ipv6)) {
            if own.restricts() || own.ipv6 && filters(false) && !filters(true) {
                all.extend(iptables_advice(own, ports));
            }
        }
        if self.has_firewalld {
            all.extend(firewalld_advice(ports, has_ipv6));
        }
        all
    }
}

/// Names the `ports` that a firewall of the host blocks by default, or cannot protect.
pub fn port_advice(ports: impl IntoIterator<Item = (HostPort, Delivery)>) -> BTreeSet<Advice> {
    let ports = Vec::from_iter(ports.into_iter().filter(|(port, _)| !port.address.is_some_and(|at| at.is_loopback())));
    let mut all = HostFirewall::find().map(|firewall| firewall.advice(&ports)).unwrap_or_default();
    let mut chains = foreign::closed_chains().unwrap_or_default();
    chains.retain(|(own, _)| !own.is_of_iptables());
    let blocking = chains.iter().find(|(own, has_exception)| own.direction == Direction::Forward && !has_exception);
    for (chain, _) in &chains {
        let args = ["list", "table", chain.family, &chain.table].map(str::to_owned);
        let listing = installed("nft").and_then(|nft| run(&nft, &args, "").ok()).unwrap_or_default();
        let families =
            [(chain.family != "ip6").then_some(false), (chain.family != "ip" && has_global_ipv6()).then_some(true)];
        for ipv6 in families.into_iter().flatten() {
            if chain.direction == Direction::Input {
                all.extend(nft::closed(chain, &listing, &passing(&ports, ipv6, true)));
            }
            let forwarded = passing(&ports, ipv6, false);
            match blocking.filter(|_| !forwarded.is_empty()) {
                Some((chain, _)) => all.extend([chain.warning()]),
                None => all.extend(nft::open(&listing, &forwarded)),
            }
        }
    }
    all
}

/// The way from a port of the host to its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The kernel forwards all clients to a container.
    Forwarded,
    /// The container has only IPv4, so its monitor relays the clients that use IPv6.
    Relayed,
    /// The node or the proxy listens on the port.
    Local,
}

impl Delivery {
    /// Returns the published ports of a container.
    pub(super) fn of(attachment: &Attachment) -> impl Iterator<Item = (HostPort, Self)> {
        let delivery = if attachment.ipv6().is_some() { Self::Forwarded } else { Self::Relayed };
        let all = attachment.ports.iter();
        all.map(move |own| (HostPort { port: own.host_port, protocol: own.protocol, address: own.host_ip }, delivery))
    }
}

/// Returns the `ports` whose clients of one family pass the hook `input`, or else `forward`.
fn passing(ports: &[(HostPort, Delivery)], ipv6: bool, is_input: bool) -> Vec<HostPort> {
    let own = ports.iter().filter(|(port, delivery)| {
        port.address.is_none_or(|address| address.is_ipv6() == ipv6)
            && is_input == (*delivery == Delivery::Local || *delivery == Delivery::Relayed && ipv6)
    });
    own.map(|(port, _)| *port).collect()
}

fn iptables_advice(listing: &Listing<'_>, ports: &[(HostPort, Delivery)]) -> Vec<Advice> {
    // An open listener bypasses no rule, so it is no news.
    let mut ports = ports.to_vec();
    ports.retain(|(port, delivery)| *delivery != Delivery::Local || listing.closes("INPUT", port.protocol));
    ["INPUT", "FORWARD"].map(|chain| listing.advice(&passing(&ports, listing.ipv6, chain == "INPUT"), chain)).concat()
}

fn firewalld_advice(ports: &[(HostPort, Delivery)], has_ipv6: bool) -> Vec<Advice> {
    let of_both = |is_input| [passing(ports, false, is_input), passing(ports, has_ipv6, is_input)].concat();
    let known = foreign::compared_values(FIREWALLD).unwrap_or_default();
    let mut closed = of_both(true);
    closed.retain(|own| {
        let bytes = own.port.to_be_bytes();
        !known.contains(bytes.strip_suffix(&[0]).unwrap_or(&bytes))
    });
    let mut all = Vec::from_iter(iptables::ranges(closed.iter()).iter().map(|(range, protocol)| {
        let port = format!("{}/{protocol}", range.replace(':', "-"));
        Advice {
            cause: format!("firewalld has no rule for the host's own port {port}"),
            remedy: format!(
                "to open it, run: firewall-cmd --add-port={port}; firewall-cmd --permanent --add-port={port}"
            ),
        }
    }));
    let open = iptables::ranges(of_both(false).iter());
    all.extend(open.iter().map(|(range, protocol)| Advice {
            cause: format!("port {range}/{protocol} is open to everybody who reaches its address, because firewalld admits forwarded ports"),
            remedy: "to restrict it, publish it on loopback, as in -p 127.0.0.1:8080:80".to_owned(),
        }));
    all
}

impl super::Networks {
    /// Adds, updates or removes the exceptions for containers in the host's firewall.
    pub fn keep_exceptions(&self) -> Result<(), Error> {
        HostFirewall::find().map_or(Ok(()), |firewall| firewall.keep(&self.run))
    }
}

fn is_own(link: &link::Link) -> bool {
    link.group == link::BRIDGE_GROUP || link.name.starts_with(BRIDGE_PREFIX)
}

/// Returns true unless only shoal's links have IPv6 addresses of global scope.
fn has_global_ipv6() -> bool {
    let Ok(mut host) = Socket::open(Family::Route) else { return true };
    let Ok(addresses) = route::host_addresses(&mut host) else { return true };
    let mut six = addresses.iter().filter(|own| own.address.is_ipv6());
    six.any(|own| !link::by_index(&mut host, own.interface).ok().flatten().as_ref().is_some_and(is_own))
}

/// Returns the call that binds shoal's links to a zone, except those that are in any zone already.
fn bind_to_zone(named: &[&str]) -> Result<Option<Change>, Error> {
    let known = foreign::compared_values(FIREWALLD).step(reading)?;
    let missing = named.iter().chain([&BRIDGE_PREFIX]).filter(|name| !known.contains(name.as_bytes()));
    let flag = |name: &&str| format!("--add-interface={name}{}", if *name == BRIDGE_PREFIX { "+" } else { "" });
    let args: Vec<String> = [ZONE.to_owned()].into_iter().chain(missing.map(flag)).collect();
    let program = installed("firewall-cmd").filter(|_| args.len() > 1);
    Ok(program.map(|program| Change { program, args, input: String::new() }))
}

/// Takes a removed bridge out of firewalld's zone, which would trust a later link of its name.
pub(super) fn forget_bridge(name: &str) {
    let is_bound = || foreign::compared_values(FIREWALLD).is_ok_and(|known| known.contains(name.as_bytes()));
    if !name.starts_with(BRIDGE_PREFIX)
        && is_bound()
        && let Some(program) = installed("firewall-cmd")
    {
        // This fails if the administrator has chosen another zone, and that choice stays.
        let _ = run(&program, &[ZONE.to_owned(), format!("--remove-interface={name}")], "");
    }
}

/// Returns true if iptables' legacy backend filters the family `ip` or `ip6`.
pub(super) fn has_legacy_table(ip: &str) -> bool {
    std::fs::read_to_string(format!("/proc/thread-self/net/{ip}_tables_names")).is_ok_and(|all| all.contains("filter"))
}

fn installed(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = ["/usr/sbin", "/sbin", "/usr/bin"].map(PathBuf::from).into_iter().chain(std::env::split_paths(&path));
    folders.map(|folder| folder.join(program)).find(|path| path.is_absolute() && path.exists())
}

fn list(program: &Path) -> Result<String, Error> {
    match run(program, &[WAIT.to_owned(), "-S".to_owned()], "") {
        // The table was written with `nft`, so it is no table of iptables.
        Err(error) if error.to_string().contains("incompatible") => Ok(String::new()),
        listed => listed.step(reading),
    }
}

fn run(program: &Path, args: &[String], input: &str) -> io::Result<String> {
    let mut command = Command::new(installed("timeout").ok_or_else(|| io::Error::other("timeout is not installed"))?);
    command.arg(RUN_SECONDS_MAX).arg(program);
    let mut child = command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{} ended with {}: {}", program.display(), output.status, error.trim())));
    }
    written.map(|()| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_for_ip6tables_names_the_chain_that_clients_pass() {
        let listing = Listing::new("-P INPUT DROP\n-P FORWARD DROP", true);
        let remedies = |address: &str, delivery| {
            let port = HostPort { address: address.parse().ok(), ..HostPort::any(80, container::Protocol::Tcp) };
            String::from_iter(iptables_advice(&listing, &[(port, delivery)]).into_iter().map(|own| own.remedy))
        };
        for address in ["", "::", "2001:db8::1"] {
            assert!(remedies(address, Delivery::Relayed).contains("-I INPUT"));
            assert!(remedies(address, Delivery::Local).contains("-I INPUT"));
            assert!(remedies(address, Delivery::Forwarded).contains("-I FORWARD"));
        }
        assert_eq!(remedies("0.0.0.0", Delivery::Relayed), "");
    }
}
