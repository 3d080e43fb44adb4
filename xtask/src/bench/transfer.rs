//! `cargo xtask bench transfer`: compares the bytes of an update with those of `skopeo copy`, and
//! times the transfer between [`nodes`].
//!
//! A producer pushes two versions of an image to one registry of shoal. Another has the first
//! version, and fetches the second over a link that counts its bytes in both directions.

mod methods;
mod nodes;

use super::figure::Figures;
use super::image::fixture::{Daemon, Disk, free_address, listens};
use super::mesh::far::relay;
use super::value;
use crate::clients;
use crate::shell::{self, Result, output};
use crate::tool::Docker;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The old and the new tar of each case, and the goal for layers of a known encoder.
const CASES: [(&str, [&str; 2], f64); 5] = [
    ("debian", ["debian.old", "debian.new"], 0.05),
    ("pip", ["pip.old", "pip.new"], 0.015),
    ("npm", ["npm.old", "npm.new"], 0.015),
    ("go", ["go.old", "go.new"], 0.02),
    ("unrelated", ["npm.old", "pip.new"], 1.01),
];
/// The goal for the Debian update with an unknown encoder.
const UNKNOWN_GOAL: f64 = 0.2;
/// The bytes per second of the link for the timed Debian update, and the goal for its time.
const SLOW: (u64, f64) = (250_000, 0.15);
const ONE_WAY: Duration = Duration::from_millis(10);

/// For each producer, a script that pushes the tar `$1` as the image `$2`, in an empty folder.
const PRODUCERS: [(&str, &str); 6] = [
    ("dockerd", r#"$DOCKER import "$1" "$2" && $DOCKER push "$2""#),
    (
        "buildkit",
        r#"cp "$1" files.tar && printf 'FROM scratch\nADD files.tar /\n' > Dockerfile &&
           $BUILDX build --provenance=false --output "type=image,name=$2,push=true,registry.insecure=true" ."#,
    ),
    ("crane", r#"$CRANE append --new_layer "$1" --new_tag "$2""#),
    ("skopeo", r#"skopeo copy --dest-tls-verify=false "tarball:$1" "docker://$2""#),
    ("shoal", r#"$SHOAL --root store import "$1" "$2" && $SHOAL --root store push "$2""#),
    ("gzip", r#"gzip -c "$1" > layer.gz && $CRANE append --new_layer layer.gz --new_tag "$2""#),
];

struct Bench {
    disk: Disk,
    shoal: String,
    /// Assignments for `env`, with the programs of the scripts.
    programs: Vec<String>,
    source: String,
    destination: String,
    /// The address of the link to the source.
    link: String,
    meter: Arc<Meter>,
}

/// The counter and the limit of the link.
#[derive(Default)]
struct Meter {
    bytes: AtomicU64,
    /// The bytes per second of all connections together, or zero for no limit.
    rate: Mutex<u64>,
}

pub(crate) fn run(args: &[String]) -> Result<()> {
    let only = value(args, "--only");
    let mut figures = Figures::default();
    if only.is_none_or(|only| !only.starts_with("nodes")) {
        updates(only, &mut figures)?;
    }
    nodes::run(|name| only.is_none_or(|only| name.contains(only)), &mut figures)?;
    let json = figures.json()?;
    value(args, "--json").map_or(Ok(()), |path| std::fs::write(path, json).map_err(|error| format!("{path}: {error}")))
}

fn updates(only: Option<&str>, figures: &mut Figures) -> Result<()> {
    let pairs = shell::target().join("bench/pairs");
    shell::run("sh", &[Path::new("xtask/src/bench/transfer/pairs.sh"), &pairs])?;
    let disk = Disk::make()?;
    let shoal = shell::bin_dir().join("shoal").display().to_string();
    let serve = |name: &str| -> Result<(Daemon, String)> {
        let address = free_address()?;
        let args = ["--root", &disk.join(name).display().to_string(), "image", "serve", "--listen", &address];
        let log = disk.join(&format!("{name}.log"));
        Ok((Daemon::start(Path::new(&shoal), &args, &log, || listens(&address))?, address))
    };
    let (near, source) = serve("source")?;
    let (far, destination) = serve("destination")?;
    let meter = Arc::default();
    let link = link(&source, &meter)?;
    let [crane, cosign] = clients::crane_and_cosign()?.map(|path| path.display().to_string());
    let mut programs = vec![format!("SHOAL={shoal}"), format!("CRANE={crane}"), format!("COSIGN={cosign}")];
    let daemons = start_daemons(&disk, &mut programs)?;
    let bench = Bench { disk, shoal, programs, source, destination, link, meter };
    println!("version {}", output("skopeo", &["--version"])?.trim());
    let measured = bench.all(&pairs, only, figures);
    // The servers must end before their disk goes.
    drop((daemons, near, far));
    measured
}

/// Starts dockerd twice. Only with containerd's image store does BuildKit compress layers itself.
fn start_daemons(disk: &Disk, programs: &mut Vec<String>) -> Result<Vec<Docker>> {
    let flags = ["--iptables=false", "--bridge=none"];
    let bin = clients::dockerd::engine()?;
    let mut daemons = Vec::new();
    for (name, feature) in [("DOCKER", "containerd-snapshotter=false"), ("BUILDX", "containerd-snapshotter=true")] {
        let folder = disk.join(name);
        let daemon = Docker::start_from(&bin, &folder, &[&flags[..], &["--feature", feature]].concat())?;
        daemons.push(daemon.ok_or("dockerd does not start")?);
        let client = if name == "DOCKER" { "docker" } else { "docker-buildx" };
        programs.push(format!("{name}=env DOCKER_HOST=unix://{}/sock {}/{client}", folder.display(), bin.display()));
    }
    Ok(daemons)
}

impl Bench {
    fn all(&self, pairs: &Path, only: Option<&str>, figures: &mut Figures) -> Result<()> {
        self.script("keys", "COSIGN_PASSWORD= $COSIGN generate-key-pair", &[])?;
        let paths = |tars: [&str; 2]| tars.map(|tar| pairs.join(format!("{tar}.tar")));
        for (case, tars, goal) in CASES {
            for (producer, push) in PRODUCERS {
                let name = format!("{case}/{producer}");
                if only.is_none_or(|only| name.contains(only)) {
                    let [[ours, _], [theirs, _]] = self.update(&name, push, paths(tars), 0)?;
                    let goal = match (producer, case) {
                        ("gzip", "debian") => Some(UNKNOWN_GOAL),
                        ("gzip", "pip" | "npm" | "go") => None,
                        _ => Some(goal),
                    };
                    figures.ratio(&name, "MB", ours, "skopeo", theirs, goal);
                }
            }
        }
        if only.is_none_or(|only| only == "slow") {
            let [[_, ours], [_, theirs]] = self.update("slow", PRODUCERS[0].1, paths(CASES[0].1), SLOW.0)?;
            figures.ratio("slow", "s", ours, "skopeo", theirs, Some(SLOW.1));
        }
        if only.is_none_or(|only| only == "methods") {
            methods::run(&self.shoal, pairs, &self.disk.join("work"), figures)?;
        }
        Ok(())
    }

    /// Returns the megabytes and seconds of our mirror, which also brings the signature, and
    /// those of skopeo. `rate` is as in [`Meter`].
    fn update(&self, name: &str, push: &str, tars: [PathBuf; 2], rate: u64) -> Result<[[f64; 2]; 2]> {
        let [source, link, destination] =
            [&self.source, &self.link, &self.destination].map(|at| format!("{at}/{name}"));
        let root = self.disk.join("client").display().to_string();
        let mirror =
            |from: &str| output(&self.shoal, &["--root", &root, "image", "mirror", "--all", from, &destination]);
        self.script("work", push, &[&tars[0].to_string_lossy(), &format!("{source}:1")])?;
        mirror(&source)?;
        self.script("work", push, &[&tars[1].to_string_lossy(), &format!("{source}:2")])?;
        let sign = r#"COSIGN_PASSWORD= $COSIGN sign -y --key ../keys/cosign.key --use-signing-config=false \
                      --tlog-upload=false --new-bundle-format=false "$1""#;
        self.script("work", sign, &[&format!("{source}:2")])?;
        *self.meter.rate.lock().expect("the lock is not poisoned") = rate;
        let ours = self.measured(|| mirror(&link).map(drop))?;
        let verify = r#"$COSIGN verify --key ../keys/cosign.pub --insecure-ignore-tlog --new-bundle-format=false "$1" &&
                        $CRANE validate --remote "$1""#;
        self.script("work", verify, &[&format!("{destination}:2")])?;
        let copy = r#"skopeo copy --src-tls-verify=false "docker://$1" dir:copy"#;
        Ok([ours, self.measured(|| self.script("work", copy, &[&format!("{link}:2")]))?])
    }

    /// Returns the megabytes on the link during `work`, and its seconds.
    fn measured(&self, work: impl FnOnce() -> Result<()>) -> Result<[f64; 2]> {
        self.meter.bytes.store(0, Ordering::Relaxed);
        let began = Instant::now();
        work().map(|()| [self.meter.bytes.load(Ordering::Relaxed) as f64 / 1e6, began.elapsed().as_secs_f64()])
    }

    /// Runs `script` in the emptied `folder`.
    fn script(&self, folder: &str, script: &str, args: &[&str]) -> Result<()> {
        let folder = self.disk.join(folder).display().to_string();
        let script = format!(r#"rm -rf "$0" && mkdir "$0" && cd "$0" && {script}"#);
        let programs = self.programs.iter().map(String::as_str);
        output("env", &Vec::from_iter(programs.chain(["sh", "-c", &script, &folder]).chain(args.iter().copied())))
            .map(drop)
    }
}

/// Returns an address that leads to `target` with a delay, through `meter`.
fn link(target: &str, meter: &Arc<Meter>) -> Result<String> {
    let target = target.parse().map_err(|_| format!("{target} is not an address"))?;
    let delayed = listen(move |stream| relay(stream, target, ONE_WAY))?;
    let meter = Arc::clone(meter);
    listen(move |client| {
        let Ok(server) = TcpStream::connect(&delayed) else { return };
        let _ = (client.set_nodelay(true), server.set_nodelay(true));
        std::thread::scope(|scope| {
            scope.spawn(|| count(&client, &server, &meter));
            count(&server, &client, &meter);
        });
    })
}

/// Handles each connection to the returned address on a thread of its own.
pub(super) fn listen(handle: impl Fn(TcpStream) + Clone + Send + 'static) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").map_err(|error| format!("listen on loopback: {error}"))?;
    let address = listener.local_addr().map_err(|error| format!("listen on loopback: {error}"))?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let handle = handle.clone();
            std::thread::spawn(move || handle(stream));
        }
    });
    Ok(address.to_string())
}

fn count(mut from: &TcpStream, mut to: &TcpStream, meter: &Meter) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        meter.bytes.fetch_add(length as u64, Ordering::Relaxed);
        // The lock makes the connections take turns.
        let rate = meter.rate.lock().expect("the lock is not poisoned");
        std::thread::sleep(Duration::from_micros((length as u64 * 1_000_000).checked_div(*rate).unwrap_or(0)));
        drop(rate);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
