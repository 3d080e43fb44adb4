//! A mount namespace whose root is a writable, temporary copy of this machine's root.

use crate::{Cmd, Scratch};
use std::io::Read;
use std::path::Path;
use std::process::{Child, Stdio};

/// Builds the new root in the folder `$1`, and binds the other arguments into it. It then prints a
/// line and waits until its standard input is closed.
const SCRIPT: &str = r#"
set -e
mount -t tmpfs tmpfs "$1"; cd "$1"; shift
mkdir root upper work dev-upper dev-work
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
mount -t overlay -o lowerdir=/dev,upperdir=dev-upper,workdir=dev-work overlay root/dev
mount -t tmpfs tmpfs root/run
for folder in /proc /sys /dev/pts "$@"; do
    mkdir -p "root$folder"
    mount --rbind "$folder" "root$folder"
done
cd root; pivot_root . .; umount -l .; cd /
mount --make-rshared /
echo; exec cat
"#;

/// A mount namespace with overlays on `/` and `/dev` and an empty `/run`. Changes stay in memory.
#[derive(Debug)]
pub(crate) struct OverlayRoot {
    /// The process that keeps the namespace alive. It also exits if the test is killed.
    holder: Child,
    _mount_point: Scratch,
}

impl OverlayRoot {
    /// Creates the namespace. Writes to the folders in `shared` reach the real file system.
    pub(crate) fn new(shared: &[&Path]) -> Self {
        let mount_point = Scratch::new("overlay");
        let unshare = Cmd::new("unshare").args(["--mount", "--propagation", "private", "sh", "-c", SCRIPT, "sh"]);
        let mut command = unshare.arg(mount_point.path()).args(shared).command();
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare is installed");
        let ready = holder.stdout.as_mut().expect("the output is piped");
        ready.read_exact(&mut [0]).expect("root may mount overlays in a new mount namespace");
        Self { holder, _mount_point: mount_point }
    }

    /// Returns the flag that makes `nsenter` enter the namespace.
    pub(crate) fn nsenter_flag(&self) -> String {
        format!("--mount=/proc/{}/ns/mnt", self.holder.id())
    }
}

impl Drop for OverlayRoot {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
