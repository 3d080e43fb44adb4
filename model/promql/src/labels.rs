//! The labels of a series in the form in which the evaluator handles them.

use crate::selector::write_quoted;
use crate::series::{Labels, NAME};
use serde::{Serialize, Serializer};
use std::fmt;
use std::sync::Arc;

/// The labels that describe the metric, and become untrue once a value is computed from it.
pub(crate) const METRIC_LABELS: [&str; 3] = [NAME, "__type__", "__unit__"];

/// Labels as one shared string: the metric's name, then the other names and values in the order of
/// the names, separated by NUL. No value is empty. It is serialized as a map.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LabelSet(Arc<str>);

impl LabelSet {
    /// Takes `text` as it is. A malformed text gives wrong matches, but no panic.
    pub fn from_joined(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns the text that [`Self::from_joined`] takes.
    pub fn joined(&self) -> &str {
        &self.0
    }

    /// Returns the name of the metric, which may be empty.
    pub fn name(&self) -> &str {
        parts(&self.0).next().unwrap_or_default()
    }

    /// Returns the value of `label`. An absent label has the empty value.
    pub fn get(&self, label: &str) -> &str {
        if label == NAME {
            return self.name();
        }
        self.others().find(|(name, _)| *name == label).map_or("", |(_, value)| value)
    }

    /// Returns all names and values, with the name of the metric first.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let name = Some((NAME, self.name())).filter(|(_, name)| !name.is_empty());
        name.into_iter().chain(self.others())
    }

    /// Copies the labels into a map.
    pub fn to_labels(&self) -> Labels {
        self.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Returns a copy in which `label` has `value`. The empty value removes the label.
    #[must_use]
    pub fn with(&self, label: &str, value: &str) -> Self {
        let mut text = String::with_capacity(self.0.len() + label.len() + value.len() + 2);
        push_clean(&mut text, if label == NAME { value } else { self.name() });
        let mut new = Some((label, value)).filter(|_| label != NAME && !value.is_empty());
        for pair in self.others().filter(|(name, _)| *name != label) {
            if let Some(new) = new.take_if(|_| label < pair.0) {
                push_pair(&mut text, new);
            }
            push_pair(&mut text, pair);
        }
        if let Some(new) = new {
            push_pair(&mut text, new);
        }
        Self(text.into())
    }

    /// Returns the labels without those that describe the metric.
    pub(crate) fn without_metric(&self) -> Self {
        let rest = &self.0[self.name().len()..];
        if rest.contains("\0__") {
            let mut text = String::new();
            self.write_kept(&mut text, |name| !is_of_metric(name));
            return Self(text.into());
        }
        if rest.len() == self.0.len() { self.clone() } else { Self(rest.into()) }
    }

    /// Replaces `text` by the joined form of the labels whose names `keep` accepts.
    pub(crate) fn write_kept(&self, text: &mut String, keep: impl Fn(&str) -> bool) {
        text.clear();
        if keep(NAME) {
            text.push_str(self.name());
        }
        for (name, value) in self.others().filter(|(name, _)| keep(name)) {
            text.extend(["\0", name, "\0", value]);
        }
    }

    fn others(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut parts = parts(&self.0).skip(1);
        std::iter::from_fn(move || parts.next().zip(parts.next()))
    }
}

impl From<&Labels> for LabelSet {
    fn from(labels: &Labels) -> Self {
        let mut text = String::new();
        push_clean(&mut text, labels.get(NAME).map_or("", String::as_str));
        for (name, value) in labels.iter().filter(|(name, value)| *name != NAME && !value.is_empty()) {
            push_pair(&mut text, (name, value));
        }
        Self(text.into())
    }
}

impl Serialize for LabelSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

/// Prints `name{label="value", other="value"}`.
impl fmt::Display for LabelSet {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())?;
        if !self.name().is_empty() && self.others().next().is_none() {
            return Ok(());
        }
        out.write_str("{")?;
        for (index, (name, value)) in self.others().enumerate() {
            write!(out, "{}{name}=", if index == 0 { "" } else { ", " })?;
            write_quoted(out, value)?;
        }
        out.write_str("}")
    }
}

impl fmt::Debug for LabelSet {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

pub(crate) fn is_of_metric(label: &str) -> bool {
    METRIC_LABELS.contains(&label)
}

/// Splits at NUL. For pieces this short, a plain loop is faster than `str::split`.
fn parts(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let text = rest?;
        let end = text.bytes().position(|byte| byte == 0);
        rest = end.map(|end| &text[end + 1..]);
        Some(end.map_or(text, |end| &text[..end]))
    })
}

fn push_pair(text: &mut String, (name, value): (&str, &str)) {
    for part in [name, value] {
        text.push('\0');
        push_clean(text, part);
    }
}

fn push_clean(text: &mut String, part: &str) {
    if part.contains('\0') { text.push_str(&part.replace('\0', "\u{fffd}")) } else { text.push_str(part) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_label_set_acts_like_a_map(changes in prop::collection::vec(("[aB_]{1,2}|__name__", "[xy]{0,1}"), 0..8)) {
            let mut map = Labels::new();
            let mut set = LabelSet::default();
            for (label, value) in changes {
                set = set.with(&label, &value);
                prop_assert_eq!(set.get(&label), &value);
                map.insert(label, value);
            }
            prop_assert_eq!(&set, &LabelSet::from(&map));
            map.retain(|_, value| !value.is_empty());
            prop_assert_eq!(&set.to_labels(), &map);
            map.remove(NAME);
            prop_assert_eq!(set.without_metric().to_labels(), map);
        }
    }
}
