//! Alerting rules, recording rules and log alerts on a mesh of three, and promtool as a reference.

use super::programs::monitoring;
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, eventually};
use serde_json::{Value, json};
use std::fs;

const RULES: &str = r#"
groups:
- name: sums
  interval: 1s
  rules:
  - record: mesh:cores:count
    expr: count(machine_cpu_cores)
    labels: {team: ops}
  - alert: Large
    expr: mesh:cores:count > 2
    annotations:
      summary: '{{ $value }} hosts, first {{ query "machine_cpu_cores" | sortByLabel "node" | first | label "node" }}'
  - record: joined
    expr: machine_cpu_cores * on () machine_cpu_cores
- name: hosts
  interval: 1s
  rules:
  - {alert: Slow, expr: vector(1), for: 1h}
  - {alert: Host, expr: machine_cpu_cores > 0}
"#;

fn rules(node: &Node, words: &[&str]) -> Cmd {
    node.shoal(["alert", "rules"]).args(words)
}

fn lines(command: &Cmd) -> Vec<Value> {
    command.ok().lines().map(|line| line.parse().expect("each line is JSON")).collect()
}

/// Waits until `node` lists `count` alerts called `name`, and returns them.
fn alerts(node: &Node, name: &str, count: usize) -> Vec<Value> {
    eventually(&format!("{} lists {count} of {name}", node.name), PATIENCE, || {
        let mut all = lines(&node.shoal(["alert", "ls", "--format", "json"]));
        all.retain(|alert| alert["labels"]["alertname"] == name);
        (all.len() == count).then_some(all)
    })
}

fn rule(node: &Node, name: &str) -> Value {
    let all = lines(&rules(node, &["ls", "--format", "json"]));
    all.into_iter().find(|rule| rule["name"] == name).expect("the rule is listed")
}

fn prometheus(node: &Node, path: &str) -> Value {
    let curl = node.host.cmd("curl").args(["-sg", "--unix-socket"]).arg(node.host.root().join("run/node.sock"));
    let mut answer: Value = curl.arg(format!("http://node/prometheus/api/v1/{path}")).ok().parse().expect("JSON");
    answer["data"].take()
}

#[test]
fn rules_record_and_alert_and_outlast_their_evaluator() {
    let mesh = Mesh::with(&[&[], &[], &[]]);
    let [n1, n2, n3] = &mesh.nodes[..] else { panic!("three nodes") };
    let load = |node, text: &str| rules(node, &["load", "--name", "ours", "-"]).input(text);
    assert_eq!(load(n1, RULES).ok().trim(), "ours: 5 rules");
    let refusal = load(n1, &RULES.replace("> 2", "> >")).run().expect_failure().stderr;
    assert!(refusal.contains("-:10:11") && refusal.contains("invalid query"), "{refusal}");
    assert_eq!(rules(n1, &["show", "ours"]).ok().trim(), RULES.trim());

    let script = "echo 'panic: first'; echo calm; echo 'panic: second'; exec sleep 1000";
    n3.load_image();
    let _ = n3.shoal(["run", "-d", "--name", "app", IMAGE, "sh", "-c", script]).ok();
    let _ = rules(n2, &["add", "Panics", "--search", "panic", "--above", "1", "--interval", "1s"]).ok();
    let logs = &alerts(n1, "Panics", 1)[0]["annotations"]["logs"];
    assert_eq!(logs, "app on n3: panic: first\napp on n3: panic: second");
    let _ = rules(n1, &["rm", "Panics"]).ok();
    alerts(n2, "Panics", 0);

    assert_eq!(alerts(n3, "Large", 1)[0]["annotations"]["summary"], "3 hosts, first n1");
    let recorded = prometheus(n2, "query?query=mesh:cores:count")["result"].take();
    assert_eq!(recorded[0]["metric"], json!({"__name__": "mesh:cores:count", "team": "ops"}));
    eventually("ALERTS and the failing rule are seen", PATIENCE, || {
        let state = prometheus(n1, "query?query=ALERTS{alertname='Slow'}")["result"][0]["metric"]["alertstate"].clone();
        (state == "pending" && n1.shoal(["mesh", "doctor"]).run().stdout.contains("rule ours/joined")).then_some(())
    });
    let listed = prometheus(n3, "rules?file[]=ours&type=record")["groups"][0]["rules"].take();
    assert_eq!([&listed[0]["health"], &listed[1]["health"]], ["ok", "err"]);

    let pending = alerts(n1, "Slow", 1);
    alerts(n1, "Host", 3);
    let evaluator = rule(n1, "Slow")["evaluator"].take();
    let (dead, living): (Vec<&Node>, Vec<&Node>) = mesh.nodes.iter().partition(|node| evaluator == node.name);
    mesh.lan.cable(dead[0].plug, false);
    dead[0].kill();
    assert_eq!(alerts(living[0], "NodeDown", 1)[0]["labels"]["node"], evaluator);
    // The next evaluator finds no host's alert any more. Only that of the dead host stays.
    let _ = load(living[0], &RULES.replace("cores > 0", "cores < 0")).ok();
    assert_eq!(alerts(living[1], "Host", 1)[0]["labels"]["node"], evaluator);
    assert_eq!(alerts(living[1], "Slow", 1), pending);
    alerts(living[1], "Large", 1);
    assert!(prometheus(living[0], "alerts")["alerts"].to_string().contains("NodeDown"));

    let _ = living[0].shoal(["mesh", "evict", "--yes", &dead[0].name]).ok();
    for name in ["Host", "Large"] {
        alerts(living[1], name, 0);
    }
}

#[test]
fn recorded_series_end_after_a_restart_and_with_their_group() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let await_series = |query: &str, count: usize| {
        eventually(&format!("{query} has {count} series"), PATIENCE, || {
            (prometheus(node, &format!("query?query={query}"))["result"].as_array()?.len() == count).then_some(())
        });
    };
    // Each evaluation gives another series.
    let text = r#"groups: [{name: g, interval: 1s, rules: [{record: a, expr: 'count_values("at", vector(time()))'}]}]"#;
    let _ = rules(node, &["load", "--name", "ours", "-"]).input(text).ok();
    await_series("a", 1);
    node.kill();
    let stopped = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    node.up(None);
    await_series(&format!("timestamp(a)%3E{stopped}"), 1);
    await_series("a", 1);
    let _ = rules(node, &["rm", "ours"]).ok();
    await_series("a", 0);
}

/// The unit tests of the crate `alerts` expect the same texts from our templates.
#[test]
fn promtool_accepts_the_built_in_rules_and_agrees_on_templates() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut rules = Vec::new();
    let mut tests = Vec::new();
    for (number, line) in include_str!("../../../model/alerts/src/rule/templates.txt").lines().enumerate() {
        let [value, template, text] = line.split(" => ").collect::<Vec<_>>()[..] else { panic!("{line}") };
        let name = format!("A{number}");
        let series =
            [("m{instance='db.example.org:9100'}", value), ("two{instance='b'}", "2"), ("two{instance='a'}", "1")];
        let alert = json!({"exp_labels": {"instance": "db.example.org:9100"}, "exp_annotations": {"text": text}});
        rules.push(json!({"alert": name, "expr": "m", "annotations": {"text": template}}));
        tests.push(json!({
            "input_series": series.map(|(series, values)| json!({"series": series, "values": values})),
            "alert_rule_test": [{"eval_time": "0s", "alertname": name, "exp_alerts": [alert]}],
        }));
    }
    for (name, text) in [
        ("rules.yml", json!({"groups": [{"name": "g", "rules": rules}]}).to_string()),
        ("tests.yml", json!({"rule_files": ["rules.yml"], "tests": tests}).to_string()),
        ("builtin.yml", include_str!("../../../model/alerts/src/rule/builtin.yml").to_owned()),
    ] {
        fs::write(folder.path().join(name), text).expect("writable");
    }
    for words in [["check", "rules", "builtin.yml"], ["test", "rules", "tests.yml"]] {
        let _ = Cmd::new(monitoring("promtool")).args(words).folder(folder.path()).ok();
    }
}
