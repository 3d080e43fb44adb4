//! The settings of a config that is a template in consul-template's syntax.

use container::Signal;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// The folder in a container that holds each rendered config under the config's name. Unlike the
/// config's target, these files are replaced atomically.
pub const RENDERED_FOLDER: &str = "/run/templates";
/// Maximum size of the check command and the key prefixes together.
const SETTINGS_BYTES_MAX: usize = 8 << 10;

/// Makes a config a template that the replica's node renders again whenever its data changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Rendering {
    pub on_change: OnChange,
    /// A command that runs in the container and must accept a new file before it is used.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-public" = "program"))]
    pub check: Vec<String>,
    /// The prefixes of the keys that the template may read. `/` allows all keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-public" = true))]
    pub keys: Vec<String>,
}

/// The way in which a replica learns that a rendered config has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnChange {
    /// Only the file changes.
    #[default]
    None,
    /// The container gets the signal with this number.
    Signal(i32),
    /// The replicas are replaced one after another.
    Restart,
}

/// A text that names no [`OnChange`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected none, restart or a signal such as SIGHUP, found {0:?}")]
pub struct OnChangeError(String);

impl FromStr for OnChange {
    type Err = OnChangeError;

    fn from_str(text: &str) -> Result<Self, OnChangeError> {
        match text {
            "none" => Ok(Self::None),
            "restart" => Ok(Self::Restart),
            _ => text.parse().map(|Signal(number)| Self::Signal(number)).map_err(|_| OnChangeError(text.to_owned())),
        }
    }
}

impl Rendering {
    /// Returns true if the template may read the key `path`, or list the keys that start with it.
    #[must_use]
    pub fn allows_key(&self, path: &str) -> bool {
        self.keys.iter().any(|prefix| path.starts_with(prefix.trim_start_matches('/')))
    }

    /// Returns the reason why the settings are invalid.
    pub(super) fn fault(&self) -> Option<&'static str> {
        let texts = || self.check.iter().chain(&self.keys);
        if matches!(self.on_change, OnChange::Signal(number) if !(1..=64).contains(&number)) {
            Some("the number of a signal must be between 1 and 64")
        } else if self.keys.iter().any(String::is_empty) {
            Some("a key prefix is empty; `/` allows all keys")
        } else if texts().any(|text| text.contains('\0')) {
            Some("the check or a key prefix holds a NUL byte")
        } else if texts().map(|text| text.len() + 1).sum::<usize>() > SETTINGS_BYTES_MAX {
            Some("the check and the key prefixes are longer than 8 KiB")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_below_a_listed_prefix_are_allowed() {
        let with = |prefix: &str| Rendering { keys: vec![prefix.to_owned()], ..Rendering::default() };
        assert!(!Rendering::default().allows_key("app/a"));
        assert!(with("app/").allows_key("app/a") && with("/app/").allows_key("app/") && with("/").allows_key(""));
        assert!(!with("app/").allows_key("apple") && !with("app/").allows_key(""));
        assert!(with("").fault().is_some());
    }
}
