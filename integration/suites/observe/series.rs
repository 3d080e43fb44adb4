//! The stored series of requests and replicas, autoscaling by them, and forwarding.
//!
//! Prometheus receives the remote write. Loki is not packaged, so a small server stands in for it.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, at};
use crate::observe::programs::{Server, monitoring};
use integration::{Cmd, Host, Scratch, eventually};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

/// A server that answers each request with 500, and logs one line for it.
const FAILING: &str = "mkdir cgi-bin; printf '#!/bin/sh\\necho failed >&2; echo Status: 500; echo' > cgi-bin/index.cgi; \
                       chmod +x cgi-bin/*; exec httpd -f -p 8000";
const ERRORS: &str = r#"sum(shoal_route_requests_total{service="shop",code="5xx"})"#;
const WANTED: &str = "sum(shoal_service_replicas_wanted)";

fn host() -> Host {
    let host = Host::new("series");
    std::fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = '500ms'\n").expect("writable");
    host
}

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' ')).deadline(PATIENCE)
}

/// Waits until the instant query `query` has the one value `value`. `curl` has the API's address.
fn await_value(curl: &Cmd, query: &str, value: &str) {
    let curl = curl.clone().args(["-sfG", "--data-urlencode", &format!("query={query}")]);
    eventually(&format!("{query} is {value}"), 2 * PATIENCE, || {
        let answer: Value = serde_json::from_str(&curl.run().stdout).ok()?;
        (answer["data"]["result"][0]["value"][1] == value).then_some(())
    });
}

fn own_api(node: &Node) -> Cmd {
    let curl = node.host.cmd("curl").arg("--unix-socket").arg(node.host.root().join("run/node.sock"));
    curl.arg("http://localhost/prometheus/api/v1/query")
}

/// Answers one request with `status`, and returns its header in lower case and its body.
fn answer(stream: &TcpStream, status: u16) -> Option<(String, Value)> {
    let mut reader = BufReader::new(stream);
    let mut header = String::new();
    while reader.read_line(&mut header).ok()? > 2 {}
    let header = header.to_lowercase();
    let mut body = vec![0; header.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())?];
    reader.read_exact(&mut body).ok()?;
    write!(reader.into_inner(), "HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n").ok()?;
    Some((header, serde_json::from_slice(&body).ok()?))
}

/// Starts the stand-in for Loki, which fails its first request. Returns the accepted requests.
fn start_loki(mesh: &Mesh) -> mpsc::Receiver<(String, Value)> {
    let listener = at(&mesh.client.netns_path(), || TcpListener::bind("0.0.0.0:3100").unwrap());
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut streams = listener.incoming().flatten();
        streams.next().and_then(|stream| answer(&stream, 503));
        streams.filter_map(|stream| answer(&stream, 204)).try_for_each(|request| sender.send(request))
    });
    receiver
}

#[test]
fn errors_and_replicas_are_stored_once_and_forwarded_after_an_outage() {
    let mesh = Mesh::of(vec![(host(), &[]), (host(), &[]), (host(), &[])]);
    let [first, second, third] = &mesh.nodes[..] else { unreachable!() };
    let address = mesh.client_address;
    let loki = start_loki(&mesh);
    let add_store = shoal(first, &format!("forward add store http://{address}:9090/api/v1/write"));
    let _ = add_store.ok();
    let add = format!("forward add lines http://ops@{address}:3100/loki/api/v1/push --tenant shop --filter failed");
    let add = shoal(first, &add).args(["--password-file", "-"]).input("hunter2\n");
    assert!(add.run().expect_failure().stderr.contains("without encryption"));
    let _ = add.arg("--allow-plaintext").ok();

    let create = "service create --name shop --constraint node.name==n1 --stop-grace-period 0s --autoscale-max 3 \
                  --autoscale-every 500ms --autoscale-up-cooldown 1s --autoscale-query-target 50 --autoscale-query";
    let create = |query: &str| shoal(first, create).args([query, IMAGE, "sh", "-c", FAILING]).run();
    assert!(create("sum(").expect_failure().stderr.contains("service shop: autoscale.metrics.query: invalid query"));
    let _ = create(ERRORS).expect_success();
    let _ = shoal(first, "route add /shop -s shop:8000 --strip-prefix").ok();
    let explained = |text: &str| shoal(first, "service explain shop").ok().contains(text).then_some(());
    eventually("the empty query is a condition", PATIENCE, || explained("its query returns no series"));

    let url = format!("http://{}/shop/", second.address);
    let status = || mesh.client.cmd("curl").args(["-so/dev/null", "-w%{http_code}", &url]).run().stdout;
    eventually("the route leads to the replica", PATIENCE, || {
        shoal(second, "route ls").ok().contains("1 backend").then_some(())
    });
    assert!((0..82).all(|_| status() == "500"));
    await_value(&own_api(first), ERRORS, "82");
    await_value(&own_api(first), r#"sum(min_over_time(shoal_route_requests_total{code="5xx"}[1m]))"#, "0");
    await_value(&own_api(first), r#"sum(shoal_route_response_seconds_bucket{le="+Inf"})"#, "82");
    await_value(&own_api(first), WANTED, "2");
    await_value(&own_api(first), r#"shoal_node_up{node="n3"}"#, "1");
    let metrics = &first.json(&["service", "stats", "shop", "--since", "2m"])["subjects"][0]["metrics"];
    assert!(metrics["errors"]["max"].as_f64() > Some(0.0) && metrics["latency"].is_object(), "{metrics}");
    assert!(metrics["replicas_ready"]["max"].as_f64().is_some_and(|max| max <= 2.0), "{metrics}");
    assert!(shoal(first, "service stats shop --metric shoal_route_requests_total").ok().contains("code=5xx"));

    let mut lines = 0;
    while lines < 82 {
        let (header, body) = loki.recv_timeout(integration::scaled(PATIENCE)).expect("Loki gets all lines");
        assert!(header.contains("x-scope-orgid: shop") && header.contains("basic b3bzomh1bnrlcji="), "{header}");
        // The second replica may have answered the last requests.
        for stream in body["streams"].as_array().unwrap() {
            assert!(matches!(stream["stream"]["container"].as_str(), Some("shop.1" | "shop.2")), "{stream}");
            lines += stream["values"].as_array().unwrap().len();
        }
    }
    assert_eq!(lines, 82);

    // Prometheus has not run yet. The node that counted the requests dies before it starts.
    eventually("the outage is a condition", PATIENCE, || {
        shoal(first, "mesh doctor").run().stdout.contains("the target does not answer").then_some(())
    });
    let list = shoal(first, "forward ls").run().expect_success();
    assert!(list.stdout.contains("retrying") && !format!("{}{}", list.stdout, list.stderr).contains("hunter2"));
    second.kill();
    await_value(&own_api(third), &format!("max_over_time({ERRORS}[1m:1s])"), "82");
    await_value(&own_api(third), WANTED, "2");
    let scratch = Scratch::new("receiver");
    let prometheus = mesh.client.cmd(monitoring("prometheus")).arg("--storage.tsdb.path").arg(scratch.path());
    let _prometheus =
        Server::start(&prometheus.args(["--config.file=/dev/null", "--web.enable-remote-write-receiver"]));
    second.up(None);
    let remote = mesh.client.cmd("curl").arg("http://127.0.0.1:9090/api/v1/query");
    await_value(&remote, "vector(1)", "1");
    // This keeps the cursors, and ends the pauses between the attempts.
    let _ = add_store.arg("--replace").ok();
    await_value(&remote, r#"max_over_time(shoal_route_requests_total{code="5xx",node="n2"}[5m])"#, "82");
    await_value(&remote, "count(count_over_time(shoal_service_replicas_wanted[5m]))", "1");
    await_value(&remote, "count(count_over_time(node_load1[5m]))", "3");
    eventually("both targets have accepted data", PATIENCE, || {
        (!shoal(first, "forward ls").ok().contains("nothing sent yet")).then_some(())
    });
    let _ = shoal(first, "forward rm store lines").ok();
    // The proxy outlives its node process, and the next one stores its requests.
    third.terminate();
    let _ = mesh.client.cmd("curl").args(["-s", &format!("http://{}/shop/?[1-3]", third.address)]).ok();
    third.up(None);
    await_value(&own_api(third), r#"sum(shoal_route_requests_total{node="n3"})"#, "3");
    // A node stores none of the mesh's series in its first seconds, so no writer sees the removal.
    for node in [first, second, third] {
        node.terminate();
        node.up(None);
    }
    let _ = shoal(first, "service rm shop").ok();
    await_value(&own_api(first), "absent(shoal_service_replicas_wanted)", "1");
}

#[test]
fn a_large_project_is_forwarded_apart_from_the_others() {
    let mesh = Mesh::of(vec![(host(), &[])]);
    let node = &mesh.nodes[0];
    let scratch = Scratch::new("receiver");
    let prometheus = mesh.client.cmd(monitoring("prometheus")).arg("--storage.tsdb.path").arg(scratch.join("data"));
    let _prometheus =
        Server::start(&prometheus.args(["--config.file=/dev/null", "--web.enable-remote-write-receiver"]));
    let _ = shoal(node, &format!("forward add store http://{}:9090/api/v1/write", mesh.client_address)).ok();
    // The cursor must not pass the samples before they are stored.
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1;
    let _ = shoal(node, "mesh down").ok();
    let padding = "x".repeat(60_000);
    let mut file = std::fs::File::create(scratch.join("samples")).unwrap();
    for (project, count) in [("small", 1), ("large", 80), ("too-large", 540), ("", 540)] {
        for number in 0..count {
            writeln!(file, r#"m{{shoal_project_id="{project}",n="{number}",padding="{padding}"}} 1 {now}"#).unwrap();
        }
    }
    // An unoptimised build parses these 70 MB slowly.
    let _ = shoal(node, "system import-metrics").arg(scratch.join("samples")).deadline(4 * PATIENCE).ok();
    node.up(None);
    let remote = mesh.client.cmd("curl").arg("http://127.0.0.1:9090/api/v1/query");
    await_value(&remote, "count(count_over_time(m[1h]))", "81");
    await_value(&remote, &format!("count(timestamp(node_load1) > {now})"), "1");
    // The sender halves its window before it drops one, and reads 32 MB of labels for each half.
    eventually("the drop is a condition", 4 * PATIENCE, || {
        shoal(node, "mesh doctor").run().stdout.find("has too many series")
    });
}
