//! Tests the encrypted tunnels between hosts: their secrecy, their process and their MTU.

use super::{
    Container, Inbox, PAYLOAD, await_path, await_transfers, await_tunnel, create_network, ip, shoal, userspace_host,
};
use crate::mesh::rig::{Mesh, Node, PATIENCE, at};
use integration::{Cmd, eventually};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt};
use std::fs::File;
use std::io::Read;
use std::time::Duration;

/// The size of a transfer that needs many full packets, in KiB.
const LARGE: usize = 2_048;
/// The time in which a node must shut out a peer that it has evicted.
const AT_ONCE: Duration = Duration::from_secs(2);

/// Starts a container on `network` on each of two nodes, and waits until they reach each other.
fn pair(mesh: &Mesh, network: &str) -> [Container; 2] {
    let pair = [0, 1].map(|at| Container::run(&mesh.nodes[at], &format!("--network {network}")));
    await_transfers(pair.each_ref(), 1, |_| true);
    pair
}

/// Captures all frames on the switch during transfers. Returns true if one holds the payload.
pub(super) fn is_readable_on_lan(mesh: &Mesh, ends: [&Container; 2]) -> bool {
    const KIBIBYTES: usize = 64;
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let open = move || socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll);
    let capture = at(&mesh.lan.switch().netns_path(), open).expect("root may capture");
    setsockopt(&capture, sockopt::RcvBufForce, &(32 << 20)).expect("root may enlarge the buffer");
    await_transfers(ends, KIBIBYTES, |_| true);
    let mut capture = File::from(capture);
    let mut captured = Vec::new();
    let mut frame = vec![0; 1 << 17];
    while let Ok(length) = capture.read(&mut frame) {
        captured.extend_from_slice(&frame[..length]);
    }
    assert!(captured.len() >= 4 * KIBIBYTES * 1024, "the capture has only {} bytes", captured.len());
    captured.windows(PAYLOAD.len()).any(|bytes| bytes == PAYLOAD)
}

#[test]
fn the_lan_sees_no_payload_unless_both_nodes_choose_plain_traffic() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let ends = pair(&mesh, "mesh");
    await_path([first, second], None);
    assert!(!is_readable_on_lan(&mesh, ends.each_ref()), "by default");

    let trust_lan = |node: &Node| {
        shoal(node, "mesh down").ok();
        shoal(node, "mesh up --detach --encryption cross-site").ok();
        mesh.all_alive();
    };
    trust_lan(first);
    assert!(!is_readable_on_lan(&mesh, ends.each_ref()), "after the choice of one node");
    trust_lan(second);
    for (node, peer) in [(first, second), (second, first)] {
        await_tunnel(node, peer, "plain", |tunnel| tunnel["is_encrypted"] == false);
    }
    assert!(is_readable_on_lan(&mesh, ends.each_ref()), "the capture finds a plain payload");

    create_network(&mesh.nodes, "secret", "--attachable -o encrypted");
    let ends = pair(&mesh, "secret");
    await_path([first, second], None);
    assert!(!is_readable_on_lan(&mesh, ends.each_ref()), "on a network that demands encryption");
}

#[test]
fn the_tunnel_process_outlives_its_node_and_is_replaced_and_an_evicted_node_is_out() {
    let mesh = Mesh::of(vec![(userspace_host(), &[]), (userspace_host(), &[])]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let ends = pair(&mesh, "mesh");
    for signal in ["-STOP", "-KILL"] {
        let former = first.process("shoal-tunnel").expect("the tunnel runs");
        Cmd::new("kill").args([signal, &former.to_string()]).ok();
        eventually("a new tunnel runs", PATIENCE, || first.process("shoal-tunnel").filter(|pid| *pid != former));
        await_transfers(ends.each_ref(), LARGE, |_| true);
    }

    // Without its node process, the evicted host does not learn of its eviction and keeps sending.
    let survivor = second.process("shoal-tunnel").expect("the tunnel runs");
    shoal(second, "mesh down").ok();
    await_transfers(ends.each_ref(), 1, |_| true);
    eventually("n2 counts as stopped", PATIENCE, || {
        shoal(first, "mesh doctor").run().stdout.contains("node-stopped").then_some(())
    });
    super::refused(first, "mesh rotate-keys --yes", "until the node on n2 runs again");
    let [inside, evicted] = &ends;
    let inbox = Inbox::open(&inside.netns);
    inbox.await_open(evicted, &inside.addresses());
    shoal(first, "mesh evict --yes n2").ok();
    inbox.await_closed(evicted, &inside.addresses(), AT_ONCE);
    assert!(Inbox::open(&evicted.netns).is_closed(inside, &evicted.addresses()));
    assert_eq!(second.process("shoal-tunnel"), Some(survivor));
}

#[test]
fn a_large_transfer_passes_a_silent_black_hole_and_a_link_with_a_small_mtu() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    // A virtual link passes an unsegmented batch of packets whatever its MTU is.
    mesh.nodes.iter().for_each(|node| ip(&node.host, "link set eth0 gso_max_segs 1"));
    // Only the nodes that services need are watched closely.
    super::serve(first, "web", "--global");
    let ends = [first, second].map(|node| Container::replica(node, "web"));
    await_transfers(ends.each_ref(), LARGE, |_| true);

    // The switch drops larger frames without an ICMP message.
    ip(mesh.lan.switch(), &format!("link set p{} mtu 1420", second.plug));
    await_transfers(ends.each_ref(), LARGE, |_| true);

    // The tunnel now carries less than the 1,280 bytes that IPv6 needs.
    mesh.nodes.iter().for_each(|node| ip(&node.host, "link set eth0 mtu 1300"));
    for (node, peer) in [(first, second), (second, first)] {
        await_tunnel(node, peer, "narrow", |tunnel| tunnel["mtu"].as_u64().is_some_and(|mtu| mtu < 1280));
    }
    await_transfers(ends.each_ref(), LARGE, std::net::IpAddr::is_ipv4);
}
