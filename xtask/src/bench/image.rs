//! Benchmarks shoal's image operations against podman, containerd, umoci and docker-registry. The
//! tools take turns and all use the same journaled ext4 file system.

pub(super) mod fixture;
mod serving;

use super::figure::Figures;
use super::measured::{Cost, cost};
use crate::shell::{self, Result, find};
use fixture::{Daemon, Disk, Image, free_address, listens};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Number of times each tool is measured. The best result is reported.
const ROUNDS: u8 = 3;

/// The shared setup of the image benchmarks: a scratch disk, a test image and a registry that
/// serves it.
struct Bench {
    disk: Disk,
    image: Image,
    shoal: PathBuf,
    without_sha: bool,
    registry: String,
    _registry: Daemon,
}

/// Runs the image benchmarks and prints the results. If the first argument is `pull`, `unpack` or
/// `serve`, runs only that part. `mount` runs only the pull and mount, and only against podman.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let mut figures = Figures::default();
    take(&mut figures, args.first().map_or("", String::as_str))?;
    match super::value(args, "--json") {
        Some(path) => std::fs::write(path, figures.json()?).map_err(|error| format!("write {path}: {error}")),
        None => Ok(()),
    }
}

fn take(figures: &mut Figures, part: &str) -> Result<()> {
    let all = !["pull", "mount", "unpack", "serve"].contains(&part);
    let need = |name: &str, package: &str| {
        find(name).ok_or_else(|| format!("{name} is not installed: apt-get install {package}"))
    };
    let skopeo = need("skopeo", "skopeo")?;
    let registry = need("docker-registry", "docker-registry")?;
    let disk = Disk::make()?;
    let image = Image::make(&disk.path())?;
    println!("image layers=6 files={} plain={} packed={}", image.files, image.plain, image.packed);
    let (daemon, address) = docker_registry(&disk, &registry, "peer")?;
    let layout = format!("oci:{}:1", image.layout.display());
    let to = format!("docker://{address}/bench:1");
    let _ = shell::output(&skopeo.display().to_string(), &["copy", "-q", "--dest-tls-verify=false", &layout, &to])?;
    let shoal = shell::bin_dir().join("shoal");
    let without_sha = !super::processor::has("sha_ni");
    let bench = Bench { disk, image, shoal, without_sha, registry: address, _registry: daemon };
    for (name, args) in [
        ("podman", &["--version"][..]),
        ("umoci", &["--version"]),
        ("ctr", &["--version"]),
        ("docker-registry", &["--version"]),
    ] {
        let version =
            find(name).and_then(|path| shell::output(&path.display().to_string(), args).ok()).unwrap_or_default();
        println!("version {name} {}", version.lines().next().unwrap_or("not installed"));
    }
    if all || part == "pull" {
        bench.pull(figures)?;
    }
    if part == "mount" {
        bench.mount(figures)?;
    }
    if all || part == "unpack" {
        bench.unpack(figures)?;
    }
    if all || part == "serve" {
        bench.serve(figures, &registry)?;
    }
    Ok(())
}

/// Runs a shell script and measures it. Calls `sync` first, so that earlier writes do not affect
/// the result.
fn measured(script: &str) -> Result<Cost> {
    let _ = shell::output("sync", &[])?;
    cost(&["sh", "-ec", script].map(OsString::from))
}

fn quiet(script: &str) -> Result<()> {
    shell::output("sh", &["-ec", script]).map(drop)
}

/// One tool's lowest CPU time and elapsed time over all rounds, in milliseconds.
#[derive(Debug, Clone, Copy)]
struct Least {
    cpu: f64,
    elapsed: f64,
}

impl Least {
    const NONE: Self = Self { cpu: f64::INFINITY, elapsed: f64::INFINITY };

    fn take(&mut self, cost: Cost) {
        self.cpu = self.cpu.min(cost.cpu_ms);
        self.elapsed = self.elapsed.min(cost.elapsed_ms);
    }
}

fn compare(figures: &mut Figures, name: &str, ours: Least, peer: &str, theirs: Least, goal: f64) {
    figures.ratio(&format!("{name}-cpu"), "ms", ours.cpu, peer, theirs.cpu, Some(goal));
    figures.ratio(&format!("{name}-elapsed"), "ms", ours.elapsed, peer, theirs.elapsed, Some(goal));
}

impl Bench {
    fn ours(&self) -> String {
        format!("{} --root {}", self.shoal.display(), self.disk.join("ours").display())
    }

    fn podman(&self) -> String {
        let root = self.disk.join("podman");
        let run = self.disk.join("podman-run");
        format!(
            "podman --root {} --runroot {} --storage-driver overlay --cgroup-manager cgroupfs --events-backend none",
            root.display(),
            run.display()
        )
    }

    /// Measures three operations: pulling and mounting the image, saving it to an archive, and
    /// removing it.
    fn pull(&self, figures: &mut Figures) -> Result<()> {
        let name = format!("{}/bench:1", self.registry);
        let mut pulls = [Least::NONE; 3];
        let mut saves = [Least::NONE; 2];
        let mut removals = [Least::NONE; 2];
        let has_podman = find("podman").is_some();
        let containerd = self.containerd()?;
        let ours = self.ours();
        let podman = self.podman();
        let archive = self.disk.join("saved.tar").display().to_string();
        let mount = self.disk.join("mounted").display().to_string();
        for _ in 0..ROUNDS {
            pulls[0].take(self.our_pull(&name)?);
            saves[0].take(measured(&format!("{ours} save --format oci-archive -o {archive} {name}"))?);
            quiet(&format!("rm {archive}"))?;
            removals[0].take(measured(&format!("{ours} rmi {name}"))?);
            quiet(&format!("rm -rf {}", self.disk.join("ours").display()))?;
            if has_podman {
                pulls[1].take(self.podmans_pull(&name)?);
                saves[1].take(measured(&format!("{podman} save -q --format oci-archive -o {archive} {name}"))?);
                quiet(&format!("rm {archive}"))?;
                removals[1].take(measured(&format!("{podman} rmi {name}"))?);
            }
            if let Some((daemon, ctr)) = &containerd {
                let before = daemon.cpu_ms()?;
                let pull = format!(
                    "{ctr} images pull --plain-http --snapshotter overlayfs {name}; {ctr} images mount --snapshotter overlayfs {name} {mount}"
                );
                quiet(&format!("mkdir -p {mount}"))?;
                let mut taken = measured(&pull)?;
                // Add containerd's CPU time, because the daemon does most of the work for the `ctr`
                // client.
                taken.cpu_ms += daemon.cpu_ms()? - before;
                pulls[2].take(taken);
                quiet(&format!("{ctr} images unmount --rm {mount}; {ctr} images rm --sync {name}"))?;
            }
        }
        if has_podman {
            compare(figures, "pull-mounted", pulls[0], "podman", pulls[1], self.pull_goal());
            compare(figures, "save", saves[0], "podman", saves[1], 0.10);
            compare(figures, "rmi", removals[0], "podman", removals[1], 0.2);
        } else {
            figures.unmeasured("pull-mounted", "podman is not installed");
        }
        if containerd.is_some() {
            compare(figures, "pull-mounted", pulls[0], "ctr", pulls[2], 0.35);
        } else {
            figures.unmeasured("pull-mounted", "containerd is not installed");
        }
        Ok(())
    }

    /// Measures only pulling and mounting the image, against podman.
    fn mount(&self, figures: &mut Figures) -> Result<()> {
        let name = format!("{}/bench:1", self.registry);
        let mut ours = Least::NONE;
        let mut theirs = Least::NONE;
        for _ in 0..ROUNDS {
            ours.take(self.our_pull(&name)?);
            quiet(&format!("rm -rf {}", self.disk.join("ours").display()))?;
            theirs.take(self.podmans_pull(&name)?);
            quiet(&format!("{} rmi {name}", self.podman()))?;
        }
        compare(figures, "pull-mounted", ours, "podman", theirs, self.pull_goal());
        Ok(())
    }

    fn pull_goal(&self) -> f64 {
        if self.without_sha { 0.25 } else { 0.15 }
    }

    /// Measures shoal's pull and mount of the image `name`, and unmounts it.
    fn our_pull(&self, name: &str) -> Result<Cost> {
        let ours = self.ours();
        let mount = self.disk.join("mounted").display().to_string();
        let cost = measured(&format!("{ours} pull -q {name}; {ours} image mount {name} {mount}"))?;
        println!("round pull-mounted shoal cpu={:.0}ms elapsed={:.0}ms", cost.cpu_ms, cost.elapsed_ms);
        quiet(&format!("{ours} image unmount {mount}")).map(|()| cost)
    }

    /// Measures podman's pull and mount of the image `name`, and unmounts it.
    fn podmans_pull(&self, name: &str) -> Result<Cost> {
        let podman = self.podman();
        let cost = measured(&format!("{podman} pull -q --tls-verify=false {name}; {podman} image mount {name}"))?;
        println!("round pull-mounted podman cpu={:.0}ms elapsed={:.0}ms", cost.cpu_ms, cost.elapsed_ms);
        quiet(&format!("{podman} image umount -a")).map(|()| cost)
    }

    fn containerd(&self) -> Result<Option<(Daemon, String)>> {
        let (Some(containerd), Some(ctr)) = (find("containerd"), find("ctr")) else { return Ok(None) };
        let folder = self.disk.join("containerd");
        std::fs::create_dir_all(&folder).map_err(|error| format!("make {}: {error}", folder.display()))?;
        let config = folder.join("config.toml");
        let text = format!(
            "version = 2\nroot = \"{0}/root\"\nstate = \"{0}/state\"\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n[grpc]\naddress = \"{0}/sock\"\n[plugins.\"io.containerd.internal.v1.opt\"]\npath = \"{0}/opt\"\n",
            folder.display()
        );
        std::fs::write(&config, text).map_err(|error| format!("write {}: {error}", config.display()))?;
        let ctr = format!("{} -a {}", ctr.display(), folder.join("sock").display());
        let ready = || shell::output("sh", &["-c", &format!("{ctr} version")]).is_ok();
        let daemon = Daemon::start(&containerd, &["-c", &config.display().to_string()], &folder.join("log"), ready)?;
        Ok(Some((daemon, ctr)))
    }

    /// Measures unpacking the image into a plain directory. shoal reads from its image store, and
    /// umoci from an OCI layout.
    fn unpack(&self, figures: &mut Figures) -> Result<()> {
        let Some(umoci) = find("umoci") else {
            figures.unmeasured("unpack", "umoci is not installed");
            return Ok(());
        };
        let ours = self.ours();
        let name = format!("{}/bench:1", self.registry);
        quiet(&format!("{ours} image copy -q oci:{}:1 store:{name}", self.image.layout.display()))?;
        let to = self.disk.join("unpacked").display().to_string();
        let mut mine = Least::NONE;
        let mut theirs = Least::NONE;
        for _ in 0..ROUNDS {
            mine.take(measured(&format!("{ours} image unpack -q {name} {to}"))?);
            quiet(&format!("rm -rf {to}"))?;
            let layout = self.image.layout.display();
            theirs.take(measured(&format!("{} unpack --image {layout}:1 {to}", umoci.display()))?);
            quiet(&format!("rm -rf {to}"))?;
        }
        quiet(&format!("rm -rf {}", self.disk.join("ours").display()))?;
        compare(figures, "unpack", mine, "umoci", theirs, 0.40);
        Ok(())
    }

    /// Compares the CPU time of `shoal image serve` and docker-registry for the same requests.
    fn serve(&self, figures: &mut Figures, registry: &Path) -> Result<()> {
        let skopeo = find("skopeo").ok_or("skopeo is not installed")?.display().to_string();
        let (theirs, their_address) = docker_registry(&self.disk, registry, "load")?;
        let address = free_address()?;
        let root = self.disk.join("served").display().to_string();
        let args = ["--root", &root, "image", "serve", "--listen", &address];
        let ours = Daemon::start(&self.shoal, &args, &self.disk.join("served.log"), || listens(&address))?;
        for address in [&address, &their_address] {
            let from = format!("oci:{}:1", self.image.layout.display());
            let to = format!("docker://{address}/bench:1");
            let _ = shell::output(&skopeo, &["copy", "-q", "--dest-tls-verify=false", &from, &to])?;
        }
        let mut least =
            [serving::Load { get: f64::INFINITY, head: f64::INFINITY, put: f64::INFINITY, blob: f64::INFINITY }; 2];
        for round in 0..ROUNDS {
            let bytes = serving::blob(round);
            let path = self.disk.join("blob");
            std::fs::write(&path, &bytes).map_err(|error| format!("write the blob: {error}"))?;
            let sum = shell::output("sha256sum", &[&path.display().to_string()])?;
            let digest = format!("sha256:{}", sum.split(' ').next().unwrap_or_default());
            for (at, (server, address)) in [(&ours, &address), (&theirs, &their_address)].into_iter().enumerate() {
                let load = serving::load(server, address, &bytes, &digest)?;
                println!("round registry-put-gb {} cpu={:.0}ms", ["shoal", "docker-registry"][at], load.put);
                let best = &mut least[at];
                best.get = best.get.min(load.get);
                best.head = best.head.min(load.head);
                best.put = best.put.min(load.put);
                best.blob = best.blob.min(load.blob);
            }
        }
        let [mine, theirs] = least;
        figures.ratio("registry-get-1000-cpu", "ms", mine.get, "docker-registry", theirs.get, Some(0.2));
        figures.ratio("registry-head-1000-cpu", "ms", mine.head, "docker-registry", theirs.head, Some(0.2));
        figures.ratio(
            "registry-put-gb-cpu",
            "ms",
            mine.put,
            "docker-registry",
            theirs.put,
            Some(if self.without_sha { 0.7 } else { 0.3 }),
        );
        figures.ratio("registry-blob-gb-cpu", "ms", mine.blob, "docker-registry", theirs.blob, Some(1.1));
        Ok(())
    }
}

/// Starts a docker-registry with its own storage directory on `disk`. Returns the daemon and its
/// address.
fn docker_registry(disk: &Disk, program: &Path, name: &str) -> Result<(Daemon, String)> {
    let address = free_address()?;
    let config = disk.join(&format!("registry-{name}.yml"));
    let text = format!(
        "version: 0.1\nlog:\n  level: error\n  accesslog:\n    disabled: true\nstorage:\n  filesystem:\n    rootdirectory: {}\nhttp:\n  addr: {address}\n",
        disk.join(&format!("registry-{name}")).display()
    );
    std::fs::write(&config, text).map_err(|error| format!("write {}: {error}", config.display()))?;
    let config = config.display().to_string();
    let log = disk.join(&format!("registry-{name}.log"));
    let daemon = Daemon::start(program, &["serve", &config], &log, || listens(&address))?;
    Ok((daemon, address))
}
