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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_never_matches_stays_only_in_a_stored_spec() {
        let routes = vec![Route::new("a", "Host(`a.test/x`)".parse().unwrap())];
        let spec = ServiceSpec { routes, ..ServiceSpec::new("web", "a") };
        assert!(spec.clone().accept().is_ok());
        assert_eq!(spec.accept_new().unwrap_err().field, "routes");
    }
}
