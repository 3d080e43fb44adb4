//! The HTTP routes and the readiness check in a service's spec.

use super::ServiceSpec;
use routes::Route;
use routes::declared::{self, Readiness};
use routes::traefik::{self, Workload};

impl ServiceSpec {
    /// Returns the routes of `x-mesh.routes` as a node serves them.
    pub fn declared_routes(&self) -> impl Iterator<Item = Route> {
        declared::owned(&self.name, &self.routes)
    }

    /// Returns the labels for Traefik and the published TCP ports, or `None` without such labels.
    /// Admission and the proxy must both use this, or one would serve what the other has not seen.
    #[must_use]
    pub fn traefik_workload(&self) -> Option<Workload> {
        let mut labels = self.template.container.labels.clone();
        for (key, value) in &self.labels {
            // `traefik.enable=false` keeps a service out, in whichever of the two places it stands.
            if !labels.get(key).is_some_and(|own| traefik::is_disabling(key, own)) {
                labels.insert(key.clone(), value.clone());
            }
        }
        let is_of_traefik = |key: &String| key.to_ascii_lowercase().starts_with("traefik");
        // The labels of compose give the default host.
        labels.retain(|key, _| is_of_traefik(key) || key.starts_with("com.docker.compose."));
        let published = self.ports.iter().filter(|port| port.protocol == container::Protocol::Tcp);
        let ports = published.map(|port| port.target).collect();
        labels.keys().any(is_of_traefik).then(|| Workload { name: self.name.clone(), labels, ports })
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

    #[test]
    fn a_service_that_is_switched_off_has_no_route_however_its_container_spells_true() {
        for spelling in ["true", " T "] {
            let mut spec = ServiceSpec::new("web", "a");
            spec.template.container.labels.insert("traefik.enable".to_owned(), spelling.to_owned());
            spec.labels.insert("traefik.enable".to_owned(), "false".to_owned());
            assert_eq!(spec.traefik_workload().unwrap().labels["traefik.enable"], "false");
        }
    }
}
