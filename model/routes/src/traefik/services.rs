//! Translates the labels `traefik.http.services.*` and `traefik.tcp.services.*`.

use super::labels::{Definition, Workload};
use super::section::{Read, Section};
use crate::route::Kind;
use crate::upstream::{Algorithm, Check, Endpoint, HashKey, Probe, Protocol, ProxyProtocol, Sticky, Target, Upstream};

/// Traefik's default interval of a health check.
const CHECK_INTERVAL_MS: u64 = 30_000;
/// Traefik's default time limit of a health check.
const CHECK_TIMEOUT_MS: u64 = 5_000;
/// Options that only tune timing. They get a note, and the route works without them.
const TUNING: &[&str] = &[
    "loadbalancer.healthcheck.unhealthyinterval",
    "loadbalancer.healthcheck.followredirects",
    "loadbalancer.passivehealthcheck.",
    "loadbalancer.terminationdelay",
];

/// Translates a service. Each workload that defines it is one target.
pub(super) fn translate(
    kind: Kind,
    definitions: &[Definition<'_>],
    notes: &mut Vec<String>,
) -> Read<(Vec<Target>, Upstream)> {
    let mut targets = Vec::new();
    let mut common = None;
    for &(workload, section) in definitions {
        let mut section = section.clone();
        notes.extend(section.skip(TUNING));
        targets.push(target(workload, &mut section)?);
        let upstream = section.group("loadbalancer", |options| upstream(kind, options))?.unwrap_or_default();
        section.finish()?;
        if *common.get_or_insert_with(|| upstream.clone()) != upstream {
            let prefix = &section.prefix;
            let first = &definitions[0].0.name;
            return Err(format!("the labels {prefix}.* differ between {first} and {}", workload.name));
        }
    }
    Ok((targets, common.unwrap_or_default()))
}

fn target(workload: &Workload, section: &mut Section<'_>) -> Read<Target> {
    let port = section.number("loadbalancer.server.port")?.or_else(|| workload.ports.iter().copied().min());
    let missing = || format!("the port is unknown; add the label {}", section.label("loadbalancer.server.port"));
    let endpoint = Endpoint { service: workload.name.clone(), port: port.ok_or_else(missing)? };
    Ok(Target { endpoint, weight: section.number("loadbalancer.server.weight")?.unwrap_or(1) })
}

fn upstream(kind: Kind, options: &mut Section<'_>) -> Read<Upstream> {
    let mut upstream = Upstream::default();
    options.parsed("serverstransport", |name| {
        (name == "default@internal").then_some(()).ok_or("default@internal: shoal reads no transports from files")
    })?;
    if kind == Kind::Tcp {
        options.off("server.tls")?;
        upstream.proxy_protocol = options.group("proxyprotocol", proxy_protocol)?;
        return Ok(upstream);
    }
    upstream.protocol = options.parsed("server.scheme", protocol)?.unwrap_or_default();
    upstream.rewrite_host = options.switch("passhostheader")? == Some(false);
    upstream.balancing.algorithm = options.parsed("strategy", algorithm)?.unwrap_or_default();
    let sticky = options.group("sticky", |sticky| sticky.group("cookie", cookie))?;
    upstream.balancing.sticky = sticky.map(Option::unwrap_or_default);
    upstream.check = options.group("healthcheck", |check| health_check(check, upstream.protocol))?;
    // The proxy passes on each part of a response at once, which satisfies every interval.
    options.text("responseforwarding.flushinterval");
    Ok(upstream)
}

fn protocol(scheme: &str) -> Result<Protocol, &'static str> {
    match scheme.to_ascii_lowercase().as_str() {
        "http" => Ok(Protocol::Http),
        "https" => Ok(Protocol::Https),
        "h2c" => Ok(Protocol::H2c),
        _ => Err("http, https or h2c"),
    }
}

fn algorithm(strategy: &str) -> Result<Algorithm, &'static str> {
    match strategy {
        "wrr" => Ok(Algorithm::RoundRobin),
        "p2c" => Ok(Algorithm::LeastConn),
        "hrw" => Ok(Algorithm::Hash(HashKey::Address)),
        "leasttime" => Ok(Algorithm::Latency),
        _ => Err("wrr, p2c, hrw or leasttime"),
    }
}

fn proxy_protocol(options: &mut Section<'_>) -> Read<ProxyProtocol> {
    let version = options.parsed("version", |version| match version {
        "1" => Ok(ProxyProtocol::V1),
        "2" => Ok(ProxyProtocol::V2),
        _ => Err("1 or 2"),
    });
    Ok(version?.unwrap_or(ProxyProtocol::V2))
}

fn cookie(options: &mut Section<'_>) -> Read<Sticky> {
    Ok(Sticky {
        name: options.text("name"),
        secure: options.flag("secure")?,
        http_only: options.flag("httponly")?,
        same_site: options.text("samesite").map(|mode| mode.to_ascii_lowercase()),
        max_age_s: options.number("maxage")?.filter(|seconds| *seconds != 0),
        path: options.text("path"),
        domain: options.text("domain"),
    })
}

fn health_check(options: &mut Section<'_>, service: Protocol) -> Read<Check> {
    let is_tls = |protocol| protocol == Protocol::Https;
    options.parsed("scheme", |scheme| {
        (is_tls(protocol(scheme)?) == is_tls(service)).then_some(()).ok_or("the scheme of the service")
    })?;
    let mode = options.parsed("mode", |mode| matches!(mode, "http" | "grpc").then_some(mode).ok_or("http or grpc"))?;
    let path = options.text("path").unwrap_or_default();
    let probe = if mode == Some("grpc") {
        Probe::Grpc { service: String::new() }
    } else {
        let mut headers = options.map("headers");
        headers.extend(options.text("hostname").map(|host| ("Host".to_owned(), host)));
        Probe::Http {
            method: options.text("method").map_or_else(|| "GET".to_owned(), |method| method.to_ascii_uppercase()),
            path: format!("/{}", path.strip_prefix('/').unwrap_or(&path)),
            headers,
            status: options.number("status")?.filter(|status| *status != 0).map_or((200, 399), |only| (only, only)),
        }
    };
    Ok(Check {
        probe,
        port: options.number("port")?.filter(|port| *port != 0),
        interval_ms: options.duration("interval")?.filter(|ms| *ms != 0).unwrap_or(CHECK_INTERVAL_MS),
        timeout_ms: options.duration("timeout")?.filter(|ms| *ms != 0).unwrap_or(CHECK_TIMEOUT_MS),
        success: 1,
        failure: 1,
    })
}
