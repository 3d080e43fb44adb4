//! Converts capability names to bit masks. See runtime-spec config.md, "capabilities".
//!
//! Unknown names are skipped with a warning.

use std::str::FromStr;

use oci::spec::LinuxCapabilities;
use serde::Serialize;

/// The five capability sets as bit masks. See capabilities(7).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Capabilities {
    pub bounding: u64,
    pub effective: u64,
    pub inheritable: u64,
    pub permitted: u64,
    pub ambient: u64,
}

/// Returns all known capability names, in bit order.
pub fn names() -> Vec<String> {
    (0..64).map_while(name).collect()
}

/// Returns the names of the capabilities in a bit mask, for a message.
pub fn describe(mask: u64) -> String {
    (0..64).filter(|bit: &u8| mask & 1 << *bit != 0).filter_map(name).collect::<Vec<_>>().join(", ")
}

/// Returns the name of the capability with the given bit number.
fn name(bit: u8) -> Option<String> {
    caps::all().into_iter().find(|capability| capability.index() == bit).map(|capability| capability.to_string())
}

/// Converts the five configured capability sets to bit masks. Unknown capability names are skipped
/// and reported in `warnings`.
pub fn compile(sets: &LinuxCapabilities, warnings: &mut Vec<String>) -> Capabilities {
    let mut unknown = Vec::new();
    let mut read = |names: &[String]| names.iter().fold(0, |mask, name| mask | bit(name, &mut unknown));
    let capabilities = Capabilities {
        bounding: read(&sets.bounding),
        effective: read(&sets.effective),
        inheritable: read(&sets.inheritable),
        permitted: read(&sets.permitted),
        ambient: read(&sets.ambient),
    };
    unknown.sort_unstable();
    unknown.dedup();
    if !unknown.is_empty() {
        warnings.push(format!("ignoring unknown or unavailable capabilities: {}", unknown.join(" ")));
    }
    capabilities
}

/// Returns the bit mask for a capability name. As in runc, the name is case-insensitive and the
/// `CAP_` prefix is optional.
fn bit(name: &str, unknown: &mut Vec<String>) -> u64 {
    let upper = name.to_ascii_uppercase();
    let full = if upper.starts_with("CAP_") { upper } else { format!("CAP_{upper}") };
    match caps::Capability::from_str(&full) {
        Ok(capability) => 1 << capability.index(),
        Err(_) => {
            unknown.push(name.to_owned());
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_capability_is_a_warning_and_grants_nothing() {
        let sets = LinuxCapabilities {
            bounding: vec!["CAP_CHOWN".into(), "CAP_OF_TOMORROW".into(), "cap_kill".into()],
            ..LinuxCapabilities::default()
        };
        let mut warnings = Vec::new();
        assert_eq!(compile(&sets, &mut warnings).bounding, 1 | 1 << 5);
        assert_eq!(warnings, ["ignoring unknown or unavailable capabilities: CAP_OF_TOMORROW"]);
    }

    #[test]
    fn every_bit_has_its_name() {
        let names = names();
        assert_eq!((names[0].as_str(), names[40].as_str()), ("CAP_CHOWN", "CAP_CHECKPOINT_RESTORE"));
    }
}
