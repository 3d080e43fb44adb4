//! Runs a command in an emulated QEMU VM with Debian's cloud kernel and systemd as PID 1.
//!
//! The host's root is shared read-only through virtiofs, under an overlay in memory or on a disk,
//! so writes never reach the host. The host's enabled services are replaced by two units that run
//! the command.

use super::archive::Archive;
use super::outcome;
use crate::shell::{self, Result};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// VM memory in MiB, enough for systemd, a few containers and the files they write.
const MEMORY: u32 = 1536;

/// The image of the disk in the VM's folder. The VM has a disk if this file exists.
const DISK: &str = "disk";

/// The exit code with which the command asks a VM with a disk to reboot.
const REBOOT: &str = "75";

/// Ends a command that asks for a reboot every time.
const BOOTS_MAX: u32 = 10;

/// The Debian metapackage that depends on the latest cloud kernel.
const KERNEL: &str = "linux-image-cloud-amd64";

/// Modules needed to mount virtiofs, the disk and the overlay, in dependency order.
const FIRST: [&str; 9] = [
    "drivers/virtio/virtio_ring",
    "drivers/virtio/virtio",
    "drivers/virtio/virtio_pci_modern_dev",
    "drivers/virtio/virtio_pci_legacy_dev",
    "drivers/virtio/virtio_pci",
    "drivers/block/virtio_blk",
    "fs/fuse/fuse",
    "fs/fuse/virtiofs",
    "fs/overlayfs/overlay",
];

/// Modules that containers, the mesh and CRIU need and that the kernel does not load automatically.
const LATER: &str = "veth tun bridge unix_diag inet_diag tcp_diag udp_diag raw_diag af_packet_diag netlink_diag nf_tables \
                     nft_chain_nat nf_conntrack_netlink loop vxlan wireguard nft_meta_bridge";

/// systemd units to mask, because they are slow under emulation and no test needs them.
const MASKED: &str = "systemd-udevd.service systemd-udevd-kernel.socket systemd-udevd-control.socket \
    systemd-udev-trigger.service systemd-journal-flush.service systemd-tmpfiles-setup.service systemd-tmpfiles-setup-dev.service \
    systemd-tmpfiles-clean.timer systemd-update-utmp.service systemd-sysusers.service systemd-hwdb-update.service \
    systemd-binfmt.service systemd-modules-load.service systemd-random-seed.service systemd-pstore.service systemd-sysctl.service \
    modprobe@.service kmod-static-nodes.service systemd-firstboot.service systemd-machine-id-commit.service \
    systemd-journal-catalog-update.service systemd-remount-fs.service systemd-ask-password-console.path \
    systemd-ask-password-wall.path sys-kernel-debug.mount sys-kernel-tracing.mount sys-kernel-config.mount \
    sys-fs-fuse-connections.mount dev-hugepages.mount proc-sys-fs-binfmt_misc.automount systemd-network-generator.service \
    keyboard-setup.service console-setup.service apparmor.service ifupdown-pre.service networking.service";

/// Timeout for virtiofsd to start listening.
const SOON: Duration = Duration::from_secs(20);

/// The line that the init script writes to the console as its first step.
const BOOTED: &str = "shoal-vm: the kernel has booted";

/// Timeout for the kernel to reach the init script.
const BOOT_WITHIN: Duration = Duration::from_secs(120);

/// Like [`boot`], with a disk that lasts across the reboots that the command asks for.
pub(super) fn boot_with_disk(folder: &Path, line: &str) -> Result<()> {
    let _ = shell::output("/sbin/mkfs.ext4", &["-q", &folder.join(DISK).to_string_lossy(), "8G"])?;
    for _ in 0..BOOTS_MAX {
        boot(folder, line, None)?;
        if !wants_reboot(folder) {
            return Ok(());
        }
        // The next boot must not find the console of this one.
        write(&folder.join("log"), b"")?;
    }
    Err(format!("the command still asks for a reboot after {BOOTS_MAX} boots"))
}

fn wants_reboot(folder: &Path) -> bool {
    folder.join(DISK).exists() && fs::read_to_string(folder.join("status")).is_ok_and(|code| code.trim() == REBOOT)
}

/// Boots the VM and runs the shell command `line`. Fails if the command fails.
///
/// On a busy host, the emulated kernel can lose its timer and hang before it starts any program.
/// Only then is the VM started a second time.
pub(super) fn boot(folder: &Path, line: &str, tap: Option<&str>) -> Result<()> {
    let log = folder.join("log");
    match boot_once(folder, line, tap) {
        Err(error) if log.exists() && !has_booted(&log) => {
            eprintln!("{error}; starting the machine again");
            boot_once(folder, line, tap)
        }
        result => result,
    }
}

fn has_booted(log: &Path) -> bool {
    fs::read(log).is_ok_and(|text| String::from_utf8_lossy(&text).contains(BOOTED))
}

/// Waits until the kernel starts the init script. Kills the machine after [`BOOT_WITHIN`].
fn wait_for_boot(machine: &mut Child, log: &Path) -> Result<()> {
    let deadline = Instant::now() + testkit::scaled(BOOT_WITHIN);
    while !has_booted(log) {
        if Instant::now() > deadline || machine.try_wait().is_ok_and(|ended| ended.is_some()) {
            let _ = machine.kill();
            let _ = machine.wait();
            return Err("the machine's kernel did not boot; check that qemu-system-x86 is installed".to_owned());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

fn boot_once(folder: &Path, line: &str, tap: Option<&str>) -> Result<()> {
    let kernel = Kernel::find()?;
    let initrd = folder.join("initrd");
    let status = folder.join("status");
    let log = folder.join("log");
    write(&initrd, &kernel.initrd(line)?)?;
    write(&status, b"")?;
    let socket = folder.join("root.sock");
    let mut share = share(&socket)?;
    let ended = qemu(&kernel, &initrd, &socket, &status, &log, tap);
    // virtiofsd normally exits with the VM, but must be killed if the VM did not start.
    let _ = share.kill();
    let _ = share.wait();
    let _ = fs::remove_file(&socket);
    ended.and_then(|()| if wants_reboot(folder) { Ok(()) } else { outcome(&status) }).inspect_err(|_| {
        let text = fs::read(&log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let last = lines.len().saturating_sub(20);
        eprintln!("the last lines of the machine's console:\n{}", lines[last..].join("\n"));
    })
}

fn qemu(kernel: &Kernel, initrd: &Path, socket: &Path, status: &Path, log: &Path, tap: Option<&str>) -> Result<()> {
    let mut command = in_own_session("qemu-system-x86_64");
    if let Some(device) = tap {
        command.args(["-netdev", &format!("tap,id=lan,ifname={device},script=no,downscript=no")]);
        command.args(["-device", "virtio-net-pci,netdev=lan,romfile="]);
    }
    let disk = initrd.with_file_name(DISK);
    if disk.exists() {
        command.args(["-drive", &format!("file={},format=raw,if=virtio,cache=unsafe", disk.display())]);
    }
    // Several boots take many minutes, in which the VM should not occupy a small host.
    let cpus = if disk.exists() { "1" } else { "2" };
    command.args(["-M", "q35", "-cpu", "max", "-accel", "tcg,thread=multi", "-smp", cpus, "-m", &MEMORY.to_string()]);
    command.args(["-nodefaults", "-no-reboot", "-display", "none"]);
    command.args([
        "-object",
        &format!("memory-backend-memfd,id=mem,size={MEMORY}M,share=on"),
        "-numa",
        "node,memdev=mem",
    ]);
    command.args(["-chardev", &format!("socket,id=root,path={}", socket.display())]);
    command.args(["-device", "vhost-user-fs-pci,chardev=root,tag=root"]);
    command.arg("-kernel").arg(&kernel.image).arg("-initrd").arg(initrd);
    command.args([
        "-append",
        "console=ttyS0 quiet panic=-1 systemd.unit=shoal-vm.target systemd.show_status=0 systemd.log_level=warning \
         random.trust_cpu=on mitigations=off no_timer_check apparmor=0 selinux=0",
    ]);
    // Give the VM three serial ports. The first writes the kernel console to a log file, the second
    // carries the command's output, and the third writes its exit code to a file.
    command.args(["-serial", &format!("file:{}", log.display()), "-serial", "stdio"]);
    command.args(["-serial", &format!("file:{}", status.display())]);
    let mut machine = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| format!("start qemu-system-x86_64: {error}"))?;
    wait_for_boot(&mut machine, log)?;
    let output = machine.stdout.take().expect("stdout is piped");
    for line in BufReader::new(output).split(b'\n').map_while(std::result::Result::ok) {
        println!("{}", String::from_utf8_lossy(&line).trim_end_matches('\r'));
    }
    let ended = machine.wait().map_err(|error| format!("wait for the machine: {error}"))?;
    if ended.success() { Ok(()) } else { Err(format!("qemu-system-x86_64: {ended}")) }
}

/// Returns a command that runs in a new session, and still ends with this process.
///
/// Linux divides the CPU between sessions (autogroups in sched(7)), and each node of another test
/// has one. In the session of all tests, the machine would get a few percent.
fn in_own_session(program: &str) -> Command {
    let mut command = Command::new("setsid");
    command.args(["setpriv", "--pdeathsig", "KILL", program]);
    command
}

/// Starts virtiofsd to share the host's root, and waits until it listens.
fn share(socket: &Path) -> Result<Child> {
    const PROGRAM: &str = "/usr/lib/qemu/virtiofsd";
    let mut child = in_own_session(PROGRAM)
        .arg(format!("--socket-path={}", socket.display()))
        .args(["-o", "source=/", "-o", "cache=always", "-o", "sandbox=chroot", "--rlimit-nofile=0"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| format!("start {PROGRAM}: {error}; run: apt-get install qemu-system-common"))?;
    let deadline = Instant::now() + SOON;
    while !socket.exists() {
        if Instant::now() > deadline || child.try_wait().is_ok_and(|ended| ended.is_some()) {
            let _ = child.kill();
            return Err(format!("{PROGRAM} does not listen on {}; it needs root", socket.display()));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(child)
}

/// Debian's cloud kernel, unpacked.
struct Kernel {
    image: PathBuf,
    modules: PathBuf,
    version: String,
}

impl Kernel {
    /// Finds the kernel that an earlier run unpacked, or fetches its package.
    fn find() -> Result<Self> {
        let folder = shell::target().join("vm/kernel");
        // Do not reword this error. The VM test suite searches for this text to detect that the
        // kernel package cannot be downloaded, and then skips the test instead of failing.
        let fetch = || Self::fetch(&folder).map_err(|error| format!("no kernel for the machine: {error}"));
        Self::in_folder(&folder).map_or_else(fetch, Ok)
    }

    fn in_folder(folder: &Path) -> Option<Self> {
        let names = fs::read_dir(folder.join("boot")).ok()?.flatten().map(|entry| entry.file_name());
        let version = names.filter_map(|name| name.to_str()?.strip_prefix("vmlinuz-").map(str::to_owned)).max()?;
        let modules = folder.join("lib/modules");
        modules.join(&version).join("modules.dep").exists().then(|| Self {
            image: folder.join("boot").join(format!("vmlinuz-{version}")),
            modules,
            version,
        })
    }

    /// Downloads and unpacks the kernel package in a temporary directory, then renames that to
    /// `folder`.
    fn fetch(folder: &Path) -> Result<Self> {
        let fresh = folder.with_extension(format!("new-{}", std::process::id()));
        fs::create_dir_all(&fresh).map_err(|error| format!("create {}: {error}", fresh.display()))?;
        let depends = shell::output("apt-cache", &["depends", KERNEL])?;
        let package = depends.lines().find_map(|line| line.trim().strip_prefix("Depends: ")).map(str::to_owned);
        let package = package.ok_or_else(|| format!("apt-cache knows no {KERNEL}; run: apt-get update"))?;
        let mut download = Command::new("apt-get");
        shell::status({
            download.args(["download", "-q", "-o", "APT::Sandbox::User=root", &package]).current_dir(&fresh);
            download
        })?;
        let found = fs::read_dir(&fresh).map_err(|error| format!("list {}: {error}", fresh.display()))?;
        let deb =
            found.flatten().map(|entry| entry.path()).find(|path| path.extension().is_some_and(|ext| ext == "deb"));
        let deb = deb.ok_or("apt-get download left no package")?;
        let fresh_text = fresh.to_string_lossy().into_owned();
        let _ = shell::output("dpkg-deb", &["-x", &deb.to_string_lossy(), &fresh_text])?;
        let _ = fs::remove_file(deb);
        let version = package.trim_start_matches("linux-image-");
        let _ = shell::output("/sbin/depmod", &["-b", &fresh_text, version])?;
        // The rename fails if a concurrent run has already unpacked the kernel. In that case,
        // discard our copy and use theirs.
        if fs::rename(&fresh, folder).is_err() {
            let _ = fs::remove_dir_all(&fresh);
        }
        Self::in_folder(folder).ok_or_else(|| format!("{package} has no kernel and modules in {}", folder.display()))
    }

    /// Builds the initramfs. It contains busybox, the kernel modules needed to mount the host's
    /// file system, and an init script that makes that file system the VM's root.
    fn initrd(&self, line: &str) -> Result<Vec<u8>> {
        let read = |path: &Path| fs::read(path).map_err(|error| format!("read {}: {error}", path.display()));
        let busybox = ["/bin/busybox", "/usr/bin/busybox"].into_iter().map(Path::new).find(|path| path.exists());
        let mut archive = Archive::default();
        for name in ["bin", "m", "proc", "lower", "upper", "new"] {
            archive.folder(name);
        }
        archive.file("bin/busybox", &read(busybox.ok_or("busybox is missing; run: apt-get install busybox-static")?)?);
        for module in FIRST {
            let name = module.rsplit('/').next().expect("a split has a last part");
            let path = self.modules.join(&self.version).join("kernel").join(format!("{module}.ko"));
            archive.file(&format!("m/{name}.ko"), &read(&path)?);
        }
        archive.file("command", command(line).as_bytes());
        archive.file("init", self.init().as_bytes());
        Ok(archive.finish())
    }

    fn init(&self) -> String {
        let first = FIRST.map(|module| module.rsplit('/').next().expect("a split has a last part")).join(" ");
        format!(
            "#!/bin/busybox sh
echo '{BOOTED}'
export PATH=/bin
/bin/busybox --install -s /bin
fail() {{ echo \"$1\"; poweroff -f; }}
mount -t proc proc /proc
for m in {first}; do insmod /m/$m.ko || fail \"module $m\"; done
mount -t virtiofs -o ro root /lower || fail 'mount the shared root'
mkdir /devices
mount -t devtmpfs dev /devices
if [ -b /devices/vda ]; then
    mount -t ext4 /devices/vda /upper || fail 'mount the disk'
else
    mount -t tmpfs -o size=80% upper /upper
fi
mkdir -p /upper/u /upper/w /upper/disk
mount -t overlay -o lowerdir=/lower,upperdir=/upper/u,workdir=/upper/w overlay /new || fail 'mount the overlay'
cd /new
# Copy /etc, because tests on the host add and remove accounts meanwhile.
if [ ! -e /upper/etc ]; then
    mkdir /upper/etc
    cp -a etc/. /upper/etc/
    rm -rf /upper/etc/systemd/system /upper/etc/systemd/user
fi
mount --bind /upper/etc etc || fail 'mount the copy of /etc'
# If the host is a container, this file would make systemd ignore the kernel's command line.
rm -f .dockerenv
mkdir -p etc/systemd/system
for u in {MASKED}; do ln -sf /dev/null etc/systemd/system/$u; done
: > etc/fstab
: > etc/machine-id
rm -f usr/sbin/policy-rc.d
# If the new /tmp hides the sources, bind-mount them back into place.
mkdir /top
mount --bind /new{top} /top
mount -t tmpfs -o mode=1777 tmp tmp
[ -e /new{top} ] || {{ mkdir -p /new{top}; mount --bind /top /new{top}; }}
mkdir -p usr/lib/modules shoal-vm
mount --bind /new{modules} usr/lib/modules
# The layers of containers cannot lie on an overlay.
[ ! -b /devices/vda ] || {{ mkdir -p shoal-vm/disk; mount --bind /upper/disk shoal-vm/disk; }}
cp /command shoal-vm/command
cat > etc/systemd/system/shoal-vm.service <<END
[Unit]
Description=The command of cargo xtask vm
Requires=dbus.service
After=dbus.service basic.target
[Service]
Type=oneshot
ExecStart=/shoal-vm/command
ExecStopPost=/bin/sh -c '[ -e /run/shoal-vm-reboot ] || exec systemctl --force --force poweroff'
StandardInput=null
StandardOutput=file:/dev/ttyS1
StandardError=inherit
TimeoutStartSec=infinity
END
cat > etc/systemd/system/shoal-vm.target <<END
[Unit]
Description=cargo xtask vm
Requires=basic.target shoal-vm.service
END
umount /proc
exec switch_root /new /lib/systemd/systemd
",
            modules = self.modules.display(),
            top = shell::top().display(),
        )
    }
}

/// Returns the script that runs the shell command `line` inside the VM and writes its exit code to
/// a serial port.
fn command(line: &str) -> String {
    format!(
        "#!/bin/sh
export PATH='{path}' HOME=/root TERM=dumb
for m in {LATER}; do modprobe -q $m; done
ip link set lo up
cd '{top}'
{line} </dev/null
code=$?
echo $code > /dev/ttyS2
if [ $code = {REBOOT} ] && [ -e /shoal-vm/disk ]; then
    touch /run/shoal-vm-reboot
    systemctl --no-block start reboot.target --job-mode=replace-irreversibly || rm /run/shoal-vm-reboot
fi
",
        path = std::env::var("PATH").unwrap_or_default(),
        top = shell::top().display(),
    )
}

fn write(path: &Path, content: &[u8]) -> Result<()> {
    fs::write(path, content).map_err(|error| format!("write {}: {error}", path.display()))
}
