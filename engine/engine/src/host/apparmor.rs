//! Detects AppArmor and the loaded container profile on this host.

use crate::container::apparmor::{Default, loaded};
use std::fs;

/// Returns whether AppArmor is on.
pub fn is_on() -> bool {
    fs::read_to_string("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.trim() == "Y")
}

/// Finds the profile for containers that this host has loaded.
pub fn for_containers() -> Default {
    match fs::read_to_string("/sys/kernel/security/apparmor/profiles") {
        Ok(list) if is_on() => loaded(&list).map_or(Default::NotLoaded, Default::Loaded),
        _ => Default::Off,
    }
}
