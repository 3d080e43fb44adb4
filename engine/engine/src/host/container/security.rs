//! Detects the host's security features.

use crate::container::security::Confinement;
use crate::host::apparmor;
use std::fs;

pub(super) fn confinement() -> Confinement {
    Confinement { profile: apparmor::for_containers(), has_apparmor: apparmor::is_on(), kernel: kernel() }
}

/// Returns the kernel version as (major, minor).
pub(super) fn kernel() -> (u32, u32) {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit()).filter_map(|text| text.parse().ok());
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}
