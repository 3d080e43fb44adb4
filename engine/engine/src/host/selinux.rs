//! Detects whether SELinux confines containers on this host.

use image::store::label::{self, Contexts};

/// Returns true if SELinux confines containers on this host.
pub fn is_used() -> bool {
    Contexts::host().is_some()
}

/// Returns a hint for the user if SELinux is enabled but has no container policy.
pub fn hint() -> Option<&'static str> {
    (label::is_on() && !is_used()).then_some(
        "SELinux is enabled but has no container policy, so containers run unconfined: install the package container-selinux",
    )
}
