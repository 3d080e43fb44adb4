//! Checks that the proxy can serve a route as it is written.

use super::{Kind, Limits, Route, Tls, TlsMode};
use crate::expression::Expression;
use crate::middleware::{
    BasicAuth, Compress, ErrorPage, ForwardAuth, Headers, IpList, IpStrategy, Middleware, Page, RateKey, RateLimit,
};
use crate::rule::is_host_name;
use crate::upstream::{Algorithm, Balancing, Check, Endpoint, HashKey, Probe, Protocol, Sticky, Upstream};
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method, Uri};

/// The longest name of a route or service. Names appear in each log line and metric.
const NAME_BYTES_MAX: usize = 400;
/// The most middlewares of a route. Each request runs through all of them.
pub(crate) const MIDDLEWARES_MAX: usize = 64;
/// The most middlewares of a route that call a server. Each keeps headers during the request.
const CALLS_MAX: usize = 8;
/// The most middlewares of a route that buffer or compress. Each processes the whole body.
const BODY_PASSES_MAX: usize = 6;
/// The most bytes of headers that a route sets. As in HTTP/2, each field counts 32 more.
const HEADER_BYTES_MAX: usize = 128 * 1024;
/// The most bytes of a check's request, counted in that way. Each instance's row has a copy.
const PROBE_BYTES_MAX: usize = 4 * 1024;
/// The most bytes in the name, the path and the domain of a sticky cookie. Each backend has a copy.
const COOKIE_BYTES_MAX: usize = 512;
/// The first line of a certificate in PEM.
pub(crate) const PEM_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";
/// The most targets of a route. Each container of a scaled compose service can be one.
const TARGETS_MAX: usize = 256;
/// The highest weight of a target. The sum of all weights then fits into 32 bits.
const WEIGHT_MAX: u32 = 1_000_000;
/// The largest error page or list of authorities. Routes are copied to every node.
const TEXT_BYTES_MAX: usize = 64 * 1024;
/// The longest time limit, one year. Adding it to a clock cannot overflow.
const DURATION_MS_MAX: u64 = 365 * 24 * 3_600_000;
/// The highest bcrypt cost, as in htpasswd. One login then takes several seconds of CPU time.
const BCRYPT_COST_MAX: u8 = 17;

/// A route that cannot be served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to accept the route \"{}\": {cause}", route.escape_debug())]
pub struct RouteError {
    pub route: String,
    pub cause: String,
}

/// The result of a check. An error is the cause alone.
type Checked = Result<(), String>;

impl Route {
    /// Checks every setting. It does not look at [`Route::fault`], nor at whether the services and
    /// entry points exist.
    pub fn check(&self) -> Result<(), RouteError> {
        self.check_settings().map_err(|cause| RouteError { route: self.name.clone(), cause })
    }

    /// Checks that the matchers of the rule suit the kind of the route.
    pub(crate) fn check_rule(&self) -> Checked {
        self.rule.expressions().into_iter().try_for_each(Expression::check_size)?;
        self.rule.matchers().into_iter().try_for_each(|(name, text)| match (self.kind, name.as_str()) {
            (Kind::Http, "hostsni" | "hostsniregexp") => Err(format!("{text} is for TCP routes; use Host")),
            (Kind::Http, _) | (Kind::Tcp, "hostsni" | "hostsniregexp" | "clientip") => Ok(()),
            (Kind::Tcp, _) => Err(format!("{text} is for HTTP routes; use HostSNI, HostSNIRegexp or ClientIP")),
        })
    }

    fn check_settings(&self) -> Checked {
        let Self {
            name: own_name,
            source: _,
            kind,
            rule: _,
            priority: _,
            entry_points,
            tls: own_tls,
            middlewares,
            targets,
            upstream: own_upstream,
            limits: own_limits,
            fault: _,
        } = self;
        name(own_name)?;
        self.check_rule()?;
        entry_points.iter().try_for_each(|entry_point| name(entry_point))?;
        tls(own_tls)?;
        at_most(middlewares.len(), MIDDLEWARES_MAX, "the number of middlewares")?;
        middlewares.iter().try_for_each(middleware)?;
        chain(middlewares)?;
        at_most(targets.len(), TARGETS_MAX, "the number of services")?;
        for target in targets {
            endpoint(&target.endpoint)?;
            at_most(target.weight, WEIGHT_MAX, "a weight")?;
        }
        upstream(own_upstream)?;
        limits(own_limits)?;
        match kind {
            Kind::Http => require(own_tls.mode != TlsMode::Passthrough, "TLS passthrough is for TCP routes"),
            Kind::Tcp => self.check_tcp(),
        }
    }

    /// Refuses the settings that a TCP route cannot honour.
    fn check_tcp(&self) -> Checked {
        let is_ip_list = |step: &Middleware| matches!(step, Middleware::IpAllowList(_) | Middleware::IpDenyList(_));
        require(self.middlewares.iter().all(is_ip_list), "the only middlewares of a TCP route are IP lists")?;
        let Upstream { protocol, balancing, .. } = &self.upstream;
        require(*protocol != Protocol::H2c, "h2c is for HTTP routes")?;
        require(balancing.sticky.is_none(), "sticky cookies are for HTTP routes")?;
        let needs_request = matches!(&balancing.algorithm, Algorithm::Hash(key) if *key != HashKey::Address);
        require(!needs_request, "a TCP route can hash only the client's address")?;
        require(self.limits.body_bytes.is_none(), "a limit on the body is for HTTP routes")?;
        let is_plain = self.tls.mode == TlsMode::Off;
        require(!is_plain || self.rule.hosts().is_empty(), "only TLS carries a name; use TLS or HostSNI(`*`)")?;
        require(!is_plain || !self.entry_points.is_empty(), "a TCP route without TLS needs an entry point")
    }
}

fn require(condition: bool, cause: &str) -> Checked {
    if condition { Ok(()) } else { Err(cause.to_owned()) }
}

fn valid(condition: bool, text: &str, expected: &str) -> Checked {
    if condition { Ok(()) } else { Err(format!("\"{}\" is no {expected}", text.escape_debug())) }
}

fn at_most<T: PartialOrd + std::fmt::Display>(value: T, limit: T, what: &str) -> Checked {
    if value <= limit { Ok(()) } else { Err(format!("{what} is {value}, but the limit is {limit}")) }
}

fn duration(ms: u64, what: &str) -> Checked {
    require((1..=DURATION_MS_MAX).contains(&ms), &format!("{what} must be between 1ms and 365d"))
}

fn name(text: &str) -> Checked {
    at_most(text.len(), NAME_BYTES_MAX, "the length of a name")?;
    valid(!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()), text, "name in ASCII without spaces")
}

fn endpoint(Endpoint { service, port }: &Endpoint) -> Checked {
    name(service)?;
    require(*port != 0, "a port must be between 1 and 65535")
}

fn header_name(text: &str) -> Checked {
    valid(text.parse::<HeaderName>().is_ok(), text, "header name")
}

fn header_value(text: &str) -> Checked {
    valid(text.parse::<HeaderValue>().is_ok(), text, "header value")
}

fn header((name, value): &(String, String)) -> Checked {
    header_name(name)?;
    // These headers say where a message ends. A wrong value would merge or split messages.
    let is_framing = ["content-length", "transfer-encoding"].iter().any(|own| name.eq_ignore_ascii_case(own));
    require(!is_framing, &format!("the header {name} cannot be changed"))?;
    header_value(value)
}

/// Cookie names and header names are both tokens (RFC 6265, section 4.1.1).
fn cookie_name(text: &str) -> Checked {
    valid(text.parse::<HeaderName>().is_ok(), text, "cookie name")
}

fn path(text: &str) -> Checked {
    valid(text.starts_with('/') && text.parse::<PathAndQuery>().is_ok(), text, "URL path that starts with /")
}

fn regex(text: &str) -> Checked {
    Expression::new(text).map_err(|error| format!("\"{text}\" is no valid regular expression: {error}"))?.check_size()
}

fn statuses(&(low, high): &(u16, u16)) -> Checked {
    valid(100 <= low && low <= high && high <= 599, &format!("{low}-{high}"), "range of statuses from 100 to 599")
}

fn all(texts: &[String], check: fn(&str) -> Checked) -> Checked {
    texts.iter().try_for_each(|text| check(text))
}

fn tls(Tls { mode, own_certificate: _, domains, client_ca }: &Tls) -> Checked {
    all(domains, |domain| valid(is_host_name(domain), domain, "DNS name"))?;
    let Some(pem) = client_ca else { return Ok(()) };
    authorities(pem)?;
    require(!matches!(mode, TlsMode::Off | TlsMode::Passthrough), "client certificates need TLS that shoal decrypts")
}

fn authorities(pem: &str) -> Checked {
    at_most(pem.len(), TEXT_BYTES_MAX, "the size of the authorities")?;
    require(pem.contains(PEM_CERTIFICATE), "the authorities are no certificates in PEM")
}

fn limits(&Limits { body_bytes: _, connect_ms, response_ms, idle_ms }: &Limits) -> Checked {
    duration(connect_ms, "the time to connect")?;
    response_ms.map_or(Ok(()), |ms| duration(ms, "the time for a response"))?;
    idle_ms.map_or(Ok(()), |ms| duration(ms, "the idle time"))
}

/// Checks the sums over all middlewares of a route.
fn chain(steps: &[Middleware]) -> Checked {
    let passes = steps.iter().filter(|step| matches!(step, Middleware::Buffering(_) | Middleware::Compress(_)));
    at_most(passes.count(), BODY_PASSES_MAX, "the number of middlewares that buffer or compress")?;
    let calls = steps.iter().filter(|step| {
        matches!(step, Middleware::ForwardAuth(_) | Middleware::ErrorPage(ErrorPage { page: Page::Service { .. }, .. }))
    });
    at_most(calls.count(), CALLS_MAX, "the number of middlewares that call a server")?;
    let changes = steps.iter().filter_map(|step| if let Middleware::Headers(own) = step { Some(own) } else { None });
    let fields = changes.flat_map(|own| own.request.iter().chain(&own.response).chain(&own.secure_response));
    at_most(
        fields.map(|(name, value)| name.len() + value.len() + 32).sum(),
        HEADER_BYTES_MAX,
        "the size of all headers",
    )
}

/// Checks one middleware.
pub(crate) fn middleware(step: &Middleware) -> Checked {
    match step {
        Middleware::BasicAuth(auth) => basic_auth(auth),
        Middleware::ForwardAuth(auth) => forward_auth(auth),
        Middleware::Headers(changes) => headers(changes),
        Middleware::RedirectScheme { scheme, port, permanent: _ } => {
            valid(!scheme.is_empty() && scheme.parse::<http::uri::Scheme>().is_ok(), scheme, "URL scheme")?;
            require(*port != Some(0), "a port must be between 1 and 65535")
        }
        Middleware::RedirectRegex { regex: pattern, replacement, permanent: _ }
        | Middleware::ReplacePathRegex { regex: pattern, replacement } => {
            regex(pattern).and_then(|()| header_value(replacement))
        }
        Middleware::StripPrefix { prefixes } => {
            require(!prefixes.is_empty(), "the list of prefixes to strip is empty")?;
            all(prefixes, header_value)
        }
        Middleware::AddPrefix { prefix } => {
            path(prefix).and_then(|()| valid(!prefix.contains(['?', '#']), prefix, "path without a query"))
        }
        Middleware::IpAllowList(list) | Middleware::IpDenyList(list) => ip_list(list),
        Middleware::RateLimit(limit) => rate_limit(limit),
        Middleware::Buffering(_) => Ok(()),
        Middleware::Compress(Compress { included_types, excluded_types, .. }) => {
            let one_list = included_types.is_empty() || excluded_types.is_empty();
            require(one_list, "compression takes either included or excluded content types")
        }
        Middleware::ErrorPage(page) => error_page(page),
    }
}

fn basic_auth(BasicAuth { users, realm, remove_header: _, header_field }: &BasicAuth) -> Checked {
    require(!users.is_empty(), "basic authentication has no users")?;
    // The messages never repeat a hash, because it might be a password in clear text.
    for user in users {
        let (name, hash) = user.split_once(':').ok_or("a user of basic authentication is not NAME:HASH")?;
        header_value(name)?;
        if access::password::Hash::parse(hash).is_none_or(|hash| hash.bcrypt_cost() > Some(BCRYPT_COST_MAX)) {
            return Err(format!(
                "the password of \"{name}\" is no bcrypt (cost 4 to {BCRYPT_COST_MAX}), apr1 or SHA-1 hash; \
                 create one with `htpasswd -nB`, and write each $ as $$ in a compose file"
            ));
        }
    }
    realm.as_deref().map_or(Ok(()), header_value)?;
    header_field.as_deref().map_or(Ok(()), header_name)
}

fn forward_auth(auth: &ForwardAuth) -> Checked {
    let is_url = |url: Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some();
    valid(auth.address.parse().is_ok_and(is_url), &auth.address, "http or https URL")?;
    auth.endpoint.as_ref().map_or(Ok(()), endpoint)?;
    auth.ca.as_deref().map_or(Ok(()), authorities)?;
    auth.sign_in_url.as_deref().map_or(Ok(()), header_value)?;
    all(&auth.request_headers, header_name)?;
    all(&auth.response_headers, header_name)?;
    auth.user_header.as_deref().map_or(Ok(()), header_name)?;
    all(&auth.response_cookies, cookie_name)?;
    auth.response_headers_regex.as_deref().map_or(Ok(()), regex)
}

fn headers(changes: &Headers) -> Checked {
    changes.request.iter().chain(&changes.response).chain(&changes.secure_response).try_for_each(header)?;
    all(&changes.allowed_hosts, header_value)?;
    let Some(cors) = &changes.cors else { return Ok(()) };
    all(&cors.origin_regexes, regex)?;
    [&cors.origins, &cors.methods, &cors.headers, &cors.expose_headers]
        .iter()
        .try_for_each(|list| all(list, header_value))
}

fn ip_list(IpList { ranges, strategy, status }: &IpList) -> Checked {
    require(!ranges.is_empty(), "the list of IP addresses is empty")?;
    require(status.is_none_or(|status| (200..=599).contains(&status)), "a status must be between 200 and 599")?;
    ip_strategy(strategy)
}

fn ip_strategy(IpStrategy { depth: _, excluded: _, ipv6_subnet }: &IpStrategy) -> Checked {
    at_most(ipv6_subnet.unwrap_or(0), 128, "the length of an IPv6 prefix")
}

fn rate_limit(RateLimit { average: _, period_ms, burst: _, key }: &RateLimit) -> Checked {
    duration(*period_ms, "the period of a rate limit")?;
    match key {
        RateKey::Address(strategy) => ip_strategy(strategy),
        RateKey::Header(name) => header_name(name),
        RateKey::Host => Ok(()),
    }
}

fn error_page(ErrorPage { statuses: ranges, page }: &ErrorPage) -> Checked {
    require(!ranges.is_empty(), "an error page has no statuses")?;
    ranges.iter().try_for_each(statuses)?;
    match page {
        Page::Html(text) => at_most(text.len(), TEXT_BYTES_MAX, "the size of an error page"),
        Page::Service { endpoint: service, path: template } => {
            endpoint(service).and_then(|()| path(&template.replace("{status}", "500")))
        }
    }
}

fn upstream(upstream: &Upstream) -> Checked {
    let Balancing {
        algorithm,
        sticky: cookie,
        local_first: _,
        slow_start_ms,
        max_requests,
        queue_length: _,
        queue_ms,
        circuit_breaker,
    } = &upstream.balancing;
    match algorithm {
        Algorithm::Hash(HashKey::Header(name)) => header_name(name)?,
        Algorithm::Hash(HashKey::Cookie(name)) => cookie_name(name)?,
        _ => {}
    }
    cookie.as_ref().map_or(Ok(()), sticky)?;
    at_most(*slow_start_ms, DURATION_MS_MAX, "the slow start in milliseconds")?;
    at_most(queue_ms.unwrap_or(0), DURATION_MS_MAX, "the wait in the queue in milliseconds")?;
    require(*max_requests != Some(0), "the most requests of a backend must be at least 1")?;
    if let Some(breaker) = circuit_breaker {
        require((1..=100).contains(&breaker.failure_percent), "a circuit breaker needs 1 to 100 percent")?;
        duration(breaker.open_ms, "the open time of a circuit breaker")?;
    }
    upstream.check.as_ref().map_or(Ok(()), health_check)
}

fn sticky(Sticky { name, secure: _, http_only: _, same_site, max_age_s: _, path, domain }: &Sticky) -> Checked {
    let bytes = [name, path, domain].into_iter().flatten().map(String::len).sum();
    at_most(bytes, COOKIE_BYTES_MAX, "the size of a sticky cookie")?;
    name.as_deref().map_or(Ok(()), cookie_name)?;
    if let Some(mode) = same_site {
        let is_known = ["none", "lax", "strict"].iter().any(|known| mode.eq_ignore_ascii_case(known));
        valid(is_known, mode, "SameSite mode; use none, lax or strict")?;
    }
    let is_attribute = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b';');
    path.iter().chain(domain).try_for_each(|text| valid(is_attribute(text), text, "cookie attribute"))
}

pub(crate) fn health_check(Check { probe, port, interval_ms, timeout_ms, success, failure }: &Check) -> Checked {
    require(*port != Some(0), "a port must be between 1 and 65535")?;
    duration(*interval_ms, "the interval of a check")?;
    duration(*timeout_ms, "the timeout of a check")?;
    require(*success > 0 && *failure > 0, "a check needs at least 1 success and 1 failure")?;
    match probe {
        Probe::Tcp => Ok(()),
        Probe::Grpc { service } => at_most(service.len(), PROBE_BYTES_MAX, "the size of a check's request"),
        Probe::Http { method, path: target, headers, status } => {
            let bytes: usize = headers.iter().map(|(name, value)| name.len() + value.len() + 32).sum();
            at_most(method.len() + target.len() + bytes, PROBE_BYTES_MAX, "the size of a check's request")?;
            valid(method.parse::<Method>().is_ok(), method, "HTTP method")?;
            path(target)?;
            headers.iter().try_for_each(header)?;
            statuses(status)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn check(mut fields: Value) -> Checked {
        let defaults = [("name", "shop"), ("rule", "Host(`shop.test`)")];
        for (key, value) in defaults {
            fields.as_object_mut().unwrap().entry(key).or_insert_with(|| value.into());
        }
        serde_json::from_value::<Route>(fields).unwrap().check().map_err(|error| error.cause)
    }

    fn with_user(user: &str) -> Checked {
        check(json!({"middlewares": [{"basic_auth": {"users": [user]}}]}))
    }

    #[test]
    fn a_route_from_an_address_is_valid_and_has_a_plain_name() {
        for (address, name) in [("Shop.test/api/v1/", "shop.test-api-v1"), ("*.a.test", "any.a.test"), ("/x", "any-x")]
        {
            let route = Route::from_address(address).unwrap();
            assert_eq!((route.name.as_str(), route.check()), (name, Ok(())));
        }
    }

    #[test]
    fn different_addresses_get_different_names() {
        let paths = ["", "/cgi/bin", "/cgi-bin", "/cgi+bin", "/ü", "/ö", "-cgi/bin", "-cgi-bin", "/b.test"];
        let hosts = ["a.test", "*.a.test", "any.a.test", "a.test-b.test"];
        let addresses = hosts.iter().flat_map(|host| paths.map(|path| format!("{host}{path}")));
        let name = |address: &str| Route::from_address(address).unwrap().name;
        let names: std::collections::BTreeSet<_> = addresses.map(|address| name(&address)).collect();
        assert_eq!(names.len(), hosts.len() * paths.len());
        assert_eq!(name("a.test/cgi-bin"), name("A.test/cgi-bin/"));
    }

    #[test]
    fn the_request_of_a_check_is_small() {
        for (count, fits) in [(100, true), (200, false)] {
            let headers = vec![("a".to_owned(), String::new()); count];
            let probe = Probe::Http { method: "GET".to_owned(), path: "/".to_owned(), headers, status: (200, 299) };
            let check = Check { probe, port: None, interval_ms: 1, timeout_ms: 1, success: 1, failure: 1 };
            assert_eq!(health_check(&check).is_ok(), fits);
        }
    }

    #[test]
    fn each_bad_setting_is_named() {
        let step = |step: Value| json!({"middlewares": [step]});
        for (fields, expected) in [
            (json!({"name": "a\nb"}), "no name"),
            (json!({"kind": "tcp"}), "is for HTTP routes"),
            (json!({"kind": "tcp", "rule": "HostSNI(`a`)", "tls": {"mode": "off"}}), "only TLS carries a name"),
            (json!({"kind": "tcp", "rule": "HostSNI(`*`)", "tls": {"mode": "off"}}), "needs an entry point"),
            (json!({"tls": {"mode": "passthrough"}}), "is for TCP routes"),
            (json!({"tls": {"domains": ["../a"]}}), "no DNS name"),
            (json!({"tls": {"client_ca": "ca.pem"}}), "PEM"),
            (json!({"limits": {"idle_ms": u64::MAX}}), "365d"),
            (json!({"targets": [{"endpoint": {"service": "a", "port": 0}, "weight": 1}]}), "port"),
            (json!({"upstream": {"balancing": {"sticky": {"path": "/; Secure"}}}}), "cookie attribute"),
            (json!({"upstream": {"balancing": {"sticky": {"path": "/".repeat(513)}}}}), "size of a sticky cookie"),
            (step(json!({"headers": {"request": [["X", "a\r\nb"]]}})), "no header value"),
            (step(json!({"headers": {"response": [["Content-Length", "1"]]}})), "cannot be changed"),
            (step(json!({"replace_path_regex": {"regex": "(", "replacement": ""}})), "regular expression"),
            (step(json!({"forward_auth": {"address": "auth:80"}})), "URL"),
            (step(json!({"ip_allow_list": {}})), "empty"),
            (json!({"middlewares": vec![json!({"compress": {}}); 7]}), "buffer or compress"),
            (json!({"middlewares": vec![json!({"forward_auth": {"address": "http://a"}}); 9]}), "call a server"),
            (step(json!({"headers": {"request": vec![["a", "b"]; 4_000]}})), "all headers"),
        ] {
            let cause = check(fields).unwrap_err();
            assert!(cause.contains(expected), "{cause}");
        }
    }

    #[test]
    fn only_known_hashes_pass_and_errors_do_not_repeat_them() {
        let bcrypt = |cost| format!("a:$2y${cost}${}", "a".repeat(53));
        for user in [bcrypt("05"), format!("a:$apr1$salt${}", "a".repeat(22)), format!("a:{{SHA}}{}=", "a".repeat(27))]
        {
            assert_eq!(with_user(&user), Ok(()));
        }
        for user in ["secret", "a:secret", "a:$$apr1$$secret", &bcrypt("31")] {
            assert!(!with_user(user).unwrap_err().contains("secret"));
        }
    }
}
