//! The `filters` parameter of Swarm's lists.

use crate::error::ApiError;
use crate::request::Request;
use std::collections::BTreeMap;

/// The values of each filter key.
#[derive(Debug)]
pub(super) struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Reads the filters of a request. Fails if a key is not among `known`.
    pub(super) fn of(request: &Request, known: &[&str]) -> Result<Self, ApiError> {
        let mut filters = BTreeMap::<String, Vec<String>>::new();
        for text in request.filters()? {
            let (key, value) = text.split_once('=').unwrap_or((&text, ""));
            if !known.contains(&key) {
                return Err(ApiError::bad_request(format!("invalid filter '{key}'")));
            }
            filters.entry(key.to_owned()).or_default().push(value.to_owned());
        }
        Ok(Self(filters))
    }

    /// Returns the values that the request gives for `key`.
    pub(super) fn values(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns true if there is no filter with this key, or if `test` accepts one of its values.
    pub(super) fn any(&self, key: &str, test: impl Fn(&str) -> bool) -> bool {
        self.values(key).is_empty() || self.values(key).iter().any(|value| test(value))
    }

    /// Applies the filters `id` and `name`, which match by prefix.
    pub(super) fn id_and_name(&self, id: &str, name: &str) -> bool {
        self.any("id", |prefix| id.starts_with(prefix)) && self.any("name", |prefix| name.starts_with(prefix))
    }

    /// Returns true if `labels` match every `KEY` or `KEY=VALUE` of the filter `key`.
    pub(super) fn labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(key).iter().all(|wanted| engine::filter::has_label(labels, wanted))
    }

    /// Returns an error if a value of the filter `key` is not among `allowed`.
    pub(super) fn check(&self, key: &str, allowed: &[&str]) -> Result<(), ApiError> {
        match self.values(key).iter().find(|value| !allowed.contains(&value.as_str())) {
            Some(value) => Err(ApiError::bad_request(format!("Invalid {key} filter: '{value}'"))),
            None => Ok(()),
        }
    }
}
