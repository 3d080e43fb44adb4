//! A container process, as defined by "Process" in runtime-spec config.md. `exec --process` reads
//! this format too.

use super::document::document;

document! {
    /// A process to run in a container.
    pub struct Process {
        /// Attaches a pseudo-terminal to the process.
        pub terminal: bool,
        /// The terminal's size at the start.
        pub console_size: Option<ConsoleSize>,
        pub user: User,
        /// The program and its arguments.
        pub args: Vec<String>,
        /// The environment, as `NAME=value`.
        pub env: Vec<String>,
        /// The working directory, absolute, inside the container.
        pub cwd: String,
        /// The five capability sets.
        pub capabilities: Option<LinuxCapabilities>,
        /// Resource limits.
        pub rlimits: Vec<PosixRlimit>,
        /// Prevents the process from gaining privileges.
        pub no_new_privileges: bool,
        /// The AppArmor profile.
        pub apparmor_profile: Option<String>,
        /// The process's `oom_score_adj`, from -1000 to 1000. A higher value makes the OOM killer
        /// more likely to choose it.
        pub oom_score_adj: Option<i32>,
        /// CPU scheduling.
        pub scheduler: Option<Scheduler>,
        /// The SELinux label.
        pub selinux_label: Option<String>,
        /// I/O scheduling.
        pub io_priority: Option<IoPriority>,
        /// CPU affinity of processes started with `exec`.
        #[serde(rename = "execCPUAffinity")]
        pub exec_cpu_affinity: Option<ExecCpuAffinity>,
    }
}

document! {
    /// The size of a terminal, in characters.
    pub struct ConsoleSize {
        /// Rows.
        pub height: u16,
        /// Columns.
        pub width: u16,
    }
}

document! {
    /// User and groups of a process.
    pub struct User {
        /// User id inside the container.
        pub uid: u32,
        /// Group id inside the container.
        pub gid: u32,
        /// The file mode creation mask.
        pub umask: Option<u32>,
        /// Supplementary groups.
        pub additional_gids: Vec<u32>,
        /// The user name. Unused on Linux, but preserved.
        pub username: Option<String>,
    }
}

document! {
    /// Capability names (`CAP_CHOWN`), by set.
    pub struct LinuxCapabilities {
        /// Upper limit on the capabilities that the process can gain.
        pub bounding: Vec<String>,
        /// Capabilities used for permission checks.
        pub effective: Vec<String>,
        /// Capabilities preserved across `execve` if the executable also marks them inheritable.
        pub inheritable: Vec<String>,
        /// Capabilities that the process may make effective.
        pub permitted: Vec<String>,
        /// Capabilities preserved across `execve` of an unprivileged program.
        pub ambient: Vec<String>,
    }
}

document! {
    /// A resource limit of the process. See setrlimit(2).
    pub struct PosixRlimit {
        /// The resource name, such as `RLIMIT_NOFILE`.
        #[serde(rename = "type")]
        pub kind: String,
        pub hard: u64,
        pub soft: u64,
    }
}

document! {
    /// The CPU scheduling policy and parameters of a process. See sched_setattr(2).
    pub struct Scheduler {
        /// `SCHED_OTHER`, `SCHED_FIFO`, `SCHED_RR`, `SCHED_BATCH`, `SCHED_ISO`, `SCHED_IDLE`,
        /// `SCHED_DEADLINE`.
        pub policy: String,
        /// The nice value of `SCHED_OTHER` and `SCHED_BATCH`.
        pub nice: Option<i32>,
        /// The static priority of `SCHED_FIFO` and `SCHED_RR`.
        pub priority: Option<i32>,
        /// Scheduling flags, such as `SCHED_FLAG_RESET_ON_FORK`.
        pub flags: Vec<String>,
        /// CPU time that the process gets per period, in nanoseconds (`SCHED_DEADLINE` only).
        pub runtime: Option<u64>,
        /// Deadline relative to the start of each period, in nanoseconds (`SCHED_DEADLINE` only).
        pub deadline: Option<u64>,
        /// Length of the scheduling period, in nanoseconds (`SCHED_DEADLINE` only).
        pub period: Option<u64>,
    }
}

document! {
    /// The I/O scheduling class and priority of a process. See ioprio_set(2).
    pub struct IoPriority {
        /// `IOPRIO_CLASS_RT`, `IOPRIO_CLASS_BE` or `IOPRIO_CLASS_IDLE`.
        pub class: String,
        /// The priority in the class, 0 to 7.
        pub priority: i32,
    }
}

document! {
    /// CPU affinity of processes started with `exec`, as CPU lists such as `0-3,7`.
    pub struct ExecCpuAffinity {
        /// CPU list used before the process joins the container's cgroup.
        pub initial: Option<String>,
        /// CPU list used after the process has joined the cgroup.
        #[serde(rename = "final")]
        pub last: Option<String>,
    }
}

/// Makes `user` always appear in the JSON output, even when it has the default uid and gid 0,
/// because that means root.
impl super::document::Empty for User {
    fn is_empty(&self) -> bool {
        false
    }
}
