//! Saves the tables with `nft list ruleset` and loads them again, as a host does at boot.

use super::*;
use crate::host::firewall::Firewall;
use crate::host::firewall::table::{ForeignInterfaces, NetworkRules, PortElement};
use crate::overlay::Carrier;
use std::path::Path;

fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

/// Returns a state that has every kind of rule, and elements in its sets.
fn full_state() -> Wanted {
    let shape = |service: u8| u64::from_be_bytes([3 - service % 2, service, service, 1, 0, 0, 0, 0]);
    let mut wanted = state(&(0..SERVICES).map(|service| (service, shape(service))).collect());
    wanted.local.bridge = "sh-0123456789ab".to_owned();
    wanted.services.subnets.push(parse("fd00:0:0:ffff::/64"));
    wanted.relayed = [2, 3].into();
    let subnet = parse("10.208.2.0/24");
    let subnet6 = Some(parse("fd00:0:0:2::/64"));
    wanted.peers.insert(Peer { subnet, subnet6, carrier: Carrier::Kernel, mtu: 1400 });
    let Isolation { subnets, owners, containers, trusted, egress, .. } = &mut wanted.isolation;
    for (host, of_peer, own, length) in
        [("192.0.2.2", "10.208.2.0/24", "10.60.0.", 23), ("2001:db8::2", "fd00:0:0:2::/64", "fd60::", 64)]
    {
        wanted.members.insert(parse(host), subnet);
        subnets.insert(parse(&format!("{own}0/{length}")));
        owners.extend([(parse(&format!("{own}2")), wanted.local.subnet), (parse(&format!("{own}3")), subnet)]);
        trusted.insert(parse(of_peer));
        egress.hosts.insert(parse(host));
        egress.proxies.insert(parse(host), parse(of_peer));
    }
    egress.proxy_ports.insert(443);
    egress.allowed.insert("team2".to_owned(), ["0.0.0.0/0", "::/0"].map(parse).into());
    let last = containers.pop_last().unwrap();
    containers.insert(Isolated { is_internal: true, networks: ["closed".to_owned()].into(), ..last });
    wanted
}

fn write_other_tables(local: &Local) {
    let mut host = Firewall::open().unwrap();
    for (internal, target) in [(false, parse("10.208.1.2")), (true, parse("fd00:0:0:1::2"))] {
        let bridge = local.bridge.clone();
        let subnets = local.subnets().collect();
        host.network_add(&NetworkRules { bridge, subnets, internal, masquerade: true, routed: true }).unwrap();
        let port = |host| PortElement { host, host_port: 80, protocol: Protocol::Tcp, target, target_port: 81 };
        host.publish(&[None, Some(target)].map(port)).unwrap();
        let links = vec!["eth0".to_owned()];
        host.keep_apart(&ForeignInterfaces { all: links.clone(), from: links }, target.is_ipv6()).unwrap();
    }
    crate::host::neighbours::limit(Path::new("/proc/thread-self/ns/net")).unwrap();
}

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn save_and_load() {
    let wanted = full_state();
    write_other_tables(&wanted.local);
    firewall(None, &wanted, true).unwrap();
    let written = listed();
    let saved = sh("nft list ruleset");
    sh("saved=$(nft list ruleset); nft flush ruleset; echo \"$saved\" | nft -f -");
    // nft adds the protocol of a port and the kind of a refusal.
    let plain = |line: &str| {
        let line = line.replace("l4proto . tcp dport", "l4proto . th dport");
        line.split(" with icmp").next().unwrap().to_owned()
    };
    let loaded = sh("nft list ruleset");
    assert_eq!(saved.lines().count(), loaded.lines().count());
    for (before, after) in saved.lines().zip(loaded.lines()) {
        assert_eq!(plain(before), plain(after));
    }
    firewall(None, &wanted, true).unwrap();
    assert_eq!(listed(), written, "a starting node replaces the loaded tables");

    // A saved file has no `flush ruleset`, so a reload meets the existing sets.
    sh("nft add element inet shoal-mesh sources4 { eth0 : 192.0.2.1 }; nft list ruleset | nft -f -");
    firewall(None, &state(&BTreeMap::new()), true).unwrap();
    assert!(!sh("nft list ruleset").contains("10.208.1.12"), "a stale container remains");
}

#[test]
fn nft_loads_its_listing_of_the_tables() {
    in_new_namespace(save_and_load);
}
