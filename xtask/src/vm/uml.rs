//! Runs a command in Debian's user-mode-linux. It boots in two seconds, without systemd, and has
//! cgroup v2 with the cpu, io, memory and pids controllers.

use super::outcome;
use crate::shell::{self, Result};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// VM memory, kept small because container tests need little.
const MEMORY: &str = "mem=1024M";

/// Shell commands that give the kernel a modprobe which finds Debian's modules for it.
const DRIVERS: &str = r#"mkdir -p /run/uml/lib && ln -s /usr/lib/uml/modules /run/uml/lib/modules
printf '#!/bin/sh\nexec /sbin/modprobe -C /dev/null -d /run/uml "$@"\n' > /run/uml/modprobe && chmod +x /run/uml/modprobe
echo /run/uml/modprobe > /proc/sys/kernel/modprobe
/run/uml/modprobe overlay"#;

/// The Linux security module to enable in the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Module {
    AppArmor,
    SeLinux,
}

impl Module {
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "apparmor" => Some(Self::AppArmor),
            "selinux" => Some(Self::SeLinux),
            _ => None,
        }
    }

    /// Returns the module's name for the kernel command line.
    fn name(self) -> &'static str {
        match self {
            Self::AppArmor => "apparmor",
            Self::SeLinux => "selinux",
        }
    }

    /// Returns the shell command that mounts the security module's pseudo file system. This is
    /// normally done by systemd, which this VM does not run.
    fn mounts(self) -> &'static str {
        match self {
            Self::AppArmor => "mount -t securityfs securityfs /sys/kernel/security",
            Self::SeLinux => "mount -t selinuxfs selinuxfs /sys/fs/selinux",
        }
    }
}

/// Boots the VM and runs the shell command `line`. Fails if the command fails.
///
/// With `module`, enables that security module. With `drivers`, the kernel loads its modules on
/// demand, so that containers can use images, networks and NFS.
pub(super) fn boot(folder: &Path, line: &str, module: Option<Module>, drivers: bool) -> Result<()> {
    let kernel = ["/usr/bin/linux.uml", "/usr/bin/linux"]
        .into_iter()
        .find(|path| fs::metadata(path).is_ok())
        .ok_or("user-mode-linux is not installed; run: apt-get install user-mode-linux")?;
    let init = folder.join("init");
    // The VM sees the host's root read-only, so the init script mounts tmpfs where writes are
    // needed. It also mounts the host directory `folder` writable, to pass the command's exit code
    // back to the host.
    let script = format!(
        "#!/bin/sh
export PATH={path} HOME=/root TERM=dumb
mount -t proc proc /proc; mount -t sysfs sys /sys
mount -t tmpfs run /run
mount -t hostfs -o {folder} none /mnt
cd {top}
mount -t tmpfs tmp /tmp
# If the new /tmp hides the sources, bind-mount them back into place.
[ -e {top} ] || {{ mkdir -p {top}; mount -c --bind . {top}; }}
mount -t cgroup2 cgroup2 /sys/fs/cgroup
for c in $(cat /sys/fs/cgroup/cgroup.controllers); do echo +$c > /sys/fs/cgroup/cgroup.subtree_control; done
mkdir -p /dev/shm /dev/pts; mount -t tmpfs shm /dev/shm; mount -t devpts -o newinstance,ptmxmode=0666 pts /dev/pts
ip link set lo up
{confined}
{drivers}
cd {top}
{line} </dev/null
echo $? > /mnt/status
sync
halt -f -p || poweroff -f
",
        path = std::env::var("PATH").unwrap_or_default(),
        folder = folder.display(),
        top = shell::top().display(),
        confined = module.map_or("", Module::mounts),
        drivers = if drivers { DRIVERS } else { "" },
    );
    fs::write(&init, script).map_err(|error| format!("write {}: {error}", init.display()))?;
    fs::set_permissions(&init, fs::Permissions::from_mode(0o755))
        .map_err(|error| format!("mode of {}: {error}", init.display()))?;
    let mut uml = Command::new(kernel);
    uml.args([MEMORY, "root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro", "quiet"])
        .args(["con=null", "con0=fd:0,fd:1", "ssl=null"])
        .arg(format!("init={}", init.display()))
        .args(module.map(|module| format!("security={}", module.name())))
        .env("TMPDIR", folder)
        .stdin(Stdio::null());
    if fs::read_to_string("/proc/cpuinfo").is_ok_and(|text| text.contains("amx_tile")) {
        let library = folder.join("xsave.so");
        shell::run("cc", &["-O2", "-shared", "-fPIC", "xtask/src/vm/xsave.c", "-o", &library.to_string_lossy()])?;
        uml.env("LD_PRELOAD", library);
    }
    let _ = uml.status().map_err(|error| format!("start {kernel}: {error}"))?;
    outcome(&folder.join("status"))
}
