//! Container lifecycle hooks. See "POSIX-platform Hooks" in runtime-spec config.md.

use super::document::document;

document! {
    /// The six lists of hooks, in the order of the life cycle.
    pub struct Hooks {
        /// Deprecated equivalent of `create_runtime`.
        pub prestart: Vec<Hook>,
        /// Run in the runtime's namespaces, after the namespaces exist and before `pivot_root`.
        pub create_runtime: Vec<Hook>,
        /// Run in the container's namespaces, before `pivot_root`.
        pub create_container: Vec<Hook>,
        /// Run in the container's namespaces, at `start`, before the process is executed.
        pub start_container: Vec<Hook>,
        /// Run in the runtime's namespaces, after the process was started.
        pub poststart: Vec<Hook>,
        /// Run in the runtime's namespaces, after the container was deleted.
        pub poststop: Vec<Hook>,
    }
}

document! {
    /// A program to run as a hook.
    pub struct Hook {
        /// Absolute path of the executable.
        pub path: String,
        /// Arguments, including `argv[0]`. Defaults to just the path.
        pub args: Vec<String>,
        /// The hook's complete environment.
        pub env: Vec<String>,
        /// Seconds after which the hook is killed.
        pub timeout: Option<i64>,
    }
}
