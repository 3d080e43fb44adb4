//! Benchmarks shoal's container engine against podman and docker: start-up time, parallel runs,
//! `ps`, port publishing, per-container overhead and page cache use.
//!
//! All tools run in the same private mount and network namespaces and keep their data in a
//! temporary directory. The cgroup2 mount of a hybrid hierarchy is hidden, because podman cannot
//! start containers with it. `--quick` reduces the workloads to a tenth.

mod api;
mod build;
mod compose;
mod data;
pub(super) mod processes;

use super::figure::Figures;
use super::measured::{Cost, cost, least_and_median, whole_cost};
use super::value;
use crate::shell::{self, Result};
use crate::tool::{Docker, Tool};
use crate::view::View;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Environment variable that tells the benchmark that it has already re-executed itself in private
/// namespaces.
const INSIDE: &str = "SHOAL_BENCH_INSIDE";
/// Number of timed rounds per measurement, excluding warm-up rounds.
const ROUNDS: usize = 11;
/// Number of concurrent `run --rm` commands in the parallel benchmark.
const AT_ONCE: usize = 16;
/// Number of concurrent `run -d` commands in the stress test.
const MANY: usize = 500;
/// Number of containers in the `ps` benchmark. The comparison with podman uses a tenth as many,
/// because podman takes a third of a second to create each one.
const LISTED: usize = 1_000;
/// Number of ports that are already published when the benchmark times publishing one more.
const PORTS: usize = 1_000;
/// Number of containers that read the same image file in the page cache benchmark.
const READERS: usize = 100;
/// Size of the large file in the test image. It is big enough to dominate the page cache use of a
/// container that reads it.
const FILE_BYTES: usize = 64 << 20;
/// Name of the test image.
const IMAGE: &str = "localhost/bench:1";
/// Name of the test image without its large file. shoal unpacks its layer instead of mounting it.
const SMALL_IMAGE: &str = "localhost/bench:small";
/// Number of timed rounds of `run --rm`, which is short and varies widely.
const RUN_ROUNDS: usize = 31;

/// Runs the engine benchmarks and prints the results.
pub(super) fn run(args: &[String]) -> Result<()> {
    if std::env::var_os(INSIDE).is_none() {
        return enter(args);
    }
    // Adopt daemonized processes, so that the compose, API and build benchmarks see them.
    if args.first().is_some_and(|part| ["compose", "api", "build"].contains(&part.as_str())) {
        nix::sys::prctl::set_child_subreaper(true).map_err(|error| format!("become a subreaper: {error}"))?;
    }
    let mut figures = Figures::default();
    let bench = Bench::make(args.iter().any(|arg| arg == "--quick"))?;
    let result = bench.take(&mut figures, args);
    bench.clean();
    result?;
    let Some(path) = value(args, "--json") else { return Ok(()) };
    std::fs::write(path, figures.json()?).map_err(|error| format!("write {path}: {error}"))
}

/// Re-executes this benchmark in private mount and network namespaces.
fn enter(args: &[String]) -> Result<()> {
    if args.first().is_some_and(|part| part == "build") {
        // The private network namespace cannot reach Debian's mirror.
        crate::tool::debian()?;
    }
    let me = shell::own_program()?;
    let mut command = View::V1.command();
    command.args(["unshare", "--net", "sh", "-c", "ip link set lo up && exec \"$@\"", "sh"]).arg(me);
    command.args(["bench", "engine"]).args(args).env(INSIDE, "1").env("SHOAL_BIN_DIR", shell::bin_dir());
    shell::status(command)
}

struct Bench {
    folder: PathBuf,
    ours: Tool,
    /// An older build of shoal to compare against, if `SHOAL_BASELINE` is set.
    baseline: Option<Tool>,
    podman: Option<Tool>,
    docker: Option<Docker>,
    /// The divisor for workload sizes: 10 with `--quick`, and 1 otherwise.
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

    /// Sets up podman with private storage directories. Returns `None` if podman is not installed
    /// or cannot start a container.
    fn podman_tool(&self) -> Result<Option<Tool>> {
        let program = PathBuf::from("/usr/bin/podman");
        if !program.exists() {
            return Ok(None);
        }
        let conf = self.folder.join("containers.conf");
        // Configure low ulimits. podman's defaults may exceed this process's hard limits, and
        // raising those fails without `CAP_SYS_RESOURCE`.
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

    /// Starts a private docker daemon. Returns `None` if docker is not installed or cannot start a
    /// container.
    fn docker_tool(&self) -> Result<Option<Docker>> {
        let Some(docker) = Docker::start(&self.folder.join("docker"), &[])? else { return Ok(None) };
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
        for (image, file, paths) in [(IMAGE, "image.tar", "."), (SMALL_IMAGE, "small.tar", "./bin")] {
            let tar = self.folder.join(file);
            if !tar.exists() {
                let tar = tar.to_string_lossy();
                let rootfs = self.folder.join("rootfs");
                let _ = shell::output("tar", &["-C", &rootfs.to_string_lossy(), "-cf", &tar, paths])?;
            }
            tool.output(&["import", &tar.to_string_lossy(), image])?;
        }
        Ok(())
    }

    fn tools(&self) -> impl Iterator<Item = &Tool> {
        std::iter::once(&self.ours).chain(&self.podman)
    }

    /// Returns the current build of shoal, followed by the older baseline build if there is one.
    fn builds(&self) -> impl Iterator<Item = &Tool> {
        std::iter::once(&self.ours).chain(&self.baseline)
    }

    /// Returns all available tools: the shoal builds, podman and docker.
    fn all_tools(&self) -> impl Iterator<Item = &Tool> {
        self.builds().chain(&self.podman).chain(self.docker.as_ref().map(|docker| &docker.tool))
    }

    fn take(&self, figures: &mut Figures, args: &[String]) -> Result<()> {
        let part = args.first().map_or("", String::as_str);
        for tool in self.all_tools() {
            println!("version {} {}", tool.name, tool.output(&["--version"]).unwrap_or_default());
        }
        if self.podman.is_none() {
            figures.unmeasured("podman", "podman is not installed or starts no container here");
        }
        if self.docker.is_none() {
            figures.unmeasured("docker", "docker is not installed or its daemon starts no container here");
        }
        if part == "compose" {
            return self.compose(figures);
        }
        if part == "build" {
            return self.build(figures, value(args, "--only"));
        }
        if part == "api" {
            return self.api(figures);
        }
        let all = !["run", "ps", "data"].contains(&part);
        if all || part == "run" {
            self.one_at_a_time(figures, "run-rm-small", SMALL_IMAGE)?;
            let elapsed_ms = self.one_at_a_time(figures, "run-rm-mounted", IMAGE)?;
            self.many_at_once(figures, elapsed_ms);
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

    /// Times `run --rm IMAGE true` with the tools taking turns. The figures' names start with
    /// `name`. Returns shoal's median elapsed time in ms.
    fn one_at_a_time(&self, figures: &mut Figures, name: &str, image: &str) -> Result<f64> {
        let tools: Vec<&Tool> = self.all_tools().collect();
        let mut costs: Vec<Vec<Cost>> = vec![Vec::new(); tools.len()];
        let mut order: Vec<usize> = (0..tools.len()).collect();
        for round in 0..RUN_ROUNDS + 2 {
            // The first tool of a round runs while docker's daemon still cleans up, and with cold
            // caches. The two builds of shoal therefore take that place in turn.
            order[..self.builds().count()].reverse();
            for &at in &order {
                let cost = whole_cost(&tools[at].line(&["run", "--rm", image, "true"]))?;
                if round >= 2 {
                    costs[at].push(cost);
                }
            }
        }
        let least =
            |costs: &[Cost], value: fn(&Cost) -> f64| least_and_median(&costs.iter().map(value).collect::<Vec<_>>());
        let elapsed = least(&costs[0], |cost| cost.elapsed_ms);
        let cpu = least(&costs[0], |cost| cost.cpu_ms);
        for (tool, theirs) in tools.iter().zip(&costs).skip(1) {
            let their_elapsed = least(theirs, |cost| cost.elapsed_ms);
            let their_cpu = least(theirs, |cost| cost.cpu_ms);
            let goal = (tool.name != "baseline").then_some(0.1);
            figures.ratio(&format!("{name}-elapsed-min"), "ms", elapsed.0, tool.name, their_elapsed.0, goal);
            figures.ratio(&format!("{name}-elapsed-median"), "ms", elapsed.1, tool.name, their_elapsed.1, goal);
            // Leave docker out of the CPU time comparison. Only the command's own CPU time is
            // measured, and docker does most of the work in its daemon.
            if tool.name != "docker" {
                figures.ratio(&format!("{name}-cpu-min"), "ms", cpu.0, tool.name, their_cpu.0, None);
                figures.ratio(&format!("{name}-cpu-median"), "ms", cpu.1, tool.name, their_cpu.1, None);
            }
        }
        Ok(elapsed.1)
    }

    /// Times 16 concurrent runs of `run --rm IMAGE true`. `alone_ms` is shoal's time for one.
    fn many_at_once(&self, figures: &mut Figures, alone_ms: f64) {
        let tools: Vec<&Tool> = self.all_tools().collect();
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
        figures.bound("run-rm-16-per-core", "x", times[0] / (alone_ms * rounds), 2.0);
        for (tool, theirs) in tools.iter().zip(&times).skip(1) {
            figures.ratio("run-rm-16-elapsed", "ms", times[0], tool.name, *theirs, None);
        }
    }

    /// Measures the time from `run -d` until `logs -f` prints the container's first byte of output.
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

    /// Starts many `run -d` commands concurrently and counts the failures.
    fn detached(&self, figures: &mut Figures) -> Result<()> {
        let count = MANY / self.part;
        for tool in self.tools() {
            let ours = tool.name == self.ours.name;
            // Give podman a tenth as many containers, because it takes about 15 minutes to start
            // 500 concurrently.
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

    /// Measures the memory use and wake-up rate of the monitor process that supervises an idle
    /// container.
    fn monitor(&self, figures: &mut Figures) -> Result<()> {
        // Start two containers, so that their two `shoal-monitor` processes share the pages of the
        // executable, as on a real host. With a single monitor, those pages would count as its
        // private memory.
        let _ = self.ours.output(&["run", "-d", IMAGE, "sleep", "1000"])?;
        let id = self.ours.output(&["run", "-d", IMAGE, "sleep", "1000"])?;
        let pid = monitor_of(&id).ok_or("the container's monitor is not found")?;
        // Wait for the first sample, after which the monitor has all that it will ever allocate.
        std::thread::sleep(Duration::from_secs(1));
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
        let before = switches();
        let period = Duration::from_secs(10);
        // An idle monitor wakes up only to sample its container, every ten seconds. One more
        // wake-up may fall on the edge of the period, or renew the host's source addresses.
        std::thread::sleep(period);
        figures.bound("monitor-wakeups", "/s", (switches() - before) / period.as_secs_f64(), 0.2);
        self.remove_all(&self.ours)
    }

    /// Times `ps -a` with many containers.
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
        let few = LISTED / self.part / 10;
        let many = LISTED / self.part;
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
        figures.value("ps-1000-min", "ms", all.0);
        figures.value("ps-1000-median", "ms", all.1);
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

    /// Measures how much network setup and one published port add to a container's start time.
    /// Repeats the measurement with 1,000 other ports already published.
    fn network(&self, figures: &mut Figures) -> Result<()> {
        // Returns timings of `start` for a container created with `flags`. Creating and removing
        // the container are not timed.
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
        // Keep one container running in each tool. Otherwise the network bridge would be created
        // and removed in every round, and that time would be measured too.
        for tool in self.tools() {
            let _ = tool.output(&["run", "-d", IMAGE, "sleep", "1000"])?;
        }
        let added = |tool: &Tool| -> Result<(f64, f64)> {
            let none = with(tool, &["--network", "none"])?;
            let port = with(tool, &["-p", "18080:80"])?;
            Ok((port.0 - none.0, port.1 - none.1))
        };
        let ours = added(&self.ours)?;
        // Read the duration of each setup step from shoal's own trace (`SHOAL_TRACE`). Subtracting
        // the times of starts with and without a network is too noisy for steps this short.
        let trace = self.folder.join("trace");
        let traced = |step: &str| -> Result<(f64, f64)> {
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
        let set_up = traced("network")?;
        let publish = traced("publish")?;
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
        let set_up = traced("network")?;
        let publish = traced("publish")?;
        figures.bound("publish-beside-1000-ports-min", "ms", publish.0, 0.1);
        figures.bound("publish-beside-1000-ports-median", "ms", publish.1, 0.1);
        figures.bound("network-set-up-beside-1000-ports-min", "ms", set_up.0, 15.0);
        self.remove_all(&self.ours)?;
        self.podman.as_ref().map_or(Ok(()), |podman| self.remove_all(podman))
    }

    /// Checks that containers share the page cache of their image. Many containers read the same
    /// file, and the cache charged to their cgroups is summed.
    fn pages(&self, figures: &mut Figures) -> Result<()> {
        // Each container keeps running after its read. This keeps the image layer mounted, so its
        // cached pages remain available to the next container.
        let read = || data::cache_of_reader(&self.ours);
        // The first container should load one full copy of the file into the page cache. Its cgroup
        // may show less, because importing the image may already have cached the file. So discard
        // this measurement and count the file's size instead.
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
        // Print a failure to remove the directory instead of failing the benchmark. podman can
        // leave its storage mounted there until this process's mount namespace is destroyed.
        if let Err(error) = fs::remove_dir_all(&self.folder) {
            eprintln!("remove {}: {error}", self.folder.display());
        }
    }
}

/// Runs `count` copies of a command concurrently. Returns the elapsed milliseconds and the number
/// of failures.
fn at_once(tool: &Tool, count: usize, args: &[&str]) -> (f64, usize) {
    let begun = Instant::now();
    let children: Vec<_> =
        (0..count).map(|_| tool.command(args).stdout(Stdio::null()).stderr(Stdio::null()).spawn()).collect();
    let failed = children.into_iter().filter_map(|child| child.ok()?.wait().ok()).filter(|status| status.success());
    let failed = count - failed.count();
    (begun.elapsed().as_secs_f64() * 1e3, failed)
}

/// Returns the pid of the `shoal-monitor` process whose command line contains the container id.
fn monitor_of(id: &str) -> Option<u32> {
    let processes = fs::read_dir("/proc").ok()?.flatten();
    processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(|pid| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line);
        line.contains("shoal-monitor") && line.contains(id)
    })
}
