//! Backups on one host without a node: the commands, and the schedule of a compose file.

use integration::image::Builder;
use integration::{Cmd, Disk, Host, Outcome, Scratch, eventually};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

const IMAGE: &str = "localhost/bb:1";
const PATIENCE: Duration = Duration::from_secs(90);

struct Bench(Host);

impl Bench {
    fn new() -> Self {
        let (host, scratch) = (Host::new("backup"), Scratch::new("image"));
        let _ = host.shoal(["load", "-q", "-i"]).arg(Builder::busybox(IMAGE).archive_in(scratch.path())).ok();
        Self(host)
    }

    /// Returns the command `shoal LINE`, which runs in the host's folder.
    fn cmd(&self, line: &str) -> Cmd {
        self.0.shoal(line.split(' ')).folder(self.0.root()).deadline(PATIENCE)
    }

    fn ok(&self, line: &str) -> String {
        self.cmd(line).run().expect_success().stdout.trim_end().to_owned()
    }

    fn refused(&self, line: &str, text: &str) {
        let outcome = self.cmd(line).run().expect_failure();
        assert!(outcome.stderr.contains(text), "{line}: {text:?} is not in: {}", outcome.stderr);
    }

    fn read(&self, volume: &str, file: &str) -> String {
        self.ok(&format!("run --rm --network none -v {volume}:/v {IMAGE} cat /v/{file}"))
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.root().join(name), text).expect("the scratch folder is writable");
    }

    /// Writes a compose file whose service `db` has this backup policy.
    fn compose(&self, policy: &str) {
        let service = format!("image: {IMAGE}, command: sleep 1000, network_mode: none, volumes: ['data:/data']");
        let rest = format!("stop_grace_period: 0s, x-mesh: {{backup: {policy}}}");
        self.write(
            "compose.yaml",
            &format!("name: app\nservices:\n  db: {{{service}, {rest}}}\nvolumes: {{data: }}\n"),
        );
    }

    fn await_doctor(&self, text: &str) -> Outcome {
        eventually(text, PATIENCE, || Some(self.cmd("system doctor").run()).filter(|out| out.stdout.contains(text)))
    }
}

#[test]
fn volumes_come_back_and_a_restore_replaces_nothing_unless_asked() {
    let bench = Bench::new();
    bench.ok(&format!("run -d --name db --network none -v data:/data -v wal:/wal {IMAGE} sleep 1000"));
    bench.refused("backup create data", "--to");
    let first = bench.cmd("backup create data --to ./repo --before").arg("echo one >/data/f; echo log >/wal/f");
    let first = first.args(["--after", "echo two >/data/f"]).run().expect_success();
    assert!(first.stderr.contains("data,wal") && first.stderr.contains("backup key"), "{}", first.stderr);
    let key_file = std::fs::metadata(bench.0.root().join("data/backups/recovery-key")).expect("the key exists");
    assert_eq!(key_file.mode() & 0o777, 0o600);
    let key = bench.ok("backup key");
    let second = bench.cmd("backup create data --only --to ./repo").run().expect_success();
    assert!(!second.stderr.contains("recovery-key"), "{}", second.stderr);
    assert_eq!(bench.ok("backup ls --format {{.Volumes}}"), "data,wal\ndata");

    let old = format!("backup restore data --snapshot {}", first.stdout.trim());
    bench.refused(&format!("{old} --replace"), "stop the container");
    bench.ok("rm -f db");
    bench.refused(&old, "--replace");
    assert_eq!(bench.read("data", "f"), "two");
    bench.ok(&format!("{old} --replace"));
    assert_eq!(bench.read("data", "f"), "one");

    // A new host has only the repository and the key.
    let other = Bench::new();
    let from = format!("--from {}/repo", bench.0.root().display());
    other.refused(&format!("backup restore wal {from}"), "no recovery key");
    let _ = other.cmd(&format!("backup restore data --as copy {from}")).env("RESTIC_PASSWORD", &key).ok();
    assert_eq!(other.read("copy", "f"), "two");
    other.write("key", &key);
    assert!(other.ok(&format!("backup verify --key-file key {from}")).contains("ok, 2 snapshots"));
    other.ok("backup key --import key");
    assert_eq!(other.ok(&format!("backup ls wal -q {from}")), first.stdout.trim());

    let last = bench.ok("backup create data --to ./repo --keep-last 1");
    assert_eq!(bench.ok("backup ls -q"), format!("{}{last}", first.stdout), "wal keeps its only snapshot");
    bench.ok(&format!("backup rm {}", first.stdout.trim()));
    assert_eq!(bench.ok("backup ls -q"), last);
}

#[test]
fn a_compose_schedule_reports_its_failure_recovers_and_keeps_few_snapshots() {
    let bench = Bench::new();
    bench.compose("1s");
    bench.refused("compose up -d", "services.db.x-mesh.backup.to: name a folder");

    bench.compose("{schedule: 1s, to: ./repo, keep: {last: 2}, before: 'test -e /data/go && echo >>/data/runs'}");
    let up = bench.cmd("compose up -d").run().expect_success();
    assert!(up.stderr.contains("backup key"), "{}", up.stderr);
    let failed = bench.await_doctor("has not succeeded yet").expect_code(1);
    assert!(failed.stdout.contains("shoal backup create app_data"), "{}", failed.stdout);
    assert!(bench.cmd("compose ps").run().stderr.contains("the backup of container app-db-1"));

    bench.ok("backup key");
    bench.ok("compose exec db touch /data/go");
    // The fourth run begins after the retention of the third.
    let runs = || bench.ok("compose exec db wc -l /data/runs").split(' ').next()?.parse::<u32>().ok();
    bench.await_doctor("last succeeded");
    eventually("four backups", PATIENCE, || runs().filter(|count| *count >= 4));
    bench.ok("compose exec db rm /data/go");
    bench.await_doctor("and last succeeded");
    // A volume cannot be removed during a backup, and this schedule starts one every second.
    let backups = Cmd::new("pgrep").args(["-f", &format!("container backup {}", bench.ok("compose ps -q"))]);
    bench.ok("compose stop");
    eventually("the last backup ends", PATIENCE, || (backups.run().status.code() == Some(1)).then_some(()));
    bench.ok("compose down -v");
    assert_eq!(bench.ok("backup ls --format {{.Owner}}"), "app-db-1\napp-db-1");
    let doctor = bench.cmd("system doctor").run().stdout;
    assert!(!doctor.contains(" backup"), "{doctor}");
    assert_eq!(bench.ok("backup restore app_data"), "app_data");
    // The last backup may have passed its hook just before `go` was removed.
    bench.read("app_data", "runs");
}

#[test]
fn a_missed_backup_is_made_at_the_start_and_damage_is_reported() {
    let bench = Bench::new();
    let repo = bench.0.root().join("repo");
    let policy = format!(r#"shoal.backup={{"schedule":"@daily","to":["{}"]}}"#, repo.display());
    bench.refused(&format!("create --network none --annotation {policy} {IMAGE} true"), "nothing to back up");
    let id =
        bench.ok(&format!("create --name db --network none --annotation {policy} -v data:/data {IMAGE} sleep 1000"));
    let history = serde_json::json!({repo.display().to_string(): {"history": {"since_ms": 1}}});
    let status = serde_json::json!({"version": 1, "containers": {"db": history}, "repositories": {}});
    bench.ok("backup key");
    bench.write("data/backups/status.json", &status.to_string());
    bench.ok("start db");
    bench.await_doctor("last succeeded");
    // The monitor's command holds the target's lock until it has verified the repository.
    bench.ok(&format!("container backup {id}"));
    assert_eq!(bench.ok("backup ls -q").lines().count(), 1);
    bench.refused(&format!("backup rm {}", bench.ok("backup ls -q")), "the last backup of db");
    let alias = format!("backup rm --from {}/. {}", repo.display(), bench.ok("backup ls -q"));
    bench.refused(&alias, "the last backup of db");
    let intact = std::fs::read_to_string(bench.0.root().join("data/backups/status.json")).expect("the file exists");
    bench.write("data/backups/status.json", "{");
    bench.refused(&alias, "to skip this check, delete");
    bench.write("data/backups/status.json", &intact);

    std::fs::remove_dir_all(repo.join("data")).expect("the repository has data");
    bench.refused("backup verify", "failed to verify");
    let doctor = bench.await_doctor("the verification of the backups");
    assert!(doctor.stdout.contains("shoal backup verify --from"), "{}", doctor.stdout);

    std::fs::remove_dir_all(&repo).expect("the repository exists");
    let path = bench.0.root().join("data/backups/status.json");
    let mut status: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).expect("readable")).expect("JSON");
    status["containers"]["db"] = history;
    bench.write("data/backups/status.json", &status.to_string());
    bench.ok(&format!("container backup {id}"));
    let doctor = bench.await_doctor("its repository has vanished");
    assert!(!repo.exists());
    let record = doctor.stdout.split("`rm ").nth(1).and_then(|rest| rest.split('`').next()).expect("it has a hint");
    std::fs::remove_file(record).expect("the hint names a file");
    bench.ok("backup create data");
    bench.ok("backup verify");
    assert!(!bench.cmd("system doctor").run().stdout.contains(&format!("in {}", repo.display())));
}

#[test]
fn an_emptied_volume_does_not_displace_its_snapshots() {
    let bench = Bench::new();
    bench.ok("backup key");
    bench.compose("{schedule: '@yearly', to: ./repo}");
    bench.ok("compose up -d");
    bench.ok("compose exec db cp /bin/busybox /data/rows");
    let good = bench.ok("backup create app_data");
    bench.ok("compose exec db rm /data/rows");
    // The program starts over with files of its own.
    bench.ok("compose restart");
    bench.ok("compose exec db cp /bin/busybox /data/new");
    bench.refused("backup create app_data --keep-last 1", "shoal backup restore --replace app_data");
    let doctor = bench.cmd("system doctor").run().expect_code(1);
    assert!(doctor.stdout.contains("shoal volume adopt app_data"), "{}", doctor.stdout);

    bench.ok("compose exec db rm /data/new");
    bench.ok("volume adopt app_data");
    let empty = bench.ok("backup create app_data --keep-last 1");
    assert_eq!(bench.ok("backup ls -q"), format!("{good}\n{empty}"));
}

#[test]
fn no_repository_appears_below_the_mount_point_of_its_disk() {
    let bench = Bench::new();
    bench.ok("volume create data");
    let disk = Disk::new(&bench.0.root().join("disk"), 32);
    bench.ok("backup create data --to ./disk/repo");
    drop(disk);
    bench.refused("backup create data --to ./disk/repo", "disk is not mounted");
    assert!(!bench.0.root().join("disk/repo").exists());
}
