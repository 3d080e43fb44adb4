//! Tests network faults between nodes: a blocked port, dropped large packets, missing routes and
//! changed addresses. Requests must be routed only to reachable nodes, and status commands must
//! report the broken path.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE, ask};
use integration::eventually;
use std::net::Ipv4Addr;
use std::time::Duration;

const PORT: u16 = 8095;

/// Applies the nftables rule `which` to a host's incoming packets, replacing the previous rule.
fn drop_arriving(node: &Node, which: &str) {
    let rules = format!(
        "add table inet cut\ndelete table inet cut\n\
         table inet cut {{ chain arriving {{ type filter hook input priority -300; {which}; }}; }}\n"
    );
    let _ = node.host.cmd("nft").args(["-f", "-"]).input(rules).ok();
}

/// Returns the output of `mesh members`, `mesh doctor` and `service explain` on `node`. Each of
/// these commands reports connectivity problems between nodes.
fn report(node: &Node) -> [String; 3] {
    let members = node.shoal(["mesh", "members"]).run();
    // Do not require success, because `mesh doctor` exits with 1 when it finds a problem.
    let doctor = node.shoal(["mesh", "doctor"]).run();
    let explain = node.shoal(["service", "explain", "web"]).run();
    [members.stdout + &members.stderr, doctor.stdout, explain.stdout]
}

/// Waits until `mesh members`, `mesh doctor` and `service explain` on `node` all report a
/// connectivity problem with the node named `other`. Each output must contain the text `cause`.
fn names_the_path(node: &Node, other: &str, cause: &str) {
    eventually(&format!("{} names the path to {other}: {cause}", node.name), PATIENCE, || {
        let named = |text: &String| text.lines().any(|line| line.contains(other)) && text.contains(cause);
        report(node).iter().all(named).then_some(())
    });
}

/// Sends 30 requests to the service through the node address `through`, and panics if any fails.
/// With 30 requests, the chance of never hitting one broken replica out of three is below 1 in
/// 100,000.
fn all_answer(mesh: &Mesh, through: Ipv4Addr) {
    for _ in 0..30 {
        let output = ask(&mesh.client.netns_path(), through, PORT);
        assert!(output.is_some_and(|text| text.contains(" one ")), "no answer through {through}");
    }
}

#[test]
fn requests_are_routed_only_to_reachable_nodes() {
    let mesh = Mesh::new();
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };
    let args = ["service", "create", "--name", "web", "--global", "-p", "8095:8000", "-e", "VERSION=one", "--wait"];
    let _ = first.shoal(args).arg(IMAGE).args(SERVE).deadline(Duration::from_secs(60)).ok();

    drop_arriving(third, "udp dport 4790 drop");
    names_the_path(first, "n3", "4790/udp");
    all_answer(&mesh, first.address);

    // The tunnels adapt to a small MTU, but not to one as small as this.
    drop_arriving(third, "udp dport 4790 meta length > 600 drop");
    names_the_path(first, "n3", "MTU");
    all_answer(&mesh, first.address);
    let _ = third.host.cmd("nft").args(["delete", "table", "inet", "cut"]).ok();

    // Change the IP addresses of all three hosts at once. The first and third hosts end up on
    // different subnets, and only the second host is on both.
    let subnet = first.address.octets()[2];
    let near = |last| Ipv4Addr::new(10, 78, subnet, last);
    let far = |last| Ipv4Addr::new(10, 79, subnet, last);
    let moved = [(first, vec![near(101)]), (second, vec![near(102), far(102)]), (third, vec![far(103)])];
    for (node, addresses) in &moved {
        let _ = node.shoal(["mesh", "down"]).ok();
        let _ = node.host.cmd("ip").args(["addr", "flush", "dev", "eth0"]).ok();
        for address in addresses {
            let _ = node.host.cmd("ip").args(["addr", "add", &format!("{address}/24"), "dev", "eth0"]).ok();
        }
    }
    let _ = mesh.client.cmd("ip").args(["addr", "add", &format!("{}/24", far(104)), "dev", "eth0"]).ok();
    let up = |node: &Node, addresses: &[Ipv4Addr], join: &[&str]| {
        let listen = addresses.iter().flat_map(|address| ["--listen".to_owned(), format!("{address}:4700")]);
        node.shoal(["mesh", "up", "--detach"]).args(listen).args(join).run().expect_success().stderr
    };
    let _ = up(second, &moved[1].1, &[]);
    let token = second.shoal(["mesh", "token", "create"]).ok();
    let token = token.split_whitespace().last().expect("a token");
    for (node, addresses) in [&moved[0], &moved[2]] {
        let output = up(node, addresses, &["--join", token]);
        assert!(output.contains("this host is a member already"), "{output}");
    }
    mesh.all_alive();
    for (node, through) in [(first, near(101)), (second, near(102)), (second, far(102)), (third, far(103))] {
        let client = mesh.client.netns_path();
        let what = format!("{} answers at {through}", node.name);
        // Wait for 12 consecutive successful requests, as a sign that routing has switched to the
        // new host addresses. After that, no request may fail.
        eventually(&what, PATIENCE, || (0..12).all(|_| ask(&client, through, PORT).is_some()).then_some(()));
        all_answer(&mesh, through);
    }
}
