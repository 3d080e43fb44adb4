//! Converts an [`Error`] to the structured fields of a JSON log line.
//!
//! The field names and phases of [`Report`] are a stable interface. Fields that do not apply are
//! omitted.

use serde::Serialize;

use crate::error::Error;

/// Machine-readable details of an error.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    /// The stage at which the error occurred: `command-line`, `config`, `host`, `setup`, `cgroup`,
    /// `state`, `exec`, `hook`, `checkpoint` or `bug`.
    pub phase: &'static str,
    /// The operation that failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub operation: String,
    /// The affected file or `config.json` field.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// The errno of the failed system call, or 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub errno: i32,
    /// A likely cause or suggested fix.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hint: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the shape serde asks for")]
fn is_zero(errno: &i32) -> bool {
    *errno == 0
}

impl Report {
    /// Returns the report for an invalid command line.
    pub fn command_line() -> Self {
        Self { phase: "command-line", hint: "see shoal-runtime --help".into(), ..Self::default() }
    }
}

impl From<&Error> for Report {
    fn from(error: &Error) -> Self {
        match error.clone() {
            Error::Refusal { field, reason } => {
                Self { phase: "config", operation: "check".into(), path: field, errno: 0, hint: reason }
            }
            Error::HostLack { what, hint } => Self { phase: "host", operation: what, hint, ..Self::default() },
            Error::Failed { operation, errno } => Self {
                phase: "setup",
                path: object(&operation).to_owned(),
                hint: hint(errno).to_owned(),
                operation,
                errno,
            },
            Error::Cgroup { reason } => Self { phase: "cgroup", operation: reason, ..Self::default() },
            Error::State { reason } => Self { phase: "state", operation: reason, ..Self::default() },
            Error::Exec { program, reason } => {
                Self { phase: "exec", operation: "execute".into(), path: program, hint: reason, ..Self::default() }
            }
            Error::Execve { program, errno } => Self {
                phase: "exec",
                operation: "execute".into(),
                path: program,
                hint: crate::error::describe(errno),
                errno,
            },
            Error::Hook { list, index, path, reason } => {
                Self { phase: "hook", operation: format!("{list}[{index}]"), path, hint: reason, ..Self::default() }
            }
            Error::Checkpoint { operation, reason } => {
                Self { phase: "checkpoint", operation, hint: reason, ..Self::default() }
            }
            Error::Bug { what } => {
                Self { phase: "bug", operation: what, hint: "please report it".into(), ..Self::default() }
            }
        }
    }
}

/// Returns the last absolute path in an operation's description.
fn object(operation: &str) -> &str {
    operation.split_ascii_whitespace().rfind(|word| word.starts_with('/')).unwrap_or_default()
}

/// Returns a likely cause or fix for an errno.
fn hint(errno: i32) -> &'static str {
    match errno {
        libc::EPERM | libc::EACCES => "check the user, capabilities, security modules and any outer seccomp filter",
        libc::ENOENT | libc::ENOTDIR => "create the missing path, or correct the path in config.json",
        libc::ENOSPC | libc::EDQUOT => "free space, inodes or kernel objects, or raise the limit",
        libc::EROFS => "the path is on a read-only file system: mount a writable one there",
        libc::ENOMEM => "raise the memory limit of the container, or free memory",
        libc::ELOOP => "the path contains a symbolic link, which could lead out of the container",
        libc::EBUSY => "the resource is still in use",
        libc::EMFILE | libc::ENFILE => "raise the limit of open files",
        libc::EINVAL => "the kernel does not accept a value of config.json for this step, or is too old for it",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_only_what_applies() {
        let error = Error::Failed { operation: "mount proc on /proc (step 3 of 9)".into(), errno: libc::EPERM };
        let text = serde_json::to_value(Report::from(&error)).expect("plain data");
        assert_eq!(text["phase"], "setup");
        assert_eq!(text["path"], "/proc");
        assert_eq!(text["errno"], libc::EPERM);
        let text = serde_json::to_value(Report::from(&Error::state("container does not exist"))).expect("plain data");
        assert_eq!(text.as_object().map(serde_json::Map::len), Some(2));
    }
}
