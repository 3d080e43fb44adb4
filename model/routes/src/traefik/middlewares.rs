//! Translates the labels `traefik.http.middlewares.*` and `traefik.tcp.middlewares.*`.

use super::labels::Catalog;
use super::section::{Read, Section};
use super::{headers, services};
use crate::middleware::{
    BasicAuth, Buffering, Compress, Encoding, ErrorPage, ForwardAuth, IpList, IpStrategy, Middleware, Page, RateKey,
    RateLimit,
};
use crate::route::{Kind, MIDDLEWARES_MAX, PEM_CERTIFICATE, Route, check_middleware};

/// Appends the middlewares `names`, which the label `referrer` lists, to `route`. Returns how often
/// they allow a request to be sent again.
pub(super) fn add(route: &mut Route, names: &[String], referrer: &str, catalog: &Catalog<'_>) -> Read<u8> {
    let mut resolver = Resolver { route, catalog, open: Vec::new(), visited: 0, retries: 0 };
    resolver.add_all(names, referrer)?;
    Ok(resolver.retries)
}

struct Resolver<'a> {
    route: &'a mut Route,
    catalog: &'a Catalog<'a>,
    /// The label prefixes of the chains that are being expanded.
    open: Vec<&'a str>,
    /// Counts chains too, so that chains of chains cannot take exponential time.
    visited: usize,
    retries: u8,
}

impl Resolver<'_> {
    fn add_all(&mut self, names: &[String], referrer: &str) -> Read<()> {
        for name in names {
            let definitions = self.catalog.find(self.route.kind, "middleware", name, referrer)?;
            let (first, section) = definitions[0];
            if let Some((other, _)) = definitions.iter().find(|(_, other)| !other.agrees_with(section)) {
                return Err(format!(
                    "the labels {}.* differ between {} and {}",
                    section.prefix, first.name, other.name
                ));
            }
            if self.open.contains(&section.prefix.as_str()) {
                return Err(format!("the label {referrer} makes the chain {name} contain itself"));
            }
            self.visited += 1;
            if self.visited > MIDDLEWARES_MAX {
                return Err(format!("with the label {referrer}, a route has over {MIDDLEWARES_MAX} middlewares"));
            }
            self.open.push(&section.prefix);
            self.add_one(section.clone())?;
            self.open.pop();
        }
        Ok(())
    }

    fn add_one(&mut self, mut section: Section<'_>) -> Read<()> {
        let name = section.first_word();
        let prefix = format!("{}.{name}", section.prefix);
        let steps = section.group(&name, |options| self.steps(&name, options))?;
        if section.finish().is_err() {
            let second = section.first_word();
            return Err(format!("the labels {}.* have two types, {name} and {second}; use a chain", section.prefix));
        }
        for step in steps.ok_or_else(|| format!("the label {prefix} switches its middleware off"))? {
            check_middleware(&step).map_err(|cause| format!("in the labels {prefix}.*, {cause}"))?;
            self.route.middlewares.push(step);
        }
        Ok(())
    }

    /// Translates the options of the middleware type `name`.
    fn steps(&mut self, name: &str, options: &mut Section<'_>) -> Read<Vec<Middleware>> {
        let step = match (self.route.kind, name) {
            (_, "ipallowlist" | "ipwhitelist") => Middleware::IpAllowList(ip_list(options)?),
            (Kind::Http, "basicauth") => Middleware::BasicAuth(basic_auth(options)?),
            (Kind::Http, "forwardauth") => Middleware::ForwardAuth(forward_auth(options)?),
            (Kind::Http, "headers") => return headers::translate(options),
            (Kind::Http, "redirectscheme") => Middleware::RedirectScheme {
                scheme: options.required("scheme")?.to_ascii_lowercase(),
                port: options.number("port")?,
                permanent: options.flag("permanent")?,
            },
            (Kind::Http, "redirectregex") => Middleware::RedirectRegex {
                regex: options.required("regex")?,
                replacement: options.required("replacement")?,
                permanent: options.flag("permanent")?,
            },
            (Kind::Http, "stripprefix") => {
                // A request cannot have an empty path, so both values give `/`.
                options.flag("forceslash")?;
                Middleware::StripPrefix { prefixes: options.list("prefixes") }
            }
            (Kind::Http, "addprefix") => Middleware::AddPrefix { prefix: options.required("prefix")? },
            (Kind::Http, "replacepath") => Middleware::ReplacePathRegex {
                regex: "^.*$".to_owned(),
                replacement: options.required("path")?.replace('$', "$$"),
            },
            (Kind::Http, "replacepathregex") => Middleware::ReplacePathRegex {
                regex: options.required("regex")?,
                replacement: options.text("replacement").unwrap_or_default(),
            },
            (Kind::Http, "ratelimit") => Middleware::RateLimit(rate_limit(options)?),
            (Kind::Http, "buffering") => Middleware::Buffering(self.buffering(options)?),
            (Kind::Http, "compress") => Middleware::Compress(compress(options)?),
            (Kind::Http, "errors") => Middleware::ErrorPage(self.error_page(options)?),
            (Kind::Http, "retry") => return retry(options).map(|()| Vec::new()),
            (Kind::Http, "chain") => {
                let label = options.label("middlewares");
                let names = options.list("middlewares");
                if names.is_empty() {
                    return Err(format!("the label {label} names no middleware"));
                }
                return self.add_all(&names, &label).map(|()| Vec::new());
            }
            _ => {
                return options
                    .finish()
                    .and_then(|_| Err(format!("shoal does not support the label {}", options.prefix)));
            }
        };
        Ok(vec![step])
    }

    fn buffering(&mut self, options: &mut Section<'_>) -> Read<Buffering> {
        self.retries = self.retries.max(options.parsed("retryexpression", retries)?.unwrap_or(0));
        let mut size = |option| options.number(option).map(|bytes| bytes.filter(|bytes| *bytes != 0));
        Ok(Buffering {
            max_request_bytes: size("maxrequestbodybytes")?,
            memory_request_bytes: size("memrequestbodybytes")?,
            max_response_bytes: size("maxresponsebodybytes")?,
            memory_response_bytes: size("memresponsebodybytes")?,
        })
    }

    fn error_page(&self, options: &mut Section<'_>) -> Read<ErrorPage> {
        let label = options.label("service");
        let definitions = self.catalog.find(Kind::Http, "service", &options.required("service")?, &label)?;
        let (mut targets, _) = services::translate(Kind::Http, definitions, &mut Vec::new())?;
        let path = options.parsed("query", |query| match query.contains("{url}") {
            true => Err("a path without {url}"),
            false => Ok(query.trim_start_matches('/').replace("{originalStatus}", "{status}")),
        })?;
        Ok(ErrorPage {
            statuses: options.parsed_list("status", crate::options::parse_statuses)?,
            page: Page::Service {
                endpoint: targets.remove(0).endpoint,
                path: format!("/{}", path.unwrap_or_default()),
            },
        })
    }
}

fn basic_auth(options: &mut Section<'_>) -> Read<BasicAuth> {
    options.parsed("usersfile", |_| Err::<(), _>("replaced by the option users: shoal cannot read Traefik's files"))?;
    Ok(BasicAuth {
        users: options.list("users"),
        // Password managers find their entries by the realm, so the default is that of Traefik.
        realm: options.text("realm").or_else(|| Some("traefik".to_owned())),
        remove_header: options.flag("removeheader")?,
        header_field: options.text("headerfield"),
    })
}

fn forward_auth(options: &mut Section<'_>) -> Read<ForwardAuth> {
    // This limit protects Traefik's memory. The proxy does not keep the answer in memory.
    options.number::<i64>("maxresponsebodysize")?;
    // Traefik ignores this option too.
    options.flag("tls.caoptional")?;
    let pem = |text: &str| {
        let expected = "the certificates themselves, in PEM: shoal cannot read Traefik's files";
        text.contains(PEM_CERTIFICATE).then(|| text.to_owned()).ok_or(expected)
    };
    Ok(ForwardAuth {
        address: options.required("address")?,
        endpoint: None,
        insecure: options.flag("tls.insecureskipverify")?,
        trust_forward_header: options.flag("trustforwardheader")?,
        request_headers: options.list("authrequestheaders"),
        response_headers: options.list("authresponseheaders"),
        response_headers_regex: options.text("authresponseheadersregex"),
        response_cookies: options.list("addauthcookiestoresponse"),
        preserve_location: options.flag("preservelocationheader")?,
        preserve_method: options.flag("preserverequestmethod")?,
        user_header: options.text("headerfield"),
        ca: options.parsed("tls.ca", pem)?,
        forward_body: options.flag("forwardbody")?,
        max_body_bytes: options.number::<i64>("maxbodysize")?.filter(|bytes| *bytes > 0).map(i64::unsigned_abs),
        sign_in_url: options.text("authsigninurl"),
    })
}

fn ip_list(options: &mut Section<'_>) -> Read<IpList> {
    Ok(IpList {
        ranges: options.networks("sourcerange")?,
        strategy: options.group("ipstrategy", ip_strategy)?.unwrap_or_default(),
        status: options.number("rejectstatuscode")?.filter(|status| *status != 0),
    })
}

fn ip_strategy(options: &mut Section<'_>) -> Read<IpStrategy> {
    Ok(IpStrategy {
        depth: options.number("depth")?.unwrap_or(0),
        excluded: options.networks("excludedips")?,
        ipv6_subnet: options.number("ipv6subnet")?,
    })
}

fn rate_limit(options: &mut Section<'_>) -> Read<RateLimit> {
    let mut keys = Vec::new();
    keys.extend(options.group("sourcecriterion.ipstrategy", ip_strategy)?.map(RateKey::Address));
    keys.extend(options.text("sourcecriterion.requestheadername").map(RateKey::Header));
    keys.extend(options.flag("sourcecriterion.requesthost")?.then_some(RateKey::Host));
    if keys.len() > 1 {
        return Err(format!("the labels {}.* name more than one criterion", options.label("sourcecriterion")));
    }
    Ok(RateLimit {
        average: options.number("average")?.unwrap_or(0),
        period_ms: options.duration("period")?.filter(|ms| *ms != 0).unwrap_or(1_000),
        burst: options.number("burst")?.unwrap_or(1).max(1),
        key: keys.pop().unwrap_or_else(|| RateKey::Address(IpStrategy::default())),
    })
}

fn compress(options: &mut Section<'_>) -> Read<Compress> {
    Ok(Compress {
        encodings: options.parsed_list("encodings", encoding)?,
        default_encoding: options.parsed("defaultencoding", encoding)?,
        min_bytes: options.number("minresponsebodybytes")?.filter(|bytes| *bytes != 0),
        included_types: options.list("includedcontenttypes"),
        excluded_types: options.list("excludedcontenttypes"),
    })
}

fn encoding(name: &str) -> Result<Encoding, &'static str> {
    match name {
        "gzip" => Ok(Encoding::Gzip),
        "br" => Ok(Encoding::Br),
        "zstd" => Ok(Encoding::Zstd),
        _ => Err("gzip, br or zstd"),
    }
}

/// Accepts Traefik's `retry`, which repeats only requests that reached no backend. The proxy tries
/// the next backend for such requests on every route.
fn retry(options: &mut Section<'_>) -> Read<()> {
    options.number::<u32>("attempts")?;
    options.duration("initialinterval").map(drop)
}

/// Returns the number of further attempts that a `retryExpression` allows.
fn retries(expression: &str) -> Result<u8, &'static str> {
    let compact = expression.replace(' ', "");
    let retries =
        compact.strip_prefix("IsNetworkError()&&Attempts()<").and_then(|limit| match limit.strip_prefix('=') {
            Some(limit) => limit.parse().ok(),
            None => limit.parse().ok().map(|attempts: u8| attempts.saturating_sub(1)),
        });
    retries.ok_or("of the form IsNetworkError() && Attempts() < 2")
}
