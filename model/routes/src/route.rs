//! The one description of a route.

pub(crate) mod check;
mod cost;

pub use check::RouteError;
pub(crate) use check::{MIDDLEWARES_MAX, PEM_CERTIFICATE, middleware as check_middleware};
pub use cost::PROJECT_COST_MAX;

use crate::middleware::Middleware;
use crate::rule::{Rule, RuleError, quoted};
use crate::upstream::{Target, Upstream};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Sends the requests that match a rule to the instances of one or more services.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct Route {
    /// Unique in a snapshot. Statistics and balancing state are kept by this name.
    pub name: String,
    #[serde(default)]
    pub source: Source,
    #[serde(default)]
    pub kind: Kind,
    pub rule: Rule,
    /// Of several matching routes, the highest priority wins. The default is the rule's length.
    #[serde(default)]
    pub priority: Option<i64>,
    /// Names of entry points. An empty list means ports 80 and 443.
    #[serde(default)]
    pub entry_points: Vec<String>,
    #[serde(default)]
    pub tls: Tls,
    /// Applied to the request in this order, and to the response in reverse order.
    #[serde(default)]
    pub middlewares: Vec<Middleware>,
    /// May be empty if a middleware answers every request, as a redirect does.
    #[serde(default)]
    pub targets: Vec<Target>,
    #[serde(default)]
    pub upstream: Upstream,
    #[serde(default)]
    pub limits: Limits,
    /// The reason why the route cannot be served as written. A route with a fault answers 503.
    #[serde(default)]
    pub fault: Option<String>,
}

impl Rule {
    /// Builds the rule for exactly these `hosts`, which may contain any characters. It is no longer
    /// than a rule that they come from.
    pub fn for_hosts<'a>(kind: Kind, hosts: impl IntoIterator<Item = &'a str>) -> Result<Self, RuleError> {
        let matcher = if kind == Kind::Tcp { "HostSNI" } else { "Host" };
        format!("{matcher}({})", Vec::from_iter(hosts.into_iter().map(quoted)).join(",")).parse()
    }
}

impl Route {
    /// Creates an HTTP route with default settings and without targets.
    #[must_use]
    pub fn new(name: impl Into<String>, rule: Rule) -> Self {
        Self {
            name: name.into(),
            source: Source::default(),
            kind: Kind::default(),
            rule,
            priority: None,
            entry_points: Vec::new(),
            tls: Tls::default(),
            middlewares: Vec::new(),
            targets: Vec::new(),
            upstream: Upstream::default(),
            limits: Limits::default(),
            fault: None,
        }
    }

    /// Creates the route for `HOST`, `HOST/PATH` or `/PATH`, as [`Rule::from_address`] reads them.
    /// The route for `shop.example.com/api` gets the name `shop.example.com-api`. If another
    /// address could give the same name, a hash is added, so that neither replaces the other.
    pub fn from_address(address: &str) -> Result<Self, RuleError> {
        let rule = Rule::from_address(address)?;
        let (host, path) = address.split_once('/').unwrap_or((address, ""));
        let host = if host.is_empty() { "*" } else { host.trim_end_matches('.') };
        let host = host.to_ascii_lowercase();
        let is_plain = host.split('.').next() != Some("any")
            && !host.rsplit('.').next().is_some_and(|last| last.contains('-'))
            && path.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'/' | b'_'));
        let host = host.replace('*', "any");
        let words = path.split(|next: char| !next.is_ascii_alphanumeric() && !matches!(next, '.' | '_'));
        let words: Vec<&str> = [host.as_str()].into_iter().chain(words.filter(|word| !word.is_empty())).collect();
        let hash = text::hash::fnv32(rule.as_str().bytes());
        let name = if is_plain { words.join("-") } else { format!("{}-{hash:08x}", words.join("-")) };
        Ok(Self::new(name, rule))
    }

    /// Returns true if the route has no targets because it only redirects.
    #[must_use]
    pub fn is_redirect(&self) -> bool {
        let redirects =
            |step: &Middleware| matches!(step, Middleware::RedirectScheme { .. } | Middleware::RedirectRegex { .. });
        self.targets.is_empty() && self.middlewares.iter().any(redirects)
    }

    /// Returns the priority that decides between matching routes, for the route's first host.
    #[must_use]
    pub fn effective_priority(&self) -> i64 {
        self.priority_at(self.rule.required_hosts().and_then(|hosts| hosts.first().copied()))
    }

    /// Returns the priority for `host`, one of the rule's required hosts. As in Traefik, an
    /// unset priority or 0 means the length of the rule, and -1 for ``HostSNI(`*`)``.
    pub(crate) fn priority_at(&self, host: Option<&str>) -> i64 {
        let length = match self.priority {
            Some(priority) if priority != 0 => return priority,
            _ if self.kind == Kind::Tcp && self.rule.takes_every_connection() => return -1,
            _ if self.ranks_by_address() => self.rule.address_length(host),
            _ => self.rule.as_str().len(),
        };
        i64::try_from(length).unwrap_or(i64::MAX)
    }

    /// Returns true if only host and path count for the priority. Aliases and other conditions then
    /// cannot lift the route for `/api` above the one for `/api/admin`.
    pub(crate) fn ranks_by_address(&self) -> bool {
        matches!(self.priority, None | Some(0)) && !matches!(self.source, Source::Traefik(_))
    }
}

/// The place where a route is defined.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(extend("x-public" = true))]
pub enum Source {
    /// `shoal route create`.
    #[default]
    Command,
    /// `x-mesh.routes` of the named service or container.
    Compose(String),
    /// Traefik's labels on the named service or container.
    Traefik(String),
}

/// The protocol that a route understands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    #[default]
    Http,
    /// Bytes are copied in both directions. The rule tests the TLS name and the client's address.
    Tcp,
}

/// The TLS settings of a route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct Tls {
    pub mode: TlsMode,
    /// If true, shoal obtains no certificate for the route and uses only those that exist.
    pub own_certificate: bool,
    /// The names to obtain certificates for. An empty list means the hosts of the rule.
    pub domains: Vec<String>,
    /// Authorities in PEM. If set, clients must present a certificate that one of them signed.
    pub client_ca: Option<String>,
}

/// The connections that a route takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TlsMode {
    /// With and without TLS. HTTP redirects to HTTPS once the host has a certificate.
    #[default]
    Auto,
    /// With and without TLS, and no redirect.
    Optional,
    /// Only with TLS.
    Required,
    /// Only without TLS.
    Off,
    /// Only with TLS, which the backend decrypts. For TCP routes.
    Passthrough,
}

/// Size and time limits of a route. `None` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// A larger request body gets 413.
    pub body_bytes: Option<u64>,
    /// The time to connect to one backend.
    pub connect_ms: u64,
    /// The longest silence of a backend before its answer begins. Then the client gets 504.
    pub response_ms: Option<u64>,
    /// The longest time in which no byte of a body or tunnel moves in either direction.
    pub idle_ms: Option<u64>,
}

impl Default for Limits {
    fn default() -> Self {
        Self { body_bytes: None, connect_ms: 5_000, response_ms: Some(60_000), idle_ms: Some(3_600_000) }
    }
}
