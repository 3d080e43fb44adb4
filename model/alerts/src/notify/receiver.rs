//! The settings of a receiver that are no secret: its kind, and which alerts it gets at what time.

use super::matcher::{MATCHERS_MAX, Matcher, all_match, is_word};
use super::{Invalid, Ms};
use crate::alert::ALERTNAME;
use promql::selector::Operator;
use promql::series::Labels;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The alert that always fires.
const WATCHDOG: &str = "Watchdog";
/// In `group_by`, this stands for all labels.
const ALL_LABELS: &str = "...";
/// The interval at which an Alertmanager, or a monitor of the watchdog, hears of an alert again.
const HEARTBEAT_MS: Ms = 60_000;
/// The longest wait or interval: a year.
const INTERVAL_MS_MAX: Ms = 365 * 86_400_000;

/// The protocol of a receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "ReceiverKind")]
pub enum Kind {
    Mail,
    /// Version 4 of Alertmanager's webhook format.
    Webhook,
    Slack,
    Discord,
    Ntfy,
    Gotify,
    Telegram,
    Alertmanager,
}

/// The alerts that a receiver gets, and the timing of its messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ReceiverRoute", extend("x-public" = true))]
pub struct Route {
    /// An alert must meet all of these conditions.
    pub matchers: Vec<Matcher>,
    /// Alerts with equal values of these labels share a message. `...` stands for all labels.
    pub group_by: Vec<String>,
    /// The time for which a change waits for others that could join or inhibit it.
    pub group_wait_ms: Ms,
    /// The shortest time between two messages about one group.
    pub group_interval_ms: Ms,
    /// The time after which an unchanged group is reported again.
    pub repeat_interval_ms: Ms,
    pub send_resolved: bool,
}

/// The parts of a route that differ from the defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "ReceiverRouteOptions")]
pub struct RouteOptions {
    pub matchers: Vec<Matcher>,
    pub group_by: Option<Vec<String>>,
    pub group_wait_ms: Option<Ms>,
    pub group_interval_ms: Option<Ms>,
    pub repeat_interval_ms: Option<Ms>,
    pub send_resolved: Option<bool>,
}

/// A destination of notifications, without its credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AlertReceiver", extend("x-public" = true))]
pub struct Receiver {
    pub name: String,
    pub kind: Kind,
    /// The scheme, host and port of the URL.
    #[schemars(extend("x-public" = false))]
    pub server: String,
    pub route: Route,
}

impl Kind {
    pub(super) const ALL: [Self; 8] = [
        Self::Mail,
        Self::Webhook,
        Self::Slack,
        Self::Discord,
        Self::Ntfy,
        Self::Gotify,
        Self::Telegram,
        Self::Alertmanager,
    ];

    /// Returns the name that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Mail => "mail",
            Self::Webhook => "webhook",
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Ntfy => "ntfy",
            Self::Gotify => "gotify",
            Self::Telegram => "telegram",
            Self::Alertmanager => "alertmanager",
        }
    }
}

impl RouteOptions {
    /// Fills in the defaults for a receiver of `kind`, and checks the result.
    pub fn resolve(self, kind: Kind) -> Result<Route, Invalid> {
        let Self { matchers, group_by, group_wait_ms, group_interval_ms, repeat_interval_ms, send_resolved } = self;
        // An Alertmanager groups by itself, and forgets an alert that is not repeated.
        let forwards = kind == Kind::Alertmanager;
        let repeat_ms = if forwards || asks_for_watchdog(&matchers) { HEARTBEAT_MS } else { 4 * 3_600_000 };
        let route = Route {
            matchers,
            group_by: group_by.unwrap_or_else(|| if forwards { Vec::new() } else { vec![ALERTNAME.to_owned()] }),
            // A dead host is noticed within 8 s, and its message is due after 20 s.
            group_wait_ms: group_wait_ms.unwrap_or(3_000),
            group_interval_ms: group_interval_ms.unwrap_or(if forwards { 1_000 } else { 60_000 }),
            repeat_interval_ms: repeat_interval_ms.unwrap_or(repeat_ms),
            send_resolved: send_resolved.unwrap_or(true),
        };
        route.check().map(|()| route)
    }
}

impl Route {
    /// Checks the limits of a route.
    pub fn check(&self) -> Result<(), Invalid> {
        if self.matchers.len().max(self.group_by.len()) > MATCHERS_MAX {
            return Err(Invalid::TooManyMatchers);
        }
        if let Some(label) = self.group_by.iter().find(|label| !is_word(label) || label.len() > 256) {
            return Err(Invalid::Label(label.clone()));
        }
        let longest = self.group_wait_ms.max(self.group_interval_ms).max(self.repeat_interval_ms);
        if self.repeat_interval_ms < 1_000 || longest > INTERVAL_MS_MAX {
            return Err(Invalid::Interval);
        }
        Ok(())
    }

    /// Returns true if the receiver gets an alert with these labels.
    pub fn accepts(&self, labels: &Labels) -> bool {
        let is_watchdog = labels.get(ALERTNAME).is_some_and(|name| name == WATCHDOG);
        all_match(&self.matchers, labels) && (!is_watchdog || asks_for_watchdog(&self.matchers))
    }

    /// Returns the labels that identify the group of an alert.
    pub fn group_of(&self, labels: &Labels) -> Labels {
        let groups_by = |name: &String| self.group_by.iter().any(|label| label == name || label == ALL_LABELS);
        labels.iter().filter(|(name, _)| groups_by(name)).map(|(name, value)| (name.clone(), value.clone())).collect()
    }
}

fn asks_for_watchdog(matchers: &[Matcher]) -> bool {
    matchers.iter().any(|matcher| matcher.parts() == (ALERTNAME, Operator::Equal, WATCHDOG))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watchdog_goes_only_to_a_receiver_that_names_it() {
        let route = |matcher: &str| {
            let options = RouteOptions { matchers: vec![matcher.parse().unwrap()], ..RouteOptions::default() };
            options.resolve(Kind::Webhook).unwrap()
        };
        let watchdog = Labels::from([(ALERTNAME.into(), WATCHDOG.into())]);
        assert!(!route("alertname=~.+").accepts(&watchdog));
        assert!(route("Watchdog").accepts(&watchdog));
        assert_eq!(route("Watchdog").repeat_interval_ms, HEARTBEAT_MS);
    }

    #[test]
    fn intervals_are_bounded() {
        for repeat_interval_ms in [Some(999), Some(Ms::MAX)] {
            let options = RouteOptions { repeat_interval_ms, ..RouteOptions::default() };
            assert_eq!(options.resolve(Kind::Mail), Err(Invalid::Interval));
        }
    }
}
