//! `cargo xtask soak builds`: builds public Dockerfiles with shoal and with docker, and compares
//! the images file by file.
//!
//! Each Dockerfile comes with its context from a published source archive. Its base image is
//! replaced by a Debian 12 with the same language, so that only package mirrors are needed.

use crate::shell::{self, Result};
use crate::tool::{self, Docker, Tool};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const DEBIAN_POOL: &str = "http://deb.debian.org/debian/pool/main";
const NPM: &str = "https://registry.npmjs.org";

/// The site and path of each source archive, and the base image that its Dockerfile names.
const PROJECTS: &[(&str, &str, &str)] = &[
    (DEBIAN_POOL, "f/flawfinder/flawfinder_2.0.19.orig.tar.gz", "python:3"),
    (DEBIAN_POOL, "h/hy/hy_1.0.0.orig.tar.gz", "python:3"),
    (DEBIAN_POOL, "p/pyrfxtrx/pyrfxtrx_0.32.0.orig.tar.gz", "python:3.4"),
    (DEBIAN_POOL, "s/sploitscan/sploitscan_0.10.5.orig.tar.gz", "python:3.9-slim-buster"),
    (DEBIAN_POOL, "p/python-croniter/python-croniter_2.0.7.orig.tar.xz", "python:3.12.1"),
    (NPM, "frontail/-/frontail-4.9.2.tgz", "node:12-buster-slim"),
    (NPM, "mock-json-server/-/mock-json-server-1.3.6.tgz", "node:8.12"),
    (NPM, "statsd/-/statsd-0.9.0.tgz", "node:12.8.3"),
    (DEBIAN_POOL, "t/tree-sitter/tree-sitter_0.22.6.orig.tar.xz", "rust:1.76-buster"),
    (DEBIAN_POOL, "r/rtl-ais/rtl-ais_0.3+git20240507+ds.orig.tar.xz", "debian:stretch-slim"),
];

/// The Debian packages that stand in for the official image of a language.
const LANGUAGES: &[(&str, &str)] =
    &[("python", "python3-pip python-is-python3"), ("node", "npm"), ("rust", "cargo"), ("debian", "")];

/// Prints a line for each entry of a tar archive: the path, a tab, and all that must be equal.
const LIST: &str = r#"
import hashlib, sys, tarfile
with tarfile.open(sys.argv[1]) as archive:
    for entry in archive:
        content = archive.extractfile(entry).read() if entry.isfile() or entry.islnk() else b""
        kind = "file" if entry.isfile() or entry.islnk() else entry.type.decode()
        target = entry.linkname if entry.issym() else ""
        facts = [kind, oct(entry.mode & 0o7777), entry.uid, entry.gid, target, hashlib.sha256(content).hexdigest()[:16]]
        print(ascii(entry.name.removeprefix("./"))[1:-1] + "\t" + " ".join(map(str, facts)))
"#;

/// The paths of an image, each with its type, mode, owner, link target and hash.
type Listing = BTreeMap<String, String>;

/// Compares the first `number` projects, or those that `--only` names.
pub(super) fn run(number: u32, args: &[String]) -> Result<()> {
    let folder = std::env::temp_dir().join(format!("shoal-soak-builds-{}", std::process::id()));
    let only = crate::bench::value(args, "--only");
    let is_chosen = |path: &str| only.is_none_or(|names| names.split(',').any(|name| path.contains(name)));
    let result = Comparison::start(&folder).and_then(|comparison| {
        let mut failed = 0;
        for (site, path, base) in PROJECTS.iter().take(number as usize).filter(|(_, path, _)| is_chosen(path)) {
            println!("project {path}");
            if let Err(error) = comparison.project(&format!("{site}/{path}"), base) {
                println!("  FAILED: {error}");
                failed += 1;
            }
        }
        if failed == 0 { Ok(()) } else { Err(format!("{failed} projects failed")) }
    });
    let _ = fs::remove_dir_all(&folder);
    result
}

struct Comparison {
    folder: PathBuf,
    ours: Tool,
    theirs: Tool,
    _daemon: Docker,
}

impl Comparison {
    fn start(folder: &Path) -> Result<Self> {
        // All steps use the host's network, so dockerd need not change the host's firewall.
        let flags = ["--bridge=none", "--iptables=false", "--ip-forward=false"];
        let daemon = Docker::start(&folder.join("docker"), &flags)?.ok_or("this comparison needs docker")?;
        let head = vec!["--root".into(), folder.join("shoal").into_os_string()];
        let ours = Tool { name: "shoal", program: shell::bin_dir().join("shoal"), head };
        let theirs = daemon.buildkit();
        println!("docker {}", theirs.output(&["version", "--format", "{{.Server.Version}}"])?);
        theirs.output(&["import", &tool::debian()?, "localhost/debian:12"])?;
        Ok(Self { folder: folder.to_owned(), ours, theirs, _daemon: daemon })
    }

    fn path(&self, name: &str) -> String {
        self.folder.join(name).display().to_string()
    }

    /// Builds a project three times, and fails if shoal's image differs from docker's in a file in
    /// which docker's two images are equal.
    fn project(&self, url: &str, base: &str) -> Result<()> {
        self.stand_in(base)?;
        let archive = self.path("source");
        let context = self.path("context");
        let unpack =
            r#"rm -rf "$2" && mkdir "$2" && curl -fsSL -o "$1" "$0" && tar -xf "$1" -C "$2" --strip-components 1"#;
        shell::output("sh", &["-c", unpack, url, &archive, &context])?;
        let first = self.listing(&self.theirs, &context)?;
        let ours = self.listing(&self.ours, &context)?;
        let second = self.listing(&self.theirs, &context)?;
        let unstable = differences(&first, &second);
        let unstable_names: BTreeSet<String> = unstable.iter().map(|path| without_numbers(path)).collect();
        // A file that only one image has, such as a log named by its time, is matched by pattern.
        let is_excused = |path: &String| match first.contains_key(path) && ours.contains_key(path) {
            true => unstable.contains(path),
            false => unstable_names.contains(&without_numbers(path)),
        };
        let wrong: Vec<String> = differences(&first, &ours).into_iter().filter(|path| !is_excused(path)).collect();
        println!("  {} paths; {} differ between two builds by docker:", first.len(), unstable.len());
        unstable.iter().for_each(|path| println!("    /{path}"));
        for path in &wrong {
            println!("  differs: /{path}: docker {:?}, shoal {:?}", first.get(path), ours.get(path));
        }
        println!("  {} other differences", wrong.len());
        if wrong.is_empty() { Ok(()) } else { Err("the images differ".to_owned()) }
    }

    /// Gives both tools the same image under the name `base`. It trusts this host's authorities.
    fn stand_in(&self, base: &str) -> Result<()> {
        let (_, packages) = LANGUAGES.iter().find(|(name, _)| base.starts_with(name)).ok_or("unknown base image")?;
        let dockerfile = format!(
            "FROM localhost/debian:12\n\
             RUN apt-get update && apt-get install -y --no-install-recommends {packages}\n\
             COPY authorities.pem /etc/\n\
             ENV PIP_CERT=/etc/authorities.pem NODE_EXTRA_CA_CERTS=/etc/authorities.pem PIP_BREAK_SYSTEM_PACKAGES=1\n"
        );
        let context = self.path("base");
        let archive = self.path("base.tar");
        fs::create_dir_all(&context)
            .and_then(|()| fs::write(format!("{context}/Dockerfile"), dockerfile))
            .and_then(|()| fs::copy("/etc/ssl/certs/ca-certificates.crt", format!("{context}/authorities.pem")))
            .map_err(|error| format!("prepare {context}: {error}"))?;
        self.theirs.output(&["build", "--network", "host", "-t", base, &context])?;
        self.theirs.output(&["save", "-o", &archive, base])?;
        self.ours.output(&["load", "-i", &archive]).map(drop)
    }

    fn listing(&self, tool: &Tool, context: &str) -> Result<Listing> {
        let archive = self.path("files.tar");
        let output = format!("type=tar,dest={archive}");
        tool.output(&["build", "--no-cache", "--network", "host", "--output", &output, context])?;
        let text = shell::output("python3", &["-c", LIST, &archive])?;
        let rows = text.lines().filter_map(|line| line.split_once('\t'));
        Ok(rows.map(|(path, facts)| (path.to_owned(), facts.to_owned())).collect())
    }
}

fn differences(a: &Listing, b: &Listing) -> BTreeSet<String> {
    a.keys().chain(b.keys()).filter(|path| a.get(*path) != b.get(*path)).cloned().collect()
}

fn without_numbers(path: &str) -> String {
    path.replace(|letter: char| letter.is_ascii_digit(), "")
}
