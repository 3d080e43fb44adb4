//! Turns errors from creating namespaces and mounts into actionable messages.
//!
//! Errors caused by the kernel's configuration or a host limit become [`Error::HostLack`] with a
//! hint. All others remain plain system call errors.

use nix::errno::Errno;

use crate::error::{During, Error};
use crate::namespaces::Kind;

/// Converts the errno from a failed namespace creation into an error with a hint for the user.
/// `kinds` holds the `CLONE_NEW*` flags that were requested.
pub fn namespaces(errno: Errno, kinds: u64, operation: &str) -> Error {
    let wanted: Vec<Kind> = Kind::all().filter(|kind| kinds & kind.flag() != 0).collect();
    let words = |list: &[Kind]| list.iter().map(|kind| kind.word()).collect::<Vec<_>>().join(", ");
    match errno {
        Errno::EINVAL | Errno::ENOSYS => {
            let exists = |kind: &Kind| std::fs::exists(format!("/proc/self/ns/{}", kind.proc_name())).unwrap_or(true);
            let missing: Vec<Kind> = wanted.into_iter().filter(|kind| !exists(kind)).collect();
            if missing.is_empty() {
                return plain(errno, operation);
            }
            let hint = "its kernel is built without them; leave them out of linux.namespaces".into();
            Error::HostLack { what: format!("namespaces of the kind {}", words(&missing)), hint }
        }
        Errno::ENOSPC => {
            let hint = "raise /proc/sys/user/max_*_namespaces, or reduce the nesting depth".into();
            Error::HostLack { what: format!("capacity for another namespace ({})", words(&wanted)), hint }
        }
        Errno::EPERM if kinds & Kind::User.flag() != 0 => {
            let hint = "see kernel.unprivileged_userns_clone, kernel.apparmor_restrict_unprivileged_userns and the \
                        seccomp filter around this process";
            Error::HostLack { what: "user namespaces for this user".into(), hint: hint.into() }
        }
        Errno::EPERM if kinds != 0 => {
            let hint = "run as root, or add a user namespace with mappings (spec --rootless writes one)".into();
            Error::HostLack { what: format!("permission to create namespaces ({})", words(&wanted)), hint }
        }
        errno => plain(errno, operation),
    }
}

/// Converts the errno from a failed id-mapped mount into an error, with a hint if the kernel or
/// file system lacks support.
pub fn id_mapping(errno: Errno, operation: &str) -> Error {
    match errno {
        Errno::EINVAL | Errno::ENOSYS => {
            let hint =
                format!("Linux 5.12 and a file system that supports them (tmpfs since 6.3) are needed: {operation}");
            Error::HostLack { what: "id-mapped mounts of this file system".into(), hint }
        }
        errno => plain(errno, operation),
    }
}

/// Converts the errno from a failed `fsopen` into an error, with a hint if the kernel lacks the
/// file system type `kind`.
pub fn filesystem(errno: Errno, kind: &str) -> Error {
    match errno {
        Errno::ENODEV => {
            let hint = "the kernel is built without it, or its module is not loaded".into();
            Error::HostLack { what: format!("the file system {kind:?}"), hint }
        }
        errno => plain(errno, ""),
    }
}

fn plain(errno: Errno, operation: &str) -> Error {
    let failed: Result<(), Error> = Err::<(), Errno>(errno).during(|| operation);
    failed.expect_err("built from a failure one line above")
}

/// Builds the error for an AppArmor profile or SELinux label that the host cannot apply. `what`
/// names the missing feature, and `field` is the `config.json` field that holds `label`.
pub(super) fn lacking((what, field, label): (&str, &str, &str)) -> Error {
    Error::HostLack { what: what.into(), hint: format!("{field} {label:?} cannot be applied; leave it empty") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_and_permissions_are_told_apart_from_failures() {
        let message = |errno, kinds| namespaces(errno, kinds, "create the process").to_string();
        assert!(message(Errno::ENOSPC, Kind::User.flag()).contains("max_*_namespaces"));
        assert!(message(Errno::EPERM, Kind::User.flag()).contains("unprivileged_userns_clone"));
        assert!(message(Errno::EPERM, Kind::Mount.flag()).contains("run as root"));
        assert_eq!(message(Errno::ENOMEM, Kind::User.flag()), "create the process: out of memory");
        // Every kernel supports mount namespaces, so this EINVAL must be reported as a plain error
        // and not as a missing kernel feature.
        assert_eq!(message(Errno::EINVAL, Kind::Mount.flag()), "create the process: invalid argument");
    }
}
