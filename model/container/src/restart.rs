//! Container restart policies.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use strum_macros::IntoStaticStr;

/// The policy that decides when the engine restarts an exited container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// Never restart.
    #[default]
    No,
    /// Restart the container if it exits with a non-zero code.
    OnFailure {
        /// Maximum number of restarts in a row; 0 means no limit.
        max: u32,
    },
    /// Always restart. A manually stopped container is started again after a reboot.
    Always,
    /// Restart unless the container was stopped manually.
    UnlessStopped,
}

/// An error parsing a restart policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("restart policy must be no, always, unless-stopped or on-failure[:N]")]
pub struct RestartError;

impl FromStr for RestartPolicy {
    type Err = RestartError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once(':') {
            None if text.is_empty() || text == "no" => Ok(Self::No),
            None if text == "always" => Ok(Self::Always),
            None if text == "unless-stopped" => Ok(Self::UnlessStopped),
            None if text == "on-failure" => Ok(Self::OnFailure { max: 0 }),
            Some(("on-failure", max)) => Ok(Self::OnFailure { max: max.parse().map_err(|_| RestartError)? }),
            _ => Err(RestartError),
        }
    }
}

impl RestartPolicy {
    /// Returns docker's name for the policy, without the retry count.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for RestartPolicy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OnFailure { max } if *max > 0 => write!(out, "on-failure:{max}"),
            other => out.write_str(other.name()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_policy_error_lists_valid_policies() {
        let message = "sometimes".parse::<RestartPolicy>().unwrap_err().to_string();
        assert!(message.contains("unless-stopped"), "{message}");
        assert!("on-failure:x".parse::<RestartPolicy>().is_err());
        assert!("always:3".parse::<RestartPolicy>().is_err());
    }
}
