//! The HTTP routes and the readiness check in a service's spec.

use super::ServiceSpec;
use routes::Route;
use routes::declared::{self, Readiness};

impl ServiceSpec {
    /// Returns the routes of `x-mesh.routes` as a node serves them.
    pub fn declared_routes(&self) -> impl Iterator<Item = Route> {
        declared::owned(&self.name, &self.routes)
    }

    pub(super) fn check_routes(&self) -> Result<(), (&'static str, String)> {
        declared::check_routes(&self.routes).map_err(|error| ("routes", error.to_string()))?;
        let ready = &self.template.ready;
        ready.iter().try_for_each(Readiness::validate).map_err(|error| ("ready", error.to_string()))
    }
}
