//! A backup holds one moment of all its volumes, and never leaves a container frozen.

use integration::image::Builder;
use integration::{Cmd, Host, eventually, pace};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

const IMAGE: &str = "localhost/moment:1";
const PATIENCE: Duration = Duration::from_secs(60);

fn with_image(host: Host) -> Host {
    host.shoal(["load", "-i"]).arg(Builder::busybox(IMAGE).archive_in(host.root())).ok();
    host
}

fn run(host: &Host, flags: &str, command: &str) {
    host.shoal(["run", "-d", "--name", "app", "--network", "none"])
        .args(flags.split(' '))
        .arg(IMAGE)
        .args(command.split(' '))
        .ok();
}

fn backup(host: &Host, repository: &str) -> Cmd {
    host.shoal(["backup", "create", "--to"]).arg(host.root().join(repository))
}

/// Restores the newest snapshot of `volume` as `name`, and returns its folder.
fn restore(host: &Host, repository: &str, volume: &str, name: &str) -> PathBuf {
    host.shoal(["backup", "restore", volume, "--as", name, "--from"]).arg(host.root().join(repository)).ok();
    content(host, name)
}

fn content(host: &Host, volume: &str) -> PathBuf {
    host.root().join("data/volumes").join(volume).join("_data")
}

fn inspect(host: &Host, field: &str) -> String {
    host.shoal(["inspect", "-f", &format!("{{{{{field}}}}}"), "app"]).ok().trim().to_owned()
}

/// Returns the first and the last word of the file that `probe mapped` writes.
fn words(folder: &std::path::Path) -> Option<[u64; 2]> {
    let bytes = fs::read(folder.join("file")).ok()?;
    Some([bytes.first_chunk()?, bytes.last_chunk()?].map(|word| u64::from_le_bytes(*word)))
}

#[test]
fn writes_through_mmap_to_two_volumes_are_captured_at_one_moment() {
    let host = with_image(Host::new("moment-mmap"));
    host.shoal(["volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "memory"]).ok();
    run(&host, "-v disk:/a -v memory:/b", "probe mapped /a/file /b/file");
    // Writes to pages that are already dirty leave the file's times as they are.
    let age = || fs::metadata(content(&host, "disk").join("file")).ok()?.modified().ok()?.elapsed().ok();
    eventually("the file looks unchanged", PATIENCE, || age().filter(|age| age.as_millis() > 1100));
    std::thread::scope(|scope| {
        for repository in ["one", "two"] {
            scope.spawn(|| backup(&host, repository).args(["disk", "memory"]).ok());
        }
    });
    let [written, _] = words(&content(&host, "disk")).unwrap();
    backup(&host, "one").args(["disk", "memory"]).ok();

    for (repository, least) in [("one", written), ("two", 1)] {
        let restored = |volume| words(&restore(&host, repository, volume, &format!("{repository}-{volume}"))).unwrap();
        let found = [restored("disk"), restored("memory")].concat();
        assert!(found[0] >= least, "{found:?} lacks write {least}");
        assert!(found.is_sorted_by(|a, b| a >= b) && found[0] - found[3] <= 1, "{found:?} is not one moment");
    }
}

#[test]
fn hooks_run_around_a_backup_even_if_it_fails() {
    let host = with_image(Host::new("moment-hooks"));
    run(&host, "-v data:/data", "probe pause");
    let hooked = |before| backup(&host, "repo").args(["data", "--before", before, "--after", "echo >> /data/after"]);
    let afters = || fs::read(content(&host, "data").join("after")).unwrap().len();

    hooked("echo rows > /data/dump").ok();
    assert_eq!(afters(), 1);
    let failed = hooked("echo bad > /data/dump; echo no connection >&2; exit 3").run().expect_failure();
    assert!(
        failed.stderr.contains("`before` hook in container app: it exited with code 3: no connection"),
        "{failed:?}"
    );
    assert_eq!(afters(), 2);
    let restored = restore(&host, "repo", "data", "copy");
    assert_eq!(fs::read_to_string(restored.join("dump")).unwrap(), "rows\n");
    assert!(!restored.join("after").exists());

    let failed = hooked("true").env("SHOAL_FREEZE_MAX", "soon").run().expect_failure();
    assert!(failed.stderr.contains("SHOAL_FREEZE_MAX"), "{failed:?}");
    assert_eq!(afters(), 3);

    let failed = hooked("sleep 1000 | sleep 1000").env("SHOAL_HOOK_TIMEOUT", "2s").run().expect_failure();
    assert!(failed.stderr.contains("it was killed after 2s"), "{failed:?}");
    assert_eq!(afters(), 4);
    eventually("the hook has ended", PATIENCE, || {
        (!host.shoal(["top", "app"]).ok().contains("sleep 1000")).then_some(())
    });
}

/// A backup command, and its child `shoal-backup` once that is known.
struct Backup(Child, Option<i32>);

impl Backup {
    fn signal(&self, signal: Signal) {
        let _ = self.1.map(|pid| kill(Pid::from_raw(pid), signal));
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_hook_after_runs_at_once_if_a_backup_is_cancelled_or_killed() {
    let host = with_image(Host::new("moment-cancel"));
    run(&host, "-v data:/data", "probe pause");
    let mark = content(&host, "data").join("prepared");
    let hooks = ["--before", ": > /data/prepared; sleep 1000", "--after", "rm /data/prepared"];
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let mut command = backup(&host, "repo").arg("data").args(hooks).command();
        let mut running = Backup(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap(), None);
        eventually("`before` runs", PATIENCE, || mark.exists().then_some(()));
        let child = Cmd::new("pgrep").args(["-x", "shoal-backup", "-P", &running.0.id().to_string()]).ok();
        running.1 = child.trim().parse().ok();
        running.signal(signal);
        let status = eventually("the command ends", PATIENCE, || running.0.try_wait().unwrap());
        running.1 = None;
        assert!(!status.success() && !mark.exists(), "{signal}");
    }
}

/// A container whose volume takes long enough to list that a test can catch its freeze.
struct Slow {
    host: Host,
    state: PathBuf,
}

impl Slow {
    fn new(what: &str, flags: &str) -> Self {
        let host = with_image(Host::new(what));
        run(&host, flags, "probe pause");
        (0..5_000).for_each(|number| {
            std::os::unix::fs::symlink("x", content(&host, "data").join(number.to_string())).unwrap()
        });
        let groups = fs::read_to_string(format!("/proc/{}/cgroup", inspect(&host, ".State.Pid"))).unwrap();
        let path = |mark| groups.lines().find_map(|line| Some(line.split_once(mark)?.1));
        let state = match path(":freezer:").filter(|_| fs::exists("/sys/fs/cgroup/freezer").unwrap()) {
            Some(group) => format!("/sys/fs/cgroup/freezer{group}/freezer.state"),
            None => format!("/sys/fs/cgroup{}/cgroup.events", path("0::").unwrap()),
        };
        Self { host, state: state.into() }
    }

    fn is_frozen(&self) -> bool {
        fs::read_to_string(&self.state).unwrap_or_default().lines().any(|line| ["FROZEN", "frozen 1"].contains(&line))
    }

    /// Starts a backup, and stops it with SIGSTOP while the container is frozen.
    fn stopped_backup(&self, limit: &str) -> Backup {
        eventually("a backup is caught in its freeze", PATIENCE, || {
            // A file that has just changed is staged.
            fs::write(content(&self.host, "data").join("file"), "new").unwrap();
            let mut command = backup(&self.host, "repo").arg("data").env("SHOAL_FREEZE_MAX", limit).command();
            let mut running = Backup(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap(), None);
            while !self.is_frozen() {
                if running.0.try_wait().unwrap().is_some() {
                    return None;
                }
                let child = || Cmd::new("pgrep").args(["-x", "shoal-backup", "-P", &running.0.id().to_string()]).run();
                running.1 = running.1.or_else(|| child().stdout.trim().parse().ok());
                pace(Duration::from_millis(1));
            }
            running.signal(Signal::SIGSTOP);
            pace(Duration::from_millis(50));
            self.is_frozen().then_some(running)
        })
    }

    fn await_thaw(&self) {
        eventually("the container is thawed", PATIENCE, || (!self.is_frozen()).then_some(()));
    }

    /// Sends a signal to the processes whose command line matches `pattern` and this container.
    fn signal(&self, pattern: &str, signal: Signal) {
        let pids = Cmd::new("pgrep").args(["-f", &format!("{pattern}.*{}", inspect(&self.host, ".Id"))]).ok();
        pids.split_whitespace().for_each(|pid| kill(Pid::from_raw(pid.parse().unwrap()), signal).unwrap());
    }

    fn staging_folders(&self) -> Vec<PathBuf> {
        let all = fs::read_dir(self.host.root().join("data/volumes")).unwrap().map(Result::unwrap);
        let staging = all.filter(|found| found.file_name().to_string_lossy().starts_with(".capture-"));
        staging.map(|found| found.path()).collect()
    }
}

#[test]
fn a_killed_backup_leaves_no_container_frozen() {
    let slow = Slow::new("moment-kill", "-v data:/data");
    let backup = slow.stopped_backup("1h");
    slow.signal("^freeze-guard", Signal::SIGKILL);
    drop(backup);
    slow.await_thaw();

    // Without the monitor, the guard thaws.
    slow.signal("shoal-monitor", Signal::SIGKILL);
    drop(slow.stopped_backup("1h"));
    slow.await_thaw();

    // A killed process keeps the lock of its folder until it has exited.
    for folder in slow.staging_folders() {
        eventually("the staging folder is unlocked", PATIENCE, || fs::File::open(&folder).unwrap().try_lock().ok());
    }
    slow.host.shoal(["system", "prune", "-f"]).ok();
    assert_eq!(slow.staging_folders().first(), None);
}

#[test]
fn a_hung_backup_loses_its_freeze_and_fails() {
    let health = "--health-cmd true --health-interval 100ms --health-timeout 2s --health-retries 1";
    let slow = Slow::new("moment-hung", &format!("-v data:/data {health}"));
    let host = &slow.host;
    let mut hung = slow.stopped_backup("3s");
    assert_eq!(inspect(host, ".State.Status"), "running");
    assert!(host.shoal(["volume", "rm", "data"]).run().expect_failure().stderr.contains("data"));
    // The command waits for the thaw.
    host.shoal(["exec", "app", "true"]).ok();
    assert!(!slow.is_frozen());

    host.shoal(["pause", "app"]).ok();
    hung.signal(Signal::SIGCONT);
    let error = std::io::read_to_string(hung.0.stderr.take().unwrap()).unwrap();
    assert!(!hung.0.wait().unwrap().success() && error.contains("within a freeze of 3s"), "{error}");
    assert_eq!(slow.staging_folders().first(), None);

    backup(host, "repo").arg("data").ok();
    assert!(slow.is_frozen() && inspect(host, ".State.Status") == "paused");
    host.shoal(["unpause", "app"]).ok();
    let events = host.shoal(["events", "--since", "10m", "--until", "0s"]).ok();
    assert!(events.contains("health_status: healthy") && !events.contains("unhealthy"), "{events}");
}

#[test]
fn a_stop_ends_the_freeze_and_the_backup_tries_again() {
    let slow = Slow::new("moment-stop", "-v data:/data");
    let mut backup = slow.stopped_backup("1h");
    std::thread::scope(|scope| {
        scope.spawn(|| slow.host.shoal(["stop", "-t", "0", "app"]).ok());
        slow.await_thaw();
        fs::write(content(&slow.host, "data").join("file"), "last").unwrap();
        backup.signal(Signal::SIGCONT);
    });
    assert!(backup.0.wait().unwrap().success());
    assert_eq!(fs::read_to_string(restore(&slow.host, "repo", "data", "copy").join("file")).unwrap(), "last");
}

#[test]
fn staging_does_not_fill_the_disk() {
    let host = with_image(Host::new("moment-full").with_disk(128));
    // The file is always being written, so it has to be staged.
    run(&host, "-v data:/data", "probe pause");
    host.shoal(["exec", "app", "dd", "if=/dev/zero", "of=/data/file", "bs=1M", "count=60"]).ok();
    host.shoal(["exec", "-d", "app", "sh", "-c", "while echo >> /data/file; do sleep 0.01; done; touch /full"]).ok();
    let failed = backup(&host, "repo").arg("data").run().expect_failure();
    assert!(failed.stderr.contains("the disk is nearly full"), "{failed:?}");
    host.shoal(["exec", "app", "sh", "-c", "test ! -e /full && head -c 10000000 /dev/zero > /data/more"]).ok();
}
