//! Cgroup errors. Each message names the object, the cause and, if possible, a fix.

use std::io;
use std::path::{Path, PathBuf};

/// An error from a cgroup operation.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// A file could not be read.
    #[error("read {path}: {}", crate::error::words(.cause))]
    Read { path: PathBuf, cause: io::Error },
    /// Writing a value to a cgroup file failed.
    #[error("write {value:?} to {path}: {}", crate::error::words(.cause))]
    Write { path: PathBuf, value: String, cause: io::Error },
    /// A file's contents do not have the documented format.
    #[error("parse {path}: {text:?} is not {expected}")]
    Parse {
        path: PathBuf,
        /// The contents, truncated for display.
        text: String,
        /// A description of the expected format.
        expected: &'static str,
    },
    /// A directory could not be created.
    #[error("create cgroup {path}: {}", crate::error::words(.cause))]
    Create { path: PathBuf, cause: io::Error },
    /// A directory could not be removed in time.
    #[error("remove cgroup {path}: {}{detail}", crate::error::words(.cause))]
    Remove {
        path: PathBuf,
        /// The error from the last attempt.
        cause: io::Error,
        /// A description of the processes still in the cgroup, if any.
        detail: String,
    },
    /// `cgroupsPath` or the path of a sub-cgroup cannot be used.
    #[error("cgroup path {path:?}: {reason}")]
    Path { path: String, reason: &'static str },
    /// The cgroup already exists and contains processes.
    #[error("container's cgroup is not empty: {count} process(es) found in {path}")]
    NotEmpty { path: PathBuf, count: usize },
    /// Another process created the cgroup directory after the runtime had checked that it did not
    /// exist.
    #[error("cgroup {path} was created concurrently by another command; choose another cgroupsPath or try again")]
    Taken { path: PathBuf },
    /// The cgroup exists and is frozen.
    #[error("container's cgroup {path} is unexpectedly frozen")]
    Frozen { path: PathBuf },
    /// This host cannot enforce a requested limit.
    #[error("cannot set {what}: {reason}")]
    Unavailable {
        /// The requested limit.
        what: String,
        /// The cause and a suggested fix.
        reason: String,
    },
    /// A configuration value is invalid.
    #[error("invalid {what} {value:?}: {reason}")]
    Invalid {
        /// The name of the setting.
        what: &'static str,
        value: String,
        reason: String,
    },
    /// A limit is not above the current usage, and `checkBeforeUpdate` is set.
    #[error("rejecting {what} {limit} <= usage {usage}")]
    BelowUsage {
        /// The name of the limit.
        what: &'static str,
        /// The limit in bytes.
        limit: i64,
        /// The usage in bytes.
        usage: u64,
    },
    /// An operation timed out.
    #[error("{what} did not finish within {ms} ms")]
    Timeout {
        /// The operation that timed out.
        what: String,
        ms: u64,
    },
    /// No cgroup file system was found.
    #[error("no cgroup hierarchy is mounted: mount cgroup2 on /sys/fs/cgroup, or use --cgroup-manager disabled")]
    NoHierarchy,
    /// The kernel rejected an operation on the eBPF device filter.
    #[error("{step} the device filter for {path}: {}", crate::error::words(.cause))]
    DeviceFilter {
        /// The failed operation, such as `load` or `attach`.
        step: &'static str,
        path: PathBuf,
        cause: io::Error,
    },
    /// A request to systemd failed.
    #[error("systemd: {0}")]
    Systemd(#[from] BusError),
    /// The stored state has a newer format than this build supports.
    #[error("cgroup state version {found} is not supported (this version reads up to {supported})")]
    StateVersion {
        found: u32,
        /// The highest supported version.
        supported: u32,
    },
}

impl CgroupError {
    /// Returns the underlying errno, if any.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Read { cause, .. }
            | Self::Write { cause, .. }
            | Self::Create { cause, .. }
            | Self::Remove { cause, .. }
            | Self::DeviceFilter { cause, .. } => cause.raw_os_error(),
            _ => None,
        }
    }

    /// Returns `true` if the file or directory does not exist or is being removed.
    pub fn is_missing(&self) -> bool {
        matches!(self.errno(), Some(libc::ENOENT | libc::ENODEV))
    }

    /// Returns `true` for a permission error or a read-only file system.
    pub(super) fn is_permission(&self) -> bool {
        matches!(self.errno(), Some(libc::EACCES | libc::EPERM | libc::EROFS))
    }

    pub(super) fn parse(path: &Path, text: &str, expected: &'static str) -> Self {
        Self::Parse { path: path.to_owned(), text: text.chars().take(80).collect(), expected }
    }
}

impl From<CgroupError> for crate::error::Error {
    fn from(error: CgroupError) -> Self {
        Self::Cgroup { reason: error.to_string() }
    }
}

/// An error from a request to systemd.
#[derive(Debug, thiserror::Error)]
pub enum BusError {
    /// No socket accepted the connection.
    #[error(
        "cannot reach the bus at {address}: {}; is systemd running? --cgroup-manager cgroupfs works without it",
        crate::error::words(.cause)
    )]
    Unreachable {
        /// The sockets that were tried.
        address: String,
        /// The error from the last attempt.
        cause: io::Error,
    },
    /// The connection broke or timed out.
    #[error("{step}: {}", crate::error::words(.cause))]
    Broken { step: String, cause: io::Error },
    /// The peer sent a malformed or unexpected reply.
    #[error("{step}: unexpected answer {answer:?}")]
    UnexpectedReply { step: String, answer: String },
    /// systemd replied with an error.
    #[error("{method}: {name}: {message}")]
    Refused {
        /// The method called.
        method: String,
        /// The name of the error.
        name: String,
        message: String,
    },
    /// A systemd job, such as starting or stopping a unit, finished with a result other than
    /// `done`.
    #[error("the job of unit {unit} ended with {result:?}")]
    Job {
        unit: String,
        /// The job result that systemd reported: `failed`, `canceled`, `timeout`, `dependency` or
        /// `skipped`.
        result: String,
    },
    /// The job did not finish in time.
    #[error("systemd did not finish the job of unit {unit} in time")]
    JobTimeout { unit: String },
}
