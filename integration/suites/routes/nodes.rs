//! The node's part of routes: backends on other nodes, the proxy's lifetime, labels and ports.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE, at};
use integration::{Cmd, binaries, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getsid};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

const HOST: &str = "shop.example.com";
/// A name for the test image under which shoal takes it for Traefik.
const TRAEFIK: &str = "localhost/traefik:3";

pub(super) fn api(node: &Node, method: &str, path: &str, body: &Value) -> Value {
    let socket = node.host.root().join("run/node.sock");
    let curl = Cmd::new("curl").args(["-sS", "--fail-with-body", "--noproxy", "*", "-X", method, "--unix-socket"]);
    let curl = curl.arg(socket).args(["--data", &body.to_string(), &format!("http://node/v1/{path}")]);
    serde_json::from_str(&curl.deadline(PATIENCE).ok()).unwrap()
}

fn list(node: &Node) -> Value {
    api(node, "GET", "http-routes", &Value::Null)
}

/// Routes [`HOST`] to port 8000 of `service`.
pub(super) fn add_route(node: &Node, service: &str) {
    let targets = json!([{"endpoint": {"service": service, "port": 8000}, "weight": 1}]);
    let route = json!({"name": "shop", "rule": format!("Host(`{HOST}`)"), "targets": targets});
    api(node, "PUT", "http-routes/shop", &route);
}

fn proxy(node: &Node) -> Pid {
    let pid = eventually("the proxy runs", PATIENCE, || list(node)["proxy"]["pid"].as_i64());
    Pid::from_raw(pid.try_into().unwrap())
}

/// Returns the DNS resolvers of the node's networks.
fn resolvers(node: &Node) -> Vec<Pid> {
    let pid = |network: std::fs::DirEntry| {
        let record: Value = serde_json::from_slice(&std::fs::read(network.path().join("resolver.pid")).ok()?).ok()?;
        Some(Pid::from_raw(record["pid"].as_i64()?.try_into().ok()?))
    };
    let networks = std::fs::read_dir(node.host.root().join("run/networks")).into_iter().flatten().flatten();
    networks.filter_map(pid).filter(|pid| !has_ended(*pid)).collect()
}

fn has_ended(pid: Pid) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty()
}

/// Returns the whole response to a request for [`HOST`] on port 80 of `node`, or the error.
pub(super) fn get(mesh: &Mesh, node: &Node) -> String {
    let address = node.address;
    let exchange = move || {
        let mut stream = TcpStream::connect((address, 80))?;
        let mut response = String::new();
        stream.set_read_timeout(Some(integration::scaled(PATIENCE)))?;
        stream.write_all(format!("GET / HTTP/1.0\r\nHost: {HOST}\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut response).map(|_| response)
    };
    at(&mesh.client.netns_path(), exchange).unwrap_or_else(|error| error.to_string())
}

pub(super) fn await_response(mesh: &Mesh, node: &Node, text: &str) {
    let what = format!("the response through {} contains {text:?}", node.name);
    eventually(&what, PATIENCE, || get(mesh, node).contains(text).then_some(()));
}

fn await_warning(node: &Node, text: &str) {
    let has_warning = || list(node)["warnings"].to_string().contains(text).then_some(());
    eventually(&format!("{} warns {text:?}", node.name), PATIENCE, has_warning);
}

#[test]
fn a_route_survives_an_update_and_the_death_of_resolver_node_and_proxy() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    let second = &mesh.nodes[1];
    assert!(list(second)["proxy"]["pid"].is_null(), "no proxy runs without a route");
    let create = ["service", "create", "--name", "web", "--constraint", "node.name==n1", "-e", "VERSION=one"];
    let _ = first.shoal(create).args(["--stop-grace-period", "30s", IMAGE]).args(SERVE).ok();
    add_route(first, "web");
    // The service publishes no port, so only the route opens the firewall of the first node.
    await_response(&mesh, second, " one ");
    eventually("the other node's statistics have the route", PATIENCE, || {
        (api(first, "GET", "proxy/stats", &Value::Null)[1]["stats"]["routes"][0]["name"] == "shop").then_some(())
    });
    eventually("the other node's access log has the request", PATIENCE, || {
        api(first, "GET", "proxy/log?node=n2", &Value::Null)[0]["lines"].to_string().contains(HOST).then_some(())
    });

    let is_done = AtomicBool::new(false);
    let failed = std::thread::scope(|scope| {
        let responses = std::iter::repeat_with(|| get(&mesh, second)).take_while(|_| !is_done.load(Ordering::Relaxed));
        let load = scope.spawn(|| responses.filter(|response| !response.contains(" 200 ")).collect::<Vec<_>>());
        let update = ["service", "update", "web", "--env-add", "VERSION=two", "--update-order", "start-first"];
        let outcome = first.shoal(update).args(["--update-monitor", "1s", "--wait"]).deadline(3 * PATIENCE).attempt();
        is_done.store(true, Ordering::Relaxed);
        let _ = outcome.unwrap().expect_success();
        load.join().unwrap()
    });
    assert_eq!(failed.first(), None, "{} requests failed during the update", failed.len());
    await_response(&mesh, second, " two ");

    // A stopped resolver answers nothing, and unlike a dead one it is not replaced.
    let running =
        |node| eventually("a resolver runs", PATIENCE, || Some(resolvers(node)).filter(|all| !all.is_empty()));
    let all = [first, second].map(running).concat();
    let responses = [Signal::SIGSTOP, Signal::SIGKILL].map(|signal| {
        all.iter().for_each(|resolver| kill(*resolver, signal).unwrap());
        get(&mesh, second)
    });
    assert!(responses.iter().all(|response| response.contains(" two ")), "no route needs a resolver: {responses:?}");

    let killed = proxy(second);
    assert_eq!(getsid(Some(killed)), Ok(killed));
    kill(Pid::from_raw(second.agent()), Signal::SIGKILL).unwrap();
    assert!(get(&mesh, second).contains(" two "), "the proxy outlives the node process");
    second.up(None);
    assert_eq!(proxy(second), killed, "the new node process adopts the proxy");
    await_response(&mesh, second, " two ");

    kill(killed, Signal::SIGKILL).unwrap();
    eventually("the proxy has ended", PATIENCE, || has_ended(killed).then_some(()));
    await_response(&mesh, second, " two ");

    let proxies = [proxy(first), proxy(second)];
    let _ = second.shoal(["mesh", "leave", "--yes"]).ok();
    api(first, "DELETE", "http-routes/shop", &Value::Null);
    eventually("both proxies have ended", PATIENCE, || proxies.into_iter().all(has_ended).then_some(()));
}

#[test]
fn labels_are_served_unless_traefik_runs_or_another_container_wants_the_port() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    let second = &mesh.nodes[1];
    let labels = format!("{{traefik.http.routers.shop.rule: 'Host(`{HOST}`)'}}");
    let web = format!("image: '{IMAGE}', command: {SERVE:?}, environment: [VERSION=labelled], expose: [8000]");
    let file = first.host.root().join("compose.yaml");
    std::fs::write(&file, format!("name: shop\nservices:\n  web: {{{web}, labels: {labels}}}\n")).unwrap();
    let _ = first.shoal(["compose", "--file"]).arg(&file).args(["up", "--detach"]).ok();
    await_response(&mesh, first, " labelled ");

    let _ = second.shoal(["load", "-i"]).arg(crate::mesh::rig::archive()).ok();
    let _ = second.shoal(["tag", IMAGE, TRAEFIK]).ok();
    let _ = second.shoal(["run", "--detach", "--name", "front", TRAEFIK]).args(SERVE).ok();
    let listed = eventually("the first node knows of Traefik", PATIENCE, || {
        Some(list(first)).filter(|listed| listed["traefik"] == "container front on n2")
    });
    assert_eq!(listed["routes"], json!([]));
    let _ = second.shoal(["rm", "--force", "front"]).ok();
    await_response(&mesh, first, " labelled ");

    let run = ["run", "--detach", "--name", "other", "--publish", "80:8000", "--env", "VERSION=published", IMAGE];
    let _ = first.shoal(run).args(SERVE).ok();
    await_response(&mesh, first, " published ");
    await_warning(first, "port 80 is held by the container other");
    let _ = first.shoal(["rm", "--force", "other"]).ok();
    // On a slow machine, the reservation may end before the first request.
    eventually("the port is reserved, or open again", PATIENCE, || {
        let is_reserved = list(first)["warnings"].to_string().contains("in case the container other restarts");
        (is_reserved || get(&mesh, first).contains(" labelled ")).then_some(())
    });

    let create = ["service", "create", "--name", "late", "--publish", "80:8000", "--env", "VERSION=service", IMAGE];
    let _ = first.shoal(create).args(SERVE).ok();
    await_response(&mesh, first, " service ");
}

#[test]
fn the_proxy_waits_for_a_port_that_a_program_holds_and_follows_its_binary() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let program = node.host.root().join("shoal-edge");
    let copy = Cmd::new("cp").arg(binaries::built("shoal-edge")).arg(program.with_extension("new"));
    let install = || {
        let _ = copy.ok();
        std::fs::rename(program.with_extension("new"), &program).unwrap();
    };
    install();
    let _ = node.shoal(["mesh", "down"]).ok();
    let _ = node.shoal(["mesh", "up", "--detach"]).env("SHOAL_EDGE", &program).ok();
    let _ = node.shoal(["run", "--detach", "--name", "web", "--env", "VERSION=plain", IMAGE]).args(SERVE).ok();

    let listener = at(&node.host.netns_path(), || TcpListener::bind("0.0.0.0:80").unwrap());
    add_route(node, "web");
    await_warning(node, "port 80 is held by suites");
    drop(listener);
    await_response(&mesh, node, " plain ");

    let old = proxy(node);
    install();
    eventually("a new proxy has taken over", PATIENCE, || (proxy(node) != old && has_ended(old)).then_some(()));
    assert!(get(&mesh, node).contains(" plain "));

    let last = proxy(node);
    let _ = node.shoal(["mesh", "down"]).ok();
    assert!(get(&mesh, node).contains(" plain "), "the proxy outlives the node process");
    let _ = node.shoal(["mesh", "down", "--stop-proxy"]).ok();
    eventually("the proxy has ended", PATIENCE, || has_ended(last).then_some(()));
}

#[test]
fn a_frozen_proxy_is_replaced() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let _ = node.shoal(["run", "--detach", "--name", "web", "--env", "VERSION=plain", IMAGE]).args(SERVE).ok();
    add_route(node, "web");
    await_response(&mesh, node, " plain ");
    let frozen = proxy(node);
    kill(frozen, Signal::SIGSTOP).unwrap();
    eventually("the frozen proxy has ended", PATIENCE, || has_ended(frozen).then_some(()));
    await_response(&mesh, node, " plain ");
}
