//! Kills engine processes at random points and checks that `rm -f` cleans up everything.
//!
//! Each round starts a command, waits a random time, sends SIGKILL to one or all shoal processes,
//! and removes all containers. It then compares mounts, cgroups, links, nftables, files and
//! processes with the initial state. The test runs in its own mount and network namespaces.

use super::census::in_own_mounts;
use crate::shell::{self, Result};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Environment variable that marks the child process in the new network namespace.
const INSIDE: &str = "SHOAL_SOAK_ENGINE_INSIDE";
const IMAGE: &str = "localhost/soak:1";
/// Time after which a command is considered hung.
const HANG: Duration = Duration::from_secs(60);
/// Time allowed for the kernel to release removed resources.
const SETTLE: Duration = Duration::from_secs(5);
/// Names of the processes that may be killed.
const OURS: [&str; 4] = ["shoal", "shoal-full", "shoal-monitor", "shoal-runtime"];

/// Command that starts a second container next to the one under test.
const OTHER: &str = "run -d --name other --restart always --stop-signal KILL IMAGE sleep 1000";

/// The scenarios, as (setup commands, command to interrupt).
const OPERATIONS: &[(&[&str], &str)] = &[
    (&[], "run --rm IMAGE true"),
    (&[], "run --rm -p 8080:80 IMAGE sh -c exit"),
    (&[], "run -d --name box -p 8080:80 -p 8081:81/udp -v data:/data --tmpfs /t IMAGE sleep 1000"),
    (&[], "run -d --name box --network soak --network-alias other --ipc shareable IMAGE sleep 1000"),
    (&[], "create --name box -v /anonymous -p 8080:80 IMAGE sleep 1000"),
    (&["create --name box -p 8080:80 -v data:/data IMAGE sleep 1000"], "start box"),
    (&["run -d --name box -p 8080:80 IMAGE sleep 1000"], "stop -t 0 box"),
    (&["run -d --name box -p 8080:80 --network soak IMAGE sleep 1000"], "restart -t 0 box"),
    (&["run -d --name box -p 8080:80 -v /anonymous IMAGE sleep 1000"], "rm -f -v box"),
    (&["run -d --name box -p 8080:80 IMAGE sleep 1000"], "exec box sh -c exit"),
    (&["run -d --name box IMAGE sleep 1000"], "network connect soak box"),
    (&["run -d --name box --network soak IMAGE sleep 1000"], "network disconnect soak box"),
    (&["run -d --name box IMAGE sleep 1000"], "cp box:/bin/busybox COPY"),
    (&["create --name box IMAGE true"], "cp /etc/hostname box:/"),
    (&["run -d --name box --restart always IMAGE sh -c exit"], "ps -a"),
    (&["run -d --name box --restart always IMAGE sh -c exit"], "stop -t 0 box"),
    (&["run -d --name box IMAGE sleep 1000"], "pause box"),
    (&["run -d --name box IMAGE sleep 1000"], "rename box crate"),
    (&["run -d --name box --health-cmd true --health-interval 50ms IMAGE sleep 1000"], "healthcheck run box"),
    // The next three scenarios also run a second container (`OTHER`). Each container has a
    // `shoal-monitor` process, and the monitors watch each other. The second container is there to
    // exercise the code that reacts when another container's monitor is killed.
    (&[OTHER, "run -d --name box --restart always -p 8080:80 IMAGE sleep 1000"], "ps -a"),
    (&[OTHER, "run -d --name box --restart always --stop-signal KILL IMAGE sleep 1000"], "exec box sleep 0.5"),
    (&[OTHER], "run --rm --stop-signal KILL IMAGE sleep 0.3"),
    (&[], "run --rm --userns auto IMAGE true"),
    (&[], "run --rm --network none IMAGE true"),
];

/// Runs the soak test for `kills` rounds. Each round interrupts one shoal command with SIGKILL and
/// checks for leaks.
pub(crate) fn run(kills: u32, args: &[String]) -> Result<()> {
    let again: Vec<&str> = std::iter::once("soak").chain(args.iter().map(String::as_str)).collect();
    if std::env::var_os(INSIDE).is_none() {
        let me = shell::own_program()?;
        let mut command = Command::new("unshare");
        command.args(["--net", "--", "sh", "-c", "ip link set lo up && exec \"$@\"", "sh"]);
        command.arg(me).args(&again).env(INSIDE, "1");
        return shell::status(command);
    }
    if !in_own_mounts(&again)? {
        return Ok(());
    }
    let given = args.iter().position(|arg| arg == "--seed").and_then(|at| args.get(at + 1)?.parse().ok());
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(1, |since| since.as_secs());
    let seed = given.unwrap_or(now);
    println!("soak engine kills={kills} seed={seed}");
    let place = Place::make()?;
    let outcome = place.soak(kills, Random(seed | 1));
    let cleaned = place.clean();
    outcome.and(cleaned)
}

struct Place {
    folder: PathBuf,
    shoal: PathBuf,
}

impl Place {
    fn make() -> Result<Self> {
        let folder = std::env::temp_dir().join(format!("shoal-soak-engine-{}", std::process::id()));
        let io = |error: std::io::Error| format!("prepare {}: {error}", folder.display());
        fs::create_dir_all(folder.join("rootfs/bin")).map_err(io)?;
        let busybox = ["/bin/busybox", "/usr/bin/busybox"].into_iter().find(|path| Path::new(path).exists());
        fs::copy(busybox.ok_or("busybox-static is not installed")?, folder.join("rootfs/bin/busybox")).map_err(io)?;
        for name in ["sh", "true", "sleep", "cat"] {
            std::os::unix::fs::symlink("busybox", folder.join("rootfs/bin").join(name)).map_err(io)?;
        }
        let place = Self { shoal: shell::bin_dir().join("shoal"), folder };
        let tar = place.folder.join("image.tar").to_string_lossy().into_owned();
        let _ = shell::output("tar", &["-C", &place.folder.join("rootfs").to_string_lossy(), "-cf", &tar, "."])?;
        place.ok(&format!("import {tar} {IMAGE}"))?;
        place.ok("network create soak")?;
        place.ok("volume create data")?;
        Ok(place)
    }

    fn soak(&self, kills: u32, mut random: Random) -> Result<()> {
        // Run each scenario once without kills. This creates any permanent state, so that it is not
        // later mistaken for a leak, and measures how long the scenario takes.
        let mut takes = Vec::new();
        for (before, operation) in OPERATIONS {
            before.iter().try_for_each(|line| self.ok(line))?;
            let begun = Instant::now();
            self.ok(operation)?;
            takes.push(begun.elapsed());
            self.remove_all()?;
        }
        let mut before = self.settled(None)?;
        let mut found = 0;
        let mut killed = 0;
        let mut hangs = 0;
        for round in 0..kills {
            let at = random.below(OPERATIONS.len());
            let (needs, operation) = OPERATIONS[at];
            needs.iter().try_for_each(|line| self.ok(line))?;
            let mut child = self.command(operation).spawn().map_err(|error| format!("start shoal: {error}"))?;
            let part = u32::try_from(random.below(1200)).unwrap_or(0);
            std::thread::sleep(takes[at] * part / 1000);
            let victims = self.ours();
            let all = random.below(4) == 0;
            let chosen: Vec<_> = match victims.len() {
                0 => Vec::new(),
                _ if all => victims,
                count => victims.into_iter().skip(random.below(count)).take(1).collect(),
            };
            for (pid, _) in &chosen {
                // Count only successful kills. The signal fails if the process has already exited.
                killed += u32::from(kill(Pid::from_raw(*pid), Signal::SIGKILL).is_ok());
            }
            let names: Vec<_> = chosen.iter().map(|(_, name)| name.as_str()).collect();
            let what = format!("round {round}: {operation}, at {part}/1000 killed {}", names.join(" "));
            if let Err(error) = wait(&mut child) {
                hangs += 1;
                println!("{what}: {error}");
            }
            if let Err(error) = self.remove_all() {
                found += 1;
                println!("{what}: {error}");
                continue;
            }
            let after = self.settled(Some(&before))?;
            if after != before {
                found += 1;
                print!("{what}: left behind\n{}", difference(&before, &after));
                // Compare later rounds with the current state of the host, so that this leak is
                // reported only once.
                before = after;
            }
        }
        println!("soak engine rounds={kills} killed={killed} hangs={hangs} rounds-with-leavings={found}");
        if found == 0 && hangs == 0 { Ok(()) } else { Err("something was left behind, or hung".into()) }
    }

    /// Takes snapshots of the host's resources until one equals `wanted`, which gives the kernel
    /// time to release what was removed. If `wanted` is `None`, stops when two consecutive
    /// snapshots are equal. Returns the last snapshot, even on timeout.
    fn settled(&self, wanted: Option<&BTreeSet<String>>) -> Result<BTreeSet<String>> {
        let deadline = Instant::now() + SETTLE;
        let mut now = self.census()?;
        loop {
            let next = self.census()?;
            let done = wanted.map_or_else(|| next == now, |wanted| next == *wanted);
            if done || Instant::now() >= deadline {
                return Ok(next);
            }
            now = next;
        }
    }

    fn census(&self) -> Result<BTreeSet<String>> {
        reap();
        let mut all = BTreeSet::new();
        let read = |path: &str| fs::read_to_string(path).map_err(|error| format!("read {path}: {error}"));
        let folder = self.folder.to_string_lossy().into_owned();
        for line in read("/proc/self/mountinfo")?.lines().filter(|line| line.contains(&folder)) {
            all.insert(format!("mount {}", line.split(' ').nth(4).unwrap_or(line)));
        }
        for line in read("/proc/thread-self/net/dev")?.lines().skip(2) {
            all.insert(format!("link {}", line.split(':').next().unwrap_or_default().trim()));
        }
        let hash = format!("{:016x}", fnv(self.folder.join("shoal/run").as_os_str().as_encoded_bytes()));
        for line in found(&["/sys/fs/cgroup", "-type", "d", "-path", &format!("*{hash}*")])?.lines() {
            all.insert(format!("cgroup {line}"));
        }
        for (at, line) in shell::output("nft", &["--stateless", "list", "ruleset"])?.lines().enumerate() {
            all.insert(format!("nft {at:04} {line}"));
        }
        for place in ["data", "run"] {
            let root = self.folder.join("shoal").join(place);
            // List the engine's files, except for those that are not leaks. Lock files (`#*`) and
            // the host's samples are kept on purpose. The image store is cleaned by its own garbage
            // collection, and metrics and kept logs expire.
            let text = found(&[&root.to_string_lossy(), "-not", "-path", "*/data/images/*", "-not", "-name", "#*"])?;
            let is_kept = |line: &str| ["/data/observe", "/run/host."].iter().any(|part| line.contains(part));
            all.extend(text.lines().filter(|line| !is_kept(line)).map(|line| format!("file {line}")));
        }
        for (pid, name) in descendants() {
            all.insert(format!("process {name} {pid}"));
        }
        Ok(all)
    }

    /// Returns the running shoal processes among this process's descendants.
    fn ours(&self) -> Vec<(i32, String)> {
        descendants().into_iter().filter(|(_, name)| OURS.contains(&name.as_str())).collect()
    }

    fn remove_all(&self) -> Result<()> {
        let mut list = self.command("ps -aq --no-trunc");
        let output = list.stdout(Stdio::piped()).output().map_err(|error| format!("ps: {error}"))?;
        if !output.status.success() {
            return Err(format!("ps: {}", output.status));
        }
        // `rm` also cleans up resources that killed commands left behind, so run it even if no
        // container exists. It needs at least one argument, so always include the nonexistent name
        // `soak-nobody`.
        let mut line = "rm -f -v soak-nobody".to_owned();
        for id in String::from_utf8_lossy(&output.stdout).split_whitespace() {
            line.push(' ');
            line.push_str(id);
        }
        self.ok(&line)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.shoal);
        command.arg("--root").arg(self.folder.join("shoal"));
        let copy = self.folder.join("copy").to_string_lossy().into_owned();
        command.args(line.split(' ').map(|word| match word {
            "IMAGE" => IMAGE,
            "COPY" => &copy,
            word => word,
        }));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command
    }

    fn ok(&self, line: &str) -> Result<()> {
        let log = self.folder.join("stderr");
        let file = fs::File::create(&log).map_err(|error| format!("create {}: {error}", log.display()))?;
        let mut child = self.command(line).stderr(file).spawn().map_err(|error| format!("start shoal: {error}"))?;
        let status = wait(&mut child).map_err(|why| format!("{line}: {why}"))?;
        if status.success() {
            return Ok(());
        }
        Err(format!("{line}: {status}: {}", fs::read_to_string(&log).unwrap_or_default().trim()))
    }

    fn clean(&self) -> Result<()> {
        self.remove_all()?;
        fs::remove_dir_all(&self.folder).map_err(|error| format!("remove {}: {error}", self.folder.display()))
    }
}

fn wait(child: &mut Child) -> Result<std::process::ExitStatus> {
    let deadline = Instant::now() + HANG;
    loop {
        match child.try_wait() {
            Ok(Some(status)) => return Ok(status),
            Ok(None) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(1)),
            Ok(None) => {
                let waits = fs::read_to_string(format!("/proc/{}/wchan", child.id())).unwrap_or_default();
                // Kill the hung command so that it does not block later rounds.
                child.kill().ok();
                child.wait().ok();
                return Err(format!("hangs (in {waits})"));
            }
            Err(error) => return Err(error.to_string()),
        }
    }
}

/// Returns the output of `find`. Ignores its exit code, since files may disappear during the
/// search.
fn found(args: &[&str]) -> Result<String> {
    let output = Command::new("find").args(args).output().map_err(|error| format!("find: {error}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Reaps adopted orphans that have exited.
fn reap() {
    while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG)) {
        if status == WaitStatus::StillAlive {
            return;
        }
    }
}

/// Returns the PID and name of each descendant that is not a zombie.
fn descendants() -> Vec<(i32, String)> {
    let mut found = Vec::new();
    let mut next = vec![i32::try_from(std::process::id()).unwrap_or_default()];
    while let Some(parent) = next.pop() {
        for task in fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten() {
            let text = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            for pid in text.split_whitespace().filter_map(|word| word.parse::<i32>().ok()) {
                next.push(pid);
                let exe = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
                if let Some(name) = exe.file_name() {
                    found.push((pid, name.to_string_lossy().into_owned()));
                }
            }
        }
    }
    found
}

fn difference(before: &BTreeSet<String>, after: &BTreeSet<String>) -> String {
    let mut text = String::new();
    for line in after.difference(before) {
        let _ = writeln!(text, "  + {line}");
    }
    for line in before.difference(after) {
        let _ = writeln!(text, "  - {line}");
    }
    text
}

/// Computes the FNV-1a hash with which the engine derives its cgroup name from its run directory.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// A xorshift64 generator, seeded so that a run can be repeated.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 >> 16).unwrap_or(0) % bound
    }
}
