//! A project's settings for the registry: immutable tags, retention and webhooks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use text::wildcard::Pattern;

/// Maximum number of patterns in a list. The registry matches each against every tag.
const PATTERNS_MAX: usize = 32;
/// Maximum length of a pattern or of a webhook's name, which is the maximum length of a tag.
const NAME_BYTES_MAX: usize = 128;
/// Maximum number of a project's webhooks. Each has a queue of its own.
const WEBHOOKS_MAX: usize = 8;
/// Maximum length of a webhook's URL or secret, so that the project fits into a row.
const TEXT_BYTES_MAX: usize = 1024;
/// Minimum interval of retention, which reads every manifest of the project.
const EVERY_MS_MIN: u64 = 60_000;

/// The settings of a project's repositories.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "RegistrySettings", extend("x-public" = true))]
pub struct Settings {
    /// Patterns of the tags that can be neither moved nor deleted, such as `v*`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub immutable_tags: Vec<String>,
    /// The rules for deleting old images. Without them, every image stays.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
    /// The receivers of events, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub webhooks: BTreeMap<String, Webhook>,
}

/// The rules for deleting old images from each repository. A tag stays if one of the `keep_` rules
/// selects it, or if there is no such rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "RegistryRetention", extend("x-public" = true))]
pub struct Retention {
    /// Keep this many of the tags that were pushed last.
    pub keep_last: Option<u32>,
    /// For each pattern, keep this many of the matching tags that were pushed last.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub keep_last_of: BTreeMap<String, u32>,
    /// Keep the tags that were pushed within this time.
    pub keep_within_ms: Option<u64>,
    /// Keep the tags that match one of these patterns.
    pub keep_tags: Vec<String>,
    /// Delete images without a tag that were pushed longer ago than this.
    pub untagged_after_ms: Option<u64>,
    /// Apply the rules at this interval. Without it, they apply only on request.
    pub every_ms: Option<u64>,
}

/// A receiver of a project's events.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RegistryWebhook", extend("x-public" = false))]
pub struct Webhook {
    /// The HTTP or HTTPS address that receives a POST for each event.
    pub url: String,
    /// The key of the HMAC that signs each request.
    pub secret: String,
    /// The events to send. An empty list selects all.
    #[serde(default)]
    pub events: BTreeSet<EventKind>,
}

impl std::fmt::Debug for Webhook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Webhook").field("events", &self.events).finish_non_exhaustive()
    }
}

/// The kind of an event in a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "RegistryEventKind")]
pub enum EventKind {
    /// A manifest was pushed.
    Push,
    /// A tag, a manifest or a blob was deleted.
    Delete,
    /// A push was refused because of the quota.
    Quota,
}

impl EventKind {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Push, Self::Delete, Self::Quota];

    /// Returns the name that JSON and the command line use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Push => "push",
            Self::Delete => "delete",
            Self::Quota => "quota",
        }
    }
}

/// The reason why settings are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error("invalid tag pattern {0:?}: use the characters of a tag, `*`, `?` and `[a-z]`")]
    Pattern(String),
    #[error("a project may have at most {limit} {what}")]
    TooMany { what: &'static str, limit: usize },
    #[error("retention needs a rule that keeps tags, or one that deletes untagged images")]
    NoRule,
    #[error("retention must keep at least one tag, for a time greater than zero")]
    KeepsNothing,
    #[error("the interval of retention must be at least one minute")]
    Interval,
    #[error("invalid webhook {name:?}: {reason}")]
    Webhook { name: String, reason: &'static str },
}

impl Settings {
    /// Checks settings that a client has sent.
    pub fn validate(&self) -> Result<(), SettingsError> {
        let Self { immutable_tags, retention, webhooks } = self;
        validate_patterns(immutable_tags)?;
        retention.iter().try_for_each(Retention::validate)?;
        if webhooks.len() > WEBHOOKS_MAX {
            return Err(SettingsError::TooMany { what: "webhooks", limit: WEBHOOKS_MAX });
        }
        webhooks.iter().try_for_each(|(name, webhook)| webhook.validate(name))
    }

    /// Returns true if `tag` can be neither moved nor deleted.
    pub fn is_immutable(&self, tag: &str) -> bool {
        matches_any(&self.immutable_tags, tag)
    }

    /// Hides the addresses and secrets of the webhooks, which only administrators may read.
    pub fn hide_secrets(&mut self) {
        for webhook in self.webhooks.values_mut() {
            webhook.url = "(hidden)".to_owned();
            webhook.secret = "(hidden)".to_owned();
        }
    }
}

impl Retention {
    /// Returns true if the rules select among the tags. Otherwise every tag stays.
    pub fn selects_tags(&self) -> bool {
        self.keep_last.is_some()
            || !self.keep_last_of.is_empty()
            || self.keep_within_ms.is_some()
            || !self.keep_tags.is_empty()
    }

    /// Returns the tags that a rule keeps. `tags` has each name with its age in ms, newest first.
    pub fn kept<'a>(&self, tags: &[(&'a str, u64)]) -> BTreeSet<&'a str> {
        let names = || tags.iter().map(|(name, _)| *name);
        let mut kept: BTreeSet<&str> = names().take(self.keep_last.unwrap_or(0) as usize).collect();
        for (pattern, count) in &self.keep_last_of {
            kept.extend(names().filter(|name| matches_any(std::slice::from_ref(pattern), name)).take(*count as usize));
        }
        for (name, age_ms) in tags {
            let is_young = self.keep_within_ms.is_some_and(|within| *age_ms < within);
            if !self.selects_tags() || is_young || matches_any(&self.keep_tags, name) {
                kept.insert(*name);
            }
        }
        kept
    }

    fn validate(&self) -> Result<(), SettingsError> {
        validate_patterns(&self.keep_tags)?;
        validate_patterns(&Vec::from_iter(self.keep_last_of.keys().cloned()))?;
        if !self.selects_tags() && self.untagged_after_ms.is_none() {
            return Err(SettingsError::NoRule);
        }
        if self.keep_last.iter().chain(self.keep_last_of.values()).any(|count| *count == 0)
            || self.keep_within_ms == Some(0)
        {
            return Err(SettingsError::KeepsNothing);
        }
        if self.every_ms.is_some_and(|every| every < EVERY_MS_MIN) {
            return Err(SettingsError::Interval);
        }
        Ok(())
    }
}

impl Webhook {
    fn validate(&self, name: &str) -> Result<(), SettingsError> {
        let rest = self.url.strip_prefix("https://").or_else(|| self.url.strip_prefix("http://"));
        let is_url = rest.is_some_and(|rest| !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_graphic()));
        let reason = if !is_word(name, b"._-") {
            "the name must consist of letters, digits, dots, dashes and underscores"
        } else if !is_url || self.url.len() > TEXT_BYTES_MAX {
            "the URL must start with http:// or https:// and have at most 1024 characters"
        } else if self.secret.is_empty() || self.secret.len() > TEXT_BYTES_MAX {
            "the secret must have 1 to 1024 bytes"
        } else {
            return Ok(());
        };
        Err(SettingsError::Webhook { name: name.to_owned(), reason })
    }
}

fn is_word(text: &str, signs: &[u8]) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || signs.contains(&byte))
}

/// Takes one step for each byte of the patterns, because a tag's positions fit into one number.
/// The general matcher multiplies both lengths, and a project chooses both.
fn matches_any(patterns: &[String], tag: &str) -> bool {
    let is_plain = |pattern: &String| pattern.is_ascii() && !pattern.contains('\\');
    if patterns.is_empty() || !is_word(tag, b"._-") || !patterns.iter().all(is_plain) {
        return patterns.iter().any(|pattern| text::wildcard::matches(pattern, tag));
    }
    let mut below = [0_u128; 129];
    for (at, byte) in tag.bytes().enumerate() {
        below[usize::from(byte) + 1] |= 1 << at;
    }
    let mut seen = 0;
    for positions in &mut below {
        seen |= *positions;
        *positions = seen;
    }
    let within = |low: u8, high: u8| below[usize::from(high) + 1] & !below[usize::from(low)];
    let last = 1_u128 << (tag.len() - 1);
    patterns.iter().any(|pattern| match_ends(pattern, within).is_some_and(|ends| ends & last != 0))
}

/// Returns a bit for each position of a tag at which a match can end, or `None` for a malformed
/// pattern. `within` returns the positions of a range of characters.
fn match_ends(pattern: &str, within: impl Fn(u8, u8) -> u128) -> Option<u128> {
    let is_member = |byte: &u8| !matches!(byte, b'-' | b']');
    let mut bytes = pattern.bytes().peekable();
    let mut is_at_start = true;
    let mut ends = 0_u128;
    while let Some(byte) = bytes.next() {
        let accepted = match byte {
            b'*' => {
                ends |= if is_at_start { u128::MAX } else { ends.wrapping_neg() };
                continue;
            }
            b'?' => u128::MAX,
            b'[' => {
                let is_negated = bytes.next_if_eq(&b'^').is_some();
                let mut class = 0;
                loop {
                    let low = bytes.next_if(is_member)?;
                    let high = if bytes.next_if_eq(&b'-').is_some() { bytes.next_if(is_member)? } else { low };
                    class |= within(low, high);
                    if bytes.next_if_eq(&b']').is_some() {
                        break if is_negated { !class } else { class };
                    }
                }
            }
            _ => within(byte, byte),
        };
        ends = ((ends << 1) | u128::from(is_at_start)) & accepted;
        is_at_start = false;
    }
    Some(ends)
}

fn validate_patterns(patterns: &[String]) -> Result<(), SettingsError> {
    if patterns.len() > PATTERNS_MAX {
        return Err(SettingsError::TooMany { what: "patterns in a list", limit: PATTERNS_MAX });
    }
    let invalid = patterns.iter().find(|text| !is_word(text, b"._-*?[]^") || Pattern::simple(text).is_err());
    invalid.map_or(Ok(()), |text| Err(SettingsError::Pattern(text.clone())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn tags_match_as_with_the_general_matcher() {
        let parts = ["", "*", "?", "a", "b", "[a-c1]", "[^a]", "[c-a]", "[", "]", "-"];
        let longest = format!("{}b", "a".repeat(NAME_BYTES_MAX - 1));
        for pattern in parts.map(|a| parts.map(|b| parts.map(|c| [[a, b, c].concat()]))).iter().flatten().flatten() {
            for tag in ["a", "1", "ab", "a-b", "bzab", longest.as_str()] {
                assert_eq!(matches_any(pattern, tag), text::wildcard::matches(&pattern[0], tag), "{pattern:?} {tag}");
            }
        }
    }

    #[test]
    fn settings_that_could_surprise_are_refused() {
        let check = |value| serde_json::from_value::<Settings>(value).unwrap().validate();
        assert_eq!(check(json!({"immutable_tags": ["v[0-9]*"], "retention": {"keep_last": 1}})), Ok(()));
        for invalid in [
            json!({"immutable_tags": ["v["]}),
            json!({"immutable_tags": ["api:v*"]}),
            json!({"retention": {}}),
            json!({"retention": {"keep_last": 0}}),
            json!({"retention": {"keep_last_of": {"v*": 0}}}),
            json!({"retention": {"keep_last_of": {"v[": 1}}}),
            json!({"retention": {"keep_last": 1, "every_ms": 0}}),
            json!({"webhooks": {"ci": {"url": "file:///etc/passwd", "secret": "s"}}}),
            json!({"webhooks": {"ci": {"url": "http://ci", "secret": ""}}}),
        ] {
            assert!(check(invalid.clone()).is_err(), "{invalid}");
        }
    }
}
