//! Parses `--security-opt` into a seccomp filter, an AppArmor profile and masked paths, and checks
//! the options against the host's features.

use super::apparmor::{self, Default as Profile};
use super::selinux::Labels;
use crate::error::EngineError;
use container::conversion::{Seccomp, capability};
use container::{ContainerConfig, SecurityOption};
use image::store::label::Contexts;
use oci::spec::LinuxSeccomp;

/// The host's security features.
#[derive(Debug)]
pub(crate) struct Confinement {
    /// The default AppArmor profile for containers.
    pub(crate) profile: Profile,
    /// True if the host's kernel has AppArmor.
    pub(crate) has_apparmor: bool,
    /// The kernel version as (major, minor).
    pub(crate) kernel: (u32, u32),
}

/// Parsed `--security-opt` options.
#[derive(Debug, Default)]
pub(crate) struct Security {
    pub(crate) seccomp: Seccomp,
    pub(crate) no_new_privileges: bool,
    /// The AppArmor profile; `None` means unconfined.
    pub(crate) apparmor: Option<String>,
    pub(crate) unmask: Vec<String>,
    pub(crate) mask: Vec<String>,
}

impl Security {
    pub(crate) fn parse(config: &ContainerConfig, host: Confinement) -> Result<Self, EngineError> {
        let mut security = Self { apparmor: apparmor::profile(config, host.profile), ..Self::default() };
        for option in &config.security_opt {
            match option.checked()? {
                SecurityOption::NoNewPrivileges(value) => security.no_new_privileges = value,
                SecurityOption::SeccompUnconfined => security.seccomp = Seccomp::Unconfined,
                SecurityOption::SeccompDefault => security.seccomp = Seccomp::Default,
                SecurityOption::SeccompFile(_) => {
                    let profile = config.seccomp_profile.as_deref().unwrap_or_default();
                    security.seccomp = Seccomp::Profile(seccomp_profile(profile, config, host.kernel)?);
                }
                SecurityOption::AppArmor(_) if !host.has_apparmor => {
                    return Err(EngineError::Invalid(format!("--security-opt {option}: this host has no AppArmor")));
                }
                SecurityOption::AppArmor(_) | SecurityOption::AppArmorUnconfined => {}
                // Parse the SELinux `label=` option and discard the result, so that an invalid
                // value is reported even on hosts without SELinux. The option is applied elsewhere,
                // in `selinux.rs`.
                SecurityOption::Label(part) => {
                    Labels::new(&Contexts::default(), 0, &[&part])
                        .map_err(|error| EngineError::Invalid(format!("--security-opt {error}")))?;
                }
                SecurityOption::UnmaskAll => security.unmask.push("ALL".to_owned()),
                SecurityOption::Unmask(paths) => security.unmask.extend(paths),
                SecurityOption::Mask(paths) => security.mask.extend(paths),
            }
        }
        Ok(security)
    }
}

/// Parses a seccomp profile in docker's format, resolving `archMap`, `includes` and `excludes`.
fn seccomp_profile(text: &str, config: &ContainerConfig, kernel: (u32, u32)) -> Result<LinuxSeccomp, EngineError> {
    let invalid = |error: &dyn std::fmt::Display| EngineError::Invalid(format!("--security-opt seccomp: {error}"));
    let mut value: serde_json::Value = serde_json::from_str(text).map_err(|error| invalid(&error))?;
    if let Some(map) = value.get("archMap").and_then(|map| map.as_array()).cloned() {
        let own = match std::env::consts::ARCH {
            "x86_64" => "SCMP_ARCH_X86_64",
            "aarch64" => "SCMP_ARCH_AARCH64",
            _ => "",
        };
        let entry = map.iter().find(|entry| entry["architecture"] == own);
        let mut all: Vec<serde_json::Value> = vec![own.into()];
        all.extend(entry.and_then(|entry| entry["subArchitectures"].as_array()).into_iter().flatten().cloned());
        value["architectures"] = all.into();
    }
    if let Some(rules) = value.get_mut("syscalls").and_then(|rules| rules.as_array_mut()) {
        let held = capability::effective(config.privileged, &config.cap_add, &config.cap_drop)?;
        rules.retain(|rule| applies(rule, &held, kernel));
        for rule in rules {
            if let Some(name) = rule.get("name").cloned() {
                rule["names"] = vec![name].into();
            }
        }
    }
    serde_json::from_value(value).map_err(|error| invalid(&error))
}

/// Returns true if a docker seccomp rule applies to this architecture, the `held` capabilities and
/// the kernel version.
fn applies(rule: &serde_json::Value, held: &[String], kernel: (u32, u32)) -> bool {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    };
    let texts = |part: &str, key: &str| -> Vec<String> {
        let list = rule.get(part).and_then(|part| part.get(key)).and_then(|list| list.as_array());
        list.into_iter().flatten().filter_map(|text| text.as_str()).map(str::to_owned).collect()
    };
    let new_enough = |part: &str| {
        let text = rule.get(part).and_then(|part| part.get("minKernel")).and_then(|text| text.as_str());
        text.map(|text| {
            let mut numbers = text.split('.').map(|number| number.parse().unwrap_or(0));
            kernel >= (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
        })
    };
    let here = |list: &[String]| list.iter().any(|name| name == architecture);
    let wanted = texts("includes", "arches");
    let refused = texts("excludes", "arches");
    (wanted.is_empty() || here(&wanted))
        && !here(&refused)
        && texts("includes", "caps").iter().all(|name| held.contains(name))
        && !texts("excludes", "caps").iter().any(|name| held.contains(name))
        && new_enough("includes") != Some(false)
        && new_enough("excludes") != Some(true)
}
