//! Runs a command with only cgroup v1 or only cgroup v2 visible, using a private mount namespace.
//! The host's mounts are not changed.

use std::process::Command;

/// The cgroup hierarchies visible to a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    /// Only the cgroup v1 hierarchies are mounted. This allows testing runtimes such as crun that
    /// refuse to run when both v1 and v2 are mounted.
    V1,
    /// Only the v2 hierarchy, with the controllers that are not bound to v1.
    V2,
}

impl View {
    /// Returns `v1` or `v2`, as used in command-line arguments and benchmark results.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::V1 => "v1",
            Self::V2 => "v2",
        }
    }

    /// Returns the reason why this cgroup setup is unavailable on this host, if any.
    pub(crate) fn lacking(self) -> Option<&'static str> {
        let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
        let has_v1 = mounts.lines().any(|line| line.split(' ').nth(2) == Some("cgroup"));
        (self == Self::V1 && !has_v1).then_some("this host has no cgroup v1 hierarchy")
    }

    /// Returns a wrapper command that runs its arguments in a private mount namespace with only
    /// this cgroup version mounted.
    pub(crate) fn command(self) -> Command {
        let script = match self {
            Self::V1 => {
                "for m in $(awk '$3 == \"cgroup2\" { print $2 }' /proc/mounts); do umount \"$m\" || exit 1; done; exec \"$@\""
            }
            Self::V2 => {
                "[ \"$(stat -fc %T /sys/fs/cgroup)\" = cgroup2fs ] || { umount -R -l /sys/fs/cgroup; \
                 mount -t cgroup2 none /sys/fs/cgroup || exit 1; }; exec \"$@\""
            }
        };
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "slave", "--", "sh", "-c", script, "sh"]);
        command
    }
}
