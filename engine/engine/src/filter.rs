//! Filters for listing and pruning networks and volumes, compatible with docker's.

use std::collections::BTreeMap;
use text::time::Nanos;

/// An invalid `KEY=VALUE` filter condition.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// The key is not one of the `supported` keys, or `=VALUE` is missing.
    #[error("invalid filter '{key}': expected KEY=VALUE with one of the keys {}", supported.join(", "))]
    Key { key: String, supported: &'static [&'static str] },
    /// The value is not valid for the key.
    #[error("invalid filter '{key}={value}': expected {expected}")]
    Value { key: String, value: String, expected: &'static str },
}

impl FilterError {
    pub(crate) fn value(key: &str, value: &str, expected: &'static str) -> Self {
        Self::Value { key: key.to_owned(), value: value.to_owned(), expected }
    }
}

/// The properties of a network or volume that a [`ListFilter`] tests.
#[derive(Debug, Clone, Copy)]
pub struct Subject<'a> {
    pub id: &'a str,
    pub name: &'a str,
    pub driver: &'a str,
    /// `local` for an object of this host, `swarm` for an object of the mesh.
    pub scope: &'a str,
    pub labels: &'a BTreeMap<String, String>,
    /// True for the networks `bridge`, `host` and `none`.
    pub built_in: bool,
}

/// The conditions of `network ls` or `volume ls`. Every key must match. Several values of one key
/// are alternatives, except for labels, which must all match.
#[derive(Debug, Clone, Default)]
pub struct ListFilter {
    ids: Vec<String>,
    names: Vec<regex_lite::Regex>,
    drivers: Vec<String>,
    scopes: Vec<String>,
    labels: Vec<String>,
    built_in: Vec<bool>,
    /// Selects only unused objects if true, and only used objects if false. The caller tests this
    /// condition, because it needs the list of containers.
    pub dangling: Option<bool>,
}

impl ListFilter {
    /// Parses the `KEY=VALUE` conditions of `network ls`.
    pub fn networks(texts: &[String]) -> Result<Self, FilterError> {
        Self::parse(texts, &["dangling", "driver", "id", "label", "name", "scope", "type"])
    }

    /// Parses the `KEY=VALUE` conditions of `volume ls`.
    pub fn volumes(texts: &[String]) -> Result<Self, FilterError> {
        Self::parse(texts, &["dangling", "driver", "label", "name"])
    }

    fn parse(texts: &[String], supported: &'static [&'static str]) -> Result<Self, FilterError> {
        let mut filter = Self::default();
        for text in texts {
            let (key, value) = split(text, supported)?;
            let invalid = |expected| FilterError::value(key, value, expected);
            match (key, value) {
                ("dangling", _) => filter.dangling = Some(boolean(key, value)?),
                ("driver", _) => filter.drivers.push(value.to_owned()),
                ("id", _) => filter.ids.push(value.to_owned()),
                ("label", _) => filter.labels.push(value.to_owned()),
                ("name", _) => {
                    filter.names.push(regex_lite::Regex::new(value).map_err(|_| invalid("a regular expression"))?);
                }
                ("scope", _) => filter.scopes.push(value.to_owned()),
                ("type", "builtin" | "custom") => filter.built_in.push(value == "builtin"),
                _ => return Err(invalid("builtin or custom")),
            }
        }
        Ok(filter)
    }

    /// Returns true if `subject` meets every condition other than `dangling`.
    pub fn fits(&self, subject: &Subject<'_>) -> bool {
        fn any<T>(values: &[T], fits: impl Fn(&T) -> bool) -> bool {
            values.is_empty() || values.iter().any(fits)
        }
        let Self { ids, names, drivers, scopes, labels, built_in, dangling: _ } = self;
        any(ids, |id| subject.id.starts_with(id))
            && any(names, |name| name.is_match(subject.name))
            && any(drivers, |driver| driver == subject.driver)
            && any(scopes, |scope| scope == subject.scope)
            && any(built_in, |built_in| *built_in == subject.built_in)
            && labels.iter().all(|label| has_label(subject.labels, label))
    }
}

/// The conditions of a `prune` command, which must all match.
#[derive(Debug, Clone, Default)]
pub struct PruneFilter {
    /// Each label as `KEY[=VALUE]`, with true if it is required and false if it is excluded.
    labels: Vec<(String, bool)>,
    until: Option<Nanos>,
}

impl PruneFilter {
    /// Parses `label=`, `label!=` and `until=` conditions. `parse_time` reads the value of `until`.
    pub fn parse(texts: &[String], parse_time: impl Fn(&str) -> Option<Nanos>) -> Result<Self, FilterError> {
        let mut filter = Self::default();
        for text in texts {
            match split(text, &["label", "label!", "until"])? {
                ("until", value) => {
                    let time = parse_time(value).ok_or_else(|| FilterError::value("until", value, TIME))?;
                    filter.until = Some(filter.until.map_or(time, |earlier| earlier.min(time)));
                }
                (key, value) => filter.labels.push((value.to_owned(), key == "label")),
            }
        }
        Ok(filter)
    }

    /// Returns true if an object with these labels and this creation time may be removed.
    pub fn fits(&self, labels: &BTreeMap<String, String>, created: Nanos) -> bool {
        self.labels.iter().all(|(label, wanted)| has_label(labels, label) == *wanted)
            && self.until.is_none_or(|until| created < until)
    }
}

/// Describes the valid values of `until` in an error message.
pub(crate) const TIME: &str = "a time or a duration";

/// Splits a condition into its key and value, and checks that the key is supported.
pub(crate) fn split<'a>(text: &'a str, supported: &'static [&'static str]) -> Result<(&'a str, &'a str), FilterError> {
    let unknown = || FilterError::Key { key: text.split('=').next().unwrap_or(text).to_owned(), supported };
    text.split_once('=').filter(|(key, _)| supported.contains(key)).ok_or_else(unknown)
}

/// Parses the value of a condition such as `dangling=true`.
pub fn boolean(key: &str, value: &str) -> Result<bool, FilterError> {
    match value {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(FilterError::value(key, value, "true or false")),
    }
}

/// Returns true if `labels` has the label `wanted`, which is written as `KEY[=VALUE]`.
pub fn has_label(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    match wanted.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
        None => labels.contains_key(wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn values_of_one_key_are_alternatives_except_for_labels() {
        let labels = BTreeMap::from([("a".to_owned(), "1".to_owned())]);
        let subject =
            Subject { id: "abc", name: "web", driver: "bridge", scope: "local", labels: &labels, built_in: false };
        let fits = |line| ListFilter::networks(&texts(line)).unwrap().fits(&subject);
        for line in ["", "name=db name=we", "name=^web$", "id=ab type=custom", "label=a label=a=1"] {
            assert!(fits(line), "{line}");
        }
        for line in ["name=^eb", "name=web driver=host", "type=builtin", "label=a label=b", "label=a=2", "scope=swarm"]
        {
            assert!(!fits(line), "{line}");
        }
    }

    #[test]
    fn unknown_keys_and_invalid_values_are_rejected() {
        for line in ["colour=red", "name", "name=(", "type=other", "dangling=perhaps"] {
            assert!(ListFilter::networks(&texts(line)).is_err(), "{line}");
        }
        assert!(ListFilter::volumes(&texts("type=custom")).is_err());
        assert!(PruneFilter::parse(&texts("until=soon"), |_| None).is_err());
    }

    #[test]
    fn prune_keeps_excluded_labels_and_recent_objects() {
        let filter = PruneFilter::parse(&texts("label!=keep until=10"), |text| text.parse().ok()).unwrap();
        assert!(filter.fits(&BTreeMap::new(), 9));
        assert!(!filter.fits(&BTreeMap::new(), 10));
        assert!(!filter.fits(&[("keep".to_owned(), String::new())].into(), 9));
    }
}
