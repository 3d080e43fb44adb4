//! Tests the answers that the proxy gives before any middleware, and the forwarding headers.

use crate::edge::rig::{CERTIFICATE, HOST, Proxy, echo, exchange, get, route, snapshot};
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;
use std::io::BufReader;

#[test]
fn an_unknown_host_gets_404_and_a_faulty_route_503() {
    let routes = [
        route(json!({})),
        route(json!({"name": "faulty", "rule": "Host(`faulty.test`)", "fault": "unknown middleware"})),
        route(json!({"name": "empty", "rule": "Host(`empty.test`)", "targets": []})),
        route(json!({"name": "bad", "rule": "Host(`bad.test`)", "middlewares": [{"basic_auth": {"users": ["a:b"]}}]})),
    ];
    let proxy = Proxy::start(&snapshot(&routes, &[echo("a")]));
    for (host, status) in [
        ("App.Test.:80", 200),
        ("other.test", 404),
        ("faulty.test", 503),
        ("empty.test", 503),
        ("bad.test", 503),
        ("app.test:80\";for=\"10.0.0.1", 400),
    ] {
        assert_eq!(proxy.send(format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n")).status(), status, "{host}");
    }
}

#[test]
fn no_spelling_of_a_path_avoids_its_route() {
    let deny = json!([{"ip_deny_list": {"ranges": ["0.0.0.0/0"]}}]);
    let rule = format!("Host(`{HOST}`) && PathPrefix(`/admin`)");
    let routes = [route(json!({})), route(json!({"name": "admin", "rule": rule, "middlewares": deny}))];
    let proxy = Proxy::start(&snapshot(&routes, &[echo("a")]));
    for path in ["/admin", "//admin", "/a/../admin", "/%61dmin"] {
        assert_eq!(proxy.get(path, &[]).status(), 403, "{path}");
    }
    assert!(proxy.get("/admin/../a%2Fb?c=/../", &[]).echoed().head.starts_with("GET /a%2Fb?c=/../ "));
}

#[test]
fn http_redirects_once_a_certificate_exists_except_for_acme_challenges() {
    let mut config = snapshot(&[route(json!({"tls": {"mode": "auto"}}))], &[echo("a")]);
    let certificates = std::mem::replace(&mut config["certificates"], json!([]));
    config["challenges"] = json!({"http": {"token": "token.key"}});
    let proxy = Proxy::start(&config);
    assert_eq!(proxy.get("/", &[]).status(), 200);
    assert_eq!(proxy.get("/.well-known/acme-challenge/other", &[]).header("x-backend"), Some("a"));

    config["certificates"] = certificates;
    for mode in ["required", "auto"] {
        config["routes"][0]["tls"]["mode"] = json!(mode);
        proxy.apply(&config);
        let answer = proxy.get("/a?b", &["X-Forwarded-Proto: https"]);
        assert_eq!((answer.status(), answer.header("location")), (308, Some("https://app.test/a?b")));
        assert_eq!(proxy.get("/.well-known/acme-challenge/token", &[]).body, b"token.key");
    }
    let mut tls = BufReader::new(proxy.connect_tls(HOST, CERTIFICATE.client(&[])));
    assert_eq!(exchange(&mut tls, get("/", &[])).unwrap().echoed().header("x-forwarded-proto"), Some("https"));

    // Behind a proxy that ends TLS, a redirect would repeat forever.
    config["settings"]["trusted_proxies"] = json!(["127.0.0.0/8"]);
    proxy.apply(&config);
    assert_eq!(proxy.get("/", &["X-Forwarded-Proto: https"]).status(), 200);
}

#[test]
fn only_a_trusted_proxy_can_name_the_client() {
    let mut config = snapshot(&[route(json!({}))], &[echo("a")]);
    let proxy = Proxy::start(&config);
    let claims = ["X-Forwarded-For: 192.0.2.1", "X_Real_Ip: 192.0.2.2", "X-Request-Id: abc"];
    let seen = proxy.get("/", &claims).echoed();
    assert!(!seen.head.contains("192.0.2"), "{}", seen.head);
    assert_eq!(seen.header("forwarded"), Some("for=127.0.0.1;proto=http;host=\"app.test\""));
    assert_eq!(seen.header("x-request-id").map(str::len), Some(32));

    let next = proxy.get("/", &["Connection: X-Forwarded-For, X-Real-Ip"]).echoed();
    assert_eq!([next.header("x-forwarded-for"), next.header("x-real-ip")], [Some("127.0.0.1"); 2]);
    assert_ne!(next.header("x-request-id"), seen.header("x-request-id"));

    config["settings"]["trusted_proxies"] = json!(["127.0.0.0/8"]);
    proxy.apply(&config);
    let seen = proxy.get("/", &claims).echoed();
    let values = ["x-forwarded-for", "x-real-ip", "x_real_ip", "x-request-id"].map(|name| seen.header(name));
    assert_eq!(values, [Some("192.0.2.1, 127.0.0.1"), Some("192.0.2.1"), None, Some("abc")]);
}

/// Returns an authority in PEM, and the settings of a client with a certificate from it.
fn authority_and_client(name: &str) -> (String, rustls::ClientConfig) {
    let parameters = |name: &str| {
        let mut parameters = rcgen::CertificateParams::default();
        parameters.distinguished_name.push(rcgen::DnType::CommonName, name);
        parameters
    };
    let mut authority = parameters(&format!("authority of {name}"));
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority = rcgen::CertifiedIssuer::self_signed(authority, rcgen::KeyPair::generate().unwrap()).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let chain = vec![parameters(name).signed_by(&key, &authority).unwrap().der().clone()];
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let identity = rustls::sign::CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider()).unwrap();
    let mut client = CERTIFICATE.client(&[]);
    client.client_auth_cert_resolver = std::sync::Arc::new(rustls::sign::SingleCertAndKey::from(identity));
    (authority.pem(), client)
}

#[test]
fn a_client_certificate_opens_only_the_routes_that_it_was_verified_for() {
    let (first, ann) = authority_and_client("ann");
    let (second, _) = authority_and_client("bob");
    let protected = |name: &str, rule: &str, authority: &str| {
        route(json!({"name": name, "rule": rule, "tls": {"mode": "optional", "client_ca": authority}}))
    };
    let routes = [
        route(json!({})),
        protected("ann", "Host(`app.test`) && Path(`/ann`)", &first),
        protected("bob", "Host(`app.test`) && Path(`/bob`)", &second),
        protected("other", "Host(`other.test`)", &first),
    ];
    let proxy = Proxy::start(&snapshot(&routes, &[echo("a")]));
    let ask = |request: &str| exchange(&mut BufReader::new(proxy.connect_tls(HOST, ann.clone())), request).unwrap();
    let seen = ask(&get("/ann", &["X-Forwarded-Tls-Client-Subject: CN=bob"])).echoed();
    assert_eq!(seen.header("x-forwarded-tls-client-subject"), Some("CN=ann"));
    assert_eq!(ask(&get("/bob", &[])).status(), 403);
    assert_eq!(ask("GET / HTTP/1.1\r\nHost: other.test\r\n\r\n").status(), 421);
    assert_eq!(proxy.get("/ann", &[]).status(), 403);
}

/// Caddy 2.11.2 and HAProxy 2.6 keep the slashes of the first two paths. Traefik 3.7.1 merges them.
#[test]
fn kept_slashes_reach_the_backend_and_avoid_no_rule() {
    let auth = crate::edge::rig::backend(|stream| {
        let mut server = crate::edge::manual::End(BufReader::new(stream));
        let status = if server.head().header("x-forwarded-uri") == Some("/b/private") { 401 } else { 204 };
        server.write(format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"));
    });
    let steps =
        json!([{"forward_auth": {"address": format!("http://{auth}/")}}, {"strip_prefix": {"prefixes": ["/api/v1"]}}]);
    let closed = json!([{"ip_allow_list": {"ranges": ["192.0.2.0/24"]}}]);
    let keep = json!({"keep_slashes": true});
    let routes = [
        route(json!({"upstream": keep, "middlewares": steps})),
        route(
            json!({"name": "admin", "rule": "PathPrefix(`/b/admin`) || PathRegexp(`^/c/.*/admin`)", "middlewares": closed}),
        ),
        route(json!({"name": "tls", "rule": "PathPrefix(`/secure`)", "tls": {"mode": "required"}, "upstream": keep})),
    ];
    let proxy = Proxy::start(&snapshot(&routes, &[echo("a")]));
    for (path, seen) in [
        ("/b//k", "/b//k"),
        ("/u/http://x/y?z", "/u/http://x/y?z"),
        ("//b//%6b", "/b//k"),
        ("/api/v1//b//k", "/b//k"),
        ("/b/admin//../k", "/b/k"),
    ] {
        assert_eq!(proxy.get(path, &[]).echoed().head.split(' ').nth(1), Some(seen));
    }
    for (path, status) in [("/b//admin", 403), ("/b//private", 401), ("/c//admin", 400), ("/api//v1/k", 400)] {
        assert_eq!(proxy.get(path, &[]).status(), status, "{path}");
    }
    assert_eq!(proxy.get("/secure//k", &[]).header("location"), Some("https://app.test/secure//k"));
}

#[test]
fn faults_redirects_and_failed_attempts_are_counted_where_they_belong() {
    let routes = [
        route(json!({"name": "faulty", "rule": "Path(`/faulty`)", "fault": "unknown middleware"})),
        route(json!({"name": "tls", "rule": "Path(`/tls`)", "tls": {"mode": "required"}})),
        route(json!({"rule": "Path(`/`)"})),
    ];
    let proxy = Proxy::start(&snapshot(&routes, &[([127, 0, 0, 1], 1).into(), echo("a")]));
    assert_eq!(["/faulty", "/tls", "/", "/"].map(|path| proxy.get(path, &[]).status()), [503, 308, 200, 200]);
    integration::eventually("each request is counted", crate::edge::rig::PATIENCE, || {
        let stats = proxy.control(&json!("stats"));
        let counters = ["/0/counts/errors", "/1/counts/statuses/2", "/2/backends/0/counts/errors"];
        counters.iter().all(|counter| stats["routes"].pointer(counter).unwrap() != 0).then_some(())
    });
}
