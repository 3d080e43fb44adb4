//! The pids controller, identical in v1 and v2. See runtime-spec config-linux.md, "PIDs".

use oci::spec::LinuxPids;

use super::super::dir::Dir;
use super::super::error::CgroupError;

pub(in super::super) fn apply(dir: Dir<'_>, pids: &LinuxPids) -> Result<(), CgroupError> {
    match limit(pids) {
        Some(limit) => dir.write("pids.max", &limit),
        None => Ok(()),
    }
}

/// Returns the value to write to `pids.max`, or `None` if no limit is configured. Since
/// runtime-spec 1.3, 0 is a real limit that forbids new processes. As in runc, it is written as 1,
/// which has the same effect.
pub(in super::super) fn limit(pids: &LinuxPids) -> Option<String> {
    pids.limit.map(|limit| if limit < 0 { "max".to_owned() } else { limit.max(1).to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_is_a_limit_and_negative_is_none() {
        let limit = |limit| super::limit(&LinuxPids { limit });
        assert_eq!(limit(None), None);
        assert_eq!(limit(Some(0)).as_deref(), Some("1"));
        assert_eq!(limit(Some(-1)).as_deref(), Some("max"));
        assert_eq!(limit(Some(7)).as_deref(), Some("7"));
    }
}
