//! Tests the kernel's WireGuard against `shoal-tunnel`. `soak wireguard` runs this in a VM.

use super::tunnels::is_readable_on_lan;
use super::{
    Container, Inbox, await_path, await_transfers, create_network, disconnect, reconnect, serve, userspace_host,
};
use crate::mesh::rig::Mesh;
use integration::Host;

#[test]
#[ignore = "needs a kernel with WireGuard: run cargo xtask soak wireguard"]
fn kernel_and_user_space_nodes_talk_and_relay_for_each_other() {
    let mesh = Mesh::of(vec![(Host::new("node"), &[]), (userspace_host(), &[]), (Host::new("node"), &[])]);
    let [kernel, user, far] = &mesh.nodes[..] else { panic!("three nodes") };
    create_network(&mesh.nodes, "back", "");
    serve(kernel, "web", "--global --network back");
    let [on_kernel, on_user, on_far] = [kernel, user, far].map(|node| Container::replica(node, "web"));
    assert!(!is_readable_on_lan(&mesh, [&on_kernel, &on_user]));
    await_transfers([&on_kernel, &on_far], 64, |_| true);
    for (node, uses_driver) in [(kernel, true), (user, false), (far, true)] {
        let devices = node.host.cmd("ip").args(["link", "show", "type", "wireguard"]).ok();
        assert_eq!(devices.contains("sh-wg"), uses_driver, "{}", node.name);
        assert_eq!(node.process("shoal-tunnel").is_none(), uses_driver, "{}", node.name);
    }
    let outsider = Container::run(kernel, "--network mesh");
    for replica in [&on_kernel, &on_user] {
        assert!(Inbox::open(&replica.netns).is_closed(&outsider, &replica.addresses()));
    }

    for (node, replica, relay) in [(user, &on_user, kernel), (kernel, &on_kernel, user)] {
        disconnect(&far.host, node.address);
        await_path([node, far], Some(relay));
        await_transfers([replica, &on_far], 64, |_| true);
        reconnect(&far.host);
        await_path([node, far], None);
    }
}
