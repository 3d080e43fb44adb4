//! A snapshot, compiled for serving. All workers share it, and each change replaces it whole.

use crate::balance::Balancer;
use crate::middleware::Chain;
use crate::stats::RouteStats;
use crate::tls::Tls;
use http::HeaderValue;
use routes::snapshot::Pool;
use routes::table::Table;
use routes::upstream::Endpoint;
use routes::{Route, Snapshot};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The compiled form of a snapshot.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    pub(crate) snapshot: Arc<Snapshot>,
    /// The pools that replace those of the snapshot.
    patched: BTreeMap<Endpoint, Pool>,
    /// Its answers are positions in `routes`.
    pub(crate) table: Arc<Table>,
    pub(crate) routes: Vec<Arc<ActiveRoute>>,
    pub(crate) tls: Arc<Tls>,
    /// True if a rule needs the forwarding headers to be in place before routing.
    pub(crate) rules_test_forwarding: bool,
    /// The `Alt-Svc` header (RFC 7838) of each port that serves HTTP/3.
    alt_svc: Vec<(u16, HeaderValue)>,
}

/// A route with its state. A long request holds only this, and not the whole [`Config`].
#[derive(Debug)]
pub(crate) struct ActiveRoute {
    pub(crate) route: Route,
    pub(crate) party: serve::limiter::Party,
    /// The name of the project that owns the route. An operator's route has none.
    pub(crate) project: Option<String>,
    pub(crate) chain: Chain,
    pub(crate) balancer: Balancer,
    pub(crate) stats: RouteStats,
}

impl ActiveRoute {
    fn new(route: &Route, snapshot: &Snapshot, old: Option<&Self>) -> Arc<Self> {
        let party = crate::clients::party(route, &snapshot.projects);
        Arc::new(Self {
            route: route.clone(),
            project: crate::clients::project(&party, snapshot).map(str::to_owned),
            party,
            chain: Chain::new(route, snapshot, old.map(|old| &old.chain)),
            balancer: Balancer::new(route, snapshot, old.map(|old| &old.balancer)),
            stats: RouteStats::new(route, snapshot, old.map(|old| &old.stats)),
        })
    }

    /// Returns the endpoints of the targets, and those that the middlewares call.
    fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        let called = self.route.middlewares.iter().filter_map(crate::middleware::called_endpoint);
        self.route.targets.iter().map(|target| &target.endpoint).chain(called)
    }
}

impl Config {
    /// Compiles `snapshot`. A route takes over the state of the `previous` route with its name.
    pub(crate) fn new(snapshot: Snapshot, previous: Option<&Self>) -> Self {
        let tls = Arc::new(Tls::new(&snapshot, previous.map(|config| &*config.tls)));
        let old_routes = previous.map_or(&[][..], |config| config.routes.as_slice());
        let previous: HashMap<&str, &ActiveRoute> =
            old_routes.iter().map(|old| (old.route.name.as_str(), &**old)).collect();
        let activate = |route: &Route| ActiveRoute::new(route, &snapshot, previous.get(route.name.as_str()).copied());
        let rules_test_forwarding = snapshot.routes.iter().any(|route| crate::forwarded::is_tested_by(&route.rule));
        let routes: Vec<_> = snapshot.routes.iter().map(activate).collect();
        let chains = routes.iter().map(|active| (&active.party, &active.chain));
        crate::middleware::share_clients(chains, old_routes.iter().map(|active| &active.chain));
        let announce = |port| Some((port, HeaderValue::try_from(format!("h3=\":{port}\"; ma=86400")).ok()?));
        let with_http3 = snapshot.entry_points.iter().filter(|entry_point| entry_point.http3);
        let alt_svc = with_http3.filter_map(|entry_point| announce(entry_point.port)).collect();
        Self {
            alt_svc,
            table: Arc::new(Table::new(&snapshot.routes, &snapshot.entry_points)),
            routes,
            tls,
            rules_test_forwarding,
            snapshot: Arc::new(snapshot),
            patched: BTreeMap::new(),
        }
    }

    /// Returns this configuration with the `pools` of a patch. Only the routes whose backends
    /// change are compiled again.
    pub(crate) fn patch(&self, mut pools: Vec<Pool>) -> Self {
        pools.retain(|pool| self.patched.get(&pool.endpoint) != Some(pool));
        let mut next = self.clone();
        next.patched.extend(pools.iter().map(|pool| (pool.endpoint.clone(), pool.clone())));
        for (position, active) in self.routes.iter().enumerate() {
            let uses = |pool: &&Pool| active.endpoints().any(|endpoint| *endpoint == pool.endpoint);
            if pools.iter().any(|pool| uses(&pool)) {
                let pools = next.pools().filter(uses).cloned().collect();
                let projects = self.snapshot.projects.clone();
                let part = Snapshot { node: self.snapshot.node.clone(), projects, pools, ..Snapshot::default() };
                next.routes[position] = ActiveRoute::new(&active.route, &part, Some(active));
            }
        }
        next
    }

    /// Returns the current pools.
    pub(crate) fn pools(&self) -> impl Iterator<Item = &Pool> {
        let unchanged = self.snapshot.pools.iter().filter(|pool| !self.patched.contains_key(&pool.endpoint));
        unchanged.chain(self.patched.values())
    }

    /// Returns the header that tells a client of `port` about HTTP/3, if the port serves it.
    pub(crate) fn alt_svc(&self, port: u16) -> Option<&HeaderValue> {
        self.alt_svc.iter().find(|(found, _)| *found == port).map(|(_, value)| value)
    }

    /// Returns true if the snapshot has a certificate for `host`, which is in lower case.
    pub(crate) fn has_certificate(&self, host: &str) -> bool {
        self.tls.has_certificate(host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::{from_value, json};

    fn pool(service: u8, count: u8) -> Pool {
        let backend =
            |last| json!({"name": format!("s{service}.{last}"), "address": format!("10.0.{service}.{last}:80")});
        let backends: Vec<_> = (0..count).map(backend).collect();
        from_value(json!({"endpoint": endpoint(service), "backends": backends})).unwrap()
    }

    fn endpoint(service: u8) -> Endpoint {
        Endpoint { service: format!("s{service}"), port: 80 }
    }

    /// Each route has two targets, and asks a third service for permission.
    fn route(number: u8) -> Route {
        let auth = json!({"forward_auth": {"address": "http://auth", "endpoint": endpoint(number + 2)}});
        let targets =
            [number, number + 1].map(|service| routes::upstream::Target { endpoint: endpoint(service), weight: 1 });
        let plain = Route::from_address(&format!("r{number}.test")).unwrap();
        Route { targets: targets.into(), middlewares: vec![from_value(auth).unwrap()], ..plain }
    }

    fn backends(config: &Config) -> Vec<String> {
        let describe = |active: &Arc<ActiveRoute>| {
            let mut balanced: Vec<_> = active.balancer.view().backends.iter().map(|it| it.backend.address).collect();
            balanced.sort();
            let counted: Vec<_> = active.stats.backends().iter().map(|it| it.backend.address).collect();
            format!("{balanced:?} {counted:?} {:?}", active.chain)
        };
        config.routes.iter().map(describe).collect()
    }

    proptest! {
        #[test]
        fn patches_give_the_backends_of_a_whole_snapshot(steps in prop::collection::vec((0..6_u8, 0..3_u8), 1..8)) {
            let pools = (0..6).map(|service| pool(service, 1)).collect();
            let mut whole = Snapshot { routes: (0..4).map(route).collect(), pools, ..Snapshot::default() };
            let mut config = Config::new(whole.clone(), None);
            let mut patch = BTreeMap::new();
            for (service, count) in steps {
                whole.pools[usize::from(service)] = pool(service, count);
                patch.insert(service, pool(service, count));
                let next = config.patch(patch.values().cloned().collect());
                prop_assert_eq!(backends(&next), backends(&Config::new(whole.clone(), None)));
                let compiled = next.routes.iter().zip(&config.routes).filter(|(new, old)| !Arc::ptr_eq(new, old));
                prop_assert!(compiled.count() <= 3);
                config = next;
            }
        }
    }
}
