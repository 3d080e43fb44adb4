//! The engine against Debian's podman, and docker where its daemon starts: `run`, many at once,
//! `ps`, ports, what a monitor costs, pages of one image.
//!
//! Both sides run in one view: a mount namespace without the split cgroup2 mount (podman starts
//! only there), a network namespace of its own, folders below one temporary folder. `--quick` takes
//! a tenth of everything.

mod data;

use super::figure::Figures;
use super::measured::{Cost, cost, least_and_median, whole_cost};
use super::value;
use crate::shell::{self, Result};
use crate::view::View;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Set in the process that runs inside the namespaces.
const INSIDE: &str = "SHOAL_BENCH_INSIDE";
/// Rounds of `run --rm` after two of warm-up.
const ROUNDS: usize = 11;
/// Runs at once.
const AT_ONCE: usize = 16;
/// Detached runs at once.
const MANY: usize = 500;
/// Containers that `ps` lists; podman, which needs a third of a second to make each, lists a tenth.
const LISTED: usize = 1_000;
/// Published ports that are there already when one more is published.
const PORTS: usize = 1_000;
/// Containers that read one file of the image.
const READERS: usize = 100;
/// The file they read, in bytes: well above what else a container reads.
const FILE_BYTES: usize = 64 << 20;
/// The image.
const IMAGE: &str = "localhost/bench:1";

/// Takes and prints the figures.
pub(super) fn run(args: &[String]) -> Result<()> {
    if std::env::var_os(INSIDE).is_none() {
        return enter(args);
    }
    let mut figures = Figures::default();
    let bench = Bench::make(args.iter().any(|arg| arg == "--quick"))?;
    let result = bench.take(&mut figures, args.first().map_or("", String::as_str));
    bench.clean();
    result?;
    let Some(path) = value(args, "--json") else { return Ok(()) };
    std::fs::write(path, figures.json()?).map_err(|error| format!("write {path}: {error}"))
}

/// Runs this benchmark again in namespaces of its own.
fn enter(args: &[String]) -> Result<()> {
    let me = std::env::current_exe().map_err(|error| format!("find xtask itself: {error}"))?;
    let mut command = View::V1.command();
    command.args(["unshare", "--net", "sh", "-c", "ip link set lo up && exec \"$@\"", "sh"]).arg(me);
    command.args(["bench", "engine"]).args(args).env(INSIDE, "1").env("SHOAL_BIN_DIR", shell::bin_dir());
    shell::status(command)
}

/// A command line tool under measurement.
#[derive(Debug, Clone)]
struct Tool {
    name: &'static str,
    program: PathBuf,
    /// What stands before every verb.
    head: Vec<OsString>,
}

impl Tool {
    fn line(&self, args: &[&str]) -> Vec<OsString> {
        let program = std::iter::once(self.program.clone().into_os_string());
        program.chain(self.head.iter().cloned()).chain(args.iter().map(OsString::from)).collect()
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.head).args(args).stdin(Stdio::null());
        command
    }

    fn output(&self, args: &[&str]) -> Result<String> {
        let output = self.command(args).output().map_err(|error| format!("{}: {error}", self.name))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }
        Err(format!("{} {}: {}", self.name, args.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
    }
}

/// docker with a daemon of its own, which ends with this.
struct Docker {
    tool: Tool,
    daemon: Child,
}

impl Drop for Docker {
    fn drop(&mut self) {
        // By its pid, for as long as it is a child of ours; asked kindly, since its containers'
        // mounts are its own to take off.
        let _ = Command::new("kill").arg(self.daemon.id().to_string()).status();
        let _ = self.daemon.wait();
    }
}

struct Bench {
    folder: PathBuf,
    ours: Tool,
    /// An older build of shoal.
    baseline: Option<Tool>,
    podman: Option<Tool>,
    docker: Option<Docker>,
    /// One, or ten with `--quick`.
    part: usize,
}

impl Bench {
    fn make(quick: bool) -> Result<Self> {
        let folder = std::env::temp_dir().join(format!("shoal-bench-engine-{}", std::process::id()));
        let io = |error: std::io::Error| format!("prepare {}: {error}", folder.display());
        fs::create_dir_all(folder.join("rootfs/bin")).map_err(io)?;
        fs::copy(shell::bin_dir().join("probe"), folder.join("rootfs/bin/probe")).map_err(io)?;
        let busybox = ["/bin/busybox", "/usr/bin/busybox"].into_iter().find(|path| Path::new(path).exists());
        let busybox = busybox.ok_or("busybox-static is not installed")?;
        fs::copy(busybox, folder.join("rootfs/bin/busybox")).map_err(io)?;
        for name in ["true", "sleep", "cat"] {
            std::os::unix::fs::symlink("busybox", folder.join("rootfs/bin").join(name)).map_err(io)?;
        }
        fs::write(folder.join("rootfs/big"), vec![7u8; FILE_BYTES]).map_err(io)?;
        let head = vec!["--root".into(), folder.join("shoal").into_os_string()];
        let ours = Tool { name: "shoal", program: shell::bin_dir().join("shoal"), head };
        let head = vec!["--root".into(), folder.join("baseline").into_os_string()];
        let baseline = super::baseline("shoal").map(|program| Tool { name: "baseline", program, head });
        let mut bench = Self { folder, ours, baseline, podman: None, docker: None, part: if quick { 10 } else { 1 } };
        bench.builds().try_for_each(|tool| bench.import(tool))?;
        bench.podman = bench.podman_tool()?;
        bench.docker = bench.docker_tool()?;
        Ok(bench)
    }

    /// podman with folders of its own, when it is installed and starts a container here.
    fn podman_tool(&self) -> Result<Option<Tool>> {
        let program = PathBuf::from("/usr/bin/podman");
        if !program.exists() {
            return Ok(None);
        }
        let conf = self.folder.join("containers.conf");
        // Raising limits above this process's own hard ones is refused without CAP_SYS_RESOURCE.
        let text = "[containers]\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\n[engine]\ncgroup_manager = \"cgroupfs\"\nevents_logger = \"file\"\n";
        fs::write(&conf, text).map_err(|error| format!("write {}: {error}", conf.display()))?;
        let place = |name: &str| self.folder.join("podman").join(name).into_os_string();
        let mut head: Vec<OsString> = vec![format!("CONTAINERS_CONF={}", conf.display()).into(), program.into()];
        for (flag, value) in [
            ("--root", place("root")),
            ("--runroot", place("run")),
            ("--tmpdir", place("tmp")),
            ("--network-config-dir", place("net")),
        ] {
            head.extend([flag.into(), value]);
        }
        head.extend(["--cgroup-manager", "cgroupfs", "--storage-driver", "overlay"].map(OsString::from));
        let tool = Tool { name: "podman", program: "/usr/bin/env".into(), head };
        self.import(&tool)?;
        match tool.output(&["run", "--rm", IMAGE, "true"]) {
            Ok(_) => Ok(Some(tool)),
            Err(error) => {
                println!("podman does not start a container here: {error}");
                Ok(None)
            }
        }
    }

    /// docker, when it is installed and its daemon starts a container here.
    fn docker_tool(&self) -> Result<Option<Docker>> {
        let (Ok(client), Ok(server)) = (shell::output("which", &["docker"]), shell::output("which", &["dockerd"]))
        else {
            return Ok(None);
        };
        let folder = self.folder.join("docker");
        let place = |name: &str| folder.join(name).display().to_string();
        let host = format!("unix://{}", place("sock"));
        fs::create_dir_all(&folder).map_err(|error| format!("make {}: {error}", folder.display()))?;
        let config = place("daemon.json");
        fs::write(&config, "{}").map_err(|error| format!("write {config}: {error}"))?;
        let log = fs::File::create(folder.join("log")).map_err(|error| error.to_string())?;
        let daemon = Command::new(server.trim())
            .args(["--host", &host, "--data-root", &place("data"), "--exec-root", &place("exec")])
            .args(["--pidfile", &place("pid"), "--config-file", &config])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|error| format!("start dockerd: {error}"))?;
        let tool = Tool { name: "docker", program: client.trim().into(), head: vec!["--host".into(), host.into()] };
        let docker = Docker { tool, daemon };
        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = docker.tool.output(&["info"]) {
            if Instant::now() > deadline {
                println!("dockerd does not answer here: {error}");
                return Ok(None);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        self.import(&docker.tool)?;
        match docker.tool.output(&["run", "--rm", IMAGE, "true"]) {
            Ok(_) => Ok(Some(docker)),
            Err(error) => {
                println!("docker does not start a container here: {error}");
                Ok(None)
            }
        }
    }

    fn import(&self, tool: &Tool) -> Result<()> {
        let tar = self.folder.join("image.tar");
        if !tar.exists() {
            let (tar, rootfs) = (tar.to_string_lossy(), self.folder.join("rootfs"));
            let _ = shell::output("tar", &["-C", &rootfs.to_string_lossy(), "-cf", &tar, "."])?;
        }
        tool.output(&["import", &tar.to_string_lossy(), IMAGE]).map(|_| ())
    }

    fn tools(&self) -> impl Iterator<Item = &Tool> {
        std::iter::once(&self.ours).chain(&self.podman)
    }

    /// Returns this build of shoal and the baseline.
    fn builds(&self) -> impl Iterator<Item = &Tool> {
        std::iter::once(&self.ours).chain(&self.baseline)
    }

    /// With docker, which is measured in what its client alone does.
    fn all_tools(&self) -> impl Iterator<Item = &Tool> {
        self.builds().chain(&self.podman).chain(self.docker.as_ref().map(|docker| &docker.tool))
    }

    fn take(&self, figures: &mut Figures, part: &str) -> Result<()> {
        for tool in self.all_tools() {
            println!("version {} {}", tool.name, tool.output(&["--version"]).unwrap_or_default());
        }
        if self.podman.is_none() {
            figures.unmeasured("podman", "podman is not installed or starts no container here");
        }
        if self.docker.is_none() {
            figures.unmeasured("docker", "docker is not installed or its daemon starts no container here");
        }
        let all = !["run", "ps", "data"].contains(&part);
        if all || part == "run" {
            self.one_and_many(figures)?;
        }
        if all {
            self.first_line(figures)?;
            self.detached(figures)?;
            self.monitor(figures)?;
            self.network(figures)?;
        }
        if all || part == "ps" {
            self.listing(figures)?;
        }
        if all || part == "data" {
            self.page_cache(figures)?;
            self.pages(figures)?;
            self.commit(figures)?;
            self.logs(figures)?;
        }
        Ok(())
    }

    /// `run --rm IMAGE true` alone, interleaved, and 16 at once.
    fn one_and_many(&self, figures: &mut Figures) -> Result<()> {
        let tools: Vec<&Tool> = self.all_tools().collect();
        let mut costs: Vec<Vec<Cost>> = vec![Vec::new(); tools.len()];
        for round in 0..ROUNDS + 2 {
            for (at, tool) in tools.iter().enumerate() {
                let cost = whole_cost(&tool.line(&["run", "--rm", IMAGE, "true"]))?;
                if round >= 2 {
                    costs[at].push(cost);
                }
            }
        }
        let least =
            |costs: &[Cost], value: fn(&Cost) -> f64| least_and_median(&costs.iter().map(value).collect::<Vec<_>>());
        let (elapsed, cpu) = (least(&costs[0], |cost| cost.elapsed_ms), least(&costs[0], |cost| cost.cpu_ms));
        for (tool, theirs) in tools.iter().zip(&costs).skip(1) {
            let (their_elapsed, their_cpu) = (least(theirs, |cost| cost.elapsed_ms), least(theirs, |cost| cost.cpu_ms));
            let goal = Some(if tool.name == "baseline" { 0.5 } else { 0.08 });
            figures.ratio("run-rm-elapsed-min", "ms", elapsed.0, tool.name, their_elapsed.0, goal);
            figures.ratio("run-rm-elapsed-median", "ms", elapsed.1, tool.name, their_elapsed.1, goal);
            // docker's work is its daemon's, whose time no client is charged.
            if tool.name != "docker" {
                let goal = goal.filter(|_| tool.name == "baseline");
                figures.ratio("run-rm-cpu-min", "ms", cpu.0, tool.name, their_cpu.0, goal);
                figures.ratio("run-rm-cpu-median", "ms", cpu.1, tool.name, their_cpu.1, goal);
            }
        }
        let mut times = Vec::new();
        for tool in &tools {
            let (taken, failed) = at_once(tool, AT_ONCE, &["run", "--rm", IMAGE, "true"]);
            if failed > 0 {
                figures.unmeasured(&format!("run-rm-16-{}", tool.name), &format!("{failed} of {AT_ONCE} failed"));
            }
            times.push(taken);
        }
        #[expect(clippy::cast_precision_loss, reason = "processors are few")]
        let rounds = AT_ONCE as f64 / std::thread::available_parallelism().map_or(1, usize::from) as f64;
        figures.bound("run-rm-16-per-core", "x", times[0] / (elapsed.1 * rounds), 2.0);
        for (tool, theirs) in tools.iter().zip(&times).skip(1) {
            figures.ratio("run-rm-16-elapsed", "ms", times[0], tool.name, *theirs, None);
        }
        Ok(())
    }

    /// From `run -d` to the first byte of its log.
    fn first_line(&self, figures: &mut Figures) -> Result<()> {
        let tools: Vec<&Tool> = self.all_tools().collect();
        let mut taken: Vec<Vec<f64>> = vec![Vec::new(); tools.len()];
        for round in 0..ROUNDS + 2 {
            for (at, tool) in tools.iter().enumerate() {
                let begun = Instant::now();
                let id = tool.output(&["run", "-d", IMAGE, "busybox", "echo", "up"])?;
                let mut logs = tool.command(&["logs", "-f", &id]);
                let mut child = logs.stdout(Stdio::piped()).spawn().map_err(|error| error.to_string())?;
                let mut byte = [0];
                let read = child.stdout.as_mut().map(|out| std::io::Read::read_exact(out, &mut byte));
                let ms = begun.elapsed().as_secs_f64() * 1e3;
                let _ = child.wait();
                if !matches!(read, Some(Ok(()))) {
                    return Err(format!("{}: a container's log is empty", tool.name));
                }
                if round >= 2 {
                    taken[at].push(ms);
                }
                let _ = tool.output(&["rm", "-f", &id])?;
            }
        }
        let ours = least_and_median(&taken[0]);
        for (tool, theirs) in tools.iter().zip(&taken).skip(1) {
            let theirs = least_and_median(theirs);
            figures.ratio("run-d-first-line-min", "ms", ours.0, tool.name, theirs.0, None);
            figures.ratio("run-d-first-line-median", "ms", ours.1, tool.name, theirs.1, None);
        }
        Ok(())
    }

    /// Many `run -d` at once: how many fail.
    fn detached(&self, figures: &mut Figures) -> Result<()> {
        let count = MANY / self.part;
        for tool in self.tools() {
            let ours = tool.name == self.ours.name;
            // What podman does with 500 at once takes a quarter of an hour here; a tenth shows it.
            let count = if ours { count } else { count / 10 };
            let (taken, failed) = at_once(tool, count, &["run", "-d", IMAGE, "sleep", "1000"]);
            println!("{}: {count} x run -d in {taken:.0} ms, {failed} failed", tool.name);
            if ours {
                #[expect(clippy::cast_precision_loss, reason = "a few hundred")]
                figures.bound("run-d-parallel-failures", "", failed as f64, 0.0);
            }
            self.remove_all(tool)?;
        }
        Ok(())
    }

    /// What a monitor holds and does while its container sleeps.
    fn monitor(&self, figures: &mut Figures) -> Result<()> {
        // Beside another one, as on any host: pages of the program's file are shared and nobody's
        // own.
        let _ = self.ours.output(&["run", "-d", IMAGE, "sleep", "1000"])?;
        let id = self.ours.output(&["run", "-d", IMAGE, "sleep", "1000"])?;
        let pid = monitor_of(&id).ok_or("the container's monitor is not found")?;
        let memory = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).map_err(|error| error.to_string())?;
        let kilobytes = |name: &str| -> f64 {
            let line = memory.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(f64::NAN)
        };
        figures.bound("monitor-rss", "KB", kilobytes("Rss:"), 1500.0);
        figures.bound("monitor-private", "KB", kilobytes("Private_Dirty:") + kilobytes("Private_Clean:"), 300.0);
        figures.bound("monitor-private-dirty", "KB", kilobytes("Private_Dirty:"), 300.0);
        let switches = || -> f64 {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let line = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            line.and_then(|rest| rest.trim().parse().ok()).unwrap_or(f64::NAN)
        };
        let (before, period) = (switches(), Duration::from_secs(5));
        // A figure over time, not a wait for something.
        std::thread::sleep(period);
        figures.bound("monitor-wakeups", "/s", (switches() - before) / period.as_secs_f64(), 0.0);
        self.remove_all(&self.ours)
    }

    /// `ps -a` over many containers.
    fn listing(&self, figures: &mut Figures) -> Result<()> {
        let fill = |tool: &Tool, count: usize| -> Result<()> {
            (0..count).try_for_each(|_| tool.output(&["create", IMAGE, "true"]).map(|_| ()))
        };
        let list = |tool: &Tool| -> Result<(f64, f64)> {
            let mut taken = Vec::new();
            for _ in 0..ROUNDS {
                taken.push(cost(&tool.line(&["ps", "-a"]))?.elapsed_ms);
            }
            Ok(least_and_median(&taken))
        };
        let (few, many) = (LISTED / self.part / 10, LISTED / self.part);
        fill(&self.ours, few)?;
        let ours = list(&self.ours)?;
        fill(&self.ours, many - few)?;
        let all = list(&self.ours)?;
        if let Some(baseline) = &self.baseline {
            let tools = [self.ours.clone(), Tool { head: self.ours.head.clone(), ..baseline.clone() }];
            let times = data::medians(&tools, |tool| Ok(list(tool)?.1))?;
            figures.ratio("ps-1000-median", "ms", times[0], baseline.name, times[1], None);
        }
        self.remove_all(&self.ours)?;
        figures.bound("ps-1000-min", "ms", all.0, 20.0);
        figures.bound("ps-1000-median", "ms", all.1, 20.0);
        match &self.podman {
            Some(podman) => {
                fill(podman, few)?;
                let theirs = list(podman)?;
                self.remove_all(podman)?;
                figures.ratio("ps-100-min", "ms", ours.0, "podman", theirs.0, Some(0.1));
                figures.ratio("ps-100-median", "ms", ours.1, "podman", theirs.1, Some(0.1));
            }
            None => figures.unmeasured("ps-ratio", "no podman"),
        }
        Ok(())
    }

    /// What a network with a published port adds to a run, and with a thousand ports present.
    fn network(&self, figures: &mut Figures) -> Result<()> {
        // The start alone: what a network costs when it goes is no part of setting it up.
        let with = |tool: &Tool, flags: &[&str]| -> Result<(f64, f64)> {
            let mut taken = Vec::new();
            for round in 0..ROUNDS + 1 {
                let mut line = vec!["create", "--name", "measured"];
                line.extend(flags);
                line.extend([IMAGE, "sleep", "1000"]);
                let _ = tool.output(&line)?;
                let cost = cost(&tool.line(&["start", "measured"]))?;
                let quick: &[&str] = if tool.name == "podman" { &["rm", "-f", "-t", "0"] } else { &["rm", "-f"] };
                let _ = tool.output(&[quick, &["measured"]].concat())?;
                if round > 0 {
                    taken.push(cost.elapsed_ms);
                }
            }
            Ok(least_and_median(&taken))
        };
        // Something keeps the bridge there, so that the network itself is not made and removed each
        // time.
        for tool in self.tools() {
            let _ = tool.output(&["run", "-d", IMAGE, "sleep", "1000"])?;
        }
        let added = |tool: &Tool| -> Result<(f64, f64)> {
            let (none, port) = (with(tool, &["--network", "none"])?, with(tool, &["-p", "18080:80"])?);
            Ok((port.0 - none.0, port.1 - none.1))
        };
        let ours = added(&self.ours)?;
        // Told from inside: what a difference of two runs shows is mostly noise, and taking links
        // down.
        let trace = self.folder.join("trace");
        let told = |step: &str| -> Result<(f64, f64)> {
            fs::remove_file(&trace).ok();
            for round in 0..ROUNDS + 1 {
                let flags = ["create", "--name", "measured", "-p", "18080:80", IMAGE, "sleep", "1000"];
                let _ = self.ours.output(&flags)?;
                let mut start = self.ours.command(&["start", "measured"]);
                start.env("SHOAL_TRACE", if round > 0 { trace.as_os_str() } else { "".as_ref() }).stdout(Stdio::null());
                shell::status(start)?;
                let _ = self.ours.output(&["rm", "-f", "measured"])?;
            }
            let text = fs::read_to_string(&trace).map_err(|error| format!("read {}: {error}", trace.display()))?;
            let times = text.lines().filter_map(|line| line.strip_prefix(step)?.trim().parse::<f64>().ok());
            Ok(least_and_median(&times.map(|ns| ns / 1e6).collect::<Vec<_>>()))
        };
        let (set_up, publish) = (told("network")?, told("publish")?);
        figures.bound("network-set-up-min", "ms", set_up.0, 15.0);
        figures.bound("network-set-up-median", "ms", set_up.1, 15.0);
        println!("publishing one port beside none: {:.3} ms, median {:.3} ms", publish.0, publish.1);
        if let Some(podman) = &self.podman {
            let theirs = added(podman)?;
            figures.ratio("network-in-a-start-min", "ms", ours.0, "podman", theirs.0, None);
            figures.ratio("network-in-a-start-median", "ms", ours.1, "podman", theirs.1, None);
        }
        let ports = format!("20000-{0}:20000-{0}", 20_000 + PORTS / self.part - 1);
        let _ = self.ours.output(&["run", "-d", "-p", &ports, IMAGE, "sleep", "1000"])?;
        let (set_up, publish) = (told("network")?, told("publish")?);
        figures.bound("publish-beside-1000-ports-min", "ms", publish.0, 0.1);
        figures.bound("publish-beside-1000-ports-median", "ms", publish.1, 0.1);
        figures.bound("network-set-up-beside-1000-ports-min", "ms", set_up.0, 15.0);
        self.remove_all(&self.ours)?;
        self.podman.as_ref().map_or(Ok(()), |podman| self.remove_all(podman))
    }

    /// How many pages of one image the containers that read it take together: what the kernel
    /// charged their cgroups.
    fn pages(&self, figures: &mut Figures) -> Result<()> {
        // All of them live at once, so that the layer stays mounted and what one has read is there
        // for the next.
        let read = || data::cache_of_reader(&self.ours);
        // The first reader may find the file in memory since the image was made: then it is charged
        // to nobody here.
        let _ = read()?;
        let mut others = 0.0;
        for _ in 1..READERS / self.part {
            others += read()?;
        }
        self.remove_all(&self.ours)?;
        #[expect(clippy::cast_precision_loss, reason = "megabytes")]
        let file = FILE_BYTES as f64;
        figures.bound("image-pages-of-100-containers", "x", (file + others) / file, 1.1);
        Ok(())
    }

    fn remove_all(&self, tool: &Tool) -> Result<()> {
        let ids = tool.output(&["ps", "-aq"])?;
        let ids: Vec<&str> = ids.split_whitespace().collect();
        for part in ids.chunks(100) {
            let mut line = vec!["rm", "-f"];
            if tool.name == "podman" {
                line.extend(["-t", "0"]);
            }
            line.extend(part);
            let _ = tool.output(&line)?;
        }
        Ok(())
    }

    fn clean(mut self) {
        for tool in self.all_tools() {
            if let Err(error) = self.remove_all(tool) {
                eprintln!("clean up: {error}");
            }
        }
        drop(self.docker.take());
        // podman keeps its graph mounted; both go with this process's mount namespace.
        if let Err(error) = fs::remove_dir_all(&self.folder) {
            eprintln!("remove {}: {error}", self.folder.display());
        }
    }
}

/// Runs a command many times at once; returns the elapsed time in ms and how many failed.
fn at_once(tool: &Tool, count: usize, args: &[&str]) -> (f64, usize) {
    let begun = Instant::now();
    let children: Vec<_> =
        (0..count).map(|_| tool.command(args).stdout(Stdio::null()).stderr(Stdio::null()).spawn()).collect();
    let failed = children.into_iter().filter_map(|child| child.ok()?.wait().ok()).filter(|status| status.success());
    let failed = count - failed.count();
    (begun.elapsed().as_secs_f64() * 1e3, failed)
}

/// The process that holds a container: the one whose command line names its folder.
fn monitor_of(id: &str) -> Option<u32> {
    let processes = fs::read_dir("/proc").ok()?.flatten();
    processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(|pid| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line);
        line.contains("shoal-monitor") && line.contains(id)
    })
}
