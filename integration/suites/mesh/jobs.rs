//! Tests jobs, and services that reserve CDI devices.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, Scratch, eventually};
use serde_json::json;

/// Builds `shoal service create`, with a shell script as the command.
fn create(node: &Node, flags: &str, script: &str) -> Cmd {
    let flags = flags.split(' ').chain(["--stop-grace-period", "0s", IMAGE, "sh", "-c", script]);
    node.shoal(["service", "create"].into_iter().chain(flags)).deadline(2 * PATIENCE)
}

fn replicas(node: &Node, name: &str) -> String {
    node.shoal(["service", "ls", "-f", &format!("name={name}"), "--format", "{{.Replicas}}"]).ok().trim().to_owned()
}

#[test]
fn a_job_that_returns_from_a_conflict_with_its_removal_does_not_run_again() {
    let mesh = Mesh::new();
    let [first, _, third] = &mesh.nodes[..] else { panic!("three nodes") };
    let folder = Scratch::new("runs");
    let flags = format!("--name job --mode replicated-job --mount type=bind,src={},dst=/runs", folder.path().display());
    let script = "echo >> /runs/count; while [ -e /runs/hold ]; do sleep 0.1; done";
    let _ = create(third, &format!("{flags} --constraint node.hostname==n3"), script).ok();
    eventually("all know the job", PATIENCE, || replicas(first, "job").contains("1/1 completed").then_some(()));
    mesh.lan.cable(third.plug, false);
    eventually("n3 is alone", PATIENCE, || (third.json(&["mesh", "status"])["down"] == 2).then_some(()));
    // The later write wins. So the removal wins against the update, but not against its results.
    let hold = folder.path().join("hold");
    std::fs::write(&hold, "").expect("the folder is writable");
    let _ = third.shoal(["service", "update", "--detach", "--force", "job"]).deadline(PATIENCE).ok();
    let _ = first.shoal(["service", "rm", "job"]).deadline(PATIENCE).ok();
    std::fs::remove_file(hold).expect("the file exists");
    let _ = third.shoal(["service", "wait", "job"]).deadline(PATIENCE).ok();
    mesh.lan.cable(third.plug, true);
    eventually("the removal wins", PATIENCE, || {
        third.shoal(["service", "ls", "-q"]).ok().trim().is_empty().then_some(())
    });
    eventually("its containers are gone", PATIENCE, || third.shoal(["ps", "-aq"]).ok().trim().is_empty().then_some(()));
    let conflicts = third.json(&["mesh", "conflicts", "ls"]);
    let _ = third.shoal(["mesh", "conflicts", "resolve", "--take-lost"]).args(conflicts[0]["id"].as_str()).ok();
    let _ = third.shoal(["service", "wait", "job"]).deadline(PATIENCE).ok();
    assert_eq!(std::fs::read_to_string(folder.path().join("count")).expect("the job has run"), "\n\n");
}

#[test]
fn jobs_run_to_completion_and_replicas_get_distinct_gpus() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    let second = &mesh.nodes[1];
    let gpu = |name: &str| json!({"name": name, "containerEdits": {"env": [format!("GPU={name}")]}});
    let file = json!({"cdiVersion": "0.5.0", "kind": "acme.com/gpu", "devices": [gpu("0"), gpu("1")]});
    std::fs::create_dir(first.host.root().join("cdi")).expect("the scratch folder is writable");
    std::fs::write(first.host.root().join("cdi/acme.json"), file.to_string()).expect("the folder is writable");
    let tasks = |name: &str| first.shoal(["service", "ps", "-q", name]).ok().lines().count();

    let _ = create(first, "--name batch --mode replicated-job --replicas 3 --max-concurrent 2", "true").ok();
    assert_eq!((replicas(first, "batch").as_str(), tasks("batch")), ("0/2 (3/3 completed)", 3));
    let _ = create(first, "--name each --mode global-job", "true").ok();
    assert_eq!(replicas(first, "each"), "0/0 (2/2 completed)");
    let failed = create(first, "--name bad --mode replicated-job --restart-condition none", "exit 3").run();
    assert!(failed.expect_code(1).stderr.contains("job bad failed: 0/1 completed, 1 failed"));

    let _ = second.shoal(["mesh", "down"]).ok();
    second.up(None);
    eventually("the second node knows the GPUs", PATIENCE, || {
        second.json(&["node", "ls"]).to_string().contains("acme.com/gpu").then_some(())
    });
    let _ = create(second, "--name train --gpus 1 --replicas 3 --detach", "echo gpu=$GPU; sleep 1000").ok();
    eventually("two replicas have different GPUs", PATIENCE, || {
        let logs = first.shoal(["service", "logs", "train"]).run().stdout;
        (logs.contains("gpu=0") && logs.contains("gpu=1")).then_some(())
    });
    let why = first.shoal(["service", "explain", "train"]).run().stdout;
    assert!(why.contains("1 have no CDI file for a GPU, 1 short of acme.com/gpu (need 1, free 0)"), "{why}");

    let _ = first.shoal(["service", "update", "--force", "batch"]).deadline(2 * PATIENCE).ok();
    assert_eq!((tasks("batch"), tasks("each"), tasks("bad")), (6, 2, 1), "only the forced job ran again");
}
