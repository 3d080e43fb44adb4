//! Tests of the conversion from options to routes.

use super::RouteOptions;
use crate::route::{Kind, Route, Source, TlsMode};
use crate::snapshot::EntryPoint;
use crate::table::{Facts, Table};
use serde_json::{Value, json};

fn convert(options: Value) -> Result<Route, String> {
    let options: RouteOptions = serde_json::from_value(options).map_err(|error| error.to_string())?;
    let route = options.to_route(Source::Command, Some("own")).map_err(|error| error.to_string())?;
    route.check().map(|()| route).map_err(|error| error.to_string())
}

fn as_json(options: Value) -> Value {
    serde_json::to_value(convert(options).unwrap()).unwrap()
}

#[test]
fn a_host_and_a_port_are_enough() {
    let route =
        as_json(json!({"host": "Shop.example.com", "path": "/", "port": "80", "tls": "auto", "sticky": "none"}));
    assert_eq!((&route["name"], &route["rule"]), (&json!("shop.example.com"), &json!("Host(`shop.example.com`)")));
    assert_eq!(route["targets"], json!([{"endpoint": {"service": "own", "port": 80}, "weight": 1}]));
    assert_eq!(route["middlewares"], json!([]));
}

#[test]
fn the_longer_path_wins_whatever_the_aliases_and_conditions() {
    let short = "a.test";
    let long = "a-very-long-alias-for-the-same-site.test";
    let entry_points = [EntryPoint { names: vec!["web".into()], port: 80, ..EntryPoint::default() }];
    let uri = "/api/admin".parse().unwrap();
    let headers = http::HeaderMap::new();
    for (host, outer, inner) in [
        (short, json!({"host": [long, short]}), json!([short])),
        (short, json!({"host": [short, long], "path": "/api"}), json!([short])),
        (long, json!({"host": [long], "path": "/api"}), json!([short, long])),
        (short, json!({"host": [short], "path": "/api", "method": "GET"}), json!([short])),
    ] {
        let routes = [outer, json!({"host": inner, "path": "/api/admin"})].map(|mut options| {
            options["port"] = json!(80);
            convert(options).unwrap()
        });
        let method = &http::Method::GET;
        let client = [127, 0, 0, 1].into();
        let facts = Facts { port: 80, tls: false, host, method, uri: &uri, headers: &headers, client };
        assert_eq!(Table::new(&routes, &entry_points).find(&facts), Some(1), "{}", routes[0].rule);
    }
}

#[test]
fn all_conditions_must_match() {
    let route = as_json(json!({
        "host": ["a.test", "b.test"], "path": "/api", "method": "get", "match_header": "X-Beta: 1", "port": 80,
        "rule": "Path(`/api/a`) || Path(`/api/b`)",
    }));
    let rule = "(Host(`a.test`) || Host(`b.test`)) && PathUnder(`/api`) && Method(`GET`) && Header(`X-Beta`, `1`) \
                && (Path(`/api/a`) || Path(`/api/b`))";
    assert_eq!((&route["name"], &route["rule"]), (&json!("a.test-api"), &json!(rule)));
}

#[test]
fn values_are_read_with_their_units() {
    let route = as_json(json!({
        "host": "a", "service": ["a:80=9", "b=0"], "port": 81, "max_body": "1m", "response_timeout": "none",
        "rate_limit": "5/10m", "circuit_breaker": "50%/2s", "balance": "hash:cookie:id",
    }));
    assert_eq!(route["targets"][0]["weight"], 9);
    assert_eq!(route["targets"][1], json!({"endpoint": {"service": "b", "port": 81}, "weight": 0}));
    assert_eq!((&route["limits"]["body_bytes"], &route["limits"]["response_ms"]), (&json!(1 << 20), &Value::Null));
    assert_eq!(route["middlewares"][0]["rate_limit"]["period_ms"], 600_000);
    assert_eq!(route["upstream"]["balancing"]["circuit_breaker"], json!({"failure_percent": 50, "open_ms": 2_000}));
    assert_eq!(route["upstream"]["balancing"]["algorithm"], json!({"hash": {"cookie": "id"}}));
}

#[test]
fn a_tcp_route_has_tls_only_if_it_has_a_host() {
    let mode = |options| convert(options).map(|route| (route.kind, route.tls.mode));
    assert_eq!(mode(json!({"tcp": true, "entry_point": "db", "port": 1})), Ok((Kind::Tcp, TlsMode::Off)));
    assert_eq!(mode(json!({"tcp": true, "host": "db", "port": 1})), Ok((Kind::Tcp, TlsMode::Required)));
    assert_eq!(mode(json!({"tls": "passthrough", "host": "db", "port": 1})), Ok((Kind::Tcp, TlsMode::Passthrough)));
}

#[test]
fn an_option_that_is_invalid_or_without_effect_is_refused() {
    for (extra, message) in [
        (json!({"host": "a`) || Host(`b"}), "`host` cannot be"),
        (json!({"host": null}), "`host` is required"),
        (json!({"port": null}), "`port` is required"),
        (json!({"hots": "a"}), "unknown field `hots`"),
        (json!({"service": "a:80=0"}), "`service` needs a weight above 0"),
        (json!({"rate_limit": "1/0s"}), "`rate_limit` "),
        (json!({"rate_limit": "1/s", "rate_burst": 0}), "`rate_burst` must be at least 1"),
        (json!({"cors_origin": "https://a.test/"}), "`cors_origin` "),
        (json!({"cors_origin": "a.test"}), "`cors_origin` "),
        (json!({"rate_burst": 5}), "`rate_burst` needs `rate_limit`"),
        (json!({"redirect": "https://b", "service": "a"}), "`redirect` cannot be combined with `service`"),
        (json!({"tcp": true, "basic_auth": "a:$2y$"}), "`basic_auth` is not possible on a TCP route"),
        (json!({"basic_auth": "ann:hunter2"}), "`basic_auth` must be NAME:HASH"),
        (json!({"check": "tcp", "check_status": 200}), "`check_status` needs an HTTP path"),
    ] {
        let mut options = json!({"host": "a", "port": 80});
        options.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let error = convert(options).unwrap_err();
        assert!(error.starts_with(message) && !error.contains("hunter2"), "{error}");
    }
}
