//! `cargo xtask dockerd`: installs the dockerd, buildx and compose that soak tests compare with.
//!
//! The programs are linked into `target/clients/dockerd/bin`. CI does not need them.

use super::{conda, folder, install_once, link_into};
use crate::shell::{self, Result};
use std::process::Command;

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

/// Unpacks packages into the folder `$0`. apt gets its own state, so the machine's is unchanged.
const UNPACK: &str = r#"
mkdir -p "$0/apt/lists/partial" "$0/apt/parts" && cd "$0/apt"
echo 'deb http://deb.debian.org/debian forky main' > sources.list
touch status
cat > config <<END
Dir::Etc { SourceList "$PWD/sources.list"; SourceParts "$PWD/parts"; };
Dir::State { Lists "$PWD/lists"; status "$PWD/status"; };
Dir::Cache "$PWD";
END
apt-get -qq -c config update
apt-get -qq -c config download "$@"
for package in *.deb; do dpkg -x "$package" ..; done
cd .. && rm -r apt
"#;

/// Installs the programs that are missing, and prints dockerd's version.
pub(crate) fn install() -> Result<()> {
    let bin = folder().join("dockerd/bin");
    let unpacked = install_once("dockerd/debian", PACKAGES, |place| {
        let mut command = Command::new("sh");
        command.args(["-ec", UNPACK]).arg(place).args(PACKAGES);
        command
    })?;
    for (parent, name) in PROGRAMS {
        link_into(&bin, name, &unpacked.join(parent).join(name))?;
    }
    link_into(&bin, "docker-compose", &conda("dockerd/compose", COMPOSE)?.join("bin/docker-compose"))?;
    shell::run(&bin.join("dockerd").to_string_lossy(), &["--version"])
}
