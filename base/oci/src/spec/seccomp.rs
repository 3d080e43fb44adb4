//! The container's system call filter. See "Seccomp" in the runtime-spec's config-linux.md.

use super::document::document;

document! {
    /// A seccomp filter: a default action and per-syscall rules.
    pub struct LinuxSeccomp {
        /// The action for calls that match no rule, such as `SCMP_ACT_ERRNO`.
        pub default_action: String,
        /// The errno of the default action.
        pub default_errno_ret: Option<u32>,
        /// Architectures to filter, such as `SCMP_ARCH_X86_64`. The native one is always included.
        pub architectures: Vec<String>,
        /// Filter flags, such as `SECCOMP_FILTER_FLAG_LOG`. If absent, the runtime chooses; an
        /// empty list means no flags.
        pub flags: Option<Vec<String>>,
        /// Path of the seccomp agent's Unix socket. The runtime sends the seccomp notification
        /// descriptor to it.
        pub listener_path: Option<String>,
        /// Opaque data passed to the seccomp agent.
        pub listener_metadata: Option<String>,
        /// Rules that override the default action.
        pub syscalls: Vec<LinuxSyscall>,
    }
}

document! {
    /// A seccomp rule.
    pub struct LinuxSyscall {
        /// The system calls, by name.
        pub names: Vec<String>,
        /// The action to take, such as `SCMP_ACT_ALLOW`.
        pub action: String,
        /// The errno to return if `action` is one that takes an errno, such as `SCMP_ACT_ERRNO`.
        pub errno_ret: Option<u32>,
        /// Conditions on the system call's arguments. The rule applies only if all of them hold.
        pub args: Vec<LinuxSeccompArg>,
    }
}

document! {
    /// A seccomp rule's condition on one system call argument.
    pub struct LinuxSeccompArg {
        /// Index of the argument, from 0 to 5.
        pub index: u32,
        /// The value to compare with.
        pub value: u64,
        /// The second operand of `SCMP_CMP_MASKED_EQ`.
        pub value_two: u64,
        /// The comparison operator, such as `SCMP_CMP_EQ`.
        pub op: String,
    }
}
