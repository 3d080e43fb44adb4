//! Selects a container's AppArmor profile from its configuration and the profiles loaded in the
//! kernel.

use container::{ContainerConfig, SecurityOption};

/// Names of the AppArmor profiles that can serve as the default for containers, in order of
/// preference. The last one is podman's, and is loaded with a version number appended.
const PROFILES: [&str; 3] = ["shoal-default", "docker-default", "containers-default"];

/// Source of the `shoal-default` profile. The kernel accepts only compiled profiles, so the
/// administrator must load it with `apparmor_parser`.
pub const PROFILE: &str = include_str!("../../apparmor/shoal-default");

/// The host's default profile, used for containers that do not specify one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Default {
    /// AppArmor is disabled or not visible to this process.
    Off,
    /// AppArmor is enabled, but no container profile is loaded.
    NotLoaded,
    /// The name of the loaded profile.
    Loaded(String),
}

impl Default {
    /// Returns a hint for the user if AppArmor is enabled but no container profile is loaded.
    pub fn hint(&self) -> Option<&'static str> {
        (*self == Self::NotLoaded).then_some(
            "no AppArmor profile for containers is loaded, so they run unconfined; load one with: shoal generate apparmor | apparmor_parser -r",
        )
    }
}

/// Returns the AppArmor profile for a container, or `None` to run it unconfined. A profile given
/// with `--security-opt` takes precedence. Without that option, unprivileged containers get the
/// host's default profile and privileged containers get none.
pub fn profile(config: &ContainerConfig, default: Default) -> Option<String> {
    for option in config.security_options().rev() {
        match option {
            SecurityOption::AppArmorUnconfined => return None,
            SecurityOption::AppArmor(Some(profile)) => return Some(profile.clone()),
            _ => {}
        }
    }
    match default {
        Default::Loaded(profile) if !config.privileged => Some(profile),
        _ => None,
    }
}

/// Returns the first of `PROFILES` that is loaded in the kernel. `list` is the kernel's list of
/// AppArmor profiles, with lines such as `NAME (enforce)`.
pub(crate) fn loaded(list: &str) -> Option<String> {
    let names = || list.lines().filter_map(|line| line.rsplit_once(" (")).map(|(name, _)| name);
    PROFILES.iter().find_map(|wanted| {
        let versioned =
            |name: &&str| name.strip_prefix(wanted).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'));
        names().find(versioned).map(str::to_owned)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_loaded_profile_for_containers_is_taken() {
        let list = "/usr/sbin/cupsd (enforce)\ndocker-default (enforce)\ncontainers-default-0.50.1 (complain)\n";
        assert_eq!(loaded(list).as_deref(), Some("docker-default"));
        assert_eq!(loaded("containers-default-0.50.1 (enforce)\n").as_deref(), Some("containers-default-0.50.1"));
        assert_eq!(loaded("docker-defaults (enforce)\nman (enforce)\n"), None);
    }

    #[test]
    fn shipped_profile_has_the_expected_name_and_balanced_braces() {
        assert!(PROFILE.contains(&format!("profile {} flags", PROFILES[0])));
        let count = |letter: char| PROFILE.chars().filter(|other| *other == letter).count();
        assert_eq!(count('{'), count('}'));
        let rules = PROFILE.lines().map(str::trim);
        let rules = rules.filter(|line| !line.is_empty() && !line.starts_with('#') && !line.ends_with(['{', '}']));
        for rule in rules {
            assert!(rule.ends_with(','), "{rule}");
        }
    }
}
