//! Snapshots of PostgreSQL under `pgbench` recover, and hold every commit that came before them.

use crate::operator::postgres::{IMAGE, START, archive_in};
use integration::{Cmd, Disk, Host, eventually};
use std::process::{Child, Stdio};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(120);
const LIVE: &str = "5432";
const RESTORED: &str = "5433";

/// Each transaction of `pgbench` adds the same amount to these four sums.
const IS_BALANCED: &str = "select count(distinct total) = 1 from (
    select sum(abalance) total from pgbench_accounts union all select sum(tbalance) from pgbench_tellers union all
    select sum(bbalance) from pgbench_branches union all select sum(delta) from pgbench_history) sums";

struct Load(Child);

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn client(host: &Host, program: &str, port: &str) -> Cmd {
    // Debian links only some of the programs into `/usr/bin`.
    let script = format!("exec \"$(ls /usr/lib/postgresql/*/bin/{program} | tail -1)\" \"$@\"");
    host.cmd("sh")
        .args(["-c", &script, "sh", "-h", "127.0.0.1", "-U", "postgres", "-p", port])
        .env("PGDATABASE", "postgres")
}

fn query(host: &Host, port: &str, statement: &str) -> String {
    client(host, "psql", port).args(["-XAtc", statement]).ok().trim().to_owned()
}

/// Starts a server in a container that has the name of its volume.
fn start(host: &Host, volume: &str, port: &str) {
    let run = host.shoal(["run", "-d", "--network", "host", "--user", "1000", "--name", volume]);
    run.args(["-v", &format!("{volume}:/data"), "-e", &format!("PGPORT={port}"), IMAGE, "sh", "-c", START]).ok();
    eventually("PostgreSQL accepts connections", PATIENCE, || {
        let is_running = host.shoal(["inspect", "-f", "{{.State.Running}}", volume]).ok().trim() == "true";
        assert!(is_running, "{:?}", host.shoal(["logs", volume]).run());
        client(host, "pg_isready", port).run().status.success().then_some(())
    });
}

fn snapshots_recover(host: &Host) {
    let rounds = std::env::var("SHOAL_SNAPSHOTS").map_or(1, |count| count.parse().unwrap());
    let repository = host.root().join("repository");
    host.shoal(["load", "-i"]).arg(archive_in(host.root())).ok();
    start(host, "db", LIVE);
    client(host, "pgbench", LIVE).args(["--initialize", "--no-vacuum", "--init-steps", "dtGp"]).ok();
    query(host, LIVE, "create extension amcheck");
    let pgbench =
        client(host, "pgbench", LIVE).args(["--no-vacuum", "--client", "4", "--rate", "400", "--time", "86400"]);
    let mut load = Load(pgbench.command().stdout(Stdio::null()).spawn().unwrap());
    let commits = |port| query(host, port, "select count(*) from pgbench_history").parse::<u64>().unwrap();

    let mut former = 0;
    for round in 1..=rounds {
        let before =
            eventually("pgbench commits", PATIENCE, || Some(commits(LIVE)).filter(|count| *count > former + 20));
        query(host, LIVE, &format!("insert into writes values ({round})"));
        print!("{}", host.shoal(["backup", "create", "db", "--to"]).arg(&repository).deadline(PATIENCE).ok());

        host.shoal(["backup", "restore", "db", "--as", "copy", "--from"]).arg(&repository).deadline(PATIENCE).ok();
        start(host, "copy", RESTORED);
        client(host, "pg_amcheck", RESTORED)
            .args(["--heapallindexed", "--parent-check", "postgres"])
            .deadline(PATIENCE)
            .ok();
        former = commits(RESTORED);
        assert!(former >= before, "snapshot {round} has {former} of {before} commits");
        assert_eq!(query(host, RESTORED, "select count(*) from writes"), round.to_string());
        assert_eq!(query(host, RESTORED, IS_BALANCED), "t");
        println!("snapshot {round} of {rounds} has recovered with {former} commits, {before} of them from before it");
        host.shoal(["rm", "-f", "copy"]).ok();
        host.shoal(["volume", "rm", "copy"]).ok();
    }
    assert!(load.0.try_wait().unwrap().is_none(), "pgbench has lost its connections");
}

#[test]
fn snapshots_under_pgbench_recover_on_ext4() {
    snapshots_recover(&Host::new("pgbench-ext4").with_disk(1024));
}

#[test]
fn snapshots_under_pgbench_recover_on_xfs() {
    snapshots_recover(&Host::new("pgbench-xfs").with_disk_from(|path| Disk::xfs(path, 1024)));
}
