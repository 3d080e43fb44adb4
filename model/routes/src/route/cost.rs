//! The memory and time that a route takes on every node, in points.

use super::{Kind, Route};
use crate::expression::Expression;
use crate::middleware::Middleware;
use crate::rule::Rule;

/// The points of all routes of a project. They suffice for about 1,800 plain routes.
pub const PROJECT_COST_MAX: usize = 250_000;
/// The balancer and the statistics of one target.
const TARGET: usize = 100;
/// A rate limit. Each takes a part of the clients that the proxy remembers for the project.
const RATE_LIMIT: usize = 2_000;
/// The ranges into which an allow list is split around those of containers.
const ALLOW_LIST: usize = 50;
/// A health check of one target in each millisecond.
const CHECK: usize = 500_000;
/// The factor for the rule of a TCP route, because the proxy does not pace connections.
const TCP_FACTOR: usize = 256;
/// The bytes of settings that cost one point.
const POINT_BYTES: usize = 16;

impl Route {
    /// Returns the route's part of [`PROJECT_COST_MAX`].
    #[must_use]
    pub fn cost(&self) -> usize {
        let factor = if self.kind == Kind::Tcp { TCP_FACTOR } else { 1 };
        let rule: usize = self.rule.expressions().into_iter().map(Expression::size).sum();
        // The table ranks the rule once for each of its hosts.
        let ranking = self.rule.required_hosts().map_or(0, |hosts| hosts.len()) * self.rule.as_str().len() / 64;
        let interval = self.upstream.check.as_ref().and_then(|check| usize::try_from(check.interval_ms).ok());
        let targets = self.targets.len().max(1) * (TARGET + interval.map_or(0, |ms| CHECK / ms.max(1)));
        let middlewares: usize = self.middlewares.iter().map(Middleware::cost).sum();
        // Each further target copies the upstream's settings, and its check the headers.
        let headers =
            self.middlewares.iter().filter(|step| interval.is_some() && matches!(step, Middleware::Headers(_)));
        let copied = points(&self.upstream) + headers.map(Middleware::size).sum::<usize>();
        points(self) + rule * factor + ranking + targets + middlewares + self.targets.len().saturating_sub(1) * copied
    }

    /// Returns a fault if the proxy refuses to run one of the route's regular expressions.
    #[must_use]
    pub fn size_fault(&self) -> Option<String> {
        let others: Vec<Expression> = self.middlewares.iter().flat_map(Middleware::expressions).collect();
        self.rule.expressions().into_iter().chain(&others).find_map(|expression| expression.check_size().err())
    }

    /// Makes the route answer 503 at little cost. It keeps at least its requests, because a broader
    /// route may lack its log-in.
    pub fn shed(&mut self, fault: String) {
        self.fault = Some(fault);
        self.targets.clear();
        self.middlewares.clear();
        self.upstream = crate::upstream::Upstream::default();
        if let Ok(rule) = Rule::for_hosts(self.kind, self.rule.required_hosts().unwrap_or_default()) {
            self.rule = rule;
            self.priority = Some(i64::MAX);
        }
    }
}

impl Middleware {
    /// Returns the size of the settings in points. Reading one takes a request about one step.
    #[must_use]
    pub fn size(&self) -> usize {
        points(self)
    }

    fn cost(&self) -> usize {
        let table = if matches!(self, Self::RateLimit(_)) { RATE_LIMIT } else { 0 };
        let parts = if matches!(self, Self::IpAllowList(_)) { ALLOW_LIST } else { 0 };
        table + parts + self.expressions().iter().map(Expression::size).sum::<usize>()
    }

    fn expressions(&self) -> Vec<Expression> {
        let texts = match self {
            Self::RedirectRegex { regex, .. } | Self::ReplacePathRegex { regex, .. } => vec![regex],
            Self::ForwardAuth(auth) => auth.response_headers_regex.iter().collect(),
            Self::Headers(headers) => headers.cors.iter().flat_map(|cors| &cors.origin_regexes).collect(),
            Self::RateLimit(_)
            | Self::BasicAuth(_)
            | Self::RedirectScheme { .. }
            | Self::StripPrefix { .. }
            | Self::AddPrefix { .. }
            | Self::IpAllowList(_)
            | Self::IpDenyList(_)
            | Self::Buffering(_)
            | Self::Compress(_)
            | Self::ErrorPage(_) => Vec::new(),
        };
        texts.into_iter().filter_map(|text| Expression::new(text).ok()).collect()
    }
}

fn points(settings: &impl serde::Serialize) -> usize {
    serde_json::to_vec(settings).expect("the value serializes to JSON").len() / POINT_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_expression_above_the_limit_is_a_fault() {
        let fault = |rule: &str| Route::new("a", rule.parse().unwrap()).size_fault();
        assert_eq!(fault("PathRegexp(`a{16000}`)"), None);
        assert!(fault("PathRegexp(`a{17000}`)").unwrap().contains("too large"));
    }

    #[test]
    fn the_settings_of_the_upstream_count_for_each_target() {
        let cost = |path: &str| {
            let targets = vec![serde_json::json!({"endpoint": {"service": "a", "port": 80}, "weight": 1}); 100];
            let upstream = serde_json::json!({"balancing": {"sticky": {"path": path}}});
            let route = serde_json::json!({"name": "a", "rule": "Host(`a`)", "targets": targets, "upstream": upstream});
            serde_json::from_value::<Route>(route).unwrap().cost()
        };
        assert_eq!(cost(&"/".repeat(1 + POINT_BYTES)) - cost("/"), 100);
    }

    #[test]
    fn expressions_add_up_and_a_shed_route_keeps_its_hosts() {
        let rule = format!("Host(`a`, `b`){}", " && PathRegexp(`a{10000}`)".repeat(25));
        let mut route = Route::new("a", rule.parse().unwrap());
        assert!(route.cost() > PROJECT_COST_MAX);
        route.shed(String::new());
        assert!(route.cost() < 150);
        assert_eq!(route.rule.hosts(), ["a", "b"]);
    }
}
