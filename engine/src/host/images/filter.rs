//! Filters for listing and pruning images, compatible with docker's.

use super::ImageError;
use super::metadata::created;
use crate::filter::{FilterError, TIME, boolean, has_label, split};
use crate::host::clock;
use crate::time::Nanos;
use image::{ImageRecord, Store};
use oci::config::ImageConfig;

const KEYS: &[&str] = &["dangling", "reference", "label", "label!", "before", "since", "until"];

/// The `KEY=VALUE` conditions that select images.
#[derive(Debug, Default)]
pub struct ImageFilter {
    dangling: Option<bool>,
    references: Vec<String>,
    /// Each label as `KEY[=VALUE]`, with true if it is required and false if it is excluded.
    labels: Vec<(String, bool)>,
    before: Option<Nanos>,
    since: Option<Nanos>,
}

impl ImageFilter {
    /// Parses the conditions. `store` provides the images that `before` and `since` name.
    pub fn parse(store: &Store, texts: &[String]) -> Result<Self, ImageError> {
        let mut filter = Self::default();
        for text in texts {
            let (key, value) = split(text, KEYS)?;
            match key {
                "dangling" => filter.dangling = Some(boolean(key, value)?),
                "reference" => filter.references.push(value.to_owned()),
                "before" => filter.before = Some(created(&store.config(&store.find(value)?)?)),
                "since" => filter.since = Some(created(&store.config(&store.find(value)?)?)),
                "until" => {
                    let until = clock::parse_local(value, clock::now());
                    let until = until.ok_or_else(|| FilterError::value(key, value, TIME))?;
                    filter.before = filter.before.into_iter().chain([until]).min();
                }
                _ => filter.labels.push((value.to_owned(), key == "label")),
            }
        }
        Ok(filter)
    }

    /// Returns true if the image meets every condition.
    pub(super) fn fits(&self, image: &ImageRecord, config: &ImageConfig) -> bool {
        let Self { dangling, references, labels, before, since } = self;
        dangling.is_none_or(|dangling| dangling == image.names.is_empty())
            && (references.is_empty() || image.names.iter().chain(&image.digests).any(|name| self.matches_name(name)))
            && labels.iter().all(|(label, wanted)| has_label(&config.config.labels, label) == *wanted)
            && before.is_none_or(|before| created(config) < before)
            && since.is_none_or(|since| created(config) > since)
    }

    /// Returns true if `name` matches one of the `reference` conditions, or if there are none.
    pub fn matches_name(&self, name: &oci::Reference) -> bool {
        self.references.is_empty()
            || self.references.iter().any(|pattern| {
                let familiar = (name.familiar_name(), name.familiar());
                let full = (name.name(), name.to_string());
                [familiar, full].iter().any(|(bare, whole)| glob(pattern, bare) || glob(pattern, whole))
            })
    }
}

/// Returns `true` if `text` matches the glob `pattern`. `*` and `?` do not match `/`.
fn glob(pattern: &str, text: &str) -> bool {
    let (pattern, text): (Vec<char>, Vec<char>) = (pattern.chars().collect(), text.chars().collect());
    // Dynamic programming: `reachable[j]` is true if the pattern so far matches the first j
    // characters.
    let mut reachable = vec![false; text.len() + 1];
    reachable[0] = true;
    for part in pattern {
        let mut next = vec![false; text.len() + 1];
        for j in 0..=text.len() {
            next[j] = match part {
                '*' => reachable[j] || (j > 0 && next[j - 1] && text[j - 1] != '/'),
                '?' => j > 0 && reachable[j - 1] && text[j - 1] != '/',
                part => j > 0 && reachable[j - 1] && text[j - 1] == part,
            };
        }
        reachable = next;
    }
    reachable[text.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_names_by_component() {
        assert!(glob("alp*", "alpine"));
        assert!(glob("*:3.?", "alpine:3.2"));
        assert!(!glob("*", "user/app"));
        assert!(glob("user/*", "user/app"));
        assert!(!glob("alpine", "alpine:3"));
    }
}
