//! Compares the kernel's table after a series of patches with a table that was written at once.

mod connections;
mod listing;

use super::*;
use crate::overlay::{Backend, Services};
use container::overlay::{Audience, Isolated, Isolation, NETWORK};
use container::{HostPort, Protocol};
use nix::sched::{CloneFlags, unshare};
use std::process::Command;

const SERVICES: u8 = 5;

/// Returns the state with the given services, each with a number that chooses its shape.
fn state(services: &BTreeMap<u8, u64>) -> Wanted {
    let local = Local {
        subnet: "10.208.1.0/24".parse().unwrap(),
        subnet6: "fd00:0:0:1::/64".parse().ok(),
        bridge: "sh-test".to_owned(),
        vni: 1,
        bridge_mac: [2; 6],
    };
    let mut wanted = Wanted {
        local,
        peers: BTreeSet::new(),
        members: BTreeMap::new(),
        ports: BTreeMap::new(),
        standing: BTreeSet::new(),
        published: BTreeSet::new(),
        services: Services { subnets: vec!["10.223.0.0/16".parse().unwrap()], addresses: BTreeMap::new() },
        isolation: Isolation { is_needed: true, ..Isolation::default() },
        relayed: BTreeSet::new(),
    };
    let allowed = ["192.168.1.0/24", "192.0.2.1/32", "fd01::1/128"].map(|text| text.parse::<IpNet>().unwrap());
    wanted.isolation.egress.allowed.insert("team1".to_owned(), allowed.into());
    for (&service, shape) in services {
        let [replicas, on, network, has_ipv6, ..] = shape.to_be_bytes().map(usize::from);
        let network = [NETWORK, "front", "back"][network % 3].to_owned();
        let port = HostPort {
            port: 8000 + u16::from(service),
            protocol: Protocol::Tcp,
            address: ["", "", "192.0.2.1", "2001:db8::1"][on % 4].parse().ok(),
        };
        wanted.ports.entry(port).or_default();
        for last in (service * 10 + 2..).take(replicas % 4) {
            let six = IpAddr::from([0xfd00, 0, 0, 1, 0, 0, 0, last.into()]);
            let addresses = [IpAddr::from([10, 208, 1, last]), six];
            let addresses = &addresses[..=has_ipv6 % 2];
            let virtual_addresses =
                [IpAddr::from([10, 223, 0, service]), [0xfd00, 0, 0, 0xffff, 0, 0, 0, service.into()].into()];
            for (&address, own) in addresses.iter().zip(virtual_addresses) {
                wanted.ports.entry(port).or_default().insert(Backend { address, port: 80 });
                wanted.services.addresses.entry(own).or_default().insert(address);
                wanted.published.insert((address, Protocol::Tcp, 80, [Audience::Anyone, Audience::Members][on % 2]));
                wanted.isolation.networks.entry(network.clone()).or_default().insert(address);
            }
            if last % 2 == 1 {
                let remote = addresses.iter().map(|address| (*address, format!("team{}", service % 2)));
                wanted.isolation.remote_projects.extend(remote);
            }
            wanted.isolation.containers.extend((network != NETWORK && last % 2 == 0).then(|| Isolated {
                port: format!("veth{last}"),
                mac: [last; 6],
                addresses: addresses.iter().copied().collect(),
                networks: [network.clone()].into(),
                is_internal: false,
                project: (service < 3).then(|| format!("team{service}")),
            }));
        }
    }
    wanted
}

/// Returns the kernel's rules, sets and elements, in an order that does not depend on their
/// history.
fn listed() -> Vec<String> {
    let output = Command::new("nft").args(["--json", "list", "ruleset"]).output().unwrap();
    let mut all: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let objects = all["nftables"]
        .as_array_mut()
        .unwrap()
        .iter_mut()
        .filter_map(|entry| entry.as_object_mut()?.values_mut().next());
    let mut lines: Vec<String> = objects
        .map(|object| {
            object["handle"].take();
            object["elem"].as_array_mut().into_iter().for_each(|elements| elements.sort_by_key(ToString::to_string));
            object.to_string()
        })
        .collect();
    lines.sort();
    lines
}

fn patch_and_compare() {
    let mut changes = kernel::netlink::changes::ForeignChanges::of_nftables().unwrap();
    let mut services = BTreeMap::new();
    let mut overlay = Overlay { applied: Some(state(&services)), ..Overlay::default() };
    firewall(None, &state(&services), false).unwrap();
    let mut patches = 0;
    for step in 0..60 {
        let shape = crate::plan::spread(&["shape", &step.to_string()]).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let service = shape.to_be_bytes()[4] % SERVICES;
        let old = services.remove_entry(&service).into_iter().collect();
        let new: BTreeMap<u8, u64> = (step % 5 != 4).then_some((service, shape)).into_iter().collect();
        services.extend(&new);
        let whole = state(&services);
        if overlay.patch(state(&old), state(&new)).unwrap() {
            patches += 1;
            assert_eq!(overlay.applied.as_ref(), Some(&whole), "step {step}");
        } else {
            firewall(overlay.applied.replace(whole.clone()).as_ref(), &whole, false).unwrap();
        }
        let patched = listed();
        let projects: BTreeSet<_> = whole.isolation.projects().into_values().collect();
        let shares = patched.iter().filter(|line| line.contains("@connections") && line.contains("drop"));
        assert_eq!(shares.count(), projects.len(), "step {step}: each project has a share of the connections");
        firewall(None, &whole, false).unwrap();
        assert_eq!(patched, listed(), "step {step}");
    }
    assert!(patches > 40, "only {patches} changes were patches");
    assert!(!changes.take(|_| true), "shoal's own writes must cause no repair");
    let flush = || assert!(Command::new("nft").args(["flush", "ruleset"]).status().unwrap().success());
    let wanted = state(&services);
    let mut batch = transaction(None, &wanted, false);
    isolation::change(&mut batch, None, &wanted);
    commit(batch, "write the tables").unwrap();
    let whole = listed();
    flush();
    assert!(changes.take(crate::host::watch::is_damage));
    overlay.unzoned = true;
    overlay.save(crate::host::repair::replay).unwrap();
    assert_eq!(listed(), whole, "the saved transaction restores the tables");
    flush();
    let is_patched = overlay.patch(state(&BTreeMap::new()), state(&[(SERVICES, 0)].into())).unwrap();
    assert!(!is_patched && overlay.applied.is_none(), "the caller must restore all tables");
}

#[test]
fn patches_leave_the_same_rules_as_a_complete_rewrite() {
    in_new_namespace(patch_and_compare);
}

fn in_new_namespace(test: fn()) {
    let thread = std::thread::spawn(move || match unshare(CloneFlags::CLONE_NEWNET) {
        Ok(()) if Command::new("nft").arg("--version").output().is_ok() => test(),
        _ => testkit::skip("root"),
    });
    thread.join().unwrap();
}

#[test]
fn an_address_that_passes_to_another_local_container_needs_new_routes() {
    let fixed = IpAddr::from([10, 60, 0, 50]);
    let held_by = |last: u8| {
        let addresses = [fixed, [10, 208, 1, last].into()].into();
        let networks = ["back".to_owned()].into();
        let container = Isolated {
            port: format!("veth{last}"),
            mac: [last; 6],
            addresses,
            networks,
            is_internal: false,
            project: None,
        };
        let owners = [(fixed, "10.208.1.0/24".parse().unwrap())].into();
        Isolation { owners, containers: [container].into(), ..Isolation::default() }
    };
    assert_eq!(isolation::neighbours(&held_by(2), &held_by(2), &held_by(3)), None);
}
