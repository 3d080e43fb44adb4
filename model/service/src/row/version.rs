//! The version of a service row, which keeps nodes from acting on options that they do not know.
//! See [`Feature`] for the rules.

use super::ServiceRow;
use crate::node::Node;
use crate::spec::{Feature, Service, ServiceError};
use std::collections::BTreeSet;
use thiserror::Error;

/// The version of a row that needs no feature.
const PLAIN: u32 = 1;
/// The version of a row that lists features.
const WITH_FEATURES: u32 = 2;

/// The reason why this node does not act on a service row.
#[derive(Debug, Clone, PartialEq, Error)]
pub enum RowError {
    #[error("unsupported row version {version}, expected {PLAIN} or {WITH_FEATURES}")]
    Version { version: u32 },
    #[error("the service needs the feature {name}; upgrade shoal on this node")]
    Unknown { name: String },
    /// The row lists a feature but has none of its options.
    #[error("an older node rewrote the service without its {name} options; remove it and create it again")]
    Stripped { name: String },
    #[error(transparent)]
    Spec(#[from] ServiceError),
}

impl ServiceRow {
    /// Returns the features of the current spec and of the previous one, which any node may restore
    /// in a rollback.
    #[must_use]
    pub fn required_features(&self) -> BTreeSet<Feature> {
        let previous = self.previous.iter().flat_map(|spec| spec.required_features());
        previous.chain(self.spec.required_features()).collect()
    }

    /// Sets `v` and `features` to match the specs. Call this before writing a changed row.
    pub fn set_version(&mut self) {
        self.features = self.required_features().iter().map(ToString::to_string).collect();
        self.v = if self.features.is_empty() { PLAIN } else { WITH_FEATURES };
    }

    /// Checks that this build understands the whole row, and validates the current spec.
    pub fn accept(&self) -> Result<Service, RowError> {
        if !matches!(self.v, PLAIN | WITH_FEATURES) {
            return Err(RowError::Version { version: self.v });
        }
        if let Some(name) = self.features.difference(&Feature::names()).next() {
            return Err(RowError::Unknown { name: name.clone() });
        }
        let features = self.required_features();
        if let Some(name) = self.features.iter().find(|name| !features.iter().any(|used| used.name() == *name)) {
            return Err(RowError::Stripped { name: name.clone() });
        }
        Ok(Service { features, ..self.spec.clone().accept()? })
    }
}

impl Node {
    /// Returns the first of `features` that the node has not announced.
    #[must_use]
    pub fn missing_feature(&self, features: &BTreeSet<Feature>) -> Option<Feature> {
        features.iter().copied().find(|feature| !self.facts.features.contains(feature.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::tests::service;

    fn on_loopback() -> ServiceRow {
        let mut row = service("db");
        row.spec.ports[0].host_ip = "127.0.0.1".parse().ok();
        row.set_version();
        row
    }

    #[test]
    fn a_row_without_features_is_written_as_before() {
        let mut row = service("db");
        let before = serde_json::to_string(&row).unwrap();
        row.set_version();
        assert_eq!(serde_json::to_string(&row).unwrap(), before);
        assert!(["features", "host_ip", "aliases"].iter().all(|field| !before.contains(field)), "{before}");
    }

    #[test]
    fn a_row_has_version_2_while_either_spec_needs_a_feature() {
        let mut row = on_loopback();
        assert_eq!((row.v, row.features.len()), (2, 1));
        row.previous = Some(Box::new(std::mem::replace(&mut row.spec, service("db").spec)));
        row.set_version();
        assert_eq!((row.v, row.accept().unwrap().features), (2, [Feature::PortAddress].into()));
        row.previous = None;
        row.set_version();
        assert_eq!((row.v, row.features.len()), (1, 0));
    }

    #[test]
    fn a_row_with_an_unknown_or_stripped_feature_is_rejected() {
        let mut newer = on_loopback();
        newer.features.insert("tomorrow".to_owned());
        assert_eq!(newer.accept(), Err(RowError::Unknown { name: "tomorrow".to_owned() }));
        // Simulate a service record that release 0.2.0 has rewritten while resolving a conflict.
        // That release does not know `host_ip` and drops it.
        let mut stripped = on_loopback();
        stripped.spec.ports[0].host_ip = None;
        assert_eq!(stripped.accept(), Err(RowError::Stripped { name: "port-address".to_owned() }));
    }
}
