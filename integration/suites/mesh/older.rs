//! Upgrades a whole mesh from an older version while clients use its routes.

use crate::mesh::rig::{Mesh, PATIENCE, enter};
use integration::{Cmd, Host, Scratch, binaries, eventually, pace};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const GIVE_UP: Duration = Duration::from_secs(10);

/// Sends one request to the proxy of a node, and returns the answer unless it is a success.
fn failure(node: Ipv4Addr) -> Option<String> {
    let ask = || {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::from((node, 80)), GIVE_UP)?;
        stream.set_read_timeout(Some(GIVE_UP))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).map(|_| answer)
    };
    let answer = ask().unwrap_or_else(|error| error.to_string());
    (!answer.starts_with("HTTP/1.1 200")).then(|| format!("{node}: {answer:?}"))
}

#[test]
#[ignore = "needs the binaries of an older version"]
fn the_routes_of_an_older_node_lose_no_request_in_the_upgrade() {
    let old = std::env::var_os("SHOAL_OLDER").expect("SHOAL_OLDER is the folder of the older binaries");
    let links = Scratch::new("programs");
    let install = |name: &str, folder: &Path| {
        let _ = Cmd::new("ln").arg("-sfn").arg(folder).arg(links.join(name)).ok();
        links.join(name)
    };
    let host = |name| (Host::new("node").with_binaries(&install(name, old.as_ref())), &[][..]);
    let mesh = Mesh::of(["n1", "n2", "n3"].map(host).into());
    let first = &mesh.nodes[0];
    mesh.serve("web", 8081, 3);
    let _ = first.shoal("route add / --service web:8000".split(' ')).ok();
    let requests = AtomicUsize::new(0);
    let upgrade = || {
        for node in &mesh.nodes {
            let before = requests.load(Ordering::Relaxed);
            eventually("clients send requests", PATIENCE, || {
                (requests.load(Ordering::Relaxed) > before + 300).then_some(())
            });
            let _ = first.shoal(["project", "create", "shop"]).run().expect_failure();
            let _ = node.shoal(["mesh", "down"]).ok();
            install(&node.name, &binaries::folder());
            node.up(None);
            mesh.all_alive();
        }
        let update = "service update web --env-add VERSION=two --update-order start-first --update-monitor 1s --wait";
        let _ = first.shoal(update.split(' ')).deadline(3 * PATIENCE).ok();
        let _ = first.shoal(["project", "create", "shop"]).ok();
    };
    let outside = mesh.client.netns_path();
    let addresses: Vec<Ipv4Addr> = mesh.nodes.iter().map(|node| node.address).collect();
    let failures = std::thread::scope(|scope| {
        let wait = || {
            enter(&outside);
            eventually("the route answers", PATIENCE, || {
                addresses.iter().all(|at| failure(*at).is_none()).then_some(())
            });
        };
        scope.spawn(wait).join().expect("the route answers");
        let upgrading = scope.spawn(upgrade);
        let outside = &outside;
        let addresses = &addresses;
        let requests = &requests;
        let load = move || {
            enter(outside);
            let mut failures = Vec::new();
            while !upgrading.is_finished() {
                failures.extend(addresses.iter().filter_map(|node| failure(*node)));
                requests.fetch_add(addresses.len(), Ordering::Relaxed);
                pace(Duration::from_millis(5));
            }
            failures
        };
        scope.spawn(load).join().expect("the client does not panic")
    });
    println!("upgrade with routes: {} of {} failed", failures.len(), requests.into_inner());
    assert!(failures.is_empty(), "{failures:#?}");
}
