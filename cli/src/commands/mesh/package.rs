//! Installs shoal on another host, from a given package or from the programs of this machine.

use crate::error::Error;
use crate::remote::endpoint::Endpoint;
use crate::remote::shell::{DIAL_COMMAND, Shell};
use flate2::Compression;
use flate2::write::GzEncoder;
use image::layer::write::Writer;
use std::cell::OnceCell;
use std::fs::File;
use std::io::Seek as _;
use std::path::Path;
use std::process::Stdio;
use text::words::printable;

/// The folder in which the package is unpacked. Only root can write there, and unlike `/tmp` it
/// allows programs. The next run removes the remains of an interrupted one.
pub(super) const UNPACKED: &str = "/usr/local/lib/shoal-new";
/// The file that each command locks while it uses [`UNPACKED`] or replaces programs.
const LOCK: &str = "/run/shoal-install.lock";
/// The programs beside this one. `shoal` executes the others.
pub(super) const PROGRAMS: [&str; 7] =
    ["shoal", "shoal-full", "shoal-runtime", "shoal-monitor", "shoal-edge", "shoal-tunnel", "shoal-backup"];
/// The other files of the release tarball that its `install.sh` needs.
const FILES: [(&str, &str); 7] = [
    ("install.sh", include_str!("../../../../xtask/dist/install.sh")),
    ("etc/node.env", include_str!("../../../../xtask/dist/node.env")),
    ("systemd/shoal-boot.service", include_str!("../../../../xtask/dist/shoal-boot.service")),
    ("systemd/shoal-node.service", include_str!("../../../../xtask/dist/shoal-node.service")),
    ("systemd/shoal-docker-api.service", include_str!("../../../../xtask/dist/shoal-docker-api.service")),
    ("systemd/shoal-docker-api.socket", include_str!("../../../../xtask/dist/shoal-docker-api.socket")),
    ("share/shoal/apparmor/shoal-default", include_str!("../../../../engine/engine/apparmor/shoal-default")),
];

/// The source of the files.
#[derive(Debug)]
pub(super) enum Package {
    /// The programs of this machine, packed when the first host needs them.
    Own(OnceCell<File>),
    Tarball(File),
    Debian(File),
}

impl Package {
    pub(super) fn new(path: Option<&Path>) -> Result<Self, Error> {
        let Some(path) = path else { return Ok(Self::Own(OnceCell::new())) };
        let file = File::open(path).map_err(Error::io("open", path))?;
        match path.to_string_lossy() {
            name if name.ends_with(".deb") => Ok(Self::Debian(file)),
            name if name.ends_with(".tar.gz") => Ok(Self::Tarball(file)),
            name => Err(Error::new(format!("--package {name}: expected a .deb or a .tar.gz")).code(2)),
        }
    }

    /// Returns the archive, to be read from its start.
    fn open(&self) -> Result<File, Error> {
        let file = match self {
            Self::Tarball(file) | Self::Debian(file) => file,
            Self::Own(packed) => match packed.get() {
                Some(file) => file,
                None => pack().map(|file| packed.get_or_init(|| file))?,
            },
        };
        let mut file = file.try_clone()?;
        file.rewind()?;
        Ok(file)
    }

    /// Unpacks the archive on a host, and returns the version that its `shoal` prints there.
    pub(super) fn unpack(&self, shell: &Shell) -> Result<String, Error> {
        let other_package = "name a release of shoal for that host with --package";
        let system = shell.run("uname -sm", Stdio::null())?;
        let own = format!("Linux {}", std::env::consts::ARCH);
        if matches!(self, Self::Own(_)) && system != own {
            let text = format!("it is {}, but the programs of this machine are for {own}", printable(&system));
            return Err(Error::new(text).hint(other_package));
        }
        let unpack = match self {
            Self::Own(_) | Self::Tarball(_) => "tar -xzof - --strip-components=1 && chmod 755 bin/*",
            Self::Debian(_) => "cat > shoal.deb && dpkg-deb -x shoal.deb . && ln -s usr/bin bin",
        };
        let script = format!("rm -rf {UNPACKED} && mkdir -p {UNPACKED} && cd {UNPACKED} && {unpack}");
        shell.run(&script, self.open()?.into()).map_err(|error| error.context("failed to copy the programs"))?;
        // Running containers would hide a program that cannot start.
        let script = format!(
            "cd {UNPACKED}/bin && for name in {}; do version=$(./$name --version) || \
             {{ echo $name has ended with $? >&2; exit 1; }}; done && ./shoal --version",
            PROGRAMS.join(" ")
        );
        let version = shell.run(&script, Stdio::null());
        version.map_err(|error| error.context("shoal does not start there").hint(other_package))
    }

    /// Returns the folder into which the package installs its programs.
    pub(super) fn folder(&self) -> &'static str {
        match self {
            Self::Own(_) | Self::Tarball(_) => "/usr/local/bin",
            Self::Debian(_) => "/usr/bin",
        }
    }

    /// Returns the script that installs the unpacked archive.
    pub(super) fn install_script(&self) -> String {
        let install = match self {
            Self::Own(_) | Self::Tarball(_) => "umask 022 && sh install.sh",
            Self::Debian(_) => {
                "DEBIAN_FRONTEND=noninteractive apt-get install -y --reinstall --allow-downgrades \
                 -o Dpkg::Options::=--force-confold ./shoal.deb"
            }
        };
        format!("cd {UNPACKED} && {install}")
    }
}

/// Logs in to `[USER@]HOST[:PORT]`, becomes root there, and keeps other installations away.
pub(super) fn log_in(host: &str) -> Result<Shell, Error> {
    let url = format!("ssh://{}", host.strip_prefix("ssh://").unwrap_or(host));
    let Ok(Endpoint::Ssh(ssh)) = Endpoint::new(&url, None, None) else {
        return Err(Error::new(format!("invalid host {host:?}")).hint("use [USER@]HOST[:PORT]").code(2));
    };
    let mut shell = Shell::open(ssh)?;
    shell.become_root()?;
    match shell.lock(LOCK)? {
        true => Ok(shell),
        false => Err(Error::new("another `mesh add` or `mesh upgrade` works on it, or it is named twice")),
    }
}

pub(super) fn remove_unpacked(shell: &Shell) {
    let _ = shell.run(&format!("rm -rf {UNPACKED}"), Stdio::null());
}

/// Returns the script that lets systemd start the node, and waits a minute for its socket.
pub(super) fn start_unit_script() -> String {
    format!(
        "systemctl reset-failed shoal-node 2>/dev/null; systemctl start shoal-node || exit; \
         for _ in $(seq 60); do shoal {DIAL_COMMAND} </dev/null 2>/dev/null && exit; sleep 1; done; \
         journalctl -n 5 -o cat -u shoal-node >&2; exit 1"
    )
}

/// Packs the programs of this machine like the release tarball, without its documents.
fn pack() -> Result<File, Error> {
    let own = std::env::current_exe()?;
    let mut tar = Writer::new(GzEncoder::new(tempfile::tempfile()?, Compression::fast()));
    for name in PROGRAMS {
        let path = own.with_file_name(name);
        let failed = |error| Error::io("pack", &path)(error).hint("name a release of shoal with --package");
        let mut file = File::open(&path).map_err(failed)?;
        tar.plain_file(&format!("shoal/bin/{name}"), file.metadata()?.len(), &mut file).map_err(failed)?;
    }
    for (name, text) in FILES {
        tar.plain_file(&format!("shoal/{name}"), text.len() as u64, &mut text.as_bytes())?;
    }
    Ok(tar.finish()?.finish()?)
}
