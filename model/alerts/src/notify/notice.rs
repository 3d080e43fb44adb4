//! An alert as a notification reports it.

use super::{Invalid, Ms};
use crate::alert::ALERTNAME;
use crate::{Alert, Fingerprint};
use promql::series::Labels;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The most bytes in the labels, annotations and URL of a posted alert. Even as escaped JSON, it
/// fits a row.
const BYTES_MAX: usize = 16 * 1024;
/// The life of a posted alert that names no end, as in Alertmanager.
const RESOLVE_AFTER_MS: Ms = 300_000;

/// An alert that fires or has fired.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AlertNotice", extend("x-public" = true))]
pub struct Notice {
    pub labels: Labels,
    #[serde(default)]
    pub annotations: Labels,
    /// The time at which it began to fire, in ms since 1970.
    pub starts_ms: Ms,
    /// The time at which it was resolved. A posted alert has the time at which it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends_ms: Option<Ms>,
    /// The link that the sender of a posted alert gave.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("x-public" = false))]
    pub generator_url: String,
}

impl Notice {
    /// Converts an alert of a rule. Returns `None` while it is pending.
    pub fn of(alert: &Alert) -> Option<Self> {
        let Alert { labels, annotations, fired_ms, .. } = alert.clone();
        let starts_ms = fired_ms?.try_into().unwrap_or(0);
        Some(Self { labels, annotations, starts_ms, ends_ms: None, generator_url: String::new() })
    }

    /// Converts a posted alert for the list of all alerts.
    pub fn to_alert(&self) -> Alert {
        let Self { labels, annotations, starts_ms, .. } = self.clone();
        let active_ms = starts_ms.try_into().unwrap_or(0);
        Alert { labels, annotations, active_ms, fired_ms: Some(active_ms), value: String::new() }
    }

    /// Returns the label `alertname`.
    pub fn name(&self) -> &str {
        self.labels.get(ALERTNAME).map_or("", String::as_str)
    }

    /// Returns Alertmanager's hash of the labels, as 16 hexadecimal digits.
    pub fn fingerprint(&self) -> String {
        Fingerprint::of(&self.labels).to_string()
    }

    /// Returns true unless the alert has ended by `now`.
    pub fn fires_at(&self, now: Ms) -> bool {
        self.ends_ms.is_none_or(|end| end > now)
    }

    /// Checks an alert that another program has posted, and completes its times.
    pub fn accept(mut self, now: Ms) -> Result<Self, Invalid> {
        self.labels.retain(|_, value| !value.is_empty());
        if self.labels.is_empty() || self.labels.contains_key("") {
            return Err(Invalid::NoLabels);
        }
        let pairs = self.labels.iter().chain(&self.annotations);
        let bytes: usize = pairs.map(|(name, value)| name.len() + value.len() + 1).sum();
        if bytes + self.generator_url.len() > BYTES_MAX {
            return Err(Invalid::TooLarge { what: "an alert", bytes: BYTES_MAX });
        }
        if self.starts_ms == 0 {
            self.starts_ms = self.ends_ms.map_or(now, |end| end.min(now));
        }
        if self.ends_ms.is_some_and(|end| end < self.starts_ms) {
            return Err(Invalid::Period);
        }
        self.ends_ms.get_or_insert(now + RESOLVE_AFTER_MS);
        Ok(self)
    }

    /// Returns true if this posted alert must replace the `stored` one. Senders repeat their alerts
    /// at every evaluation, so a repeat is written only once half of the stored life is over.
    pub fn supersedes(&self, stored: &Self, now: Ms) -> bool {
        let left = |notice: &Self| notice.ends_ms.unwrap_or(Ms::MAX).saturating_sub(now);
        left(self) < left(stored) || left(stored) < left(self) / 2
    }
}

/// Formats a time as Go does, without trailing zeros in the fraction.
pub fn rfc3339(time: Ms) -> String {
    text::time::timestamp(time.saturating_mul(1_000_000)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn posted(ends_ms: Option<Ms>) -> Notice {
        let labels = Labels::from([("a".into(), "b".into()), ("empty".into(), String::new())]);
        Notice { labels, ends_ms, ..Notice::default() }
    }

    #[test]
    fn a_posted_alert_gets_its_times_and_loses_empty_labels() {
        let notice = posted(None).accept(1_000).unwrap();
        assert_eq!((notice.starts_ms, notice.ends_ms, notice.labels.len()), (1_000, Some(301_000), 1));
        assert_eq!(Notice::default().accept(1), Err(Invalid::NoLabels));
        assert_eq!(Notice { starts_ms: 6, ..posted(Some(5)) }.accept(1), Err(Invalid::Period));
        assert!(Notice { generator_url: "a".repeat(BYTES_MAX), ..posted(None) }.accept(1).is_err());
    }

    #[test]
    fn a_repeat_is_written_only_if_it_ends_the_alert_or_much_of_its_life_is_over() {
        let supersedes = |end, now| posted(Some(end)).supersedes(&posted(Some(240)), now);
        assert!(!supersedes(300, 60));
        assert!(supersedes(420, 180));
        assert!(supersedes(60, 60));
        assert!(supersedes(900, 300));
    }
}
