//! The commands `shoal route create|ls|inspect|test|stats|logs|metrics|rm`.

use crate::mesh::rig::{Mesh, Node, PATIENCE, at};
use integration::{Cmd, binaries, eventually};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

/// Requests a path of `shop.test` through `node`, and returns the status.
fn status(mesh: &Mesh, node: &Node, path: &str) -> Option<u16> {
    let address = node.address;
    let request = format!("GET {path} HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\n\r\n");
    at(&mesh.client.netns_path(), move || {
        let mut stream = TcpStream::connect_timeout(&(address, 80).into(), PATIENCE).ok()?;
        stream.set_read_timeout(Some(integration::scaled(PATIENCE))).ok()?;
        stream.write_all(request.as_bytes()).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        answer.get(9..12)?.parse().ok()
    })
}

#[test]
fn a_route_is_added_explained_counted_and_removed() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { unreachable!("the mesh has two nodes") };
    let route = |node: &Node, line: &str| node.shoal(["route"].into_iter().chain(line.split(' ')));
    mesh.serve("web", 8080, 1);
    assert_eq!(route(first, "add shop.test/api --service web:8000 --strip-prefix --tls off").ok(), "shop.test-api\n");
    let misspelt = route(first, "add shop.test --service wbe:8000 --tls off").run().expect_success();
    // A very slow node answers before it has looked at the route.
    let warnings = ["wbe is neither a service", "has not confirmed it yet"];
    assert!(warnings.iter().any(|warning| misspelt.stderr.contains(warning)), "{}", misspelt.stderr);
    for node in &mesh.nodes {
        eventually("the route is served", PATIENCE, || (status(&mesh, node, "/api/") == Some(200)).then_some(()));
    }

    eventually("both routes are listed", PATIENCE, || {
        let listed = route(first, "ls --format {{.Name}}|{{.Target}}|{{.Status}}").ok();
        (listed == "shop.test|wbe:8000|no backend (503)\nshop.test-api|web:8000|1 backend\n").then_some(())
    });
    let summary = route(first, "inspect --pretty shop.test/api").ok();
    assert!(summary.contains("strip_prefix") && summary.contains("web.1 at "), "{summary}");

    let explained = route(first, "test http://shop.test/api/users").ok();
    for part in ["Route:        shop.test-api", "Not chosen:   shop.test", "Backend path: /users", "goes to web.1"] {
        assert!(explained.contains(part), "{explained}");
    }
    let unknown = route(first, "test http://other.test --format {{.status}}").run().expect_code(1);
    assert_eq!(unknown.stdout, "404\n");

    // Each node has answered exactly one request with 200.
    eventually("both nodes are counted", PATIENCE, || {
        let stats = second.json(&["route", "stats", "shop.test/api"]);
        (stats["routes"][0]["backends"][0]["counts"]["statuses"][1] == 2).then_some(())
    });
    let table = route(first, "stats").ok();
    assert!(table.contains("ROUTE/BACKEND") && table.contains("\n  web.1 "), "{table}");
    let metrics = route(first, "metrics").ok();
    let _ = Cmd::new(binaries::tool("promtool", "prometheus")).args(["check", "metrics"]).input(metrics).ok();
    eventually("both nodes have logged their request", PATIENCE, || {
        let log = route(first, "logs shop.test-api").ok();
        let entries: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let logged = |node: &Node| entries.iter().any(|entry| entry["status"] == 200 && entry["node"] == *node.name);
        mesh.nodes.iter().all(logged).then_some(())
    });

    let followed = first.host.root().join("followed");
    let mut follow = route(first, "logs --follow --tail 0").command();
    let mut follow = follow.stdout(std::fs::File::create(&followed).unwrap()).spawn().unwrap();
    eventually("a new request through the other node is printed", PATIENCE, || {
        status(&mesh, second, "/api/later");
        std::fs::read_to_string(&followed).unwrap().contains("/api/later").then_some(())
    });
    follow.kill().and_then(|()| follow.wait()).unwrap();

    assert_eq!(route(first, "rm shop.test/api").ok(), "shop.test-api\n");
    eventually("the other route answers", PATIENCE, || (status(&mesh, second, "/api/") == Some(503)).then_some(()));
    let _ = route(first, "inspect shop.test-api").run().expect_failure();
}

#[test]
fn a_check_has_the_host_and_the_headers_of_its_route() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let listener = at(&node.host.netns_path(), || std::net::TcpListener::bind("0.0.0.0:8000").unwrap());
    listener.set_nonblocking(true).unwrap();
    let _ = node
        .shoal(["run", "--detach", "--name", "web", "--network", "host", crate::mesh::rig::IMAGE, "sleep", "1000"])
        .ok();
    let add = "route add shop.test --service web:8000 --check /up --check-interval 100ms --request-header X-Key:1";
    for (flags, host) in [("", "shop.test"), (" --check-host inner.test:81", "inner.test:81")] {
        let _ = node.shoal(format!("{add}{flags}").split(' ')).ok();
        let head = eventually(&format!("a check asks for {host}"), PATIENCE, || {
            let lines = BufReader::new(listener.accept().ok()?.0).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            head.contains(&format!("host: {host}")).then(|| head.join("\n"))
        });
        assert!(head.contains("x-forwarded-proto: https") && head.contains("x-key: 1"), "{head}");
    }
}
