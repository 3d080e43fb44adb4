//! Tests a mesh's lifecycle: join, run a service, lose two of three nodes, recover and leave.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, addresses_in, ask, at};
use integration::eventually;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// Waits until a DNS lookup of `name` inside `container` returns `count` addresses, and returns
/// them. Counts IPv6 addresses if `six` is `true`, and IPv4 addresses otherwise.
fn lookup(node: &Node, container: &str, name: &str, six: bool, count: usize) -> Vec<IpAddr> {
    let what = format!("{name} has {count} addresses (IPv6: {six}) in a container of {}", node.name);
    eventually(&what, PATIENCE, || {
        let found = addresses_in(&node.shoal(["exec", container, "nslookup", name]).run().stdout, six);
        (found.len() == count).then(|| found.iter().map(|text| text.parse().expect("an address")).collect())
    })
}

/// Checks DNS for the three-replica service `web`. The name `web` must resolve to one virtual IPv4
/// address. It and the virtual IPv6 address are balanced across all replicas. The name `tasks.web`
/// must resolve to the replicas' own addresses.
fn names_lead_to_all_instances(mesh: &Mesh) {
    let first = &mesh.nodes[0];
    let _ = first.shoal(["service", "create", "--name", "idle", "--replicas", "0", IMAGE]).ok();
    let mut containers = Vec::new();
    for node in &mesh.nodes {
        let ids = node.shoal(["ps", "-q", "--no-trunc"]).ok();
        let id = ids.split_whitespace().next().expect("an instance runs on every node").to_owned();
        let netns = node.host.root().join("run/containers").join(&id).join("netns");
        containers.push((node, id, netns));
    }
    for six in [false, true] {
        let mut hosts = BTreeSet::new();
        for (node, id, netns) in &containers {
            let own = node.virtual_addresses("web")[usize::from(six)];
            let listed = if six { Vec::new() } else { vec![own] };
            for name in ["web", "web.mesh"] {
                assert_eq!(lookup(node, id, name, six, listed.len()), listed);
            }
            for _ in 0..10 {
                let text = ask(netns, own, 8000).unwrap_or_else(|| panic!("{own} does not answer on {}", node.name));
                hosts.insert(text.split_whitespace().next().expect("a host name").to_owned());
            }
            for address in lookup(node, id, "tasks.web", six, 3 * listed.len()) {
                assert!(ask(netns, address, 8000).is_some(), "{address} does not answer on {}", node.name);
            }
        }
        assert_eq!(hosts.len(), 3, "30 connections reached {hosts:?}");
    }
    // Check that a connection to a service without instances is refused immediately instead of
    // timing out.
    let (node, id, netns) = &containers[1];
    let idle = SocketAddr::new(lookup(node, id, "idle", false, 1)[0], 8000);
    assert_eq!(node.json(&["service", "inspect", "idle"])[0]["virtual_addresses"][0], idle.ip().to_string());
    let refused = at(netns, move || TcpStream::connect_timeout(&idle, PATIENCE).expect_err("nothing runs").kind());
    assert_eq!(refused, ErrorKind::ConnectionRefused);
    let _ = first.shoal(["service", "rm", "idle"]).ok();
    // With `--endpoint-mode dnsrr` (DNS round robin), the service name resolves to the replicas'
    // addresses instead of a virtual IP.
    let _ = first.shoal(["service", "update", "--endpoint-mode", "dnsrr", "web"]).ok();
    assert_eq!(lookup(node, id, "web", false, 3), lookup(node, id, "tasks.web", false, 3));
}

#[test]
fn three_node_mesh_serves_and_survives_losing_two_nodes() {
    let mut mesh = Mesh::new();
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };

    // Check that a key written on one node can be read on another.
    let _ = first.shoal(["kv", "put", "color", "blue"]).ok();
    eventually("the key is at the third node", PATIENCE, || {
        (third.shoal(["kv", "get", "color"]).run().stdout.trim() == "blue").then_some(())
    });

    // Run three replicas although only the first node has the image. The other nodes must fetch the
    // image from it.
    mesh.serve("web", 8080, 3);
    let client = mesh.client_address.to_string();
    for node in &mesh.nodes {
        assert!(node.shoal(["images"]).ok().contains("localhost/mesh"), "{} has the image", node.name);
        let mut hosts = BTreeSet::new();
        eventually(&format!("all instances answer through {}", node.name), PATIENCE, || {
            let text = mesh.ask(node, 8080)?;
            let words: Vec<&str> = text.split_whitespace().collect();
            assert_eq!(words.last(), Some(&client.as_str()), "{text}");
            hosts.insert(words[0].to_owned());
            (hosts.len() == 3).then_some(())
        });
    }

    let _ = first.shoal(["mesh", "token", "create", "--api"]).ok();
    crate::mesh::openapi::are_as_described(first);

    names_lead_to_all_instances(&mesh);

    // Disconnect and kill two of the three hosts. The remaining node must still accept writes, and
    // must take over the replicas.
    for node in [second, third] {
        mesh.lan.cable(node.plug, false);
        node.kill();
    }
    let began = Instant::now();
    let _ = first.shoal(["kv", "put", "color", "red"]).deadline(Duration::from_secs(15)).ok();
    // With two of three nodes dead, creating and scaling a service must still return quickly.
    for words in [
        &["service", "create", "-d", "--name", "late", IMAGE, "sleep", "1000"][..],
        &["service", "scale", "-d", "late=2"][..],
    ] {
        let requested_at = Instant::now();
        let _ = first.shoal(words).ok();
        // The command should take about one second, because writes need no quorum and wait only
        // briefly for the dead peers. The assertion allows ten seconds for slow test machines.
        println!("two of three killed: {words:?} took {:?}", requested_at.elapsed());
        assert!(
            requested_at.elapsed() < integration::scaled(Duration::from_secs(10)),
            "{words:?} took {:?}",
            requested_at.elapsed()
        );
    }
    eventually("the last node runs all three", PATIENCE, || {
        (first.shoal(["ps", "-q"]).ok().split_whitespace().count() == 5).then_some(())
    });
    println!("two of three killed: all replicas on the last after {:?}", began.elapsed());
    let _ = first.shoal(["service", "rm", "late"]).ok();
    assert!(mesh.answers(first, 8080).contains(" one "));

    // Restart the two killed nodes, and wait until all three nodes report the same digest of the
    // replicated state.
    for node in &mesh.nodes[1..] {
        mesh.lan.cable(node.plug, true);
        node.up(None);
    }
    mesh.all_alive();
    eventually("equal digests", PATIENCE, || {
        let digests: BTreeSet<String> =
            mesh.nodes.iter().map(|node| node.json(&["mesh", "status"])["root"].to_string()).collect();
        (digests.len() == 1).then_some(())
    });
    assert_eq!(mesh.nodes[2].shoal(["kv", "get", "color"]).ok().trim(), "red");

    // The returning nodes must not start instances of a service that was removed while they were
    // down.
    for node in &mesh.nodes[1..] {
        let all = node.shoal(["ps", "-a"]).ok();
        assert!(!all.contains("late."), "{} runs a service that was removed: {all}", node.name);
    }

    // Removing the service must remove its containers from every node and close its published port.
    let _ = mesh.nodes[1].shoal(["service", "rm", "web"]).ok();
    for node in &mesh.nodes {
        eventually(&format!("no container is left on {}", node.name), PATIENCE, || {
            node.shoal(["ps", "-aq"]).ok().trim().is_empty().then_some(())
        });
    }
    assert!(mesh.ask(&mesh.nodes[0], 8080).is_none());

    // Check that `node rm` refuses to remove a node that is alive.
    let kept = mesh.nodes[0].shoal(["node", "rm", "n3"]).run().expect_failure();
    assert!(kept.stderr.contains("node n3 is not down and can't be removed"), "{}", kept.stderr);

    // Run a one-off task on n3, then make n3 leave the mesh. Leaving must remove the node's mesh
    // network interfaces and service containers, and the finished task must not be run again.
    let once =
        ["service", "create", "--name", "once", "--restart-condition", "none", "--constraint", "node.name == n3"];
    let _ = mesh.nodes[0].shoal(once).args(["--wait", IMAGE, "true"]).deadline(PATIENCE).ok();
    let mut last = mesh.nodes.pop().expect("three nodes");
    assert!(!last.shoal(["ps", "-aq"]).ok().trim().is_empty());
    let _ = last.shoal(["mesh", "leave", "--yes"]).ok();
    assert!(last.shoal(["ps", "-aq"]).ok().trim().is_empty());
    assert_eq!(mesh.nodes[0].json(&["service", "inspect", "once"])[0]["finished"], 1);
    eventually("the node has ended", PATIENCE, || {
        let links = last.host.cmd("ip").args(["link", "show"]).ok();
        (!links.contains("sh-")).then_some(())
    });
    eventually("two members are left", PATIENCE, || {
        let members = mesh.nodes[0].json(&["mesh", "members"]);
        (members.as_array().is_some_and(|all| all.len() == 2)).then_some(())
    });

    // Joining must fail if the join token is truncated, or if a running node already has the
    // requested node name.
    let token = mesh.nodes[0].shoal(["mesh", "token", "create"]).ok();
    let token = token.split_whitespace().last().expect("a token");
    let join = |token: &str| {
        let args =
            ["mesh", "up", "--detach", "--name", "n2", "--listen", &format!("{}:4700", last.address), "--join", token];
        last.shoal(args).run().expect_failure().stderr
    };
    let output = join(&token[..60]);
    assert!(output.contains("its end is missing"), "{output}");
    let output = join(token);
    assert!(output.contains("a living node of the mesh is called n2 already"), "{output}");
    last.name = "n4".to_owned();
    last.up(Some(token));
    eventually("three members again", PATIENCE, || {
        (mesh.nodes[0].json(&["mesh", "status"])["alive"] == 3).then_some(())
    });
    last.kill();
    mesh.lan.cable(last.plug, false);
    // Each node has its own view of liveness, so ask the node that runs `node rm`.
    eventually("it is down", PATIENCE, || {
        let table = mesh.nodes[1].shoal(["node", "ls"]).ok();
        table.lines().any(|line| line.contains(" n4 ") && line.contains(" Down ")).then_some(())
    });
    assert_eq!(mesh.nodes[1].shoal(["node", "rm", "n4"]).ok().trim(), "n4");
    eventually("the node is no longer listed", PATIENCE, || {
        (!mesh.nodes[0].shoal(["node", "ls"]).ok().contains("n4")).then_some(())
    });
}
