//! Tests floating addresses: their holder, its successor after a fault, and their settings.

use super::{PORT, addresses_of, disconnect, ip, parse, reconnect, refused, serve, shoal};
use crate::mesh::disks::api;
use crate::mesh::rig::{Mesh, Node, PATIENCE, ask, at};
use integration::{Cmd, Host, Scratch, eventually, soon};
use serde_json::{Value, json};
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

const PUBLISHED: u16 = 8080;
/// The time that a planned hand-over may take. An abandoned address needs at least 2 s to expire.
const HAND_OVER: Duration = Duration::from_secs(1);
const CLIENT6: &str = "2001:db8::99";

/// Starts a mesh whose LAN has IPv6 too.
fn dual_stack(nodes: usize) -> Mesh {
    let mesh = Mesh::with(&vec![&[][..]; nodes]);
    ip(&mesh.client, &format!("addr add {CLIENT6}/64 dev eth0 nodad"));
    for node in &mesh.nodes {
        ip(&node.host, &format!("addr add 2001:db8::{}/64 dev eth0 nodad", node.plug));
    }
    mesh
}

fn on_lan(mesh: &Mesh, last: u8) -> IpAddr {
    mesh.on_lan(last).into()
}

/// Returns the line of `address ls` for `address`, or null.
fn listed(node: &Node, address: IpAddr) -> Value {
    let text = shoal(node, "address ls --format json").ok();
    let mut lines = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("each line is JSON"));
    lines.find(|line| line["ip"] == address.to_string()).unwrap_or_default()
}

fn has(node: &Node, address: IpAddr) -> bool {
    addresses_of(node.host.cmd("ip")).contains(&address)
}

/// Waits until exactly one node's interface has `address` and `accepts` that node.
fn await_holder(mesh: &Mesh, address: IpAddr, within: Duration, accepts: impl Fn(&Node) -> bool) -> &Node {
    let found = soon(within, || {
        let [holder] = mesh.nodes.iter().filter(|node| has(node, address)).collect::<Vec<_>>()[..] else { return None };
        accepts(holder).then_some(holder)
    });
    found.unwrap_or_else(|| {
        for node in &mesh.nodes {
            println!("{} has the address: {}", node.name, has(node, address));
            for command in ["ps", "address ls", "mesh doctor", "lock status"] {
                println!("{}", shoal(node, command).run().stdout);
            }
        }
        panic!("after {within:?}, the right node still does not hold {address} alone")
    })
}

/// Waits until the published port and the HTTP route answer at `address`.
fn await_answers(mesh: &Mesh, address: IpAddr) {
    for port in [PUBLISHED, 80] {
        eventually(&format!("port {port} of {address} answers"), PATIENCE, || {
            ask(&mesh.client.netns_path(), address, port)
        });
    }
}

/// Waits until all nodes compete for `address` and agree on its holder, and returns that node.
fn settle(mesh: &Mesh, address: IpAddr) -> &Node {
    mesh.all_alive();
    let holder = await_holder(mesh, address, PATIENCE, |holder| {
        mesh.nodes.iter().map(|node| listed(node, address)).all(|line| {
            line["holders"] == json!([holder.name])
                && line["candidates"].as_array().map(Vec::len) == Some(mesh.nodes.len())
        })
    });
    await_answers(mesh, address);
    holder
}

/// Takes the holder of one address out of service in each way.
fn survives_its_holders(address: impl Fn(&Mesh) -> IpAddr) {
    let mesh = dual_stack(3);
    let address = address(&mesh);
    let first = &mesh.nodes[0];
    serve(first, "web", &format!("--global -p {PUBLISHED}:{PORT}"));
    shoal(first, &format!("route add / -s web:{PORT}")).ok();
    shoal(first, &format!("address add {address}")).ok();
    let await_successor = |former: &Node, within| {
        await_holder(&mesh, address, within, |node| node.name != former.name);
        await_answers(&mesh, address);
    };

    let stopped = settle(&mesh, address);
    shoal(stopped, "mesh down").ok();
    await_successor(stopped, HAND_OVER);
    stopped.up(None);

    let drained = settle(&mesh, address);
    shoal(drained, "node drain").arg(&drained.name).ok();
    await_successor(drained, PATIENCE);
    shoal(drained, "node activate").arg(&drained.name).ok();

    // The kernel of a frozen holder answers ARP until the address expires.
    let frozen = settle(&mesh, address);
    let pid = frozen.agent().to_string();
    Cmd::new("kill").args(["-STOP", &pid]).ok();
    await_successor(frozen, PATIENCE);
    Cmd::new("kill").args(["-CONT", &pid]).ok();

    let cut_off = settle(&mesh, address);
    mesh.lan.cable(cut_off.plug, false);
    await_successor(cut_off, PATIENCE);
    mesh.lan.cable(cut_off.plug, true);

    let dead = settle(&mesh, address);
    mesh.lan.cable(dead.plug, false);
    dead.kill();
    await_successor(dead, PATIENCE);
}

#[test]
fn an_ipv4_address_survives_a_stop_a_drain_a_freeze_a_cut_and_a_power_failure() {
    survives_its_holders(|mesh| on_lan(mesh, 100));
}

#[test]
fn an_ipv6_address_survives_a_stop_a_drain_a_freeze_a_cut_and_a_power_failure() {
    survives_its_holders(|_| parse("2001:db8::100"));
}

#[test]
fn an_address_follows_its_service_off_a_host_that_only_its_clients_reach() {
    let mesh = Mesh::new();
    // The cut can come before the mesh has made its second copy of the image.
    mesh.nodes.iter().for_each(Node::load_image);
    let address = on_lan(&mesh, 100);
    let first = &mesh.nodes[0];
    let has_replica = |node: &Node| !shoal(node, "ps -q").ok().trim().is_empty();
    serve(first, "db", &format!("--partition single --lease 6s -p {PUBLISHED}:{PORT}"));
    shoal(first, &format!("route add / -s db:{PORT}")).ok();
    shoal(first, &format!("address add {address} --service db")).ok();
    settle(&mesh, address);
    let former = await_holder(&mesh, address, PATIENCE, has_replica);
    mesh.nodes.iter().filter(|node| node.name != former.name).for_each(|peer| disconnect(&former.host, peer.address));
    await_holder(&mesh, address, 2 * PATIENCE, |node| node.name != former.name && has_replica(node));
    await_answers(&mesh, address);
    reconnect(&former.host);
}

#[test]
fn an_address_leaves_a_host_whose_disk_is_read_only() {
    let mesh = Mesh::of((0..2).map(|_| (Host::new("node").with_disk(2048), &[][..])).collect());
    let address = on_lan(&mesh, 100);
    let first = &mesh.nodes[0];
    serve(first, "web", &format!("--global -p {PUBLISHED}:{PORT}"));
    shoal(first, &format!("route add / -s web:{PORT}")).ok();
    shoal(first, &format!("address add {address}")).ok();
    let former = settle(&mesh, address);
    former.host.disk().make_read_only();
    await_holder(&mesh, address, 2 * PATIENCE, |node| node.name != former.name);
    await_answers(&mesh, address);
}

#[test]
fn an_address_follows_its_service_and_constraint_runs_its_hook_and_must_be_free() {
    let mesh = dual_stack(2);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let [following, pinned, hooked] = [100, 101, 102].map(|last| on_lan(&mesh, last));
    let await_on =
        |node: &Node, address| await_holder(&mesh, address, PATIENCE, |holder| holder.name == node.name).plug;
    let move_label = |from: &Node, to: &Node| {
        shoal(first, "node update --label-add edge=yes").arg(&to.name).ok();
        shoal(first, "node update --label-rm edge").arg(&from.name).ok();
    };
    let scratch = Scratch::new("hook");
    let hook = scratch.join("hook");
    Cmd::new("install").arg("/dev/stdin").arg(&hook).input("#!/bin/sh\necho \"$*\" >> \"$0.log\"\nsleep 2\n").ok();
    let await_runs = |verb: &str, count: usize| {
        eventually(&format!("the hook has run {count} times with {verb}"), PATIENCE, || {
            let log = std::fs::read_to_string(scratch.join("hook.log")).ok()?;
            (log.lines().filter(|line| *line == format!("{verb} {hooked}")).count() == count).then_some(())
        });
    };

    shoal(first, "node update --label-add edge=yes n2").ok();
    serve(first, "web", "--constraint node.name==n2");
    let constraint = "--constraint node.labels.edge==yes";
    shoal(first, &format!("address add {following} --service web")).ok();
    shoal(first, &format!("address add {pinned} {constraint}")).ok();
    shoal(first, &format!("address add {hooked} {constraint} --hook")).arg(&hook).ok();
    for address in [following, pinned, hooked] {
        await_on(second, address);
    }
    await_runs("take", 1);

    // A host that knows the token but is no member claims to be the best holder.
    let rows = api(first, &format!("rows/address?prefix={pinned}"));
    let token = u128::from_str_radix(rows[0]["body"]["token"].as_str().expect("a token"), 16).expect("a number");
    let heartbeat = [&[0x20, 1, 2, 1][..], &token.to_be_bytes(), &[0xff; 8]].concat();
    let socket = at(&mesh.client.netns_path(), || UdpSocket::bind("0.0.0.0:0").expect("a free port"));
    let yields = || socket.send_to(&heartbeat, (second.address, 4790)).ok().filter(|_| !has(second, pinned));
    assert_eq!(soon(HAND_OVER, yields), None);

    shoal(first, "service update --wait --constraint-rm node.name==n2 --constraint-add node.name==n1 web").ok();
    await_on(first, following);
    assert!(has(second, pinned));
    move_label(second, first);
    await_on(first, pinned);
    await_runs("release", 1);
    await_runs("take", 2);

    for address in [following, pinned, hooked] {
        shoal(first, &format!("address rm {address}")).ok();
        eventually(&format!("{address} is released"), PATIENCE, || (!has(first, address)).then_some(()));
    }
    await_runs("release", 2);

    for address in [mesh.client_address.into(), parse(CLIENT6)] {
        refused(first, &format!("address add {address}"), &format!("already answers for {address}"));
    }
    refused(first, &format!("address add {}", second.address), "host n2");
    refused(first, "address add 192.0.2.1", "in no subnet of this host");
    refused(first, &format!("address add {following} --service absent"), "no service absent");
    assert_eq!(shoal(first, "address ls --format json").ok(), "");

    shoal(first, &format!("address add {pinned} --constraint node.name==n2")).ok();
    await_on(second, pinned);
    shoal(second, "mesh down").ok();
    shoal(first, &format!("address rm {pinned}")).ok();
    second.up(None);
    eventually("the restarted node drops the address", PATIENCE, || (!has(second, pinned)).then_some(()));
}
