//! Builds the release tarball and the Debian package in `dist/`, each with a SHA-256 file.
//!
//! Both contain the binaries, completions, manual pages, systemd units and a default configuration.
//! Binaries come from `SHOAL_BIN_DIR` or are built first. The output is reproducible for the same
//! binaries and commit.

use crate::build;
use crate::shell::{self, Result};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The binaries to install.
const PROGRAMS: [&str; 7] =
    ["shoal", build::FULL, "shoal-runtime", "shoal-monitor", "shoal-edge", "shoal-tunnel", "shoal-backup"];
/// Completion files, as (program, shell, path under the install prefix).
const COMPLETIONS: [(&str, &str, &str); 6] = [
    ("shoal", "bash", "share/bash-completion/completions/shoal"),
    ("shoal", "zsh", "share/zsh/site-functions/_shoal"),
    ("shoal", "fish", "share/fish/vendor_completions.d/shoal.fish"),
    ("shoal-runtime", "bash", "share/bash-completion/completions/shoal-runtime"),
    ("shoal-runtime", "zsh", "share/zsh/site-functions/_shoal-runtime"),
    ("shoal-runtime", "fish", "share/fish/vendor_completions.d/shoal-runtime.fish"),
];

/// Builds the tarball and, on hosts with Debian's `dpkg-dev`, the package.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let fast = match args {
        [] => false,
        [flag] if flag == "--fast" => true,
        _ => return Err("usage: cargo xtask dist [--fast]".to_owned()),
    };
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        build::all()?;
    }
    let top = shell::top();
    let name = format!("shoal-{}-{}-linux", env!("CARGO_PKG_VERSION"), std::env::consts::ARCH);
    let out = std::env::var_os("SHOAL_DIST_DIR").map_or_else(|| top.join("dist"), PathBuf::from);
    let out = std::path::absolute(&out).map_err(|error| format!("resolve {}: {error}", out.display()))?;
    let time = shell::output("git", &["-C", &top.to_string_lossy(), "log", "-1", "--format=%ct"])?;
    collect(&out.join(&name))?;
    checksum(&tarball(&out, &name, time.trim(), fast)?)?;
    if shell::output("dpkg-shlibdeps", &["--version"]).is_err() {
        eprintln!("xtask: skipping the Debian package: dpkg-dev is not installed");
        return Ok(());
    }
    checksum(&package(&out, &name, time.trim(), fast)?)
}

/// Fills `folder` with the contents of the tarball.
fn collect(folder: &Path) -> Result<()> {
    let top = shell::top();
    remove(folder)?;
    for program in PROGRAMS {
        copy(&shell::bin_dir().join(program), &folder.join("bin").join(program))?;
    }
    let program = |name: &str| folder.join("bin").join(name).to_string_lossy().into_owned();
    for (name, kind, path) in COMPLETIONS {
        write(&folder.join(path), &shell::output(&program(name), &["completion", kind])?)?;
    }
    let pages = folder.join("share/man");
    shell::output(&program("shoal"), &["man", "--output", &pages.join("man1").to_string_lossy()])?;
    write(&pages.join("man8/shoal-runtime.8"), &shell::output(&program("shoal-runtime"), &["man"])?)?;
    for file in ["README.md", "LICENSE", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"] {
        copy(&top.join(file), &folder.join("share/doc/shoal").join(file))?;
    }
    copy_tree(&top.join("docs"), &folder.join("share/doc/shoal/docs"))?;
    let commands = shell::output(&program("shoal"), &["man", "--markdown"])?;
    write(&folder.join("share/doc/shoal/commands.md"), &commands)?;
    for unit in ["shoal-boot.service", "shoal-node.service", "shoal-docker-api.service", "shoal-docker-api.socket"] {
        copy(&top.join("xtask/dist").join(unit), &folder.join("systemd").join(unit))?;
    }
    copy(&top.join("engine/engine/apparmor/shoal"), &folder.join("share/shoal/apparmor/shoal"))?;
    copy(&top.join("engine/engine/apparmor/shoal-default"), &folder.join("share/shoal/apparmor/shoal-default"))?;
    copy(&top.join("xtask/dist/node.env"), &folder.join("etc/node.env"))?;
    copy(&top.join("xtask/dist/install.sh"), &folder.join("install.sh"))
}

/// Packs the directory reproducibly, with sorted names, the commit's timestamp and root as owner.
fn tarball(out: &Path, name: &str, time: &str, fast: bool) -> Result<PathBuf> {
    let tar = out.join(format!("{name}.tar.gz"));
    let mut command = Command::new("tar");
    command.arg("-C").arg(out).args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
    command.args(["--use-compress-program", if fast { "gzip -n -1" } else { "gzip -n" }]);
    command.arg(format!("--mtime=@{time}")).arg("-cf").arg(&tar).arg(name);
    shell::status(command)?;
    Ok(tar)
}

/// Builds the Debian package from the files that the tarball's `install.sh` installs.
fn package(out: &Path, name: &str, time: &str, fast: bool) -> Result<PathBuf> {
    let architecture = shell::output("dpkg", &["--print-architecture"])?;
    let version = env!("CARGO_PKG_VERSION");
    let architecture = architecture.trim();
    let work = out.join(format!("{name}.staging"));
    remove(&work)?;
    let mut stage = Command::new(shell::top().join("xtask/dist/debian/stage.sh"));
    stage.arg(out.join(name)).arg(&work).args([version, architecture]);
    shell::status(stage)?;

    let deb = out.join(format!("shoal_{version}_{architecture}.deb"));
    let mut command = Command::new("dpkg-deb");
    command.env("SOURCE_DATE_EPOCH", time).arg(if fast { "-Znone" } else { "-Zxz" });
    command.args(["--root-owner-group", "--build"]).arg(work.join("debian/shoal")).arg(&deb);
    shell::status(command)?;
    remove(&work)?;
    Ok(deb)
}

/// Writes `FILE.sha256` in the format of `sha256sum` and prints the digest.
fn checksum(file: &Path) -> Result<()> {
    let sum = shell::output("sha256sum", &[&file.to_string_lossy()])?;
    let digest = sum.split_whitespace().next().unwrap_or_default();
    let name = file.file_name().expect("a path to a file").display();
    write(&file.with_file_name(format!("{name}.sha256")), &format!("{digest}  {name}\n"))?;
    println!("{digest}  {}", file.display());
    Ok(())
}

fn remove(folder: &Path) -> Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder).map_err(|error| format!("remove {}: {error}", folder.display()))?;
    }
    Ok(())
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    if !from.is_dir() {
        return copy(from, to);
    }
    let entries = fs::read_dir(from).map_err(|error| format!("list {}: {error}", from.display()))?;
    entries.flatten().try_for_each(|entry| copy_tree(&entry.path(), &to.join(entry.file_name())))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    parent(to)?;
    fs::copy(from, to).map(drop).map_err(|error| format!("copy {} to {}: {error}", from.display(), to.display()))
}

fn write(to: &Path, text: &str) -> Result<()> {
    parent(to)?;
    fs::write(to, text).map_err(|error| format!("write {}: {error}", to.display()))
}

fn parent(path: &Path) -> Result<()> {
    let folder = path.parent().expect("a path below a folder");
    fs::create_dir_all(folder).map_err(|error| format!("create {}: {error}", folder.display()))
}
