//! `cargo xtask bench transfer`: compares the bytes of an update with those of `skopeo copy`.
//!
//! A producer pushes two versions of an image to one registry of shoal. Another has the first
//! version, and fetches the second over a link that counts its bytes in both directions.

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
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The old and the new tar of each case, and the goal for layers of a known encoder.
const CASES: [(&str, [&str; 2], f64); 4] = [
    ("debian", ["debian.old", "debian.new"], 0.05),
    ("pip", ["pip.old", "pip.new"], 0.015),
    ("npm", ["npm.old", "npm.new"], 0.015),
    ("unrelated", ["npm.old", "pip.new"], 1.01),
];
/// The goal for the Debian update with an unknown encoder.
const UNKNOWN_GOAL: f64 = 0.2;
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
    bytes: Arc<AtomicU64>,
}

pub(crate) fn run(args: &[String]) -> Result<()> {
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
    let bytes = Arc::default();
    let link = link(&source, &bytes)?;
    let [crane, cosign] = clients::crane_and_cosign()?.map(|path| path.display().to_string());
    let mut programs = vec![format!("SHOAL={shoal}"), format!("CRANE={crane}"), format!("COSIGN={cosign}")];
    let daemons = start_daemons(&disk, &mut programs)?;
    let bench = Bench { disk, shoal, programs, source, destination, link, bytes };
    println!("version {}", output("skopeo", &["--version"])?.trim());
    let mut figures = Figures::default();
    let measured = bench.all(&pairs, value(args, "--only"), &mut figures);
    // The servers must end before their disk goes.
    drop((daemons, near, far));
    measured?;
    let json = figures.json()?;
    value(args, "--json").map_or(Ok(()), |path| std::fs::write(path, json).map_err(|error| format!("{path}: {error}")))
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
        for (case, tars, goal) in CASES {
            for (producer, push) in PRODUCERS {
                let name = format!("{case}/{producer}");
                if only.is_none_or(|only| name.contains(only)) {
                    let [ours, theirs] = self.update(&name, push, tars.map(|tar| pairs.join(format!("{tar}.tar"))))?;
                    let goal = match (producer, case) {
                        ("gzip", "debian") => Some(UNKNOWN_GOAL),
                        ("gzip", "pip" | "npm") => None,
                        _ => Some(goal),
                    };
                    figures.ratio(&name, "MB", ours, "skopeo", theirs, goal);
                }
            }
        }
        Ok(())
    }

    /// Returns the megabytes of our mirror, which also brings the signature, and those of skopeo.
    fn update(&self, name: &str, push: &str, tars: [PathBuf; 2]) -> Result<[f64; 2]> {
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
        self.bytes.store(0, Ordering::Relaxed);
        mirror(&link)?;
        let ours = self.bytes.swap(0, Ordering::Relaxed);
        let verify = r#"$COSIGN verify --key ../keys/cosign.pub --insecure-ignore-tlog --new-bundle-format=false "$1" &&
                        $CRANE validate --remote "$1""#;
        self.script("work", verify, &[&format!("{destination}:2")])?;
        self.script("work", r#"skopeo copy --src-tls-verify=false "docker://$1" dir:copy"#, &[&format!("{link}:2")])?;
        Ok([ours, self.bytes.load(Ordering::Relaxed)].map(|bytes| bytes as f64 / 1e6))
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

/// Returns an address that leads to `target` with a delay, and adds all its bytes to `bytes`.
fn link(target: &str, bytes: &Arc<AtomicU64>) -> Result<String> {
    let target = target.parse().map_err(|_| format!("{target} is not an address"))?;
    let delayed = listen(move |stream| relay(stream, target, ONE_WAY))?;
    let bytes = Arc::clone(bytes);
    listen(move |client| {
        let Ok(server) = TcpStream::connect(&delayed) else { return };
        let _ = (client.set_nodelay(true), server.set_nodelay(true));
        std::thread::scope(|scope| {
            scope.spawn(|| count(&client, &server, &bytes));
            count(&server, &client, &bytes);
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

fn count(mut from: &TcpStream, mut to: &TcpStream, bytes: &AtomicU64) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        bytes.fetch_add(length as u64, Ordering::Relaxed);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
