//! Tests the packet filters against senders that the mesh does not trust.

use super::{Container, INBOX_PORT, Inbox, create_network, ip, parse, serve};
use crate::mesh::rig::{Mesh, at};
use integration::Host;
use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

fn member_and_worker() -> Mesh {
    let mut mesh = Mesh::with(&[&[]]);
    let host = Host::new("worker");
    let address = mesh.lan.plug(&host);
    mesh.join_as("worker", host, address, &[]);
    mesh
}

fn send_marker(netns: &Path, from: IpAddr, to: IpAddr) {
    at(netns, move || UdpSocket::bind((from, 0))?.send_to(b"marker", (to, INBOX_PORT))).expect("the datagram leaves");
}

#[test]
fn an_unknown_source_is_on_no_network() {
    let mesh = member_and_worker();
    let [member, worker] = &mesh.nodes[..] else { panic!("two nodes") };
    create_network(&mesh.nodes[..1], "back", "--internal");
    serve(member, "db", "--global --network back");
    let [near, far] = [member, worker].map(|node| Container::replica(node, "db"));
    let inbox = Inbox::open(&near.netns);
    inbox.await_open(&far, &near.addresses());
    for (own, to) in far.addresses().into_iter().zip(near.addresses()) {
        // The last number of the replica's address has one digit.
        let unused = parse(&format!("{own}9"));
        ip(&worker.host, &format!("addr add {unused} dev lo{}\n", if own.is_ipv6() { " nodad" } else { "" }));
        send_marker(&worker.host.netns_path(), unused, to);
    }
    inbox.await_open(&far, &near.addresses());
    assert!(!inbox.texts().contains("marker"), "an unused address of the worker reached the replica");

    let outside = Inbox::open(&mesh.client.netns_path());
    let client = IpAddr::V4(mesh.client_address);
    let control = Container::run(member, "--network mesh");
    outside.await_open(&control, &BTreeSet::from([client]));
    near.cmd("ip").args(["addr", "add", "169.254.7.7/32", "dev", "eth0"]).ok();
    send_marker(&near.netns, parse("169.254.7.7"), client);
    outside.await_open(&control, &BTreeSet::from([client]));
    assert!(!outside.texts().contains("marker"), "a link-local source left the internal network");
}
