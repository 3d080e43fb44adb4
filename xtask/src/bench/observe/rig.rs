//! The hosts of the benchmark, their containers, and readings of processes.

use crate::shell::{self, Result};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) const IMAGE: &str = "localhost/bench:1";
/// Netdata finds new cgroups only after ten of its intervals.
const PATIENCE: Duration = Duration::from_secs(180);

/// The loop of a busy container. It fetches a page from `$SERVER`, computes, holds a varying amount
/// of memory, writes to disk and pauses for up to `$PAUSE` microseconds.
const BUSY: &str = r#"while :; do
    wget -q -O /page "http://$SERVER/page$((RANDOM % 8))"
    held=$(seq $((RANDOM % 20000)))
    dd if=/dev/urandom of=/rows bs=4k count=$((RANDOM % 8 + 1)) conv=fsync 2>/dev/null
    usleep $((PAUSE / 100 * (RANDOM % 100)))
done"#;

/// A directory with the test image. It is deleted on drop.
pub(super) struct Rig {
    pub(super) folder: PathBuf,
    /// True if the loads are small, to check only that the benchmark runs.
    pub(super) is_quick: bool,
}

impl Drop for Rig {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

impl Rig {
    pub(super) fn new(is_quick: bool) -> Result<Self> {
        let rig =
            Self { folder: std::env::temp_dir().join(format!("shoal-bench-observe-{}", std::process::id())), is_quick };
        for page in 0..8 {
            rig.write(&format!("rootfs/www/page{page}"), &"x".repeat(317 << page))?;
        }
        pack_busybox(&rig.path(""))?;
        Ok(rig)
    }

    /// Returns the number of containers on a host.
    pub(super) fn containers(&self) -> u32 {
        if self.is_quick { 5 } else { 100 }
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.folder.join(name).to_string_lossy().into_owned()
    }

    /// Writes a file and its directories, and returns its path.
    pub(super) fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.folder.join(name);
        let write = || fs::create_dir_all(path.parent().unwrap_or(&self.folder)).and_then(|()| fs::write(&path, text));
        write().map_err(|error| format!("failed to write {}: {error}", path.display()))?;
        Ok(self.path(name))
    }

    /// Creates a host with the lines `settings` in its table `[observe]`.
    pub(super) fn host(&self, name: &str, settings: &str) -> Result<Host> {
        self.write(&format!("{name}/config.toml"), &format!("version = 1\n[observe]\n{settings}\n"))?;
        self.host_of(name, &shell::bin_dir().join("shoal"))
    }

    /// Creates a host that runs `program`, with the test image.
    pub(super) fn host_of(&self, name: &str, program: &Path) -> Result<Host> {
        let host = Host::new(program, self.path(name))?;
        host.shoal(&["import", "-c", "ENV PATH=/bin", &self.path("image.tar"), IMAGE])?;
        Ok(host)
    }
}

/// A root directory of shoal. Its node, containers and files are removed on drop.
pub(crate) struct Host {
    program: String,
    root: String,
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.shoal(&["mesh", "down"]);
        if let Ok(ids) = self.shoal(&["ps", "-aq"]) {
            let _ = self.shoal(&["rm", "-f"].into_iter().chain(ids.lines()).collect::<Vec<_>>());
        }
        // A compaction that the removal has started must end before its files are deleted.
        let _ = self.shoal(&["system", "compact"]);
        let _ = shell::output("umount", &["--recursive", "--lazy", &self.path("run")]);
        let _ = fs::remove_dir_all(&self.root);
    }
}

impl Host {
    /// Creates a host that runs `program`. Its run directory is a tmpfs, as `/run` is.
    pub(crate) fn new(program: &Path, root: String) -> Result<Self> {
        let host = Self { program: program.to_string_lossy().into_owned(), root };
        shell::output("mount", &["--mkdir", "-t", "tmpfs", "tmpfs", &host.path("run")])?;
        Ok(host)
    }

    pub(crate) fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.root)
    }

    /// Returns the command line of `shoal ARGS` on this host.
    pub(super) fn line<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        [&[self.program.as_str(), "--root", &self.root], args].concat()
    }

    pub(crate) fn shoal(&self, args: &[&str]) -> Result<String> {
        shell::output(&self.program, &self.line(args)[1..]).map(|text| text.trim().to_owned())
    }

    /// Starts `count` containers on a network of their own: a web server, `busy` clients of it that
    /// pause for up to `pause`, and idle ones.
    pub(super) fn start_containers(&self, count: u32, busy: u32, pause: Duration) -> Result<()> {
        self.shoal(&["network", "create", "shop"])?;
        let run = |name: &str, rest: &[&str]| {
            self.shoal(&[&["run", "-d", "--network", "shop", "-m", "128m", "--name", name], rest].concat()).map(drop)
        };
        run("busy-0", &[IMAGE, "httpd", "-f", "-h", "/www"])?;
        let pause = format!("PAUSE={}", pause.as_micros());
        (1..count).try_for_each(|number| match number <= busy {
            true => run(&format!("busy-{number}"), &["-e", "SERVER=busy-0", "-e", &pause, IMAGE, "sh", "-c", BUSY]),
            false => run(&format!("idle-{number}"), &[IMAGE, "sleep", "1d"]),
        })
    }

    /// Starts a node, and returns its process.
    pub(crate) fn start_node(&self) -> Result<u32> {
        self.start_node_with(&[])
    }

    /// Like [`Self::start_node`], with further `flags` of `mesh up`.
    pub(crate) fn start_node_with(&self, flags: &[&str]) -> Result<u32> {
        self.shoal(&[&["mesh", "up", "--detach", "--name", "n1", "--listen", "127.0.0.1:4700"], flags].concat())?;
        let listener = shell::output("ss", &["-Hltnp", "sport = 4700"])?;
        let pid = listener.split("pid=").nth(1).and_then(|rest| rest.split(',').next()?.parse().ok());
        pid.ok_or_else(|| "no process listens on the node's port".to_owned())
    }

    /// Returns the first process of each running container.
    pub(super) fn container_pids(&self) -> Result<Vec<u32>> {
        let ids = self.shoal(&["ps", "-q"])?;
        let args: Vec<&str> = ["inspect", "-f", "{{.State.Pid}}"].into_iter().chain(ids.lines()).collect();
        Ok(self.shoal(&args)?.lines().filter_map(|pid| pid.parse().ok()).collect())
    }
}

/// Adds BusyBox to `FOLDER/rootfs`, and packs that directory into `FOLDER/image.tar`.
pub(crate) fn pack_busybox(folder: &str) -> Result<()> {
    let script = r#"cd "$0" && mkdir -p rootfs/bin && cp "$1" rootfs/bin/ &&
        for name in $("$1" --list); do [ "$name" = busybox ] || ln -s busybox "rootfs/bin/$name"; done &&
        tar -C rootfs -cf image.tar ."#;
    shell::output("sh", &["-c", script, folder, &debian("busybox", "busybox-static")?]).map(drop)
}

/// Finds a program of a Debian package.
pub(crate) fn debian(name: &str, package: &str) -> Result<String> {
    let path = shell::find(name).ok_or_else(|| format!("{name} is missing; run: apt-get install {package}"))?;
    Ok(path.to_string_lossy().into_owned())
}

/// Repeats `attempt` until it succeeds.
pub(crate) fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(error) if began.elapsed() > PATIENCE => return Err(format!("timed out waiting for {what}: {error}")),
            Err(_) => std::thread::sleep(Duration::from_secs(1)),
            done => return done,
        }
    }
}

/// Fails unless `found` reaches `wanted`.
pub(super) fn at_least(found: usize, wanted: u32, what: &str) -> Result<()> {
    (found >= wanted as usize).then_some(()).ok_or_else(|| format!("{found} of {wanted} {what}"))
}

pub(crate) fn read(path: &str) -> Result<String> {
    fs::read_to_string(path).map_err(|error| format!("failed to read {path}: {error}"))
}

/// Returns the number after `key` in `/proc/PID/status`.
pub(super) fn status(pid: u32, key: &str) -> Result<u32> {
    let text = read(&format!("/proc/{pid}/status"))?;
    let number = text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().nth(1)?.parse().ok());
    number.ok_or_else(|| format!("process {pid} has no {key}"))
}

/// Returns the size after `key` in `/proc/PID/status`.
pub(crate) fn megabytes(pid: u32, key: &str) -> Result<f64> {
    status(pid, key).map(|kilobytes| f64::from(kilobytes) / 1024.0)
}

/// Returns the sum of the sizes of all files in and below `paths`. Tests of find(1) may follow.
pub(crate) fn bytes_in(paths: &[&str]) -> Result<f64> {
    let sizes = shell::output("find", &[paths, &["-type", "f", "-printf", "%s\n"]].concat())?;
    Ok(sizes.lines().filter_map(|size| size.parse::<f64>().ok()).sum())
}

pub(crate) fn median(values: &[f64]) -> f64 {
    crate::bench::measured::least_and_median(values).1
}
