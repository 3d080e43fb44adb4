//! Tests builds that are killed or interrupted in a step, and steps that write without end.

use super::{PATIENCE, assert_says, refused};
use crate::build::project::Project;
use integration::{Cmd, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::process::{Child, Stdio};

/// Returns two steps that ignore signals, start a daemon, and wait unless the cache mount has `go`.
fn waiting(what: &str) -> Project {
    let stage = |name: &str| {
        format!(
            "FROM base AS {name}
RUN --mount=type=cache,id=c,target=/c trap '' INT TERM; touch /{name}; setsid sleep 987 & \\
    touch /c/{name}; test -e /c/go || sleep 987\n"
        )
    };
    Project::new(what, &[&stage("one"), &stage("two"), "FROM one\nCOPY --from=two /two /"].concat())
}

fn start(project: &Project) -> Child {
    project.shoal("build -t app --jobs 2 .").command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

/// Waits until both steps run, and returns the directory of their cache mount.
fn await_steps(project: &Project) -> std::path::PathBuf {
    eventually("both steps run", PATIENCE, || {
        let found = project.shoal("volume inspect -f {{.Mountpoint}} build-cache.c").run();
        let path = std::path::PathBuf::from(found.stdout.trim());
        (found.status.success() && path.join("one").exists() && path.join("two").exists()).then_some(path)
    })
}

/// Lists the files, mounts, links and processes that builds have left on the host.
fn leftovers(project: &Project) -> Vec<String> {
    let root = project.host.root();
    let folders =
        ["run/sandboxes", "run/runtime", "data/containers", "data/images/tmp"].map(|folder| root.join(folder));
    let entries = folders.iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<String> = entries.map(|path| path.display().to_string()).collect();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    found.extend(mounts.lines().filter(|line| line.contains(&*root.to_string_lossy())).map(str::to_owned));
    found.extend(project.host.cmd("ip").args(["-o", "link", "show", "type", "veth"]).ok().lines().map(str::to_owned));
    found.extend(Cmd::new("ip").args(["netns", "pids", &project.host.netns]).ok().lines().map(str::to_owned));
    found
}

/// A veth pair is deleted only after the last process in its namespace has ended.
#[track_caller]
fn await_nothing_left(project: &Project) {
    let clean = integration::soon(PATIENCE, || leftovers(project).is_empty().then_some(()));
    assert!(clean.is_some(), "{:#?}", leftovers(project));
}

#[test]
fn a_killed_build_leaves_nothing_and_the_next_one_continues() {
    let project = waiting("run-kill");
    let mut build = start(&project);
    let cache = await_steps(&project);
    build.kill().unwrap();
    build.wait().unwrap();
    await_nothing_left(&project);

    // These kills hit the start of the build, the network set-up and the start of the steps.
    for delay in [20, 50, 80, 120] {
        let mut build = start(&project);
        integration::pace(std::time::Duration::from_millis(delay));
        build.kill().unwrap();
        build.wait().unwrap();
    }
    fs::write(cache.join("go"), "").unwrap();
    let _ = project.build("").expect_success();
    let _ = project.shoal("system prune -f").ok();
    await_nothing_left(&project);
}

#[test]
fn ctrl_c_stops_steps_that_ignore_signals() {
    let project = waiting("run-interrupt");
    let mut build = start(&project);
    await_steps(&project);
    kill(Pid::from_raw(build.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    assert_eq!(eventually("the build ends", PATIENCE, || build.try_wait().unwrap()).code(), Some(130));
    await_nothing_left(&project);
}

#[test]
fn a_step_that_writes_without_end_fails_and_frees_the_disk() {
    let project = Project::new("run-full", "");
    let data = project.host.root().join("data");
    let script = "mv $0 $0.old && mkdir $0 && mount -t tmpfs -o size=112m,nr_inodes=4000 small $0 && cp -a $0.old/. $0";
    let _ = Cmd::new("sh").args(["-c", script]).arg(&data).ok();
    for endless in ["while :; do cat /dev/zero >> /large; done", "i=0; while :; do true > /$((i += 1)); done"] {
        refused(&project, &format!("FROM base\nRUN {endless} 2> /dev/null"), "--network none", "disk is nearly full");
    }
    project.write("Dockerfile", "FROM base\nRUN head -c 20000000 /dev/zero > /fits");
    let _ = project.build("--network none").expect_success();
}

#[test]
fn the_output_of_a_step_is_clipped() {
    let project = Project::new("run-output", "FROM base\nRUN yes $(printf %0999d 0) | head -c 40000000");
    let built = project.build("--network none").expect_success();
    assert!(built.stderr.len() < 10_000_000, "{} bytes", built.stderr.len());
    assert_says(&built, "output clipped");
}
