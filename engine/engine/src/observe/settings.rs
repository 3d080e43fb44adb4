//! The table `[observe]` of `config.toml`.

use super::ring::RING_SLOTS;
use serde::{Deserialize, Serialize};

/// The name of the table in `config.toml`.
pub const SETTINGS_TABLE: &str = "observe";

const DAY_MS: u64 = 86_400_000;

/// The settings of metrics and kept logs. A running container keeps those that it started with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// `enabled`: if false, nothing is sampled, scraped or kept.
    pub enabled: bool,
    /// `interval`: the time between samples.
    pub interval_ms: u64,
    /// `compact-every`: see [`Self::compaction_period_ms`].
    pub compact_every_ms: u64,
    /// `metrics-retention`: the age at which metrics of any resolution are deleted.
    pub metrics_retention_ms: u64,
    /// `metrics-budget`: the disk space for metrics, in bytes.
    pub metrics_budget: u64,
    /// `logs-retention`: the age at which archived logs are deleted.
    pub logs_retention_ms: u64,
    /// `logs-budget`: the disk space for archived logs, in bytes.
    pub logs_budget: u64,
    /// `keep-removed-logs`: if false, removing a container deletes its log files.
    pub keep_removed_logs: bool,
}

/// An invalid entry of `[observe]`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The key is unknown.
    #[error("[observe] has no setting {key:?}; the settings are {}", Settings::KEYS.join(", "))]
    Key { key: String },
    /// The value has the wrong type or is out of range.
    #[error("[observe] {key}: expected {expected}")]
    Value { key: String, expected: &'static str },
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            enabled: true,
            interval_ms: 10_000,
            compact_every_ms: 15 * 60_000,
            metrics_retention_ms: 100 * DAY_MS,
            metrics_budget: 256 << 20,
            logs_retention_ms: 7 * DAY_MS,
            logs_budget: 1 << 30,
            keep_removed_logs: true,
        }
    }
}

impl Settings {
    const KEYS: [&str; 8] = [
        "enabled",
        "interval",
        "compact-every",
        "metrics-retention",
        "metrics-budget",
        "logs-retention",
        "logs-budget",
        "keep-removed-logs",
    ];

    /// Returns the time between compactions: `compact-every`, but at most a third of the time that
    /// a ring covers, so that one failed compaction loses no sample.
    pub fn compaction_period_ms(&self) -> u64 {
        self.compact_every_ms.min(self.interval_ms.saturating_mul(u64::from(RING_SLOTS / 3)))
    }

    /// Applies one entry of `[observe]`.
    pub fn set(&mut self, key: &str, value: &toml::de::DeValue<'_>) -> Result<(), SettingsError> {
        use text::quantity::{parse_bytes, parse_duration_ms};
        let invalid = |expected| SettingsError::Value { key: key.to_owned(), expected };
        let switch = || value.as_bool().ok_or_else(|| invalid("true or false"));
        let duration = |range: std::ops::RangeInclusive<u64>, expected| {
            let time = value.as_str().and_then(|text| parse_duration_ms(text).ok());
            time.filter(|time| range.contains(time)).ok_or_else(|| invalid(expected))
        };
        let period = || duration(100..=3_600_000, "a duration from \"100ms\" to \"1h\"");
        let retention = || duration(1000..=36_500 * DAY_MS, "a duration from \"1s\" to \"36500d\"");
        let size = || {
            let number = value.as_integer().filter(|number| number.radix() == 10).map(|number| number.as_str());
            let bytes = value.as_str().or(number).and_then(|text| parse_bytes(text).ok());
            bytes.ok_or_else(|| invalid("a size, such as \"256MiB\""))
        };
        match key {
            "enabled" => self.enabled = switch()?,
            "interval" => self.interval_ms = period()?,
            "compact-every" => self.compact_every_ms = period()?,
            "metrics-retention" => self.metrics_retention_ms = retention()?,
            "metrics-budget" => self.metrics_budget = size()?,
            "logs-retention" => self.logs_retention_ms = retention()?,
            "logs-budget" => self.logs_budget = size()?,
            "keep-removed-logs" => self.keep_removed_logs = switch()?,
            _ => return Err(SettingsError::Key { key: key.to_owned() }),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(key: &str, value: &str) -> Result<Settings, SettingsError> {
        let mut settings = Settings::default();
        settings.set(key, toml::de::DeValue::parse(value).unwrap().get_ref()).map(|()| settings)
    }

    #[test]
    fn every_key_changes_a_setting_and_rejects_other_types() {
        let values = ["false", "'1s'", "'1m'", "'2d'", "'1MiB'", "'1h'", "4096", "false"];
        for (key, value) in Settings::KEYS.into_iter().zip(values) {
            assert_ne!(with(key, value).unwrap(), Settings::default(), "{key}");
            assert!(matches!(with(key, "[1]"), Err(SettingsError::Value { .. })), "{key}");
        }
        assert!(with("interval", "'0s'").is_err() && with("interval", "10").is_err());
        assert!(matches!(with("intervall", "'1s'"), Err(SettingsError::Key { .. })));
    }

    #[test]
    fn compaction_comes_before_a_ring_is_overwritten() {
        assert_eq!(Settings::default().compaction_period_ms(), 900_000);
        assert_eq!(with("interval", "'1s'").unwrap().compaction_period_ms(), 96_000);
    }
}
