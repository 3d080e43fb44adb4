//! `shoal stats --since` on a host without a node.

use crate::mesh::rig::{IMAGE, PATIENCE, archive};
use integration::{Host, eventually};
use serde_json::Value;

#[test]
fn running_exited_and_removed_containers_have_graphs() {
    let host = Host::new("graphs");
    std::fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = '200ms'\n").expect("writable");
    let _ = host.shoal(["load", "-q", "-i"]).arg(archive()).ok();
    let run = |name: &str| host.shoal(["run", "-d", "--network", "none", "--name", name, IMAGE, "sleep", "1000"]).ok();
    let ids = ["ended", "gone", "web"].map(run);
    let stats =
        |args: &[&str]| host.shoal(["stats", "--since", "5m"]).args(args).env("COLUMNS", "80").env("LC_ALL", "C");
    eventually("all containers have a rate of CPU time", PATIENCE, || {
        let report: Value = serde_json::from_str(&stats(&["--format", "json"]).ok()).expect("the command prints JSON");
        (0..3).all(|at| report["subjects"][at]["metrics"]["cpu"].is_object()).then_some(())
    });
    let _ = host.shoal(["kill", "ended"]).ok();
    let _ = (host.shoal(["wait", "ended"]).ok(), host.shoal(["rm", "-f", "gone"]).ok());

    let table = stats(&[]).ok();
    let rows: Vec<Vec<&str>> = table.lines().skip(2).map(|row| row.split_whitespace().take(2).collect()).collect();
    assert_eq!(rows, [["ended", "exited"], ["gone", "removed"], ["web", "running"]], "{table}");
    for word in ["gone", &ids[1][..8]] {
        let graphs = stats(&[word]).ok();
        assert!(graphs.starts_with(&format!("gone ({}, removed)\n", &ids[1][..12])), "{graphs}");
        assert!(graphs.contains("\nCPU: last ") && graphs.contains("\nMemory: last "), "{graphs}");
        assert!(graphs.lines().chain(table.lines()).all(|line| line.is_ascii() && line.len() <= 80), "{graphs}{table}");
    }
    assert!(stats(&["web"]).env("LC_ALL", "C.UTF-8").ok().contains('┤'));
    let series = stats(&["--metric", "container_memory_working_set_bytes", "web", "gone"]).ok();
    assert!(series.contains("\nname=gone ") && series.contains("\nname=web ") && !series.contains("ended"), "{series}");
    assert!(stats(&["absent"]).run().expect_code(1).stderr.contains("absent"));
    let _ = stats(&["--until", "1h"]).run().expect_code(2);
}
