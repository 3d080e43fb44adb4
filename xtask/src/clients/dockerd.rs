//! `cargo xtask dockerd`: installs the dockerd, buildx and compose that soak tests compare with.
//!
//! The programs are linked into `target/clients/dockerd/bin`. CI does not need them.

use super::{conda, debian, folder, link_into};
use crate::shell::{self, Result};
use std::path::PathBuf;

/// Packages of Debian forky, which run on Debian 12 when unpacked. Forky's runc does not, so
/// dockerd uses the machine's.
const PACKAGES: &[&str] = &["docker.io=28.5.*", "docker-cli=28.5.*", "containerd", "docker-buildx"];
const PROGRAMS: &[(&str, &str)] = &[
    ("usr/sbin", "dockerd"),
    ("usr/sbin", "docker-proxy"),
    ("usr/bin", "docker"),
    ("usr/bin", "containerd"),
    ("usr/bin", "containerd-shim-runc-v2"),
    ("usr/libexec/docker/cli-plugins", "docker-buildx"),
];
pub(crate) const COMPOSE: &str = "docker-compose=5.5.1";

/// Installs the programs that are missing, and prints dockerd's version.
pub(crate) fn install() -> Result<()> {
    let bin = engine()?;
    link_into(&bin, "docker-compose", &conda("dockerd/compose", COMPOSE)?.join("bin/docker-compose"))?;
    shell::run(&bin.join("dockerd").to_string_lossy(), &["--version"])
}

/// Installs all programs but compose, and returns the folder of their links.
pub(crate) fn engine() -> Result<PathBuf> {
    let bin = folder().join("dockerd/bin");
    let unpacked = debian("forky", "dockerd/debian", PACKAGES)?;
    for (parent, name) in PROGRAMS {
        link_into(&bin, name, &unpacked.join(parent).join(name))?;
    }
    Ok(bin)
}
