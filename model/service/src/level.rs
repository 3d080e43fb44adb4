//! Levels, which keep a node from acting on an option that it does not know.
//!
//! A node that ignores an option would start a container without it, or publish a port on too many
//! addresses. Each node therefore announces [`Level::OWN`], and a node refuses to store an option
//! while a member announces a level below that of the option. A service row also carries its level,
//! and a node with a lower one does not act on the row.

use crate::spec::ServiceSpec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A number that grows with each release that adds an option which all nodes must know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Level(pub u16);

impl Level {
    /// The level of the options that every node knows.
    pub const FIRST: Self = Self(1);
    /// The level of this build.
    pub const OWN: Self = Self(1);

    /// Predicate for serde's `skip_serializing_if`.
    pub(crate) fn is_first(&self) -> bool {
        *self == Self::FIRST
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// An option of services that was added after the first level.
struct LaterOption {
    level: Level,
    is_used_by: fn(&ServiceSpec) -> bool,
}

/// All options above [`Level::FIRST`]. Never add an option to a level that is already released:
/// nodes of that release would announce the level but ignore the option.
const LATER_OPTIONS: &[LaterOption] = &[];

impl ServiceSpec {
    /// Returns the level that a node needs to run this service or to route its traffic.
    #[must_use]
    pub fn level(&self) -> Level {
        level_among(self, LATER_OPTIONS)
    }
}

fn level_among(spec: &ServiceSpec, options: &[LaterOption]) -> Level {
    options.iter().filter(|option| (option.is_used_by)(spec)).map(|option| option.level).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spec_has_the_highest_level_of_the_options_that_it_uses() {
        let options = [
            LaterOption { level: Level(3), is_used_by: |spec| spec.template.container.privileged },
            LaterOption { level: Level(2), is_used_by: |spec| !spec.aliases.is_empty() },
        ];
        let mut spec = ServiceSpec::new("web", "a");
        assert_eq!(level_among(&spec, &options), Level::FIRST);
        spec.aliases.push("www".to_owned());
        assert_eq!(level_among(&spec, &options), Level(2));
        spec.template.container.privileged = true;
        assert_eq!(level_among(&spec, &options), Level(3));
    }

    #[test]
    fn this_build_announces_the_level_of_all_its_options() {
        assert!(LATER_OPTIONS.iter().all(|option| option.level <= Level::OWN));
    }
}
