//! Repositories and their targets, with the real restic as the judge.

use integration::{Cmd, Disk, Host, binaries, eventually, skip};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(120);
const KEY: &str = "00000-11111-22222-33333-44444-55555-66666-77777";
const S3_ACCESS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "secret")];

/// Fills the current directory with every kind of entry.
const FILL: &str = r#"
set -e
mkdir -p sub/deep empty sticky
seq 100000 > sub/deep/numbers; : > nothing; echo odd > "$(printf 'caf\351 "\\\n')"
ln sub/deep/numbers hard; ln -s /etc/passwd link; ln -s "$(printf '\377')" odd-link
mkfifo fifo; mknod null c 1 3; mknod loop b 7 99
truncate -s 6M sparse; echo middle | dd of=sparse bs=1M seek=3 conv=notrunc status=none
chown -h 1234:5678 link hard sub .; chmod 6755 hard; chmod 1777 sticky; chmod 750 .
python3 -c 'import os; os.setxattr("hard", "user.a", b"\0\xff"); os.setxattr("sub", "trusted.b", b"")'
touch -d '1969-07-20 20:17:40.5' nothing
"#;

/// Prints everything about the current directory that a restore must bring back.
const DESCRIBE: &str = r#"
import hashlib, os, stat
for path in sorted([b"."] + [os.path.join(top, name) for top, a, b in os.walk(b".") for name in a + b]):
    it = os.lstat(path)
    content = hashlib.md5(open(path, "rb").read()).hexdigest() if stat.S_ISREG(it.st_mode) else ""
    attributes = [(name, os.getxattr(path, name, follow_symlinks=False)) for name in os.listxattr(path, follow_symlinks=False)]
    print(path, oct(it.st_mode), it.st_uid, it.st_gid, it.st_nlink, it.st_rdev, it.st_mtime_ns, content, attributes,
          os.readlink(path) if stat.S_ISLNK(it.st_mode) else "", it.st_blocks * 512 < it.st_size // 2)
"#;

struct Bench(Host);

/// A process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn describe(folder: &Path) -> String {
    Cmd::new("python3").args(["-c", DESCRIBE]).folder(folder).ok()
}

impl Bench {
    fn new() -> Self {
        let bench = Self(Host::new("repository"));
        let _ = bench.shoal("volume create data").ok();
        bench.sh(FILL);
        bench
    }

    fn content(&self, volume: &str) -> PathBuf {
        self.0.root().join("data/volumes").join(volume).join("_data")
    }

    fn sh(&self, script: &str) {
        let _ = Cmd::new("sh").args(["-c", script]).folder(&self.content("data")).ok();
    }

    fn with_keys(cmd: Cmd) -> Cmd {
        S3_ACCESS
            .iter()
            .fold(cmd, |cmd, (name, value)| cmd.env(name, value))
            .env("RESTIC_PASSWORD", KEY)
            .deadline(PATIENCE)
    }

    fn shoal(&self, line: &str) -> Cmd {
        Self::with_keys(self.0.shoal(line.split(' ')))
    }

    fn restic(&self, target: &str, line: &str) -> Cmd {
        let restic = self.0.cmd(binaries::clients().join("bin/restic"));
        Self::with_keys(restic.args(["--no-cache", "-r", target]).args(line.split(' ')).folder(self.0.root()))
    }

    fn refused(cmd: &Cmd, text: &str) {
        let outcome = cmd.run().expect_failure();
        assert!(outcome.stderr.contains(text), "{text:?} is not in: {}", outcome.stderr);
    }

    /// Backs up twice with a prune, and lets both programs restore.
    fn round_trip(&self, target: &str) {
        let _ = self.shoal(&format!("backup create data --to {target}")).ok();
        self.sh("seq 7 > sub/new");
        let _ = self.shoal(&format!("backup create data --keep-last 1 --to {target}")).ok();
        let expected = describe(&self.content("data"));
        let checked = self.restic(target, "check --read-data").ok();
        assert!(checked.contains("no errors were found") && !checked.contains("additional"), "{checked}");
        let _ = self.restic(target, "restore latest --tag volume=data --sparse --target out").ok();
        // restic makes holes only of whole blobs.
        let dense = |text: &str| text.replace("True", "False");
        assert_eq!(dense(&describe(&self.0.root().join("out/volumes/data"))), dense(&expected));
        let _ = self.shoal(&format!("backup restore data --as copy --from {target}")).ok();
        assert_eq!(describe(&self.content("copy")), expected);
    }

    /// Starts `shoal-backup` itself, with a backup to `target`.
    fn start(&self, target: &Path, timeout_ms: u64) -> Running {
        let root = self.0.root();
        let roots = json!({ "data": root.join("data"), "run": root.join("run"), "config": root.join("config.toml") });
        let action = json!({ "back_up": { "roots": roots, "volumes": ["data"] } });
        let request = json!({
            "version": 1, "target": { "directory": target }, "key": KEY, "host": "a", "timeout_ms": timeout_ms, "action": action,
        });
        let mut command = Cmd::new(binaries::built("shoal-backup")).command();
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the program starts");
        write!(child.stdin.take().expect("it is piped"), "{request}").expect("the program reads");
        Running(child)
    }
}

impl Running {
    /// Returns the value at `pointer` in the first message that has one.
    fn await_message(&mut self, pointer: &str) -> Value {
        let lines = BufReader::new(self.0.stdout.as_mut().expect("it is piped")).lines().map_while(Result::ok);
        let mut messages = lines.map(|line| serde_json::from_str::<Value>(&line).expect("each line is JSON"));
        messages.find_map(|message| message.pointer(pointer).cloned()).expect("the message comes")
    }
}

#[test]
fn restic_checks_and_restores_a_directory() {
    let bench = Bench::new();
    let target = format!("{}/repository", bench.0.root().display());
    bench.round_trip(&target);
    Bench::refused(
        &bench.shoal(&format!("backup ls --from {target}")).env("RESTIC_PASSWORD", "no"),
        "key does not open",
    );
    Bench::refused(&bench.shoal(&format!("backup create data --to {}", bench.0.root().display())), "no repository");
}

#[test]
fn a_restore_takes_no_snapshot_of_another_host_or_of_the_future() {
    let bench = Bench::new();
    let target = format!("{}/repository", bench.0.root().display());
    bench.sh("echo own > rows");
    let own = bench.shoal(&format!("backup create data --to {target}")).ok();
    let other = bench.0.root().join("volumes/data");
    fs::create_dir_all(&other).and_then(|()| fs::write(other.join("rows"), "other\n")).expect("it is writable");
    let add = || bench.restic(&target, "backup --tag shoal --tag volume=data volumes/data");
    let restore = bench.shoal(&format!("backup restore data --replace --from {target}"));

    let _ = add().args(["--host", "other"]).ok();
    let restored = restore.run().expect_success();
    assert_eq!(fs::read_to_string(bench.content("data").join("rows")).expect("it is back"), "own\n");
    assert!(restored.stderr.contains(own.trim()) && restored.stderr.contains("that of other"), "{restored:?}");

    let _ = add().args(["--time", "2099-01-01 00:00:00"]).ok();
    let last = bench.shoal(&format!("backup create data --to {target}")).ok();
    Bench::refused(&restore, &format!("--snapshot {}", last.trim()));
}

#[test]
fn restic_checks_and_restores_a_bucket() {
    if !binaries::has_client("weed") {
        return skip("weed");
    }
    let bench = Bench::new();
    let server = "server -dir . -ip 127.0.0.1 -s3 -volume.port 8380 -volume.max 30 -master.volumeSizeLimitMB 64 \
                  -master.telemetry=false -master.peers=none";
    let folder = bench.0.root().join("weed");
    fs::create_dir(&folder).expect("the scratch folder is writable");
    let weed = bench.0.cmd(binaries::clients().join("bin/weed")).args(server.split(' ')).folder(&folder);
    let _weed = Running(
        Bench::with_keys(weed).command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts"),
    );
    let curl = bench.0.cmd("curl").args(["-s", "http://127.0.0.1:8333"]);
    eventually("S3 answers", PATIENCE, || curl.run().stdout.contains("AccessDenied").then_some(()));
    let target = "s3:http://127.0.0.1:8333/bucket/a/prefix";
    bench.round_trip(target);
    let stranger = bench.shoal(&format!("backup ls --from {target}")).env("AWS_SECRET_ACCESS_KEY", "wrong");
    Bench::refused(&stranger, "check the credentials");
}

#[test]
fn snapshots_survive_a_full_a_silent_and_a_damaged_target_and_kill_9() {
    let bench = Bench::new();
    let disk = Disk::new(&bench.0.root().join("disk"), 64);
    let (target, expected) = (disk.path().display().to_string(), describe(&bench.content("data")));
    let back_up = bench.shoal(&format!("backup create data --to {target}"));
    let first = back_up.ok();

    bench.sh("head -c 20M /dev/urandom > big");
    disk.fill();
    Bench::refused(&back_up, "No space left");
    let _ = bench.shoal(&format!("backup restore data --as copy --from {target}")).ok();
    assert_eq!(describe(&bench.content("copy")), expected);
    disk.free();

    disk.freeze();
    let mut waiting = bench.start(disk.path(), 300);
    let kind = waiting.await_message("/failed/kind");
    disk.thaw();
    assert_eq!(kind, "unreachable");
    drop(waiting);

    let packs = || Cmd::new("find").arg(disk.path().join("data")).args(["-type", "f"]).ok();
    let (before, killed) = (packs(), bench.start(disk.path(), 120_000));
    eventually("a pack is written", PATIENCE, || (packs() != before).then_some(()));
    drop(killed);

    // The prune needs the exclusive lock, so the lock of the killed process must count as stale.
    bench.sh("rm big");
    let _ = bench.shoal(&format!("backup create data --keep-last 9 --to {target}")).ok();
    assert_eq!(fs::read_dir(disk.path().join("locks")).expect("it exists").count(), 0);
    let _ = bench.shoal(&format!("backup restore data --as old --snapshot {} --from {target}", first.trim())).ok();
    assert_eq!(describe(&bench.content("old")), expected);

    let size = |path: &&str| fs::metadata(path).expect("it exists").len();
    let smash = format!("of={}", before.lines().max_by_key(size).expect("there are packs"));
    let _ = Cmd::new("dd").args([&smash, "if=/dev/zero", "bs=1", "seek=2000", "count=8", "conv=notrunc"]).ok();
    let verify = bench.shoal(&format!("backup verify --from {target}")).run().expect_failure();
    assert!(format!("{}{}", verify.stdout, verify.stderr).contains("have lost data"), "{verify:?}");
    let _ = back_up.ok();
    let _ = bench.restic(&target, "check --read-data").ok();
}

#[test]
fn shoal_uses_a_repository_of_restic_and_respects_its_lock() {
    let bench = Bench::new();
    let target = bench.0.root().join("repository");
    let name = target.display().to_string();
    let _ = bench.restic(&name, "init").ok();
    let mut reading = bench.restic(&name, "backup --stdin").command();
    let mut restic = Running(reading.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("it starts"));
    let locks =
        || fs::read_dir(target.join("locks")).expect("it exists").flatten().filter(|it| it.file_name().len() == 64);
    let theirs = eventually("restic locks", PATIENCE, || locks().next()).path();
    let _ = bench.shoal(&format!("backup create data --to {name}")).ok();
    assert!(theirs.exists());

    // A missing pack calls for a repair, which needs the exclusive lock.
    let _ = Cmd::new("find").arg(target.join("data")).args(["-type", "f", "-delete"]).ok();
    let mut repairing = bench.start(&target, 120_000);
    assert_eq!(repairing.await_message("/event/progress/phase"), "waiting");
    write!(restic.0.stdin.take().expect("it is piped"), "text").expect("restic reads");
    assert!(restic.0.wait().expect("it is our child").success());
    repairing.await_message("/done/saved");
}
