//! Benchmarks `shoal image mirror` against `skopeo sync` over a link with a delay.
//!
//! Both tools copy one project between two registries of shoal. Each image has a layer that all
//! images share, one that its repository shares, and one of its own.

use super::figure::Figures;
use super::image::fixture::{Daemon, Disk, free_address, listens};
use super::mesh::far::relay;
use super::transfer::listen;
use super::value;
use crate::shell::{self, Result, find, output};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

/// The goals for the ratio of the first copy and of a pass without changes.
const GOALS: [(&str, f64); 2] = [("first-copy", 0.3), ("unchanged-pass", 0.1)];
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

struct Bench {
    disk: Disk,
    shoal: String,
    repositories: u64,
    tags: u64,
    layer_bytes: u64,
    round_trip: Duration,
    /// True if the link leads to the destination instead of the source.
    pushes: bool,
}

pub(crate) fn run(args: &[String]) -> Result<()> {
    let number = |option: &str, default: u64| {
        value(args, option).map_or(Ok(default), |text| text.parse().map_err(|_| format!("{option} takes a number")))
    };
    find("skopeo").ok_or("skopeo is not installed: apt-get install skopeo")?;
    let bench = Bench {
        disk: Disk::make()?,
        shoal: shell::bin_dir().join("shoal").display().to_string(),
        repositories: number("--repositories", 100)?,
        tags: number("--tags", 10)?,
        layer_bytes: number("--kilobytes", 64)? << 10,
        round_trip: Duration::from_millis(number("--delay", 50)?),
        pushes: args.iter().any(|arg| arg == "--push"),
    };
    println!("version {}", output("skopeo", &["--version"])?.trim());
    println!("mirror repositories={} tags={} round-trip={:?}", bench.repositories, bench.tags, bench.round_trip);
    let (_source, address) = bench.registry("source")?;
    bench.fill(&address)?;
    let from = if bench.pushes { address } else { bench.link(&address)? };
    let mut least = [[f64::INFINITY; 2]; 2];
    for round in 0..number("--rounds", 3)?.max(1) {
        for (tool, least) in ["shoal", "skopeo"].into_iter().zip(&mut least) {
            let seconds = bench.round(tool, &from)?;
            println!("round {round} {tool} first-copy={:.2}s unchanged-pass={:.2}s", seconds[0], seconds[1]);
            *least = [least[0].min(seconds[0]), least[1].min(seconds[1])];
        }
    }
    let mut figures = Figures::default();
    for (at, (name, goal)) in GOALS.into_iter().enumerate() {
        figures.ratio(name, "s", least[0][at], "skopeo", least[1][at], Some(goal));
    }
    value(args, "--json").map_or(Ok(()), |path| write(Path::new(path), figures.json()?.as_bytes()))
}

impl Bench {
    fn path(&self, name: &str) -> String {
        self.disk.join(name).display().to_string()
    }

    fn registry(&self, name: &str) -> Result<(Daemon, String)> {
        let address = free_address()?;
        let args = ["--root", &self.path(name), "image", "serve", "--listen", &address];
        let log = self.disk.join(&format!("{name}.log"));
        Ok((Daemon::start(Path::new(&self.shoal), &args, &log, || listens(&address))?, address))
    }

    /// Returns an address that leads to `address` with the delay.
    fn link(&self, address: &str) -> Result<String> {
        let target: SocketAddr = address.parse().map_err(|_| format!("{address} is not an address"))?;
        let one_way = self.round_trip / 2;
        listen(move |stream| relay(stream, target, one_way))
    }

    /// Pushes all images to the source.
    fn fill(&self, address: &str) -> Result<()> {
        for repository in 0..self.repositories {
            let layout = self.disk.join("layout");
            self.layout(&layout, repository)?;
            let from = format!("oci:{}", layout.display());
            let to = format!("{address}/bench/app{repository}");
            output(&self.shoal, &["--root", &self.path("filler"), "image", "mirror", "-q", &from, &to])?;
            remove(&layout)?;
        }
        Ok(())
    }

    /// Writes the images of one repository as an OCI layout.
    fn layout(&self, folder: &Path, repository: u64) -> Result<()> {
        let blobs = folder.join("blobs/sha256");
        std::fs::create_dir_all(&blobs).map_err(|error| format!("make {}: {error}", blobs.display()))?;
        let first = 2 + repository * (self.tags + 1);
        let seeds = std::iter::once(1).chain(first..=first + self.tags);
        let layers = store(&blobs, "application/vnd.oci.image.layer.v1.tar", seeds.map(|seed| self.noise(seed)))?;
        let images: Vec<[&Value; 3]> = layers[2..].iter().map(|own| [&layers[0], &layers[1], own]).collect();
        let config = |layers: &[&Value; 3]| {
            let rootfs = json!({"type": "layers", "diff_ids": layers.map(|layer| &layer["digest"])});
            json!({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs}).to_string().into_bytes()
        };
        let configs = store(&blobs, "application/vnd.oci.image.config.v1+json", images.iter().map(config))?;
        let manifests = images.iter().zip(configs).map(|(layers, config)| {
            json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers})
                .to_string()
                .into_bytes()
        });
        let mut manifests = store(&blobs, MANIFEST, manifests)?;
        for (tag, manifest) in manifests.iter_mut().enumerate() {
            manifest["annotations"] = json!({"org.opencontainers.image.ref.name": format!("v{tag}")});
        }
        write(&folder.join("index.json"), json!({"schemaVersion": 2, "manifests": manifests}).to_string().as_bytes())?;
        write(&folder.join("oci-layout"), br#"{"imageLayoutVersion":"1.0.0"}"#)
    }

    fn noise(&self, seed: u64) -> Vec<u8> {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let next = |_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()
        };
        (0..self.layer_bytes / 8).flat_map(next).collect()
    }

    /// Runs a tool twice against an empty destination, and returns the seconds of both runs.
    fn round(&self, tool: &str, from: &str) -> Result<[f64; 2]> {
        let (destination, address) = self.registry("destination")?;
        let to = if self.pushes { self.link(&address)? } else { address.clone() };
        let images: String = (0..self.repositories).map(|number| format!("    bench/app{number}: []\n")).collect();
        let list = self.path("sync.yml");
        write(Path::new(&list), format!("\"{from}\":\n  tls-verify: false\n  images:\n{images}").as_bytes())?;
        let root = self.path("client");
        let ours = |to: &str| {
            let sides = [from, to].map(|host| format!("{host}/bench/*"));
            output(&self.shoal, &["--root", &root, "image", "mirror", "-q", &sides[0], &sides[1]])
        };
        let target = format!("{to}/bench");
        let sync = ["sync", "--all", "--preserve-digests", "--dest-tls-verify=false", "--src=yaml", "--dest=docker"];
        let timed = || -> Result<f64> {
            let began = Instant::now();
            if tool == "shoal" { ours(&to) } else { output("skopeo", &[&sync[..], &[&list, &target]].concat()) }?;
            Ok(began.elapsed().as_secs_f64())
        };
        let seconds = [timed()?, timed()?];
        let equal = ours(&address)?.lines().filter(|line| line.ends_with(" equal")).count();
        if equal as u64 != self.repositories * self.tags {
            return Err(format!("{tool} copied only {equal} tags"));
        }
        drop(destination);
        ["destination", "client"].into_iter().try_for_each(|name| remove(&self.disk.join(name)))?;
        Ok(seconds)
    }
}

/// Writes blobs under their digests, and returns their descriptors.
fn store(folder: &Path, kind: &str, contents: impl Iterator<Item = Vec<u8>>) -> Result<Vec<Value>> {
    let mut files = Vec::new();
    for (number, content) in contents.enumerate() {
        let path = folder.join(number.to_string());
        write(&path, &content)?;
        files.push((path.display().to_string(), content.len()));
    }
    let sums = output("sha256sum", &files.iter().map(|(path, _)| path.as_str()).collect::<Vec<_>>())?;
    let place = |((path, size), line): (&(String, usize), &str)| {
        let hex = line.split(' ').next().unwrap_or_default();
        std::fs::rename(path, folder.join(hex)).map_err(|error| format!("move {path}: {error}"))?;
        Ok(json!({"mediaType": kind, "digest": format!("sha256:{hex}"), "size": size}))
    };
    files.iter().zip(sums.lines()).map(place).collect()
}

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    std::fs::write(path, bytes).map_err(|error| format!("write {}: {error}", path.display()))
}

fn remove(path: &Path) -> Result<()> {
    std::fs::remove_dir_all(path).map_err(|error| format!("remove {}: {error}", path.display()))
}
