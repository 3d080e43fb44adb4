//! `/metrics`, service discovery and scraping, judged by Debian's Prometheus and node_exporter.

use crate::mesh::rig::{IMAGE, Mesh, Node, archive};
use crate::observe::dashboards;
use crate::observe::programs::Server;
use integration::{Cmd, Host, Scratch, binaries, eventually, soon};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(90);
const PROMETHEUS: &str = "127.0.0.1:9090";

/// A program that serves one sample at `/metrics`, and 12,000 at `/many`.
const PROGRAM: &str = "echo visits 7 > /tmp/metrics; seq 12000 | sed 's/.*/many{n=\"&\"} 1/' > /tmp/many; \
                       exec httpd -f -h /tmp -p 8000";

/// The configuration of docs/how-to/prometheus.md. Some dashboards expect certain names of jobs.
const CONFIGURATION: &str = r"
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [rules.yml]
scrape_configs:
  - {job_name: prometheus, static_configs: [targets: ['127.0.0.1:9090']]}
  - job_name: node-exporter
    authorization: &token {type: Bearer, credentials: TOKEN}
    tls_config: &tls {insecure_skip_verify: true}
    http_sd_configs:
      - {url: 'https://127.0.0.1:9100/v1/observe/targets', refresh_interval: 1s, authorization: *token, tls_config: *tls}
    metric_relabel_configs:
      - {source_labels: [__name__], regex: 'container_.*', target_label: job, replacement: cadvisor}
      - {source_labels: [__name__], regex: 'process_.*', target_label: job, replacement: node_exporter}
  - job_name: programs
    http_sd_configs:
      - url: https://127.0.0.1:9100/v1/observe/targets?kind=programs
        refresh_interval: 1s
        authorization: *token
        tls_config: *tls
";

fn get(host: &Host, url: &str) -> Option<String> {
    let outcome = host.cmd("curl").args(["-sf", url]).run();
    outcome.status.success().then_some(outcome.stdout)
}

/// Calls the API of a node on its unix socket.
fn api(node: &Node, path: &str, parameters: &[&str]) -> String {
    let curl = node.host.cmd("curl").args(["-sfG", "--unix-socket"]).arg(node.host.root().join("run/node.sock"));
    let parameters = parameters.iter().flat_map(|parameter| ["--data-urlencode", *parameter]);
    curl.args(parameters).arg(format!("http://localhost{path}")).run().stdout
}

/// Returns the value of each series, by its name and its sorted labels that have a value.
fn samples(page: &str) -> BTreeMap<(String, BTreeSet<String>), f64> {
    let sample = |line: &str| {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let labels = labels.trim_end_matches("\"}").split("\",").filter(|label| !label.ends_with("=\""));
        let labels = labels.filter(|label| !label.is_empty()).map(str::to_owned).collect();
        Some(((name.to_owned(), labels), value.parse().ok()?))
    };
    page.lines().filter(|line| !line.starts_with('#')).filter_map(sample).collect()
}

/// Checks that promtool can read the page, and objects only to names that other programs chose.
fn check_with_promtool(page: &str) {
    let outcome = Cmd::new(binaries::tool("promtool", "prometheus")).args(["check", "metrics"]).input(page).run();
    let borrowed = ["node_memory_", "node_netstat_", "node_sockstat_", "node_entropy_", "cadvisor_version_info "];
    let borrowed = [&borrowed[..], &["container_memory_failcnt ", "container_fs_inodes_total "]].concat();
    let is_ours = |line: &&str| line.contains("no help") || !borrowed.iter().any(|name| line.starts_with(name));
    let complaints: Vec<&str> = outcome.stderr.lines().chain(outcome.stdout.lines()).filter(is_ours).collect();
    assert!(complaints.is_empty(), "{complaints:#?}");
}

#[test]
fn a_host_without_a_node_exports_the_metrics_of_node_exporter_and_cadvisor() {
    let host = Host::new("exporter");
    let _ui = Server::start(&host.shoal(["ui", "--port", "4780"]));
    let exporter = host.cmd(binaries::tool("prometheus-node-exporter", "prometheus-node-exporter"));
    let _exporter = Server::start(&exporter.args(["--web.listen-address=127.0.0.1:9100"]));
    let _registry = Server::start(&host.shoal(["image", "serve"]));
    let _ = host.shoal(["load", "-i"]).arg(archive()).ok();
    let run = host.shoal(["run", "-d", "--name", "web", "--memory", "64m", "--cpus", "0.5", "--label", "a.b=\"\\\n"]);
    let id = run.args([IMAGE, "probe", "pause"]).ok();

    eventually("the registry answers", PATIENCE, || get(&host, "http://127.0.0.1:4701/v2/"));
    let ours = || get(&host, "http://127.0.0.1:4780/metrics");
    let counted = r#"shoal_registry_requests_total{code="200",listen="127.0.0.1:4701",method="GET",resource="base"} 1"#;
    let page = eventually("the request is counted", PATIENCE, || ours().filter(|page| page.contains(counted)));
    check_with_promtool(&page);
    let labels = format!(r#"{{container_label_a_b="\"\\\n",id="/docker/{}",image="{IMAGE}",name="web"}}"#, id.trim());
    for (name, value) in [("container_spec_memory_limit_bytes", 64 << 20), ("container_spec_cpu_quota", 50_000)] {
        assert!(page.contains(&format!("\n{name}{labels} {value}\n")), "{name}{labels} is not {value} in\n{page}");
    }
    let targets: Value =
        serde_json::from_str(&get(&host, "http://127.0.0.1:4780/v1/observe/targets").unwrap()).unwrap();
    assert_eq!(targets[0]["targets"], json!(["127.0.0.1:4780"]));

    // The goal is 101 of 133 names, or 76 %. This revision of the dashboard has 200 names, and the
    // same share must exist. That holds without the names that depend on the hardware.
    let names: BTreeSet<String> = samples(&page).into_keys().map(|(name, _)| name).collect();
    let wanted = dashboards::names_of_1860();
    let missing: Vec<_> = wanted.difference(&names).collect();
    assert!(missing.len() * 100 <= wanted.len() * 24, "these of {} names are missing: {missing:?}", wanted.len());

    let theirs = || samples(&eventually("node_exporter answers", PATIENCE, || get(&host, "127.0.0.1:9100/metrics")));
    let mut differences = Vec::new();
    let agree = soon(PATIENCE, || {
        let before = theirs();
        let ours = samples(&ours()?);
        let after = theirs();
        differences = compare(&before, &ours, &after);
        differences.is_empty().then_some(())
    });
    assert!(agree.is_some(), "{differences:#?}");
}

#[test]
fn the_store_has_the_series_of_public_host_rules_and_dashboards_even_on_a_full_disk() {
    const UI: &str = "127.0.0.1:4780/prometheus";
    let host = Host::new("details").with_disk(16);
    std::fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = '1s'\n").unwrap();
    let _ = host.cmd("ip").args("link add ve0123456789ab type veth peer name uplink".split(' ')).ok();
    let _ui = Server::start(&host.shoal(["ui", "--port", "4780"]));
    let exporter = host.cmd(binaries::tool("prometheus-node-exporter", "prometheus-node-exporter"));
    let _exporter = Server::start(&exporter.args(["--web.listen-address=127.0.0.1:9100"]));
    let ask = |query: &str| dashboards::ask(&host, UI, &[query]).remove(0);
    let values = |query: &str, label: &str| -> BTreeSet<String> {
        ask(query).iter().map(|series| series["metric"][label].as_str().unwrap_or_default().to_owned()).collect()
    };
    eventually("the ring and the details have samples", PATIENCE, || ask("node_load1 and node_forks_total").pop());

    let stored = values(r#"{job="node"}"#, "__name__");
    let theirs = samples(&eventually("node_exporter answers", PATIENCE, || get(&host, "127.0.0.1:9100/metrics")));
    let wanted = &dashboards::names_of_1860() & &theirs.into_keys().map(|(name, _)| name).collect::<BTreeSet<_>>();
    let missing = &wanted - &stored;
    assert!(missing.len() * 20 < wanted.len(), "these of {} names are missing: {missing:?}", wanted.len());
    let devices = values("node_network_receive_bytes_total", "device");
    assert_eq!(["uplink", "ve0123456789ab", ""].map(|name| devices.contains(name)), [true, false, false]);

    let others = ["node_systemd_units", "node_load1{job='x'}", "node_md_disks", "node_own", "visits"];
    let alerts = stored.iter().map(String::as_str).chain(others).map(|expr| json!({"alert": "A", "expr": expr}));
    let rules = Vec::from_iter(alerts.chain([json!({"record": "node_own", "expr": "up"})]));
    let file = json!({"groups": [{"name": "g", "rules": rules}]}).to_string();
    let warnings = host.shoal(["alert", "rules", "check", "-"]).input(file).run().expect_success().stderr;
    assert!(warnings.contains("never stores node_systemd_units") && warnings.contains(r#"job="node""#), "{warnings}");
    assert_eq!(warnings.lines().count(), 2, "{warnings}");

    let _ = host.cmd("cp").arg("/dev/zero").arg(host.root().join("data/filler")).run();
    let full = "max_over_time(node_filesystem_avail_bytes[4s]) < 1e6 and shoal_data_filesystem_info \
                and last_over_time(node_filesystem_readonly[2s]) == 0";
    eventually("a rule finds the full disk", PATIENCE, || ask(full).pop());
}

type Samples = BTreeMap<(String, BTreeSet<String>), f64>;

/// Returns the series of node_exporter that shoal lacks, or whose value is not between the values
/// that node_exporter gave before and after. Only values that never fall are compared.
fn compare(before: &Samples, ours: &Samples, after: &Samples) -> Vec<String> {
    const COMPARED: &str = "cpu_seconds cpu_guest disk_read disk_writ disk_io_ boot_ context_ forks_ intr_ procs_ load \
        memory_ vmstat_ pressure_ netstat_ sockstat_ softnet_ schedstat_ filefd_ entropy_ uname_ os_info time_seconds \
        timex_sync timex_tick timex_tai network_receive_bytes network_transmit_bytes filesystem_";
    const CONSTANT: [&str; 5] = ["MemTotal", "filefd_maximum", "filesystem_size", "_info", "time_seconds"];
    let mut differences = Vec::new();
    for (series @ (name, labels), low) in before {
        let is_compared = COMPARED.split(' ').any(|start| name.starts_with(&format!("node_{start}")));
        // Other tests mount and unmount file systems.
        let is_stable = !name.contains("filesystem") || labels.contains("mountpoint=\"/");
        let Some(high) = after.get(series).filter(|_| is_compared && is_stable) else { continue };
        // The kernel lets idle and iowait time fall. Setting the clock moves the boot time.
        let may_fall = labels.contains("mode=\"idle") || labels.contains("mode=\"iowait") || name.contains("boot");
        let never_falls = name.ends_with("_total") || CONSTANT.iter().any(|part| name.contains(part));
        let is_between = |value: f64| (low * 0.999_999..=high * 1.000_001).contains(&value);
        match ours.get(series) {
            Some(value) if may_fall || !never_falls || is_between(*value) => {}
            value => differences.push(format!("{series:?} is {value:?}, not from {low} to {high}")),
        }
    }
    assert!(before.len() > 200, "node_exporter gave only {} series", before.len());
    differences
}

#[test]
fn prometheus_finds_a_mesh_and_fills_public_dashboards() {
    let hosts = [Host::new("node"), Host::new("node")];
    for host in &hosts {
        std::fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = \"1s\"\n").unwrap();
    }
    let mesh = Mesh::of(hosts.into_iter().map(|host| (host, &["--api", "0.0.0.0:9100"][..])).collect());
    let [first, second] = &mesh.nodes[..] else { unreachable!("the mesh has two nodes") };
    let scratch = Scratch::new("prometheus");
    let _prometheus = start_prometheus(first, &scratch);
    deploy(first, &scratch);
    for (name, flags) in [
        ("on-host", "--network host --label prometheus.io/port=8000"),
        ("many", "--network none --expose 8000 --label prometheus.io/path=/many"),
        ("wrong", "--network none --label prometheus.io/port=9100"),
    ] {
        let run = first.shoal(["run", "-d", "--name", name, "--label", "prometheus.io/scrape=true"]);
        let _ = run.args(flags.split(' ')).args([IMAGE, "sh", "-c", PROGRAM]).ok();
    }
    // httpd redirects `/metrics` to `/metrics/`, which Prometheus 2.42 follows.
    let moved = "mkdir -p /w/metrics; echo visits 8 > /w/metrics/index.html; exec httpd -f -h /w";
    let run = "run -d --name moved --network none --expose 80 --label prometheus.io/scrape=true";
    let _ = first.shoal(run.split(' ')).args([IMAGE, "sh", "-c", moved]).ok();
    programs_are_stored(first, second);

    let mut empty = Vec::new();
    let found = ["count(rate(node_meta[1m])) == 2", r#"visits{service="shop_web",node="n1"} == 7"#];
    eventually("Prometheus scrapes both nodes and the service", PATIENCE, || {
        dashboards::ask(&first.host, PROMETHEUS, &found).iter().all(|series| !series.is_empty()).then_some(())
    });
    let filled = soon(PATIENCE, || {
        empty = dashboards::empty_queries(&first.host, PROMETHEUS);
        empty.is_empty().then_some(())
    });
    assert!(filled.is_some(), "{empty:#?}");
    eventually("health checks are counted", PATIENCE, || {
        dashboards::ask(&first.host, PROMETHEUS, &["engine_daemon_health_checks_total > 0"]).remove(0).pop()
    });

    let _ = first.shoal(["route", "add", "shop.test", "--service", "shop_web:8000", "--tls", "off"]).ok();
    let cluster_has = |what: &str, lines: &[&str]| {
        let has_all = |page: &String| lines.iter().all(|line| page.contains(line));
        eventually(what, PATIENCE, || Some(api(first, "/metrics/cluster", &[])).filter(has_all))
    };
    let of_second = [r#"shoal_members_alive{node="n2",instance="n2"} 2"#, r#"shoal_edge_connections_open{node="n2""#];
    check_with_promtool(&cluster_has("the other node's mesh and proxy are on the page", &of_second));

    eventually("both nodes are targets", PATIENCE, || api(first, "/v1/observe/targets", &[]).find("\"n2\""));
    second.kill();
    let down = [r#"shoal_node_up{node="n1",instance="n1"} 1"#, r#"shoal_node_up{node="n2",instance="n2"} 0"#];
    assert!(cluster_has("the dead node is marked", &down).contains("# warning: n2"));
    let targets: Value = serde_json::from_str(&api(first, "/v1/observe/targets", &[])).unwrap();
    assert_eq!(targets[1]["targets"], json!([format!("{}:9100", second.address)]), "{targets}");
}

fn start_prometheus(node: &Node, scratch: &Scratch) -> Server {
    let token = node.shoal(["mesh", "token", "create", "--api"]).ok();
    std::fs::write(scratch.join("prometheus.yml"), CONFIGURATION.replace("TOKEN", token.trim())).unwrap();
    std::fs::write(scratch.join("rules.yml"), "groups: [{name: a, rules: [{alert: A, expr: up}]}]").unwrap();
    let prometheus = node.host.cmd(binaries::tool("prometheus", "prometheus")).folder(scratch.path());
    let files = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"];
    Server::start(&prometheus.args(files).args(["--scrape.discovery-reload-interval=100ms"]))
}

/// Deploys a service that has its `prometheus.io/` labels on the service and on the container.
fn deploy(node: &Node, scratch: &Scratch) {
    let service = json!({
        "image": IMAGE,
        "command": ["sh", "-c", PROGRAM],
        "stop_signal": "SIGKILL",
        "healthcheck": {"test": "true", "interval": "1s"},
        "labels": {"prometheus.io/port": "8000"},
        "deploy": {"mode": "global", "labels": {"prometheus.io/scrape": "true"}},
    });
    std::fs::write(scratch.join("stack.yml"), json!({"services": {"web": service}}).to_string()).unwrap();
    let _ = node.shoal(["stack", "deploy", "--detach", "shop", "-c"]).arg(scratch.join("stack.yml")).ok();
}

/// Checks that the programs' samples are in the store, and stay there after a removal.
fn programs_are_stored(first: &Node, second: &Node) {
    let stored = |selector: &str, value: f64| {
        eventually(&format!("{selector} is {value}"), PATIENCE, || {
            let parameters = [&format!("match={selector}"), "since=10m", "step=1s"];
            let answer: Value = serde_json::from_str(&api(second, "/v1/observe/metrics", &parameters)).ok()?;
            let mut samples = answer["series"].as_array()?.iter().flat_map(|one| one["samples"].as_array()).flatten();
            samples.any(|sample| sample[1].as_f64() == Some(value)).then_some(())
        });
    };
    stored(r#"visits{name="on-host"}"#, 7.0);
    stored(r#"visits{name="moved"}"#, 8.0);
    stored(r#"scrape_samples_dropped{name="many"}"#, 2010.0);
    stored(r#"scrape_error{name="many",reason=~"only the first 9990 series.*"}"#, 1.0);
    // The node listens on this port, but in another network namespace.
    stored(r#"scrape_error{name="wrong",reason=~"nothing accepts connections on port 9100.*"}"#, 1.0);
    stored(r#"up{name="wrong"}"#, 0.0);
    let _ = first.shoal(["rm", "-f", "on-host", "many", "moved", "wrong"]).ok();
    stored(r#"many{name="many",n="9990"}"#, 1.0);
    stored(r#"visits{service="shop_web",stack="shop",node="n2"}"#, 7.0);
}

#[test]
fn oom_kills_survive_restarts_and_a_shared_network_counts_once() {
    let host = Host::new("counted-once");
    let _ui = Server::start(&host.shoal(["ui", "--port", "4780"]));
    let _ = host.shoal(["load", "-i"]).arg(archive()).ok();
    for (name, network) in [("owner", "bridge"), ("guest", "container:owner"), ("outside", "host")] {
        let _ = host.shoal(["run", "-d", "--name", name, "--network", network, IMAGE, "probe", "pause"]).ok();
    }
    let script = "echo >> /runs; [ $(wc -l < /runs) = 3 ] && exec sleep 1000; exec dd if=/dev/zero of=/dev/null bs=99M";
    let run = host.shoal("run -d --name greedy --network none -m 16m --restart on-failure:1".split(' '));
    let _ = run.args([IMAGE, "sh", "-c", script]).ok();
    let value = |metric: &str, name: &str| {
        let all = samples(&eventually("the page is served", PATIENCE, || get(&host, "http://127.0.0.1:4780/metrics")));
        let label = format!("name=\"{name}");
        all.into_iter().find(|((found, labels), _)| found == metric && labels.contains(&label)).map(|(_, value)| value)
    };
    eventually("both runs have ended", PATIENCE, || {
        host.shoal(["inspect", "-f", "{{.State.Status}}", "greedy"]).ok().contains("exited").then_some(())
    });
    let has_traffic =
        ["owner", "guest", "outside"].map(|name| value("container_network_receive_bytes_total", name).is_some());
    assert_eq!((value("container_oom_events_total", "greedy"), has_traffic), (Some(2.0), [true, false, false]));
    let _ = host.shoal(["restart", "greedy"]).ok();
    assert_eq!(value("container_oom_events_total", "greedy"), Some(2.0));
    // `docker stats` of dockerd 28.5.2 shows no traffic on the host's network either.
    assert_eq!(host.shoal(["stats", "--no-stream", "--format", "{{.NetIO}}", "outside"]).ok(), "0B / 0B\n");
}
