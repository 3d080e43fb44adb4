//! Health check configuration and health status of a container.

use serde::{Deserialize, Serialize};
use strum_macros::IntoStaticStr;

/// A container's health check command and its schedule.
///
/// The duration fields hold nanoseconds, as in image configurations. They are serialized to JSON as
/// milliseconds. A duration of 0 selects the image's value, or docker's default if the image has
/// none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(extend("x-public" = false))]
pub struct HealthCheck {
    /// The command in docker's format: `["CMD", …]`, `["CMD-SHELL", "…"]` or `["NONE"]`. If empty,
    /// the image's command is used.
    #[schemars(extend("x-public" = "program"))]
    pub test: Vec<String>,
    /// Time between two checks; 30 s when 0.
    #[serde(rename = "interval_ms", default = "thirty_seconds", with = "milliseconds")]
    #[schemars(with = "u64")]
    pub interval: u64,
    /// Time that one check may take; 30 s when 0.
    #[serde(rename = "timeout_ms", default = "thirty_seconds", with = "milliseconds")]
    #[schemars(with = "u64")]
    pub timeout: u64,
    /// Failures in a row that make the container unhealthy; 3 when 0.
    #[serde(default = "three")]
    pub retries: u32,
    /// Time after the start in which failures do not count.
    #[serde(rename = "start_period_ms", default, with = "milliseconds")]
    #[schemars(with = "u64")]
    pub start_period: u64,
    /// Time between two checks in the start period; 5 s when 0.
    #[serde(rename = "start_interval_ms", default, with = "milliseconds")]
    #[schemars(with = "u64")]
    pub start_interval: u64,
}

impl HealthCheck {
    /// Returns the command to run in the container, or `None` if there is no check.
    ///
    /// `shell` is the image's `SHELL`, used for `CMD-SHELL`. It defaults to `/bin/sh -c`.
    pub fn argv(&self, shell: &[String]) -> Option<Vec<String>> {
        match self.test.split_first() {
            Some((kind, rest)) if kind == "CMD" && !rest.is_empty() => Some(rest.to_vec()),
            Some((kind, rest)) if kind == "CMD-SHELL" && !rest.is_empty() => {
                let usual = ["/bin/sh".to_owned(), "-c".to_owned()];
                let shell = if shell.is_empty() { &usual } else { shell };
                Some([shell, rest].concat())
            }
            _ => None,
        }
    }

    /// Returns the health check `below` with the settings of `self` applied on top. Each duration
    /// and the retry count come from `self` unless they are zero there. The command always comes
    /// from `below`.
    pub fn over(&self, below: &Self) -> Self {
        let either = |own, other| if own > 0 { own } else { other };
        Self {
            test: below.test.clone(),
            interval: either(self.interval, below.interval),
            timeout: either(self.timeout, below.timeout),
            start_period: either(self.start_period, below.start_period),
            start_interval: either(self.start_interval, below.start_interval),
            retries: if self.retries > 0 { self.retries } else { below.retries },
        }
    }
}

/// Result of the health check of a running container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[schemars(rename = "Health")]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// There is no check.
    #[default]
    None,
    /// The check has not passed yet.
    Starting,
    /// The check passes.
    Healthy,
    /// The check has failed `retries` times in a row.
    Unhealthy,
}

impl HealthStatus {
    /// Returns the status name as docker prints it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

fn thirty_seconds() -> u64 {
    30_000_000_000
}

fn three() -> u32 {
    3
}

/// Serializes nanoseconds as milliseconds, rounded up.
mod milliseconds {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(nanos: &u64, output: S) -> Result<S::Ok, S::Error> {
        nanos.div_ceil(1_000_000).serialize(output)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
        Ok(u64::deserialize(input)?.saturating_mul(1_000_000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn argv_handles_cmd_cmd_shell_and_none() {
        let argv = |test: &[&str], shell: &[&str]| {
            let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
            HealthCheck { test: words(test), ..HealthCheck::default() }.argv(&words(shell)).map(|argv| argv.join(" "))
        };
        let bash = ["/bin/bash", "-eu", "-c"];
        assert_eq!(argv(&["NONE"], &bash), None);
        assert_eq!(argv(&[], &[]), None);
        assert_eq!(argv(&["CMD", "x"], &bash).as_deref(), Some("x"));
        assert_eq!(argv(&["CMD-SHELL", "x"], &[]).as_deref(), Some("/bin/sh -c x"));
        assert_eq!(argv(&["CMD-SHELL", "x", "y"], &[]).as_deref(), Some("/bin/sh -c x y"));
        assert_eq!(argv(&["CMD-SHELL", "x"], &bash).as_deref(), Some("/bin/bash -eu -c x"));
    }
}
