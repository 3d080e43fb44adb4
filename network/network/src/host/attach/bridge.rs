//! Creates and removes a network's bridge, with its addresses, firewall elements and sysctls.

use super::super::exceptions::{self, HostFirewall};
use super::super::firewall::Firewall;
use super::super::firewall::foreign::{self, Direction};
use super::super::firewall::table::{ForeignInterfaces, NetworkRules};
use super::super::interface::{disable_router_advertisements, is, set};
use crate::{Driver, Error, Network, Step, plan};
use ipnet::{IpNet, Ipv6Net};
use kernel::netlink::{Family, Socket, link, route};
use kernel::nftables::ifname;
use nix::fcntl::{Flock, FlockArg};
use std::fs;
use std::io;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

/// Link-local address of every IPv6-enabled bridge. Matches docker.
const LINK_LOCAL: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1), 64);
/// Fallback MTU if the host has no default route.
const MTU: u32 = 1500;
/// The seconds for which the kernel keeps the NAT entry of a silent, half-closed connection.
const HALF_CLOSED: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";

/// Creates a network's bridge and its entries in the nftables sets if they are missing, and returns
/// the bridge. Removes the published ports that lead to the addresses `leased` for a new container:
/// a saved ruleset can hold those of an earlier one.
pub(super) fn build(
    network: &Network,
    run: &Path,
    host: &mut Socket,
    leased: &[IpNet],
    warnings: &mut Vec<String>,
) -> Result<link::Link, Error> {
    let bridge = set_up(network, host)?;
    let mut firewall = add_filters(network, run)?;
    firewall
        .unpublish_if(|target, _| leased.iter().any(|own| own.addr() == target))
        .step(|| format!("remove stale published ports of network {}", network.name))?;
    // After a failure, the rules fall back to `masquerade`.
    let _ = super::super::sources::seed(host, &mut firewall);
    let name = &network.bridge;
    forwarding(network, run, host, &mut firewall).step(|| format!("enable forwarding for bridge {name}"))?;
    if let Some(Err(error)) = HostFirewall::find().map(|found| found.keep(run)) {
        warnings.push(format!("{error}; containers may have no connectivity"));
    }
    let serves_dns = network.has_names() || super::super::resolver::host_dns_is_loopback();
    for (chain, _) in foreign::closed_chains().unwrap_or_default().iter().filter(|(_, has_exception)| !has_exception) {
        if chain.direction != Direction::Input {
            warnings.push(chain.warning().to_string());
        } else if serves_dns {
            warnings.push(chain.advice("DNS queries from containers may fail").to_string());
        }
    }
    Ok(bridge)
}

/// Makes a network's bridge exist and work, with its addresses.
pub(crate) fn set_up(network: &Network, host: &mut Socket) -> Result<link::Link, Error> {
    let name = &network.bridge;
    let (mut bridge, mtu) = match link::find(host, name).step(|| format!("look up bridge {name}"))? {
        Some(bridge) => (ours(network, bridge)?, network.mtu),
        None => make_bridge(network, host)?,
    };
    if let Some(mtu) = mtu.filter(|mtu| *mtu != bridge.mtu) {
        link::mtu(host, bridge.index, mtu).step(|| format!("set the MTU of bridge {name} to {mtu}"))?;
        bridge.mtu = mtu;
    }
    if !name.starts_with(plan::BRIDGE_PREFIX) {
        link::set_group(host, name, link::BRIDGE_GROUP).step(|| format!("set the group of bridge {name}"))?;
    }
    disable_router_advertisements(name, network.ipv6).step(|| format!("set the IPv6 options of bridge {name}"))?;
    if !bridge.up {
        link::up(host, bridge.index).step(|| format!("set bridge {name} up"))?;
    }
    // Assign the gateway addresses even if the bridge already existed. Another process may have
    // just created it and not assigned them yet.
    for subnet in &network.subnets {
        let address = IpNet::new(subnet.gateway, subnet.subnet.prefix_len()).expect("the prefix fits its own family");
        route::address_add(host, bridge.index, address).step(|| format!("give bridge {name} the address {address}"))?;
    }
    if network.ipv6 {
        // Assign a link-local address explicitly. The kernel's automatic one only becomes valid
        // after about a second, and the bridge could not do IPv6 neighbour discovery until then.
        route::address_add(host, bridge.index, LINK_LOCAL.into())
            .step(|| format!("give bridge {name} the address {LINK_LOCAL}"))?;
    }
    Ok(bridge)
}

/// Adds the entries of a network whose bridge exists to the table `inet shoal`.
pub(crate) fn add_filters(network: &Network, run: &Path) -> Result<Firewall, Error> {
    let mut firewall = Firewall::open().step(|| "open nf_tables".to_owned())?;
    keep_apart_again(run, &mut firewall).step(|| "block forwarding between host interfaces".to_owned())?;
    firewall.network_add(&rules(network)).step(|| format!("add network {} to table inet shoal", network.name))?;
    // Enable `route_localnet` so that ports published on 127.0.0.1 work. Such packets still have a
    // loopback source address when they are routed to the bridge, and the kernel would otherwise
    // drop them.
    let path = format!("/proc/sys/net/ipv4/conf/{}/route_localnet", network.bridge);
    set(&path, "1").step(|| format!("write {path}"))?;
    // Any other value than the kernel's default is the administrator's choice.
    if is(HALF_CLOSED, "60") {
        // Older kernels refuse this in rootless mode, which must not keep containers from starting.
        let _ = set(HALF_CLOSED, "3600");
    }
    Ok(firewall)
}

/// Creates a network's bridge if it is missing.
pub(crate) fn make_present(network: &Network, run: &Path) -> Result<(), Error> {
    if network.driver != Driver::Bridge {
        return Ok(());
    }
    let mut host = Socket::open(Family::Route).step(|| "open a netlink socket".to_owned())?;
    if link::find(&mut host, &network.bridge).step(|| format!("look up bridge {}", network.bridge))?.is_some() {
        return Ok(());
    }
    build(network, run, &mut host, &[], &mut Vec::new()).map(drop)
}

/// Creates the network's bridge. Returns the bridge and the MTU that the caller should set on it.
fn make_bridge(network: &Network, host: &mut Socket) -> Result<(link::Link, Option<u32>), Error> {
    let name = &network.bridge;
    let mtu = match network.mtu {
        Some(mtu) => mtu,
        None => default_mtu(host).step(|| "read the MTU of the default route".to_owned())?,
    };
    match host.acknowledged(&link::bridge_request(name, plan::bridge_mac(&network.id))) {
        Err(error) if error.raw_os_error() == Some(libc::EEXIST) => {}
        other => other.step(|| format!("create bridge {name}"))?,
    }
    let made = link::find(host, name).step(|| format!("look up bridge {name}"))?;
    let made = ours(network, made.ok_or_else(|| Error::NotFound { name: name.clone() })?)?;
    Ok((made, Some(mtu)))
}

/// Returns true if `link` is the bridge created for this network, rather than a host interface with
/// the same name. The bridge is recognized by its MAC address.
pub(crate) fn is_ours(network: &Network, link: &link::Link) -> bool {
    link.address == plan::bridge_mac(&network.id)
}

fn ours(network: &Network, link: link::Link) -> Result<link::Link, Error> {
    if is_ours(network, &link) {
        return Ok(link);
    }
    Err(Error::Invalid {
        reason: format!(
            "interface {} already exists and was not created for network {}: choose another bridge name",
            link.name, network.name
        ),
    })
}

fn default_mtu(host: &mut Socket) -> io::Result<u32> {
    let Some(index) = route::default_interface(host)? else { return Ok(MTU) };
    Ok(link::list(host)?.into_iter().find(|link| link.index == index).map_or(MTU, |link| link.mtu))
}

/// Removes a network's bridge and its entries in the nftables sets, if they exist.
pub(crate) fn dismantle(network: &Network) -> Result<(), Error> {
    if network.driver != Driver::Bridge {
        return Ok(());
    }
    let mut host = Socket::open(Family::Route).step(|| "open a netlink socket".to_owned())?;
    let found = link::find(&mut host, &network.bridge).step(|| format!("look up bridge {}", network.bridge))?;
    if found.is_some_and(|link| is_ours(network, &link)) {
        link::remove(&mut host, &network.bridge).step(|| format!("remove bridge {}", network.bridge))?;
        exceptions::forget_bridge(&network.bridge);
    }
    // Remove the network's nftables entries even if the bridge is already gone. Otherwise they
    // would apply to a future bridge with the same name.
    let step = || format!("remove network {} from table inet shoal", network.name);
    match Firewall::present().step(step)? {
        Some(mut firewall) => firewall.network_remove(&rules(network)).step(step),
        None => Ok(()),
    }
}

pub(crate) fn rules(network: &Network) -> NetworkRules {
    NetworkRules {
        bridge: network.bridge.clone(),
        subnets: network.subnets.iter().map(|subnet| subnet.subnet).collect(),
        internal: network.internal,
        masquerade: network.masquerades(),
        routed: network.routed(),
    }
}

/// Enables IP forwarding for the network's address families, if it is off.
///
/// The forwarding sysctl is global and would turn the host into a router between all of its
/// interfaces. To prevent that, this function first adds firewall entries that block forwarding
/// between the host's own interfaces.
fn forwarding(network: &Network, run: &Path, host: &mut Socket, firewall: &mut Firewall) -> io::Result<()> {
    let families = [(false, FORWARD4), (true, FORWARD6)];
    for (ipv6, switch) in families.into_iter().filter(|(ipv6, switch)| (!ipv6 || network.ipv6) && !is(switch, "1")) {
        fs::create_dir_all(run)?;
        let lock = Flock::lock(fs::File::create(run.with_file_name("apart.lock"))?, FlockArg::LockExclusive);
        let _lock = lock.map_err(|(_, errno)| io::Error::from(errno))?;
        // Check again under the lock, because another shoal process may have just enabled IP
        // forwarding. `keep_apart` must run only while forwarding is still off. It assumes that any
        // interface with forwarding on was configured by the administrator, and does not block it.
        if !is(switch, "1") {
            keep_apart(run, host, firewall, ipv6)?;
            if ipv6 {
                keep_router_advertisements()?;
            }
            set(switch, "1")?;
        }
    }
    Ok(())
}

const FORWARD4: &str = "/proc/sys/net/ipv4/ip_forward";
const FORWARD6: &str = "/proc/sys/net/ipv6/conf/all/forwarding";

/// Returns the path of the file that lists the host interfaces between which shoal blocks
/// forwarding. The file is used to restore the block after the firewall has been flushed.
fn record(run: &Path, ipv6: bool) -> PathBuf {
    run.with_file_name(if ipv6 { "apart6.json" } else { "apart4.json" })
}

impl crate::host::Networks {
    /// Describes the block of routing between the host's interfaces, if it is in force.
    pub fn routing_block(&self) -> Option<String> {
        let families = Firewall::present().ok()??.keys("apart-families").ok()?;
        let records = [false, true].map(|ipv6| record(&self.run, ipv6).display().to_string()).join(" ");
        let flushes =
            ["apart4", "apart6", "apart-families"].map(|set| format!("flush set inet shoal {set}")).join("; ");
        (!families.is_empty()).then(|| {
            format!(
                "shoal enabled IP forwarding, and blocks routing without NAT between other interfaces; for a VPN or \
                 a router, enable forwarding in /etc/sysctl.d and run: rm -f {records}; nft '{flushes}'"
            )
        })
    }
}

fn keep_apart(run: &Path, host: &mut Socket, firewall: &mut Firewall, ipv6: bool) -> io::Result<()> {
    let bridges: Vec<Vec<u8>> = firewall.keys("bridges")?;
    let ours = |name: &str| name.starts_with(plan::BRIDGE_PREFIX) || bridges.contains(&ifname(name));
    // Detect interfaces on which the administrator has already enabled forwarding. Traffic from
    // those interfaces must not be blocked.
    let leads = |name: &str| {
        let switch = if ipv6 { "ipv6/conf/NAME/force_forwarding" } else { "ipv4/conf/NAME/forwarding" };
        is(&format!("/proc/sys/net/{}", switch.replace("NAME", name)), "1")
    };
    let links = link::list(host)?.into_iter().map(|link| link.name);
    let all: Vec<String> = links.filter(|name| !ours(name)).collect();
    let apart = ForeignInterfaces { from: all.iter().filter(|name| !leads(name)).cloned().collect(), all };
    let boot_id = kernel::boot::id().unwrap_or_default();
    fs::write(record(run, ipv6), serde_json::to_vec(&(boot_id, &apart))?)?;
    firewall.keep_apart(&apart, ipv6)
}

/// Returns the interfaces recorded in this boot, for IPv4 (false) and IPv6 (true).
fn recorded(run: &Path) -> [(bool, ForeignInterfaces); 2] {
    let boot_id = kernel::boot::id().unwrap_or_default();
    [false, true].map(|ipv6| {
        let text = fs::read(record(run, ipv6)).unwrap_or_default();
        let known: Option<(String, ForeignInterfaces)> = serde_json::from_slice(&text).ok();
        (ipv6, known.filter(|(boot, _)| boot == boot_id).map(|(_, apart)| apart).unwrap_or_default())
    })
}

/// Returns true if shoal has enabled forwarding, and must block it between the host's interfaces.
pub(crate) fn keeps_apart(run: &Path) -> bool {
    recorded(run).iter().any(|(_, apart)| !apart.all.is_empty())
}

/// Restores the firewall entries that block forwarding between the host's own interfaces, if the
/// nftables table was deleted and recreated. Otherwise leaves the entries alone, so that an
/// administrator can lift the block by deleting them.
pub(crate) fn keep_apart_again(run: &Path, firewall: &mut Firewall) -> io::Result<()> {
    let known = recorded(run);
    match known.iter().find_map(|(_, apart)| apart.all.first()) {
        Some(first) if !firewall.knows_apart(first)? => {
            known.iter().try_for_each(|(ipv6, apart)| firewall.keep_apart(apart, *ipv6))
        }
        _ => Ok(()),
    }
}

/// Changes `accept_ra` from 1 to 2 on all interfaces. Otherwise a forwarding host ignores router
/// advertisements and loses its default route.
fn keep_router_advertisements() -> io::Result<()> {
    for entry in fs::read_dir("/proc/sys/net/ipv6/conf")? {
        let path = entry?.path().join("accept_ra");
        let path = path.to_string_lossy();
        if is(&path, "1") {
            set(&path, "2")?;
        }
    }
    Ok(())
}

/// Returns the mode of the ports on a network's bridge.
pub(crate) fn port_mode(network: &Network) -> link::PortMode {
    link::PortMode { hairpin: is("/proc/sys/net/bridge/bridge-nf-call-iptables", "1"), isolated: !network.talks() }
}
