//! PromQL over a mesh and on a single host, asked by promtool, vmalert and Grafana's requests.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use crate::observe::dashboards;
use crate::observe::programs::{Server, monitoring};
use integration::{Cmd, Host, Scratch, eventually, soon};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

/// The data source on `shoal ui`, and on the TLS listener.
const UI: &str = "http://127.0.0.1:4780/prometheus";
const TLS: &str = "https://127.0.0.1:4702/prometheus";
/// The number of the public dashboards' queries that need a series which is not stored.
const EMPTY_QUERIES_MAX: usize = 18;

fn host(name: &str) -> Host {
    let host = Host::new(name);
    std::fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = '500ms'\n").unwrap();
    host
}

/// Returns the status and the body of a request.
fn send(curl: Cmd) -> (u16, Value) {
    let output = curl.args(["-sk", "-w", "\n%{http_code}"]).run().stdout;
    let (body, status) = output.rsplit_once('\n').expect("curl prints the status after the body");
    (status.parse().expect("a status"), serde_json::from_str(body).unwrap_or_else(|_| body.into()))
}

fn post(curl: Cmd, url: &str, form: &[&str]) -> (u16, Value) {
    send(curl.args(form.iter().flat_map(|pair| ["--data-urlencode", *pair])).arg(url))
}

/// Waits until `promtool query ARGUMENTS` prints all `texts`.
fn promtool(host: &Host, arguments: &[&str], texts: &[&str]) {
    let mut output = String::new();
    let found = soon(PATIENCE, || {
        let outcome = host.cmd(monitoring("promtool")).arg("query").args(arguments).run();
        output = outcome.stdout + &outcome.stderr;
        texts.iter().all(|text| output.contains(text)).then_some(())
    });
    assert!(found.is_some(), "promtool query {arguments:?} lacks one of {texts:?}:\n{output}");
}

#[test]
fn clients_of_prometheus_query_a_mesh_with_a_silent_node() {
    let mesh = Mesh::of(vec![(host("query"), &["--api", "127.0.0.1:4702"]), (host("query"), &[])]);
    let [first, second] = &mesh.nodes[..] else { unreachable!("the mesh has two nodes") };
    let _ui = Server::start(&first.shoal(["ui", "--port", "4780"]));
    let create = ["service", "create", "--name", "web", "--mode", "global", "--stop-grace-period", "0s", "--wait"];
    let _ = first.shoal(create).args([IMAGE, "sleep", "1000"]).ok();
    let token = first.shoal(["mesh", "token", "create", "--api", "--role", "reader"]).ok();
    let token = token.split_whitespace().last().expect("a token");

    let host = &first.host;
    let replicas = r#"count by (node) (rate(container_cpu_usage_seconds_total{service="web"}[5s]))"#;
    let both = [r#"{node="n1"} =>"#, r#"{node="n2"} =>"#];
    promtool(host, &["instant", UI, replicas], &both);
    promtool(host, &["range", "--step=1s", UI, replicas], &both);
    promtool(host, &["series", "--match=node_load1", UI], &[r#"instance="n2", job="node", node="n2""#]);
    promtool(host, &["labels", UI, "node"], &["n1\nn2\n"]);
    promtool(host, &["instant", UI, "sum(shoal_service_replicas_wanted)"], &["{} => 2 @"]);
    grafana_finds_what_it_asks_for(first, token);
    public_dashboards_are_filled(host);
    an_ended_container_leaves_the_sum(first);
    queries_over_their_limits_make_no_member_suspect(&mesh);

    kill(Pid::from_raw(second.agent()), Signal::SIGSTOP).expect("the node runs");
    let (status, answer) = post(host.cmd("curl"), &format!("{UI}/api/v1/query"), &["query=node_load1"]);
    second.kill();
    assert!(status == 200 && answer["warnings"].to_string().contains("n2 did not answer"), "frozen: {answer}");

    let (_, answer) = post(host.cmd("curl"), &format!("{UI}/api/v1/query"), &["query=last_over_time(node_load1[5m])"]);
    let warnings = answer["warnings"].to_string();
    assert!(warnings.contains("n2 did not answer") && warnings.contains("the summary that n1 keeps"), "{answer}");
    assert_eq!(answer["data"]["result"][1]["metric"]["node"], "n2", "{answer}");
    let outcome = first.shoal(["query", "up"]).run();
    let rows: Vec<String> =
        outcome.stdout.lines().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(rows, ["METRIC JOB NODE VALUE", "up node n1 1", "up node n2 0"]);
    assert!(outcome.stderr.contains("warning: n2 did not answer"), "{}", outcome.stderr);
    vmalert_fires_for_the_silent_node(host, token);
}

/// Sends the requests of Grafana's data source, with the token as a password.
fn grafana_finds_what_it_asks_for(node: &Node, token: &str) {
    let curl = || node.host.cmd("curl").args(["--config", "-"]).input(format!("user = grafana:{token}"));
    let post = |path: &str, form: &[&str]| post(curl(), &format!("{TLS}/api/v1/{path}"), form);
    let get = |path: &str| send(curl().arg("-g").arg(format!("{TLS}/api/v1/{path}")));
    let sum = json!({"status": "success", "data": {"resultType": "scalar", "result": [4, "2"]}});
    assert_eq!(post("query", &["query=1+1", "time=4", "unknown=1"]), (200, sum));
    let (_, build) = get("status/buildinfo");
    assert!(build["data"]["version"] == "3.5.0" && build["data"]["features"].is_null(), "{build}");
    assert_eq!(get("rules/test/test"), (404, "404 page not found\n".into()));
    assert_eq!(post("query_exemplars", &["query=up"]).1["data"], json!([]));
    assert_eq!(post("labels", &["match[]=node_load1"]).1["data"], json!(["__name__", "instance", "job", "node"]));
    assert_eq!(get("label/U__no_64_e/values?match[]=up&start=0.5&limit=40000").1["data"], json!(["n1", "n2"]));
    let (_, names) = get("label/__name__/values?limit=3");
    assert!(names["data"][2].is_string() && names["warnings"] == json!(["results truncated due to limit"]), "{names}");
    let (_, series) = post("series", &[r#"match[]=up{node="n1"}"#, r#"match[]=node_load1{node="n2"}"#]);
    assert_eq!(series["data"].as_array().map(Vec::len), Some(2), "{series}");
    assert_eq!(get("metadata").1["data"]["node_load1"][0]["type"], "gauge");
    assert_eq!(get("targets").1["data"]["activeTargets"][1]["health"], "up");
    for (path, form, status, kind) in [
        ("query", &["query=sum("][..], 400, "bad_data"),
        ("query_range", &["query=up", "start=0", "end=11001", "step=1"], 400, "bad_data"),
        ("query", &["query=up + on(job) up"], 422, "execution"),
        ("query", &["query=up", "timeout=0"], 503, "timeout"),
    ] {
        let (found, answer) = post(path, form);
        assert_eq!((found, answer["errorType"].as_str()), (status, Some(kind)), "{answer}");
    }
    assert_eq!(send(node.host.cmd("curl").arg(format!("{TLS}/api/v1/labels"))).0, 401);
}

fn public_dashboards_are_filled(host: &Host) {
    let mut empty = Vec::new();
    let filled = soon(PATIENCE, || {
        empty = dashboards::empty_queries(host, UI);
        (empty.len() <= EMPTY_QUERIES_MAX && !empty.iter().any(|query| query.starts_with("193"))).then_some(())
    });
    assert!(filled.is_some(), "{} queries are empty:\n{}", empty.len(), empty.join("\n"));
}

fn an_ended_container_leaves_the_sum(node: &Node) {
    let image = node.shoal(["images", "-qa"]).ok();
    let run = ["run", "-d", "--name", "brief", "--network", "none", "--stop-timeout", "0"];
    let _ = node.shoal(run).args([image.lines().next().expect("an image"), "sleep", "1000"]).ok();
    let count = r#"count(container_memory_usage_bytes{name="brief"}) or vector(0)"#;
    promtool(&node.host, &["instant", UI, count], &["=> 1 @"]);
    let _ = node.shoal(["rm", "-f", "brief"]).ok();
    promtool(&node.host, &["instant", UI, count], &["=> 0 @"]);
    promtool(
        &node.host,
        &["instant", UI, r#"count(last_over_time(container_threads{name="brief"}[5m]))"#],
        &["=> 1 @"],
    );
}

fn queries_over_their_limits_make_no_member_suspect(mesh: &Mesh) {
    let url = &format!("{UI}/api/v1/query");
    let curl = || mesh.nodes[0].host.cmd("curl");
    let (status, answer) = post(curl(), url, &["query=max_over_time(vector(1)[60d:1s])"]);
    assert!(status == 422 && answer["errorType"] == "execution", "{answer}");

    let slow = ["query=max_over_time(stddev_over_time(vector(time())[2d:1s])[2d:1s])", "timeout=5s"];
    std::thread::scope(|scope| {
        // These are more queries than the node has threads for.
        let queries = [curl(), curl(), curl()].map(|curl| scope.spawn(move || post(curl, url, &slow)));
        eventually("the queries end", PATIENCE, || {
            for node in &mesh.nodes {
                let status = node.json(&["mesh", "status"]);
                assert!(status["alive"] == 2 && status["suspect"] == 0, "{status}");
            }
            queries.iter().all(std::thread::ScopedJoinHandle::is_finished).then_some(())
        });
        for query in queries {
            let (status, answer) = query.join().unwrap();
            assert!(status == 503 && answer["errorType"] == "timeout", "{answer}");
        }
    });
}

fn vmalert_fires_for_the_silent_node(host: &Host, token: &str) {
    let scratch = Scratch::new("vmalert");
    let rule = json!({"alert": "Down", "expr": "up == 0", "annotations": {"text": "{{ $labels.instance }} is down"}});
    std::fs::write(scratch.join("rules.yml"), json!({"groups": [{"name": "a", "rules": [rule]}]}).to_string()).unwrap();
    std::fs::write(scratch.join("token"), token).unwrap();
    let flags = "-rule=rules.yml -evaluationInterval=1s -rule.evalDelay=0s -notifier.blackhole \
                 -httpListenAddr=127.0.0.1:8880 -datasource.bearerTokenFile=token -datasource.tlsInsecureSkipVerify";
    let vmalert = host.cmd(monitoring("vmalert")).folder(scratch.path()).args(flags.split_whitespace());
    let _vmalert = Server::start(&vmalert.arg(format!("-datasource.url={TLS}")));
    let alert = eventually("vmalert has an alert", PATIENCE, || {
        let (_, answer) = send(host.cmd("curl").arg("http://127.0.0.1:8880/api/v1/alerts"));
        answer.pointer("/data/alerts/0").cloned()
    });
    assert_eq!(alert["annotations"]["text"], "n2 is down", "{alert}");
}

#[test]
fn a_host_without_a_node_answers_the_command_and_only_local_programs() {
    let host = host("query-alone");
    let _ui = Server::start(&host.shoal(["ui", "--port", "4780"]));
    promtool(&host, &["instant", UI, "count(node_load1)"], &["{} => 1 @"]);
    let url = format!("{UI}/api/v1/query");
    for header in ["Origin: http://other.example", "Host: rebound.example:4780"] {
        assert_eq!(post(host.cmd("curl").args(["-H", header]), &url, &["query=up"]).0, 403, "{header}");
    }
    let linked = host.cmd("curl").args(["-H", "Sec-Fetch-Site: cross-site", "-H", "Sec-Fetch-Dest: document"]);
    assert_eq!(send(linked.arg(format!("{url}?query=up"))).0, 403);
    let large = host.shoal(["query", "vector(1)[3d:1s]"]).run().expect_failure();
    assert!(large.stderr.contains("more than 200000 points"), "{}", large.stderr);

    assert_eq!(host.shoal(["query", "-scalar(up) + 3"]).ok(), "2\n");
    let graph = host.shoal(["query", "--since", "1m", "up"]).ok();
    assert!(graph.contains("last 1, average 1, max 1"), "{graph}");
    assert_eq!(host.shoal(["query", "up", "--format", "{{range .series}}{{.labels.job}}{{end}}"]).ok(), "node\n");
    let refused = host.shoal(["query", "sum("]).run().expect_failure();
    assert!(refused.stderr.contains("invalid query"), "{}", refused.stderr);
}
