//! Keeps a project's containers from filling the kernel's neighbour tables (ARP and NDP).
//!
//! All network namespaces share these tables. Each next hop of a packet takes an entry, even if no
//! frame leaves. So the rules are in the container's namespace, where it lacks `NET_ADMIN`.

use super::firewall::commit;
use kernel::netlink::{Family, Socket};
use kernel::nftables::{Batch, Hook, IPV4, IPV6, Kind, R1, Rule, Type, Verdict, meta};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

/// A container's next hops in each family: twice the addresses of a node's subnet.
const HOPS_MAX: u32 = 512;
/// After this time without a packet, the kernel can reclaim the entry of a next hop.
const HOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The containers of a full subnet take half of a table of this size.
const ENTRIES_MIN: u32 = 2 * 256 * HOPS_MAX;
const CHAIN: &str = "postrouting";

/// Raises the host's limit on entries, which allocates nothing, unless it is already higher.
pub(super) fn enlarge_tables() {
    for family in ["ipv4", "ipv6"] {
        // Only the first network namespace has the setting. The node reports an overflow.
        let _ = raise(Path::new(&format!("/proc/sys/net/{family}/neigh/default/gc_thresh3")));
    }
}

fn raise(setting: &Path) -> io::Result<()> {
    let is_low = fs::read_to_string(setting)?.trim().parse::<u32>().is_ok_and(|size| size < ENTRIES_MIN);
    if is_low { fs::write(setting, ENTRIES_MIN.to_string()) } else { Ok(()) }
}

/// Makes a network namespace drop the packets to further next hops than [`HOPS_MAX`].
pub(super) fn limit(netns: &Path) -> io::Result<()> {
    let mut batch = Batch::new("shoal-neighbours");
    batch.table(false).chain(CHAIN, Some(Hook { kind: "filter", number: 4, priority: 200 })).chain_flush(CHAIN);
    batch.rule(CHAIN, &Rule::new().interface(meta::OIFNAME, "lo").verdict(Verdict::Accept));
    for (set, family, key) in [("hops4", IPV4, Type::IPV4_ADDR), ("hops6", IPV6, Type::IPV6_ADDR)] {
        batch.set(set, key, Kind::Recent(HOPS_MAX, HOP_TIMEOUT));
        batch.rule(CHAIN, &Rule::new().next_hop(family, R1).fits_in(set, R1).verdict(Verdict::Accept));
    }
    batch.rule(CHAIN, &Rule::new().verdict(Verdict::Drop));
    commit(&mut Socket::open_in(Family::Netfilter, netns)?, batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sched::{CloneFlags, unshare};
    use std::net::{IpAddr, UdpSocket};
    use std::process::Command;

    fn scan(local: &str, on_link: fn(u16) -> IpAddr, routed: fn(u16) -> IpAddr) {
        let sends = |to: IpAddr| UdpSocket::bind(local).unwrap().send_to(b"", (to, 9)).is_ok();
        assert!((1..=600).map(routed).all(sends), "a gateway is one next hop");
        let sent = (1..=600).map(on_link).filter(|to| sends(*to)).count();
        // In IPv6, the multicast group of each solicitation is a next hop too.
        assert!((240..=513).contains(&sent), "{local}: {sent}");
        assert!(sends(routed(601)), "known next hops stay usable");
    }

    #[test]
    fn a_namespace_reaches_a_limited_number_of_next_hops() {
        let thread = std::thread::spawn(|| {
            if unshare(CloneFlags::CLONE_NEWNET).is_err() {
                return testkit::skip("root");
            }
            let script = "ip link add v0 type veth peer name v1; for l in lo v1 v0; do ip link set $l up; done
                ip addr add 10.1.9.9/16 dev v0; ip route add default via 10.1.0.1
                ip addr add fd01::9999/64 dev v0 nodad; ip route add default via fd01::1";
            assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success());
            // A container can be attached to several networks.
            for _ in 0..2 {
                limit(Path::new("/proc/thread-self/ns/net")).unwrap();
            }
            scan(
                "0.0.0.0:0",
                |n| (0x0a01_0000_u32 + u32::from(n)).to_be_bytes().into(),
                |n| (0x0a02_0000_u32 + u32::from(n)).to_be_bytes().into(),
            );
            scan("[::]:0", |n| [0xfd01, 0, 0, 0, 0, 0, 0, n].into(), |n| [0xfd02, 0, 0, 0, 0, 0, 0, n].into());
        });
        thread.join().unwrap();
    }
}
