//! Routes and readiness checks that compose files declare, in stacks and with `compose up`.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::eventually;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// A server whose page `/` is its host name, and whose page `/ready` can be deleted.
const SERVER: &str = "mkdir -p /www; hostname > /www/index.html; touch /www/ready; exec httpd -f -p 80 -h /www";
const READY: &str = "ready: {http: /ready, interval: 100ms, timeout: 20s}";

/// Writes a compose file with two replicas of the service `web`, which also has the `keys`.
fn write(node: &Node, keys: &str) -> PathBuf {
    let file = node.host.root().join("compose.yaml");
    let web = format!("image: '{IMAGE}', command: [sh, -c, '{SERVER}'], stop_signal: KILL, deploy: {{replicas: 2}}");
    std::fs::write(&file, format!("name: shop\nservices:\n  web: {{{web}, {keys}}}\n")).unwrap();
    file
}

/// Waits until eight requests in a row for `url` through `node` are answered by exactly `servers`.
fn await_servers(mesh: &Mesh, node: &Node, url: &str, servers: &[String]) {
    let curl = mesh.client.cmd("curl").args(["--silent", "--noproxy", "*", "--max-time", "20", "--connect-to"]);
    let curl = curl.arg(format!("::{}:", node.address)).args([url; 8]).deadline(8 * PATIENCE);
    eventually(&format!("{servers:?} answer {url} through {}", node.name), PATIENCE, || {
        let output = curl.run().stdout;
        let seen: BTreeSet<&str> = output.lines().collect();
        (output.lines().count() == 8 && seen == servers.iter().map(String::as_str).collect()).then_some(())
    });
}

/// Returns the short ids of the running containers on `node`, which are also their host names.
fn containers(node: &Node) -> Vec<String> {
    let mut ids: Vec<String> = node.shoal(["ps", "--quiet"]).ok().lines().map(str::to_owned).collect();
    ids.sort();
    ids
}

#[test]
fn a_replica_that_fails_its_check_leaves_all_proxies_and_keeps_running() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    let second = &mesh.nodes[1];
    let deploy = |route: &str| {
        let keys = format!("ports: ['8080:80'], x-mesh: {{routes: [{{host: {route}, tls: 'off'}}], {READY}}}");
        let _ = first.shoal(["stack", "deploy", "--wait", "-c"]).arg(write(first, &keys)).deadline(3 * PATIENCE).ok();
    };
    deploy("shop.test");
    let running = || mesh.nodes.iter().flat_map(|node| containers(node).into_iter().map(move |id| (node, id)));
    let (nodes, ids): (Vec<&Node>, Vec<String>) = running().unzip();
    await_servers(&mesh, second, "http://shop.test/", &ids);

    let _ = nodes[0].shoal(["exec", &ids[0], "rm", "/www/ready"]).ok();
    for node in &mesh.nodes {
        await_servers(&mesh, node, "http://shop.test/", &ids[1..]);
        await_servers(&mesh, node, "http://published.test:8080/", &ids[1..]);
    }
    eventually("`service ps` names the cause", PATIENCE, || {
        let ps = second.shoal(["service", "ps", "--no-trunc", "shop_web"]).ok();
        (ps.contains("Not ready") && ps.contains("GET /ready on port 80 failed: status 404")).then_some(())
    });

    let _ = nodes[0].shoal(["exec", &ids[0], "touch", "/www/ready"]).ok();
    deploy("new.test");
    await_servers(&mesh, second, "http://new.test/", &ids);
    assert_eq!(running().map(|(_, id)| id).collect::<Vec<_>>(), ids);
}

#[test]
fn containers_of_compose_up_follow_their_own_check_and_that_of_traefik_labels() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let balancer = "traefik.http.services.web.loadbalancer";
    for keys in [
        format!("expose: [80], x-mesh: {{routes: [{{host: shop.test, tls: 'off'}}], {READY}}}"),
        format!(
            "labels: ['traefik.http.routers.web.rule=Host(`shop.test`)', {balancer}.server.port=80, \
             {balancer}.healthcheck.path=/ready, {balancer}.healthcheck.interval=100ms]"
        ),
    ] {
        let _ = node.shoal(["compose", "-f"]).arg(write(node, &keys)).args(["up", "--detach"]).ok();
        let ids = containers(node);
        await_servers(&mesh, node, "http://shop.test/", &ids);
        let _ = node.shoal(["exec", &ids[0], "rm", "/www/ready"]).ok();
        await_servers(&mesh, node, "http://shop.test/", &ids[1..]);
        let _ = node.shoal(["exec", &ids[0], "touch", "/www/ready"]).ok();
        await_servers(&mesh, node, "http://shop.test/", &ids);
    }
}

#[test]
fn commands_name_a_faulty_route_and_only_the_ports_that_the_proxy_keeps() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let file = write(node, "expose: [80], labels: [traefik.http.routers.web.middlewares=login@file]");
    let up = node.shoal(["compose", "-f"]).arg(file).args(["up", "--detach"]).run().expect_success();
    assert!(up.stderr.contains("route web@traefik answers 503") && up.stderr.contains("login@file"), "{}", up.stderr);

    let publish = |port: &str| {
        let create = node.shoal(["service", "create", "--dry-run", "--name", "late", "--publish", port, IMAGE]);
        create.run().expect_success().stderr
    };
    assert!(!publish("80:80").contains("is held by"));
    let _ = node.shoal(["route", "add", "old.test", "--redirect", "http://new.test", "--keep-slashes"]).ok();
    assert!(publish("80:80").contains("is held by shoal-edge"));
    let stats = node.shoal(["route", "stats"]).ok();
    assert!(stats.contains("faulty (503)") && stats.contains("redirect") && !stats.contains("no backend"), "{stats}");

    let file = write(node, "labels: [traefik.http.routers.other.middlewares=login@file]");
    let deploy = node.shoal(["stack", "deploy", "--detach", "other", "-c"]).arg(file).run().expect_success();
    assert!(deploy.stderr.contains("route other@traefik answers 503"), "{}", deploy.stderr);
}
