//! The routes and the readiness check that a service declares under `x-mesh`.
//!
//! A service of a stack has them in its spec. A container of `compose up` has them in the label
//! [`LABEL`].

use crate::route::{Route, Source};
use crate::upstream::{Check, Probe};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The container label whose value is a [`Declared`] in JSON, with a version.
pub const LABEL: &str = "shoal.routes";
/// The version of the label's format.
const VERSION: u32 = 1;

/// The routes and the readiness check of one service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Declared {
    /// The name by which routes lead to the service: `PROJECT_SERVICE`.
    pub service: String,
    /// The routes under their own names. [`owned`] makes the names unique in a mesh.
    pub routes: Vec<Route>,
    pub ready: Option<Readiness>,
}

/// A condition that an instance must meet to get traffic. A failure does not restart the instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    /// The node runs this check, which must name its port.
    Check(Check),
    /// The container's health check decides.
    Healthcheck,
}

/// A label or a list of routes that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DeclaredError(String);

impl Declared {
    /// Returns the value of [`LABEL`], or `None` if nothing is declared.
    #[must_use]
    pub fn to_label(&self) -> Option<String> {
        let mut value = serde_json::to_value(self).ok().filter(|_| !self.routes.is_empty() || self.ready.is_some())?;
        value["v"] = VERSION.into();
        Some(value.to_string())
    }

    /// Reads and checks [`LABEL`] among a container's labels. Returns `None` if it is missing.
    ///
    /// # Errors
    /// Fails if the label is invalid or has another version.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Option<Self>, DeclaredError> {
        let Some(text) = labels.get(LABEL) else { return Ok(None) };
        let fail = |cause: &dyn fmt::Display| DeclaredError(format!("failed to read the label {LABEL}: {cause}"));
        let mut fields: serde_json::Map<_, _> = serde_json::from_str(text).map_err(|error| fail(&error))?;
        if fields.remove("v") != Some(VERSION.into()) {
            return Err(fail(&"it has another version; run `shoal compose up` again"));
        }
        let declared: Self = serde_json::from_value(fields.into()).map_err(|error| fail(&error))?;
        check_routes(&declared.routes).map_err(|error| fail(&error))?;
        declared.ready.iter().try_for_each(Readiness::validate).map_err(|error| fail(&error))?;
        Ok(Some(declared))
    }
}

/// Returns the routes of the service `owner` as a node serves them: named `OWNER-NAME`, and with
/// the service as their source.
pub fn owned<'a>(owner: &'a str, routes: &'a [Route]) -> impl Iterator<Item = Route> + 'a {
    routes.iter().map(move |route| Route {
        name: format!("{owner}-{}", route.name),
        source: Source::Compose(owner.to_owned()),
        ..route.clone()
    })
}

/// Checks the routes of one service.
///
/// # Errors
/// Fails if a route is invalid, or if two have the same name.
pub fn check_routes(routes: &[Route]) -> Result<(), DeclaredError> {
    let mut names = BTreeSet::new();
    routes.iter().try_for_each(|route| match names.insert(&route.name) {
        true => route.check().map_err(|error| DeclaredError(error.to_string())),
        false => Err(DeclaredError(format!("two routes have the name {:?}", route.name))),
    })
}

impl Readiness {
    /// Returns the check that the node must run.
    #[must_use]
    pub fn check(&self) -> Option<&Check> {
        match self {
            Self::Check(check) => Some(check),
            Self::Healthcheck => None,
        }
    }

    /// Checks every setting.
    ///
    /// # Errors
    /// Fails if the check cannot be run as written.
    pub fn validate(&self) -> Result<(), DeclaredError> {
        match self.check() {
            None => Ok(()),
            Some(Check { port: None, .. }) => Err(DeclaredError("the check needs a port".to_owned())),
            Some(check) => crate::route::check::health_check(check).map_err(DeclaredError),
        }
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(Check { probe, port, interval_ms, .. }) = self.check() else { return f.write_str("a command") };
        write!(f, "{probe} on port {}, every {interval_ms} ms", port.unwrap_or_default())
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp => f.write_str("the TCP check"),
            Self::Http { method, path, .. } => write!(f, "{method} {path}"),
            Self::Grpc { .. } => f.write_str("the gRPC check"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(label: &str) -> Result<Option<Declared>, DeclaredError> {
        Declared::from_labels(&[(LABEL.to_owned(), label.to_owned())].into())
    }

    #[test]
    fn only_a_valid_label_of_this_version_is_read() {
        let route = r#"{"name": "a", "rule": "Host(`a.test`)", "targets": [{"endpoint": {"service": "s", "port": 1}, "weight": 1}]}"#;
        let route: Route = serde_json::from_str(route).unwrap();
        let mut declared = Declared { service: "s".to_owned(), routes: vec![route.clone()], ready: None };
        let label = declared.to_label().unwrap();
        assert_eq!(read(&label), Ok(Some(declared.clone())));
        assert!(read(&label.replace(r#""v":1"#, r#""v":2"#)).unwrap_err().0.contains("another version"));
        assert!(read("[]").is_err());
        declared.routes.push(route);
        assert!(read(&declared.to_label().unwrap()).unwrap_err().0.contains("two routes"));
        assert_eq!(Declared::default().to_label(), None);
    }
}
