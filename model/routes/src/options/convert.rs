//! Converts [`RouteOptions`] to a [`Route`].

use super::RouteOptions;
use super::values::{self, OptionError, Parsed};
use crate::middleware::{
    BasicAuth, Buffering, Compress, Cors, ErrorPage, ForwardAuth, Headers, IpList, IpStrategy, Middleware, Page,
    RateKey, RateLimit,
};
use crate::route::{Kind, Limits, Route, Source, Tls, TlsMode};
use crate::rule::{Rule, RuleError};
use crate::upstream::{Balancing, Check, Probe, Target, Upstream};

/// The methods that `cors_origin` allows.
const CORS_METHODS: [&str; 6] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"];
/// The request headers that `cors_origin` allows.
const CORS_HEADERS: [&str; 2] = ["Authorization", "Content-Type"];
/// The default interval and time limit of a check. HAProxy has the same.
const CHECK_MS: u64 = 2_000;
/// The number of equal results in a row that changes the state of an instance.
const CHECK_RESULTS: u32 = 2;

/// Options that have no effect without another one, and that other option.
const NEEDS: &[(&str, &[&str])] = &[
    ("strip_prefix", &["path"]),
    ("redirect_permanent", &["redirect"]),
    ("forward_auth_header", &["forward_auth"]),
    ("rate_burst", &["rate_limit"]),
    ("rate_key", &["rate_limit"]),
    ("error_status", &["error_html", "error_service"]),
    ("check_host", &["check"]),
    ("check_port", &["check"]),
    ("check_interval", &["check"]),
    ("check_timeout", &["check"]),
    ("check_status", &["check"]),
];

/// Options that exclude each other.
const CONFLICTS: &[(&str, &str)] =
    &[("redirect", "service"), ("error_html", "error_service"), ("tls_domain", "own_certificate")];

/// Options that need a request, which a TCP route does not read.
const HTTP_ONLY: &[&str] = &[
    "path",
    "method",
    "match_header",
    "redirect",
    "add_prefix",
    "rewrite_path",
    "forward_auth",
    "rate_limit",
    "max_body",
    "response_timeout",
    "error_service",
    "error_html",
    "protocol",
    "request_header",
    "response_header",
    "cors_origin",
    "basic_auth",
    "compress",
    "buffer",
    "rewrite_host",
    "keep_slashes",
    "ntlm",
    "retries",
];

type Converted<T> = Result<T, OptionError>;

/// Parses the named field with a function of `values`, into an `Option`.
macro_rules! value {
    ($options:ident.$field:ident, $parse:expr) => {
        $options.$field.as_deref().map(|text| parse(stringify!($field), text, $parse)).transpose()?
    };
}

/// Parses each entry of the named list with a function of `values`.
macro_rules! values {
    ($options:ident.$field:ident, $parse:expr) => {
        $options.$field.iter().map(|text| parse(stringify!($field), text, $parse)).collect::<Converted<Vec<_>>>()?
    };
}

impl RouteOptions {
    /// Builds the route. If the options name neither a service nor a redirect, the route leads to
    /// `own_service` at `port`.
    ///
    /// # Errors
    /// Fails if a value is invalid, or if an option would have no effect.
    pub fn to_route(&self, source: Source, own_service: Option<&str>) -> Result<Route, OptionError> {
        let mode = value!(self.tls, values::tls_mode);
        let kind = if self.tcp || mode == Some(TlsMode::Passthrough) { Kind::Tcp } else { Kind::Http };
        self.check_combinations(kind)?;
        // A TCP route learns the host only from a TLS handshake.
        let default_mode = match kind {
            Kind::Http => TlsMode::Auto,
            Kind::Tcp if self.host.is_empty() && self.rule.is_none() => TlsMode::Off,
            Kind::Tcp => TlsMode::Required,
        };
        Ok(Route {
            rule: self.rule(kind)?,
            priority: self.priority,
            name: self.name(own_service)?,
            source,
            kind,
            entry_points: self.entry_point.clone(),
            tls: Tls {
                mode: mode.unwrap_or(default_mode),
                own_certificate: self.own_certificate,
                domains: values!(self.tls_domain, values::host),
                client_ca: self.client_ca.clone(),
            },
            middlewares: self.middlewares()?,
            targets: self.targets(own_service)?,
            upstream: self.upstream()?,
            limits: self.limits()?,
            fault: None,
        })
    }

    fn check_combinations(&self, kind: Kind) -> Converted<()> {
        // Serialization leaves out the options that are not set.
        let set = serde_json::to_value(self).unwrap_or_default();
        let has = |option: &str| set.get(option).is_some();
        if let Some((option, needed)) = NEEDS.iter().find(|(option, any)| has(option) && !any.iter().any(|o| has(o))) {
            return refuse(option, format!("needs `{}`", needed.join("` or `")));
        }
        if let Some((option, other)) = CONFLICTS.iter().find(|(option, other)| has(option) && has(other)) {
            return refuse(option, format!("cannot be combined with `{other}`"));
        }
        if self.insecure && self.protocol.as_deref() != Some("https") {
            return refuse("insecure", "needs the protocol https");
        }
        match HTTP_ONLY.iter().find(|option| kind == Kind::Tcp && has(option)) {
            Some(option) => refuse(option, "is not possible on a TCP route, which does not read requests"),
            None => Ok(()),
        }
    }

    fn name(&self, own_service: Option<&str>) -> Converted<String> {
        let address = format!("{}{}", self.host.first().map_or("", String::as_str), self.path.as_deref().unwrap_or(""));
        let derived = Route::from_address(&address).ok().map(|route| route.name);
        let service = || self.service.first().and_then(|text| text.split([':', '=']).next()).or(own_service);
        let name = self.name.clone().or(derived);
        name.or_else(|| service().map(str::to_owned)).map_or_else(|| refuse("name", "is required for this route"), Ok)
    }

    fn rule(&self, kind: Kind) -> Converted<Rule> {
        let host = if kind == Kind::Tcp { "HostSNI" } else { "Host" };
        let hosts = values!(self.host, values::host).into_iter().map(|name| format!("{host}(`{name}`)"));
        let methods = values!(self.method, values::method).into_iter().map(|name| format!("Method(`{name}`)"));
        let path = value!(self.path, values::path).filter(|path| path != "/" || self.host.is_empty());
        let mut terms = vec![hosts.collect::<Vec<_>>().join(" || ")];
        if let Some(path) = path {
            terms.push(Rule::from_address(&path).or_else(|error| invalid("path", &error))?.as_str().to_owned());
        }
        terms.push(methods.collect::<Vec<_>>().join(" || "));
        terms.extend(values!(self.match_header, values::header_matcher));
        if let Some(rule) = &self.rule {
            // Parsed alone, a rule with unbalanced parentheses cannot cancel the other terms.
            parse_rule(rule)?;
            terms.push(rule.clone());
        }
        terms.retain(|term| !term.is_empty());
        let grouped = |term: &String| if term.contains("||") { format!("({term})") } else { term.clone() };
        match &terms[..] {
            [] if kind == Kind::Tcp && !self.entry_point.is_empty() => parse_rule("HostSNI(`*`)"),
            [] => refuse("host", "is required, unless the route has a path or a rule"),
            [term] => parse_rule(term),
            _ => parse_rule(&terms.iter().map(grouped).collect::<Vec<_>>().join(" && ")),
        }
    }

    fn targets(&self, own_service: Option<&str>) -> Converted<Vec<Target>> {
        let targets = values!(self.service, |text| values::target(text, self.port));
        match own_service {
            _ if self.redirect.is_some() => Ok(Vec::new()),
            _ if targets.iter().any(|target| target.weight > 0) => Ok(targets),
            _ if !targets.is_empty() => refuse("service", "needs a weight above 0 for at least one service"),
            Some(_) if self.port.is_none() => refuse("port", "is required: the port inside the container"),
            Some(service) => Ok(vec![parse("port", service, |text| values::target(text, self.port))?]),
            None => refuse("service", "is required, unless the route is a redirect"),
        }
    }

    /// Orders the middlewares so that cheap refusals come first, and so that refusals for missing
    /// credentials carry the response headers.
    fn middlewares(&self) -> Converted<Vec<Middleware>> {
        let list = |ranges: Vec<_>| (!ranges.is_empty()).then(|| IpList { ranges, ..IpList::default() });
        let prefixes = self.path.iter().map(|path| path.trim_end_matches('/').to_owned());
        let prefixes: Vec<String> = prefixes.filter(|prefix| self.strip_prefix && !prefix.is_empty()).collect();
        let steps = [
            self.compress.then(|| Middleware::Compress(Compress::default())),
            self.error_page()?.map(Middleware::ErrorPage),
            list(values!(self.deny_ip, values::network)).map(Middleware::IpDenyList),
            list(values!(self.allow_ip, values::network)).map(Middleware::IpAllowList),
            self.rate_limit()?.map(Middleware::RateLimit),
            self.response_headers()?,
            self.basic_auth()?.map(Middleware::BasicAuth),
            self.forward_auth()?.map(Middleware::ForwardAuth),
            self.request_headers()?,
            value!(self.redirect, values::url).map(|url| Middleware::RedirectRegex {
                regex: "^[a-z]+://[^/]*(.*)$".to_owned(),
                replacement: url.replace('$', "$$").replace("/{path}", "{path}").replace("{path}", "${1}"),
                permanent: self.redirect_permanent,
            }),
            (!prefixes.is_empty()).then_some(Middleware::StripPrefix { prefixes }),
            value!(self.rewrite_path, values::rewrite)
                .map(|(regex, replacement)| Middleware::ReplacePathRegex { regex, replacement }),
            value!(self.add_prefix, values::path).map(|prefix| Middleware::AddPrefix { prefix }),
            self.buffer.then(|| Middleware::Buffering(Buffering::default())),
        ];
        Ok(steps.into_iter().flatten().collect())
    }

    fn error_page(&self) -> Converted<Option<ErrorPage>> {
        let page =
            value!(self.error_service, values::error_service).or_else(|| self.error_html.clone().map(Page::Html));
        let statuses = values!(self.error_status, values::statuses);
        let statuses = if statuses.is_empty() { vec![(500, 599)] } else { statuses };
        Ok(page.map(|page| ErrorPage { statuses, page }))
    }

    fn rate_limit(&self) -> Converted<Option<RateLimit>> {
        if self.rate_burst == Some(0) {
            return refuse("rate_burst", "must be at least 1");
        }
        let key = value!(self.rate_key, values::rate_key).unwrap_or_else(|| RateKey::Address(IpStrategy::default()));
        let limit =
            |(average, period_ms)| RateLimit { average, period_ms, burst: self.rate_burst.unwrap_or(average), key };
        Ok(value!(self.rate_limit, values::rate).map(limit))
    }

    fn response_headers(&self) -> Converted<Option<Middleware>> {
        let origins = values!(self.cors_origin, values::origin);
        let cors = (!origins.is_empty()).then(|| Cors {
            origins,
            methods: CORS_METHODS.map(str::to_owned).to_vec(),
            headers: CORS_HEADERS.map(str::to_owned).to_vec(),
            vary: true,
            ..Cors::default()
        });
        Ok(unless_empty(Headers {
            response: values!(self.response_header, values::header),
            cors,
            ..Headers::default()
        }))
    }

    fn request_headers(&self) -> Converted<Option<Middleware>> {
        Ok(unless_empty(Headers { request: values!(self.request_header, values::header), ..Headers::default() }))
    }

    fn basic_auth(&self) -> Converted<Option<BasicAuth>> {
        let is_hashed = |user: &String| user.split_once(':').is_some_and(|(_, hash)| hash.starts_with(['$', '{']));
        if !self.basic_auth.iter().all(is_hashed) {
            // The message leaves the value out, because it may be a password.
            return refuse("basic_auth", "must be NAME:HASH, as `htpasswd -nB NAME` prints it");
        }
        Ok((!self.basic_auth.is_empty()).then(|| BasicAuth { users: self.basic_auth.clone(), ..BasicAuth::default() }))
    }

    fn forward_auth(&self) -> Converted<Option<ForwardAuth>> {
        let response_headers = values!(self.forward_auth_header, values::header_name);
        let address = value!(self.forward_auth, values::url);
        Ok(address.map(|address| ForwardAuth { address, response_headers, ..ForwardAuth::default() }))
    }

    fn upstream(&self) -> Converted<Upstream> {
        Ok(Upstream {
            protocol: value!(self.protocol, values::protocol).unwrap_or_default(),
            insecure: self.insecure,
            rewrite_host: self.rewrite_host,
            keep_slashes: self.keep_slashes,
            ntlm: self.ntlm,
            proxy_protocol: value!(self.proxy_protocol, values::proxy_protocol),
            retries: self.retries.unwrap_or(0),
            balancing: Balancing {
                algorithm: value!(self.balance, values::algorithm).unwrap_or_default(),
                sticky: value!(self.sticky, values::sticky).flatten(),
                local_first: self.local_first,
                slow_start_ms: value!(self.slow_start, values::duration).unwrap_or(0),
                max_requests: self.max_requests,
                queue_length: self.queue_length,
                queue_ms: value!(self.queue_timeout, values::duration),
                circuit_breaker: value!(self.circuit_breaker, values::circuit_breaker),
            },
            check: self.active_check()?,
        })
    }

    fn active_check(&self) -> Converted<Option<Check>> {
        let Some(text) = self.check.as_deref() else { return Ok(None) };
        let probe = match (text.split_once(':').unwrap_or((text, "")), value!(self.check_status, values::statuses)) {
            (_, status) if text.starts_with('/') => Probe::Http {
                method: "GET".to_owned(),
                path: text.to_owned(),
                headers: value!(self.check_host, values::authority)
                    .map(|host| ("Host".to_owned(), host))
                    .into_iter()
                    .collect(),
                status: status.unwrap_or((200, 399)),
            },
            _ if self.check_host.is_some() => return refuse("check_host", "needs an HTTP path as the check"),
            (_, Some(_)) => return refuse("check_status", "needs an HTTP path as the check"),
            (("tcp", ""), None) => Probe::Tcp,
            (("grpc", service), None) => Probe::Grpc { service: service.to_owned() },
            _ => return parse("check", text, |_| Err("a path such as /healthz, tcp, grpc or grpc:SERVICE")),
        };
        Ok(Some(Check {
            probe,
            port: self.check_port,
            interval_ms: value!(self.check_interval, values::duration).unwrap_or(CHECK_MS),
            timeout_ms: value!(self.check_timeout, values::duration).unwrap_or(CHECK_MS),
            success: CHECK_RESULTS,
            failure: CHECK_RESULTS,
        }))
    }

    fn limits(&self) -> Converted<Limits> {
        let Limits { body_bytes, connect_ms, response_ms, idle_ms } = Limits::default();
        Ok(Limits {
            body_bytes: value!(self.max_body, values::bytes).or(body_bytes),
            connect_ms: value!(self.connect_timeout, values::duration).unwrap_or(connect_ms),
            response_ms: value!(self.response_timeout, values::time_limit).unwrap_or(response_ms),
            idle_ms: value!(self.idle_timeout, values::time_limit).unwrap_or(idle_ms),
        })
    }
}

fn unless_empty(headers: Headers) -> Option<Middleware> {
    (headers != Headers::default()).then(|| Middleware::Headers(Box::new(headers)))
}

fn parse_rule(text: &str) -> Converted<Rule> {
    text.parse().or_else(|error| invalid("rule", &error))
}

fn invalid(option: &'static str, error: &RuleError) -> Converted<Rule> {
    refuse(option, format!("cannot be {:?}: {}", error.rule, error.cause))
}

fn parse<T>(option: &'static str, text: &str, parser: impl FnOnce(&str) -> Parsed<T>) -> Converted<T> {
    parser(text).or_else(|expected| refuse(option, format!("cannot be {text:?}: expected {expected}")))
}

fn refuse<T>(option: &'static str, reason: impl Into<String>) -> Converted<T> {
    Err(OptionError { option, reason: reason.into() })
}
