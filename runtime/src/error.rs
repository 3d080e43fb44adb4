//! The runtime's error type.
//!
//! Messages follow runc's format, as in `mount proc on /proc: operation not permitted`, because
//! container engines search them for known substrings. Errors are serializable so that a child
//! process can send one to its parent.

use serde::{Deserialize, Serialize};

/// A failed operation of the runtime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid, and the caller must change it.
    #[error("{field}: {reason}")]
    Refusal {
        /// The offending `config.json` field or command-line flag.
        field: String,
        /// The reason for the rejection, with the accepted values where helpful.
        reason: String,
    },
    /// The host lacks a required feature.
    #[error("this host lacks {what}: {hint}")]
    HostLack {
        /// The missing feature.
        what: String,
        /// A suggested fix.
        hint: String,
    },
    /// A system call failed.
    #[error("{operation}: {}", describe(*.errno))]
    Failed {
        /// The operation and its object, such as `mount proc on /proc`.
        operation: String,
        errno: i32,
    },
    /// A cgroup operation failed.
    #[error("{reason}")]
    Cgroup { reason: String },
    /// The container does not exist, or its status does not allow the operation.
    #[error("{reason}")]
    State {
        /// The message, in runc's wording because container engines match on it.
        reason: String,
    },
    /// The container's program was not found or is not executable.
    #[error("unable to start container process: exec: {program:?}: {reason}")]
    Exec {
        /// The program name from the configuration.
        program: String,
        /// The cause, in runc's wording because container engines match on it.
        reason: String,
    },
    /// The program was found but `execve` failed, for example because its interpreter is missing.
    #[error("unable to start container process: exec {program}: {}", describe(*.errno))]
    Execve {
        /// The program name from the configuration.
        program: String,
        errno: i32,
    },
    /// A hook failed.
    #[error("error running {list} hook #{index}: {path}: {reason}")]
    Hook {
        /// The kind of hook, such as `prestart`.
        list: String,
        /// The hook's zero-based index in its list.
        index: usize,
        /// The hook's executable.
        path: String,
        /// The cause of the failure, including the hook's stderr.
        reason: String,
    },
    /// CRIU failed to create or restore a checkpoint.
    #[error("criu failed: {operation}: {reason}")]
    Checkpoint {
        /// The requested CRIU operation.
        operation: String,
        /// CRIU's error message and the path of its log.
        reason: String,
    },
    /// An internal invariant was violated.
    #[error("{what} (this is a bug in shoal-runtime; please report it)")]
    Bug {
        /// A description of the violation.
        what: String,
    },
}

/// The result of most functions of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Creates an error that rejects the value of `field`.
    pub fn refusal(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Refusal { field: field.into(), reason: reason.into() }
    }

    /// Creates an [`Error::State`].
    pub fn state(reason: impl Into<String>) -> Self {
        Self::State { reason: reason.into() }
    }

    /// Returns the errno of an [`Error::Failed`], or 0 for any other variant.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Failed { errno, .. } => *errno,
            _ => 0,
        }
    }
}

/// Returns the description of `errno` with a lower-case first letter, such as "permission denied".
/// runc prints errors this way, and container engines search for that exact text.
pub fn describe(errno: i32) -> String {
    let text = nix::errno::Errno::from_raw(errno).desc();
    let mut letters = text.chars();
    match (letters.next(), letters.next()) {
        // Lower-case the first letter unless the text starts with an acronym, as in "I/O error".
        (Some(first), Some(second)) if second.is_lowercase() => {
            format!("{}{}", first.to_lowercase(), &text[first.len_utf8()..])
        }
        _ => text.to_owned(),
    }
}

/// Formats an I/O error like [`describe`], without the `(os error N)` suffix.
pub fn words(cause: &std::io::Error) -> String {
    cause.raw_os_error().map_or_else(|| cause.to_string(), describe)
}

/// Adds the name of the failed operation to a system call error.
pub trait During<T> {
    /// Converts an error to [`Error::Failed`]. Calls `operation` only on failure.
    fn during<S: Into<String>>(self, operation: impl FnOnce() -> S) -> Result<T>;
}

/// Builds the error for a failed system call. `ENOSYS` is reported as a missing host feature
/// ([`Error::HostLack`]).
fn failed(operation: String, errno: i32) -> Error {
    if errno != nix::libc::ENOSYS {
        return Error::Failed { operation, errno };
    }
    let hint = "Linux 5.12 or newer is needed, and an outer seccomp filter must not block the call".into();
    Error::HostLack { what: format!("a system call ({operation})"), hint }
}

impl<T> During<T> for nix::Result<T> {
    fn during<S: Into<String>>(self, operation: impl FnOnce() -> S) -> Result<T> {
        self.map_err(|errno| failed(operation().into(), errno as i32))
    }
}

impl<T> During<T> for std::io::Result<T> {
    fn during<S: Into<String>>(self, operation: impl FnOnce() -> S) -> Result<T> {
        self.map_err(|cause| failed(operation().into(), cause.raw_os_error().unwrap_or(nix::libc::EINVAL)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_step_reads_as_step_object_cause() {
        let failed: Result<()> = Err(nix::Error::EPERM).during(|| "mount proc on /proc");
        assert_eq!(failed.expect_err("failed").to_string(), "mount proc on /proc: operation not permitted");
    }

    /// podman (`getOCIRuntimeError`) and the docker CLI (`toStatusError`) choose exit code 126 or
    /// 127 by searching the runtime's error for these texts.
    #[test]
    fn errno_texts_keep_runcs_wording() {
        // podman and docker recognize a missing or non-executable program by searching the
        // runtime's error for these two texts.
        insta::assert_snapshot!(describe(libc::ENOENT), @"no such file or directory");
        insta::assert_snapshot!(describe(libc::EACCES), @"permission denied");
        // podman recognizes a permission failure by searching the runtime's error for this text.
        insta::assert_snapshot!(describe(libc::EPERM), @"operation not permitted");
        // docker recognizes an attempt to execute a directory by searching the runtime's error for
        // this text.
        insta::assert_snapshot!(describe(libc::EISDIR), @"is a directory");
        // containerd (`checkKillError`) searches the error of a failed `kill` for this text. If it
        // is present, containerd assumes that the process has already exited.
        insta::assert_snapshot!(describe(libc::ESRCH), @"no such process");
    }

    /// The wording must not change, because podman and docker search the error for "no such file or
    /// directory".
    #[test]
    fn execve_errors_keep_runcs_wording() {
        let error = Error::Execve { program: "/bin/script".into(), errno: libc::ENOENT };
        insta::assert_snapshot!(
            error.to_string(),
            @"unable to start container process: exec /bin/script: no such file or directory"
        );
    }

    /// The wording of hook errors must not change, because runc's integration tests (`hooks.bats`)
    /// search for "error running prestart hook #1:".
    #[test]
    fn hook_errors_keep_runcs_wording() {
        let list = "prestart".to_owned();
        let path = "/bin/false".to_owned();
        let error = Error::Hook { list, index: 1, path, reason: "exit status: 1".into() };
        insta::assert_snapshot!(
            error.to_string(),
            @"error running prestart hook #1: /bin/false: exit status: 1"
        );
    }
}
