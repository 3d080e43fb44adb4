//! Tests mesh nodes behind NAT. The nodes first reach each other through a public relay node, then
//! establish a direct connection by hole punching. After that, they must stay connected even if the
//! relay stops.

use super::{Mesh, Node, PATIENCE};
use integration::{Host, eventually};
use std::net::SocketAddr;

/// A mesh of one public node, which acts as relay, and two nodes behind separate NAT routers.
struct NatMesh {
    mesh: Mesh,
    inner: Vec<(Node, Host)>,
}

impl NatMesh {
    /// Creates the relay node and the two nodes behind NAT. If `knows_relay` is `true`, those two
    /// are given the relay's address explicitly; otherwise they must discover the relay themselves.
    fn new(knows_relay: bool) -> Self {
        let mesh = Mesh::new(1);
        let relay = &mesh.nodes[0];
        let address: SocketAddr = relay.address.parse().expect("an address");
        let peer = eventually("the relay's peer id", PATIENCE, || {
            let id = relay.status()["peer"].as_str()?.to_owned();
            (!id.is_empty()).then_some(id)
        });
        let circuit = format!("/ip4/{}/tcp/{}/p2p/{peer}/p2p-circuit", address.ip(), address.port());
        let token = relay.token(&[]);
        let mut inner = Vec::new();
        for number in 2..=3 {
            let host = Host::new("inside");
            let nat = mesh.lan.plug_behind_nat(&host, number);
            let node =
                Node { host, name: format!("n{number}"), address: format!("{}:4700", nat.inner_address), plug: 0 };
            let relay: &[&str] = if knows_relay { &["--listen", &circuit] } else { &[] };
            let _ = node.up_with(&[relay, &["--join", &token]].concat()).ok();
            inner.push((node, nat.router));
        }
        for (node, _) in &inner {
            eventually(&format!("{} is linked with all", node.name), PATIENCE, || {
                let status = node.status();
                (status["alive"] == 3 && status["connections"] == 2).then_some(())
            });
        }
        Self { mesh, inner }
    }
}

#[test]
fn two_nodes_behind_masquerading_routers_find_a_relay_and_reach_each_other_through_it() {
    let behind = NatMesh::new(false);
    let inner = &behind.inner;
    let _ = inner[0].0.put("through", "the relay");
    eventually("the key is at the other side", PATIENCE, || inner[1].0.get("through"));
}

#[test]
fn two_nodes_behind_masquerading_routers_punch_through_and_outlive_their_relay() {
    let behind = NatMesh::new(true);
    let [(one, _), (two, _)] = &behind.inner[..] else { panic!("two") };
    eventually("a direct connection stands beside the relayed one", PATIENCE, || {
        (one.status()["counters"]["holes_punched"].as_u64() > Some(0)).then_some(())
    });
    behind.mesh.nodes[0].kill();
    // Both nodes see the relay as down but stay connected to each other.
    eventually("the relay is down to both", PATIENCE, || {
        let seen = |node: &Node| (node.status()["alive"].clone(), node.status()["down"].clone());
        (seen(one) == (2.into(), 1.into()) && seen(two) == (2.into(), 1.into())).then_some(())
    });
    let _ = one.put("without", "the relay");
    eventually("the key is at the other side", PATIENCE, || two.get("without"));
}
