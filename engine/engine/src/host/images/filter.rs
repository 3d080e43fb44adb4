//! Filters for listing and pruning images, compatible with docker's.

use super::ImageError;
use super::metadata::created;
use crate::filter::{FilterError, TIME, boolean, has_label, split};
use crate::host::clock;
use image::{ImageRecord, Store};
use oci::config::ImageConfig;
use text::time::Nanos;
use text::wildcard::Pattern;

const KEYS: &[&str] = &["dangling", "reference", "label", "label!", "before", "since", "until"];

/// The `KEY=VALUE` conditions that select images.
#[derive(Debug, Default)]
pub struct ImageFilter {
    dangling: Option<bool>,
    references: Vec<Pattern>,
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
                "reference" => {
                    let malformed = |_| FilterError::value(key, value, "a pattern such as app:1.* or team/[ab]pp");
                    filter.references.push(Pattern::simple(value).map_err(malformed)?);
                }
                "before" => filter.before = Some(created(&store.config(&store.find(value)?)?)),
                "since" => filter.since = Some(created(&store.config(&store.find(value)?)?)),
                "until" => {
                    let until = clock::parse_local(value, kernel::time::now());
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
                let forms = [name.familiar_name(), name.familiar(), name.name(), name.to_string()];
                forms.iter().any(|form| pattern.matches(form.as_bytes()))
            })
    }
}
