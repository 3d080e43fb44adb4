//! Tests nodes that have no direct path to each other, and the address range of a mesh.

use super::{Container, PORT, await_path, await_transfers, disconnect, ip, reconnect, serve, shoal};
use crate::mesh::rig::{Mesh, Node, PATIENCE, ask};
use integration::{Host, eventually, scaled, unchanged};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

const REQUESTS: usize = 1_000;
/// The time from the break of a link until its containers use a relay. An idle machine needs 8 s.
const RELAYED_WITHIN: Duration = Duration::from_secs(22);
/// The time in which a node closes a relayed connection beside a direct one, with a margin.
const CLOSED_WITHIN: Duration = Duration::from_secs(5);

#[test]
fn a_chain_of_three_sites_answers_every_request_and_returns_to_a_direct_path() {
    let mut mesh = Mesh::with(&[&["--site", "dc1"], &["--site", "office"]]);
    // The third host has a cable to the first, and no route to the second.
    let host = Host::new("node");
    let middle = &mesh.nodes[0];
    let cable = format!("link add far type veth peer name eth0 netns {}", host.netns);
    ip(&middle.host, &format!("{cable}\naddr add 192.168.9.1/24 dev far\nlink set far up"));
    ip(
        &host,
        &format!("addr add 192.168.9.2/24 dev eth0\nlink set eth0 up\nroute add {} via 192.168.9.1", middle.address),
    );
    mesh.join(host, Ipv4Addr::new(192, 168, 9, 2), &["--site", "dc2"]);
    mesh.all_alive();
    let [dc1, office, dc2] = &mesh.nodes[..] else { panic!("three nodes") };
    serve(dc1, "web", "--constraint node.name==n3 -p 8080:8000");
    let client = Container::run(office, "--network mesh");
    let replica = Container::replica(dc2, "web");
    await_path([office, dc2], Some(dc1));
    let members = shoal(office, "mesh members").ok();
    assert!(members.contains("encrypted via n1"), "{members}");

    let addresses = Vec::from_iter(&client.reach_ipv4("web") | &client.await_answers("web", replica.addresses()));
    let answers = addresses.iter().cycle().take(REQUESTS).map_while(|address| ask(&client.netns, *address, PORT));
    assert_eq!(answers.count(), REQUESTS, "requests that succeeded before the first failure");
    assert!(mesh.answers(office, 8080).ends_with(&mesh.client_address.to_string()));
    await_transfers([&client, &replica], 1_024, |_| true);

    ip(&office.host, &format!("link add direct type veth peer name direct netns {}", dc2.host.netns));
    for (node, peer) in [(office, dc2), (dc2, office)] {
        ip(&node.host, &format!("link set direct up\nroute add {} dev direct src {}", peer.address, node.address));
    }
    await_path([office, dc2], None);
    // The relay can no longer carry a packet.
    dc1.host.cmd("nft").args(["-f", "-"]).input(CLOSED_PORT).ok();
    await_transfers([&client, &replica], 1_024, |_| true);
}

const CLOSED_PORT: &str = "table ip cut { chain in { type filter hook input priority -300; udp dport 4790 drop; }; }\n";

/// The last node to join has dialled both others, and the first has dialled none.
#[test]
fn the_third_member_relays_for_each_broken_link_until_its_repair() {
    let mesh = Mesh::new();
    serve(&mesh.nodes[0], "web", "--global");
    let deaths = |node: &Node| node.json(&["mesh", "status"])["counters"]["downs"].as_u64().unwrap_or(0);
    let all_deaths = || mesh.nodes.iter().map(deaths).collect::<Vec<_>>();
    let before = all_deaths();
    for first in 0..3 {
        let [one, two, relay] = [0, 1, 2].map(|step| &mesh.nodes[(first + step) % 3]);
        let [left, right] = [one, two].map(|node| Container::replica(node, "web"));
        await_transfers([&left, &right], 1, IpAddr::is_ipv4);
        disconnect(&one.host, two.address);
        let began = Instant::now();
        await_path([one, two], Some(relay));
        let took = began.elapsed();
        assert!(took < scaled(RELAYED_WITHIN), "{} relays only after {took:?}", relay.name);
        await_transfers([&left, &right], 64, IpAddr::is_ipv4);
        mesh.all_alive();

        reconnect(&one.host);
        await_path([one, two], None);
        eventually("the node processes connect directly", PATIENCE, || {
            let sockets = one.host.cmd("ss").args(["-Htn", "state", "established", "dst", &two.address.to_string()]);
            sockets.ok().contains(":4700").then_some(())
        });
    }
    unchanged("the number of deaths", scaled(CLOSED_WITHIN), all_deaths);
    assert_eq!(all_deaths(), before, "a broken link has counted as a death");

    // The heartbeats no longer pass through the last relay.
    mesh.lan.cable(mesh.nodes[1].plug, false);
    for end in [0, 2] {
        eventually("the former relay alone is down", PATIENCE, || {
            let status = mesh.nodes[end].json(&["mesh", "status"]);
            (status["alive"] == 2 && status["down"] == 1).then_some(())
        });
        assert_eq!(deaths(&mesh.nodes[end]), before[end] + 1);
    }
    mesh.lan.cable(mesh.nodes[1].plug, true);
}

#[test]
fn containers_behind_two_nat_routers_reach_each_other() {
    let mut mesh = Mesh::with(&[&[]]);
    let routers = [2, 3].map(|number| {
        let host = Host::new("node");
        let nat = mesh.lan.plug_behind_nat(&host, number);
        mesh.join(host, nat.inner_address, &[]);
        nat
    });
    mesh.all_alive();
    let [public, one, two] = &mesh.nodes[..] else { panic!("three nodes") };
    serve(public, "web", "--global");
    let [outer, left, right] = [public, one, two].map(|node| Container::replica(node, "web"));
    for ends in [[&outer, &left], [&outer, &right], [&left, &right]] {
        await_transfers(ends, 256, |_| true);
    }

    // No hole can be punched now.
    disconnect(&routers[0].router, routers[1].outer_address);
    await_path([one, two], Some(public));
    await_transfers([&left, &right], 256, |_| true);
}

#[test]
fn a_joining_node_adopts_the_range_and_an_overlapping_route_is_reported() {
    let mesh = Mesh::with(&[&["--range", "172.16.0.0/12"], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    serve(first, "web", "--constraint node.name==n1");
    let client = Container::run(second, "--network mesh");
    let addresses = [client.addresses(), client.reach_ipv4("web"), client.reach_ipv4("tasks.web")];
    for address in addresses.iter().flatten() {
        let IpAddr::V4(address) = address else { continue };
        assert!(matches!(address.octets(), [172, 16..32, ..]), "{addresses:?}");
    }

    let overlap = || Some(shoal(first, "mesh doctor").run().stdout).filter(|text| text.contains("range-overlap"));
    assert_eq!(overlap(), None);
    ip(&second.host, "route add 172.20.255.252/30 dev eth0");
    let report = eventually("the overlap is reported", 2 * PATIENCE, overlap);
    assert!(report.contains("172.20.255.252/30") && report.contains("n2"), "{report}");
    ip(&second.host, "route del 172.20.255.252/30 dev eth0");
    eventually("the overlap has ended", 2 * PATIENCE, || overlap().is_none().then_some(()));
}
