//! Fixtures for the image benchmarks: a scratch file system, a test image built from this host's
//! files, and helper daemons.
//!
//! All tools work on a loop-mounted ext4 with a journal. The test machine's own file system may
//! have no journal, which would make file creation about ten times cheaper than on a typical host.

use crate::shell::{self, Result};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Size of the sparse file that backs the scratch file system. It is enough for several copies of
/// the test image.
const DISK_BYTES: u64 = 12 << 30;
/// Minimum uncompressed size of the test image, and minimum number of files in it.
const IMAGE_BYTES: u64 = 270 << 20;
const IMAGE_FILES: usize = 12_000;
/// Number of layers in the test image.
const LAYERS: usize = 6;
/// Maximum time to wait for a daemon to become ready.
const SOON: Duration = Duration::from_secs(60);

/// A temporary loop-mounted ext4 file system with a journal. It is unmounted and deleted on drop.
#[derive(Debug)]
pub(crate) struct Disk {
    folder: PathBuf,
}

impl Disk {
    pub(crate) fn make() -> Result<Self> {
        let base = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        let folder = base.join(format!("shoal-bench-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("disk")).map_err(|error| format!("make {}: {error}", folder.display()))?;
        let disk = Self { folder };
        let file = disk.folder.join("ext4");
        std::fs::File::create(&file)
            .and_then(|made| made.set_len(DISK_BYTES))
            .map_err(|error| format!("make {}: {error}", file.display()))?;
        let file = file.display().to_string();
        let at = disk.path().display().to_string();
        let _ = shell::output("mkfs.ext4", &["-q", "-F", "-O", "has_journal", &file])?;
        let _ = shell::output("mount", &["-o", "loop", &file, &at])?;
        Ok(disk)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.folder.join("disk")
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount everything below the directory in reverse mount order, including any mounts that
        // a failed benchmark round left behind.
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let mine = mounts
            .lines()
            .filter_map(|line| line.split(' ').nth(4))
            .filter(|at| Path::new(at).starts_with(&self.folder));
        for at in mine.collect::<Vec<_>>().iter().rev() {
            let _ = Command::new("umount").args(["-l", at]).status();
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

/// An image in an OCI layout.
#[derive(Debug)]
pub(crate) struct Image {
    pub(crate) layout: PathBuf,
    pub(crate) files: usize,
    pub(crate) plain: u64,
    pub(crate) packed: u64,
}

impl Image {
    /// Builds the test image from files in this host's `/usr`, to get a realistic mix of text
    /// files, programs and libraries.
    pub(crate) fn make(folder: &Path) -> Result<Self> {
        let layout = folder.join("layout");
        std::fs::create_dir_all(layout.join("blobs/sha256")).map_err(|error| format!("make the layout: {error}"))?;
        let mut image = Self { layout, files: 0, plain: 0, packed: 0 };
        let mut layers = Vec::new();
        let mut diff_ids = Vec::new();
        for (number, files) in choose()?.iter().enumerate() {
            image.files += files.len();
            let list = folder.join("list");
            let tar = folder.join(format!("layer{number}.tar"));
            std::fs::write(&list, with_parents(files)).map_err(|error| format!("write the list: {error}"))?;
            let list = list.display().to_string();
            let tar = tar.display().to_string();
            let _ = shell::output("tar", &["-C", "/", "--no-recursion", "--format=pax", "-T", &list, "-cf", &tar])?;
            diff_ids.push(format!("sha256:{}", sha256(&tar)?));
            image.plain += size(&tar)?;
            let _ = shell::output("gzip", &["-n", "-6", &tar])?;
            let descriptor = image.blob(&format!("{tar}.gz"), "application/vnd.oci.image.layer.v1.tar+gzip")?;
            image.packed += descriptor["size"].as_u64().unwrap_or(0);
            layers.push(descriptor);
        }
        let config = serde_json::json!({
            "architecture": "amd64", "os": "linux", "config": {"Cmd": ["true"]},
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
        });
        let config = image.document(folder, &config, "application/vnd.oci.image.config.v1+json")?;
        let kind = "application/vnd.oci.image.manifest.v1+json";
        let manifest = serde_json::json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": layers});
        let mut manifest = image.document(folder, &manifest, kind)?;
        manifest["annotations"] = serde_json::json!({"org.opencontainers.image.ref.name": "1"});
        let index = serde_json::json!({"schemaVersion": 2, "manifests": [manifest]});
        let write = |name: &str, text: String| {
            std::fs::write(image.layout.join(name), text).map_err(|error| format!("write {name}: {error}"))
        };
        write("index.json", index.to_string())?;
        write("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#.to_owned())?;
        Ok(image)
    }

    fn document(&self, folder: &Path, value: &serde_json::Value, kind: &str) -> Result<serde_json::Value> {
        let path = folder.join("document");
        std::fs::write(&path, value.to_string()).map_err(|error| format!("write a document: {error}"))?;
        self.blob(&path.display().to_string(), kind)
    }

    fn blob(&self, path: &str, kind: &str) -> Result<serde_json::Value> {
        let digest = sha256(path)?;
        let size = size(path)?;
        let to = self.layout.join("blobs/sha256").join(&digest);
        std::fs::rename(path, to).map_err(|error| format!("move {path}: {error}"))?;
        Ok(serde_json::json!({"mediaType": kind, "digest": format!("sha256:{digest}"), "size": size}))
    }
}

/// Selects files from `/usr` for the test image. Returns one list of paths per layer, without
/// leading slashes.
fn choose() -> Result<Vec<Vec<String>>> {
    let found = shell::output("find", &["/usr", "-xdev", "-type", "f", "-size", "-8000k", "-printf", "%s %P\\n"])?;
    let mut files: Vec<(u64, &str)> = found
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(size, path)| Some((size.parse().ok()?, path)))
        .collect();
    // Sort by a hash of the path. This shuffles large and small files together, in the same order
    // on every run.
    files
        .sort_by_key(|(_, path)| path.bytes().fold(0u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into())));
    let total: u64 = files.iter().map(|(size, _)| size).sum();
    if total < IMAGE_BYTES || files.len() < IMAGE_FILES {
        return Err(format!("/usr of this host has {} files with {total} bytes: too few for the image", files.len()));
    }
    // The image needs a minimum number of files and a minimum size. Until it has enough files, skip
    // any file that would raise the average file size above twice `mean`. After that, take files of
    // any size until the image is large enough.
    let mean = IMAGE_BYTES / u64::try_from(IMAGE_FILES).map_err(|error| error.to_string())?;
    let mut bytes = 0;
    let mut chosen = Vec::new();
    for (size, path) in &files {
        if bytes >= IMAGE_BYTES && chosen.len() >= IMAGE_FILES {
            break;
        }
        let few = chosen.len() < IMAGE_FILES;
        if (few && bytes + size <= (chosen.len() as u64 + 1) * mean * 2) || (!few && bytes < IMAGE_BYTES) {
            bytes += size;
            chosen.push(format!("usr/{path}"));
        }
    }
    Ok(chosen.chunks(chosen.len().div_ceil(LAYERS)).map(<[String]>::to_vec).collect())
}

/// Returns a file list for `tar -T` with `files` and all their parent directories. Each directory
/// is listed before its contents.
fn with_parents(files: &[String]) -> String {
    let mut all = std::collections::BTreeSet::new();
    for file in files {
        let mut at = Path::new(file);
        loop {
            all.insert(at.display().to_string());
            match at.parent() {
                Some(parent) if !parent.as_os_str().is_empty() => at = parent,
                _ => break,
            }
        }
    }
    all.into_iter().map(|path| path + "\n").collect()
}

fn sha256(path: &str) -> Result<String> {
    let line = shell::output("sha256sum", &[path])?;
    line.split(' ').next().map(str::to_owned).ok_or_else(|| format!("sha256sum of {path} printed nothing"))
}

fn size(path: &str) -> Result<u64> {
    Ok(std::fs::metadata(path).map_err(|error| format!("look at {path}: {error}"))?.len())
}

/// A background process that is terminated on drop.
#[derive(Debug)]
pub(crate) struct Daemon(Child);

impl Daemon {
    /// Starts `program` and waits until `ready` returns true.
    pub(crate) fn start(program: &Path, args: &[&str], log: &Path, ready: impl Fn() -> bool) -> Result<Self> {
        let log = std::fs::File::create(log).map_err(|error| format!("make the log: {error}"))?;
        let again = log.try_clone().map_err(|error| format!("make the log: {error}"))?;
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).stdout(log).stderr(again);
        let daemon = Self(command.spawn().map_err(|error| format!("start {}: {error}", program.display()))?);
        let begun = Instant::now();
        while !ready() {
            if begun.elapsed() > SOON {
                return Err(format!("{} does not answer", program.display()));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(daemon)
    }

    /// Returns the CPU time used by the daemon and its reaped children, in milliseconds. The
    /// resolution is 10 ms.
    pub(crate) fn cpu_ms(&self) -> Result<f64> {
        let path = format!("/proc/{}/stat", self.0.id());
        let stat = std::fs::read_to_string(&path).map_err(|error| format!("read {path}: {error}"))?;
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let ticks = fields.get(11..15).unwrap_or_default().iter().filter_map(|field| field.parse::<u32>().ok());
        Ok(ticks.map(f64::from).sum::<f64>() * 10.0)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Ok(pid) = i32::try_from(self.0.id()) {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM);
        }
        let _ = self.0.wait();
    }
}

/// Returns a loopback address with a currently unused TCP port.
pub(crate) fn free_address() -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").map_err(|error| format!("listen on loopback: {error}"))?;
    Ok(listener.local_addr().map_err(|error| format!("listen on loopback: {error}"))?.to_string())
}

pub(crate) fn listens(address: &str) -> bool {
    TcpStream::connect(address).is_ok()
}
