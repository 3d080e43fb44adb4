//! Reads the options of one router, service or middleware.

use crate::rule::parse_network;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::str::FromStr;

/// An error is a sentence that names a label.
pub(super) type Read<T> = Result<T, String>;

/// The labels that share a prefix such as `traefik.http.routers.shop`. Reading an option removes
/// it, so the options that remain at the end are those that shoal does not support.
#[derive(Debug, Clone, Default)]
pub(super) struct Section<'a> {
    pub(super) prefix: String,
    /// The key is the rest of the label after the prefix, in lower case.
    options: BTreeMap<String, Label<'a>>,
}

#[derive(Debug, Clone, Copy)]
struct Label<'a> {
    key: &'a str,
    value: &'a str,
}

impl<'a> Section<'a> {
    pub(super) fn new(prefix: String) -> Self {
        Self { prefix, options: BTreeMap::new() }
    }

    /// Adds a label. Fails if another spelling of its key has another value.
    pub(super) fn insert(&mut self, option: &str, key: &'a str, value: &'a str) -> Read<()> {
        match self.options.insert(option.to_owned(), Label { key, value: value.trim() }) {
            Some(old) if old.value != value.trim() => Err(format!("the labels {} and {key} differ", old.key)),
            _ => Ok(()),
        }
    }

    /// Returns true if both sections have the same options with the same values.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        let same = |(own, other): ((&String, &Label<'_>), (&String, &Label<'_>))| {
            own.0 == other.0 && own.1.value == other.1.value
        };
        self.options.len() == other.options.len() && self.options.iter().zip(&other.options).all(same)
    }

    /// Returns the [`size`] of all labels.
    pub(super) fn bytes(&self, item_bytes: usize) -> usize {
        self.options.values().map(|label| size(label.key, label.value, item_bytes)).sum()
    }

    /// Returns the first word of the first option, such as `basicauth`.
    pub(super) fn first_word(&self) -> String {
        self.options.keys().next().and_then(|option| option.split('.').next()).unwrap_or_default().to_owned()
    }

    pub(super) fn has(&self, option: &str) -> bool {
        self.options.contains_key(option)
    }

    /// Returns the label of `option` as it was written, or as it would be written.
    pub(super) fn label(&self, option: &str) -> String {
        self.options.get(option).map_or_else(|| format!("{}.{option}", self.prefix), |label| label.key.to_owned())
    }

    /// Runs `read` on the options below `name`, and fails if it leaves any. Returns `None` if there
    /// are none, or if the label `name` itself is false.
    pub(super) fn group<T>(&mut self, name: &str, read: impl FnOnce(&mut Self) -> Read<T>) -> Read<Option<T>> {
        let mut group = Self::new(format!("{}.{name}", self.prefix));
        self.options.retain(|option, label| {
            let rest = option.strip_prefix(name).and_then(|rest| rest.strip_prefix('.'));
            rest.map(|rest| group.options.insert(rest.to_owned(), *label)).is_none()
        });
        // As in Traefik, the label `name` with an empty value switches the group on.
        let is_present = self.has(name) || !group.options.is_empty();
        if !self.switch(name)?.unwrap_or(is_present) {
            return Ok(None);
        }
        let value = read(&mut group)?;
        group.finish().map(|()| Some(value))
    }

    /// Fails if an option has not been read.
    pub(super) fn finish(&self) -> Read<()> {
        let unread = self.options.values().next();
        unread.map_or(Ok(()), |label| Err(format!("shoal does not support the label {}", label.key)))
    }

    /// Removes the options that start with one of `prefixes`, and returns a note for each.
    pub(super) fn skip(&mut self, prefixes: &[&str]) -> Vec<String> {
        let skipped = self.options.extract_if(.., |option, _| prefixes.iter().any(|prefix| option.starts_with(prefix)));
        skipped.map(|(_, label)| format!("the label {} has no effect in shoal", label.key)).collect()
    }

    /// Reads an option with `parse`, whose error describes the valid values. An empty value counts
    /// as absent, because it usually comes from an unset variable.
    pub(super) fn parsed<T>(
        &mut self,
        option: &str,
        parse: impl FnOnce(&'a str) -> Result<T, &'static str>,
    ) -> Read<Option<T>> {
        let Some(Label { key, value }) = self.options.remove(option).filter(|label| !label.value.is_empty()) else {
            return Ok(None);
        };
        parse(value).map(Some).map_err(|expected| format!("the label {key} is \"{value}\", but must be {expected}"))
    }

    pub(super) fn text(&mut self, option: &str) -> Option<String> {
        self.options.remove(option).map(|label| label.value.to_owned()).filter(|value| !value.is_empty())
    }

    pub(super) fn required(&mut self, option: &str) -> Read<String> {
        self.text(option).ok_or_else(|| format!("the label {} is missing", self.label(option)))
    }

    /// Reads a list with commas between its items.
    pub(super) fn list(&mut self, option: &str) -> Vec<String> {
        self.text(option).iter().flat_map(|text| items(text)).map(str::to_owned).collect()
    }

    /// Reads a list and parses each item.
    pub(super) fn parsed_list<T>(&mut self, option: &str, parse: fn(&str) -> Result<T, &'static str>) -> Read<Vec<T>> {
        self.parsed(option, |text| items(text).map(parse).collect()).map(Option::unwrap_or_default)
    }

    /// Reads the options `OPTION.NAME`. The names keep their spelling, and values may be empty.
    pub(super) fn map(&mut self, option: &str) -> Vec<(String, String)> {
        let prefix = format!("{option}.");
        let entries = self.options.extract_if(.., |option, _| option.starts_with(&prefix));
        let name = |option: &str, key: &str| key[key.len() - (option.len() - prefix.len())..].to_owned();
        entries.map(|(option, label)| (name(&option, label.key), label.value.to_owned())).collect()
    }

    pub(super) fn switch(&mut self, option: &str) -> Read<Option<bool>> {
        self.parsed(option, |text| boolean(text).ok_or("true or false"))
    }

    /// Reads a switch that is off by default.
    pub(super) fn flag(&mut self, option: &str) -> Read<bool> {
        self.switch(option).map(Option::unwrap_or_default)
    }

    /// Reads a switch for which shoal supports only the default, which is off.
    pub(super) fn off(&mut self, option: &str) -> Read<()> {
        let off = |text| (boolean(text) == Some(false)).then_some(()).ok_or("false, because shoal lacks this feature");
        self.parsed(option, off).map(drop)
    }

    pub(super) fn number<T: FromStr>(&mut self, option: &str) -> Read<Option<T>> {
        self.parsed(option, |text| text.parse().map_err(|_| "a whole number in the option's range"))
    }

    /// Reads a duration in milliseconds. A number without a unit means seconds.
    pub(super) fn duration(&mut self, option: &str) -> Read<Option<u64>> {
        self.parsed(option, |text| {
            let seconds = text.parse::<u64>().ok().and_then(|seconds| seconds.checked_mul(1_000));
            seconds.or_else(|| text::quantity::parse_duration_ms(text).ok()).ok_or("a duration such as 10s")
        })
    }

    pub(super) fn networks(&mut self, option: &str) -> Read<Vec<IpNet>> {
        self.parsed_list(option, |text| parse_network(text).map_err(|_| "a list of IP addresses and networks"))
    }
}

/// Returns the length of a label, and `item_bytes` more for each item of its value.
pub(super) fn size(key: &str, value: &str, item_bytes: usize) -> usize {
    key.len() + value.len() + item_bytes * value.split(',').count()
}

/// Parses a switch as Go does.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Some(true),
        "false" | "f" | "0" => Some(false),
        _ => None,
    }
}

fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}
