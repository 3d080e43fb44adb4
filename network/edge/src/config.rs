//! A snapshot, compiled for serving. All workers share it, and a new snapshot replaces it whole.

use crate::balance::Balancer;
use crate::middleware::Chain;
use crate::stats::RouteStats;
use crate::tls::Tls;
use http::HeaderValue;
use routes::table::Table;
use routes::{Route, Snapshot};
use std::collections::HashMap;
use std::sync::Arc;

/// The compiled form of a snapshot.
#[derive(Debug)]
pub(crate) struct Config {
    pub(crate) snapshot: Snapshot,
    /// Its answers are positions in `routes`.
    pub(crate) table: Table,
    pub(crate) routes: Vec<Arc<ActiveRoute>>,
    pub(crate) tls: Tls,
    /// True if a rule needs the forwarding headers to be in place before routing.
    pub(crate) rules_test_forwarding: bool,
    /// The `Alt-Svc` header (RFC 7838) of each port that serves HTTP/3.
    alt_svc: Vec<(u16, HeaderValue)>,
}

/// A route with its state. A long request holds only this, and not the whole [`Config`].
#[derive(Debug)]
pub(crate) struct ActiveRoute {
    pub(crate) route: Route,
    pub(crate) chain: Chain,
    pub(crate) balancer: Balancer,
    pub(crate) stats: RouteStats,
}

impl Config {
    /// Compiles `snapshot`. A route takes over the state of the `previous` route with its name.
    pub(crate) fn new(snapshot: Snapshot, previous: Option<&Self>) -> Self {
        let tls = Tls::new(&snapshot, previous.map(|config| &config.tls));
        let previous = previous.iter().flat_map(|config| &config.routes);
        let previous: HashMap<&str, &ActiveRoute> = previous.map(|old| (old.route.name.as_str(), &**old)).collect();
        let activate = |route: &Route| {
            let old = previous.get(route.name.as_str());
            Arc::new(ActiveRoute {
                route: route.clone(),
                chain: Chain::new(route, &snapshot, old.map(|old| &old.chain)),
                balancer: Balancer::new(route, &snapshot, old.map(|old| &old.balancer)),
                stats: RouteStats::new(route, &snapshot, old.map(|old| &old.stats)),
            })
        };
        let rules_test_forwarding = snapshot.routes.iter().any(|route| crate::forwarded::is_tested_by(&route.rule));
        let routes = snapshot.routes.iter().map(activate).collect();
        let announce = |port| Some((port, HeaderValue::try_from(format!("h3=\":{port}\"; ma=86400")).ok()?));
        let with_http3 = snapshot.entry_points.iter().filter(|entry_point| entry_point.http3);
        let alt_svc = with_http3.filter_map(|entry_point| announce(entry_point.port)).collect();
        Self {
            alt_svc,
            table: Table::new(&snapshot.routes, &snapshot.entry_points),
            routes,
            tls,
            rules_test_forwarding,
            snapshot,
        }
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
