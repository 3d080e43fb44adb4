//! Tests scheduled jobs and one-off tasks.
//!
//! `cargo xtask soak schedules` kills nodes for longer, through `SHOAL_SCHEDULE_SECONDS`.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, eventually, pace};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Builds `shoal job create`, with a shell script as the command.
fn create(node: &Node, name: &str, flags: &[&str], script: &str) -> Cmd {
    node.shoal(["job", "create", "--name", name]).args(flags).args([IMAGE, "sh", "-c", script])
}

fn runs(node: &Node, job: &str) -> Vec<Value> {
    node.json(&["job", "history", job]).as_array().expect("the runs are a list").clone()
}

#[test]
fn a_job_runs_once_for_each_time_while_node_processes_are_killed() {
    let seconds = std::env::var("SHOAL_SCHEDULE_SECONDS").map_or(20, |text| text.parse().expect("it is a number"));
    let mesh = Mesh::new();
    mesh.nodes.iter().for_each(Node::load_image);
    let first = &mesh.nodes[0];
    // All hosts share this folder. A writable mount would tie the job to one node, but a FIFO can
    // be written through a read-only one.
    let folder = first.host.root().join("ticks");
    std::fs::create_dir(&folder).expect("the scratch folder is writable");
    let fifo = folder.join("fifo");
    let _ = Cmd::new("mkfifo").args(["-m", "666"]).arg(&fifo).ok();
    let mut ticks = std::fs::File::options().read(true).write(true).open(&fifo).expect("the FIFO opens");
    let mount = format!("type=bind,source={},target=/ticks,readonly", folder.display());
    let flags = ["--schedule", "@every 2s", "--overlap", "allow", "--catch-up", "all", "--mount", &mount];
    let created = create(first, "tick", &flags, "echo $SHOAL_JOB_TIME > /ticks/fifo").ok();
    assert_eq!(created.matches("next: ").count(), 3, "{created}");

    let end = Instant::now() + Duration::from_secs(seconds);
    for (turn, node) in mesh.nodes.iter().cycle().enumerate().take_while(|_| Instant::now() < end) {
        // The pauses move the kills through the two seconds of the schedule.
        pace(Duration::from_millis(4_000 + turn as u64 * 370 % 2_000));
        kill(Pid::from_raw(node.agent()), Signal::SIGKILL).expect("the node process exists");
        pace(Duration::from_secs(1));
        node.up(None);
    }
    let _ = first.shoal(["job", "pause", "tick"]).ok();
    eventually("all runs have ended", 3 * PATIENCE, || {
        let is_over = |node| runs(node, "tick").iter().all(|view| view["run"]["state"] == "succeeded");
        mesh.nodes.iter().all(is_over).then_some(())
    });

    std::io::Write::write_all(&mut ticks, b"end\n").expect("the FIFO is not full");
    let lines = std::io::BufRead::lines(std::io::BufReader::new(ticks)).map(|line| line.expect("it is text"));
    let mut starts: BTreeMap<u64, u32> = BTreeMap::new();
    for line in lines.take_while(|line| line != "end") {
        let time = Cmd::new("date").args(["+%s", "-d", &line]).ok();
        *starts.entry(time.trim().parse().expect("it is a number")).or_default() += 1;
    }
    println!("{} runs", starts.len());
    let times: Vec<u64> = starts.keys().copied().collect();
    assert!(times.len() as u64 >= seconds / 4 && times.windows(2).all(|pair| pair[1] == pair[0] + 2), "{starts:?}");
    assert!(starts.values().all(|count| *count == 1), "a run started twice: {starts:?}");
    assert!(runs(first, "tick").len() <= 20, "the history is bounded");
}

#[test]
fn jobs_of_a_stack_follow_each_other_and_one_off_tasks_clean_up() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let file = format!(
        "services:
  web: {{image: {IMAGE}, command: [sleep, '1000'], environment: {{WORD: hi}}, stop_grace_period: 0s}}
  extract:
    image: {IMAGE}
    command: [sh, -c, 'echo x >> /data/count; test $$(wc -l < /data/count) = 2']
    volumes: ['data:/data']
    x-mesh: {{job: {{cron: '0 3 29 2 *', time_zone: Asia/Shanghai, retries: 1}}}}
  load: {{image: {IMAGE}, command: [sh, -c, 'echo loading; exit 3'], x-mesh: {{job: {{after: [extract]}}}}}}
volumes: {{data: {{}}}}
"
    );
    let deploy = |file: &str| node.shoal(["stack", "deploy", "--detach", "-c", "-", "etl"]).input(file).run();
    let cycle = deploy(&file.replace("[extract]", "[load]")).expect_failure().stderr;
    assert!(cycle.contains("services.load.x-mesh.job.after: the jobs would wait for each other"), "{cycle}");
    let _ = deploy(&file).expect_success();
    let silent = create(node, "old", &["--schedule", "R1/2020-01-01/P1D"], "true").run().expect_failure();
    assert!(silent.stderr.contains("never fires"), "{}", silent.stderr);

    // A client that is killed leaves its task to the node.
    let mut client =
        node.shoal(["service", "run", "etl_web"]).command().stdout(Stdio::null()).spawn().expect("it starts");
    let has_task = || node.shoal(["service", "ls"]).ok().contains("etl_web-run-");
    eventually("the task exists", PATIENCE, || has_task().then_some(()));
    client.kill().and_then(|()| client.wait()).expect("the client is a child");

    let id = node.shoal(["job", "run", "--wait", "etl_extract"]).deadline(PATIENCE).ok();
    assert_eq!(runs(node, "etl_extract")[0]["run"]["failures"], 1);
    eventually("the follower has failed", PATIENCE, || {
        let why = node.shoal(["job", "explain", "etl_load"]).ok();
        why.contains(&format!("run {} failed: exit code 3; last log line: loading", id.trim())).then_some(())
    });
    assert_eq!(node.shoal(["job", "logs", "--raw", "--run", id.trim(), "etl_load"]).ok(), "loading\n");
    assert!(node.shoal(["job", "ls"]).ok().contains("-02-29 03:00:00 CST"));

    let _ = create(node, "slow", &["--schedule", "@yearly", "--stop-grace-period", "0s"], "sleep 1000").ok();
    let _ = node.shoal(["job", "pause", "slow"]).ok();
    let update = ["job", "update", "--schedule", "@every 1s", "--deadline", "1s", "slow"];
    assert_eq!(node.shoal(update).ok(), "slow\nnext: paused\n");
    let _ = node.shoal(["job", "resume", "slow"]).ok();
    eventually("the deadline has stopped a run", PATIENCE, || {
        let is_stopped = node.json(&["service", "ps", "slow"]).to_string().contains("passed the deadline");
        (is_stopped && node.shoal(["job", "inspect", "slow"]).ok().contains("timed-out")).then_some(())
    });
    let _ = create(node, "next", &["--after", "slow"], "true").ok();
    let plan = node.shoal(["job", "rm", "--dry-run", "slow"]).run().expect_success();
    assert!(plan.stderr.contains("job next runs after slow"), "{}", plan.stderr);
    assert_eq!(plan.stdout, "would remove slow\n");
    let warning = node.shoal(["job", "rm", "slow"]).run().expect_success().stderr;
    assert!(warning.contains("job next runs after slow"), "{warning}");
    let _ = node.shoal(["job", "rm", "next"]).ok();

    let task = node.shoal(["service", "run", "etl_web", "sh", "-c", "echo $WORD; echo oh >&2; exit 7"]);
    let outcome = task.deadline(PATIENCE).run().expect_code(7);
    assert_eq!((outcome.stdout.as_str(), outcome.stderr.as_str()), ("hi\n", "oh\n"));
    let _ = node.shoal(["service", "run", "absent", "true"]).run().expect_code(125);
    eventually("both tasks are removed", PATIENCE, || (!has_task()).then_some(()));
    let _ = node.shoal(["stack", "rm", "etl"]).deadline(PATIENCE).ok();
    assert_eq!(node.shoal(["job", "ls", "-q"]).ok(), "");
}
