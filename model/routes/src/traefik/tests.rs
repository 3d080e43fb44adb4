//! Tests of the translation, with labels as people write them.

use super::*;
use crate::middleware::Middleware;
use serde_json::Value;

const RULE: &str = "http.routers.r.rule=Host(`a.test`)";
const USER: &str = "test:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/";

/// Builds a workload that exposes two ports. Each label gets the prefix `traefik.`.
fn workload(name: &str, labels: &[&str]) -> Workload {
    let pairs = labels.iter().map(|label| label.split_once('=').unwrap());
    let labels = pairs.map(|(key, value)| (format!("traefik.{key}"), value.to_owned())).collect();
    Workload { name: name.to_owned(), labels, ports: vec![9000, 8080] }
}

fn run(workloads: &[Workload]) -> Translation {
    let entry = |name: &str, port| EntryPoint { names: vec![name.into()], port, ..EntryPoint::default() };
    let translation = translate(workloads, &[entry("web", 80), entry("websecure", 443), entry("db", 5432)]);
    translation.routes.iter().for_each(|route| route.check().unwrap());
    translation
}

fn one(labels: &[&str]) -> Route {
    let [route] = run(&[workload("app", labels)]).routes.try_into().unwrap();
    route
}

fn targets(route: &Route) -> Vec<String> {
    route.targets.iter().map(|target| format!("{}={}", target.endpoint, target.weight)).collect()
}

/// Returns the route of a router whose only middleware has `options`.
fn with_middleware(options: &[&str]) -> Route {
    let options: Vec<String> = options.iter().map(|option| format!("http.middlewares.m.{option}")).collect();
    one(&[RULE, "http.routers.r.middlewares=m"]
        .into_iter()
        .chain(options.iter().map(String::as_str))
        .collect::<Vec<_>>())
}

/// Prints a value as JSON without its empty and false fields.
fn brief(value: &impl serde::Serialize) -> String {
    fn prune(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(prune),
            Value::Object(fields) => {
                fields.retain(|_, field| !field.is_null() && *field != false && *field != Value::Array(Vec::new()));
                fields.values_mut().for_each(prune);
            }
            _ => {}
        }
    }
    let mut value = serde_json::to_value(value).unwrap();
    prune(&mut value);
    value.to_string()
}

#[test]
fn keys_ignore_case_and_the_only_service_is_the_default() {
    let route = one(&[
        "HTTP.Routers.Shop.Rule=Host(`a.test`)",
        "http.routers.shop.entryPoints=https",
        "http.routers.shop.priority=7",
        "http.routers.shop.tls.certResolver=any",
        "http.routers.shop.tls.domains[0].main=A.test",
        "http.routers.shop.tls.domains[0].sans=*.a.test, b.test",
        "http.services.other.loadBalancer.server.port=81",
        "docker.network=proxy",
    ]);
    assert_eq!((route.name.as_str(), &route.fault, route.priority), ("shop@traefik", &None, Some(7)));
    assert_eq!(route.tls.domains, ["a.test", "*.a.test", "b.test"]);
    assert_eq!(targets(&route), ["app:81=1"]);
    assert!(!route.tls.own_certificate && one(&[RULE, "http.routers.r.tls=true"]).tls.own_certificate);
}

#[test]
fn the_default_router_uses_the_name_and_the_lowest_port() {
    let mut container = workload("shop-web-1", &["enable=true"]);
    assert_eq!(run(&[container.clone()]).routes[0].rule.as_str(), "Host(`shop-web-1`)");
    let compose = [("project", "my_shop"), ("service", "web")];
    container.labels.extend(compose.map(|(key, value)| (format!("com.docker.compose.{key}"), value.to_owned())));
    let route = &run(&[container]).routes[0];
    assert_eq!((route.rule.as_str(), targets(route)), ("Host(`web-my-shop`)", vec!["shop-web-1:8080=1".to_owned()]));
}

#[test]
fn workloads_that_are_disabled_or_ask_for_nothing_get_no_route() {
    for labels in [&["enable=false", RULE][..], &["Enable=no", RULE], &["docker.network=proxy"], &[]] {
        let workload = workload("app", labels);
        assert!(!wants_routes(&workload.labels));
        assert_eq!(run(&[workload]).routes, []);
    }
    assert!(wants_routes(&workload("app", &[RULE]).labels));
}

#[test]
fn a_router_without_tls_labels_takes_https_unless_that_could_open_a_page() {
    let mode = |labels: &[&str]| run(&[workload("app", &[&[RULE], labels].concat())]).routes[0].tls.mode;
    assert_eq!(mode(&[]), TlsMode::Optional);
    assert_eq!(mode(&["http.routers.r.entrypoints=http"]), TlsMode::Off);
    assert_eq!(mode(&["http.routers.r.entrypoints=websecure"]), TlsMode::Required);
    assert_eq!(mode(&["http.routers.r.tls=true"]), TlsMode::Required);
    assert_eq!(mode(&["http.routers.r.tls="]), TlsMode::Required);
    assert_eq!(mode(&["http.routers.r.tls=false"]), TlsMode::Off);
    assert_eq!(mode(&["http.routers.s.tls.certresolver=le"]), TlsMode::Off);
    let guard = ["http.routers.r.middlewares=m", "http.middlewares.m.ipallowlist.sourcerange=::1"];
    assert_eq!(mode(&[guard[0], guard[1], "http.routers.s.tls=true"]), TlsMode::Optional);
    assert_eq!(mode(&["http.routers.r.middlewares=auth@file", "http.routers.s.tls=true"]), TlsMode::Optional);
    let redirect = ["http.routers.r.middlewares=m", "http.middlewares.m.redirectscheme.scheme=https"];
    assert_eq!(mode(&redirect), TlsMode::Optional);
    assert_eq!(mode(&[redirect[0], redirect[1], "http.routers.s.entrypoints=https"]), TlsMode::Off);
}

#[test]
fn middlewares_are_shared_and_chains_keep_their_order() {
    let shared = [
        "enable=true",
        "http.middlewares.both.chain.middlewares=zip@swarm, prefix",
        "http.middlewares.zip.compress=true",
        "http.middlewares.prefix.addprefix.prefix=/a",
    ];
    let app = workload("app", &[RULE, "http.routers.r.middlewares=both@docker,zip"]);
    let [route] = run(&[app, workload("shared", &shared)]).routes.try_into().unwrap();
    use Middleware::{AddPrefix, Compress};
    assert!(matches!(route.middlewares[..], [Compress(_), AddPrefix { .. }, Compress(_)]), "{route:?}");
}

#[test]
fn workloads_with_one_service_name_share_its_requests() {
    let labels = |weight| [RULE, "http.services.s.loadbalancer.server.port=80", weight];
    let old = workload("old", &labels("http.services.s.loadbalancer.server.weight=9"));
    let new = workload("new", &labels("http.services.s.loadbalancer.server.weight=1"));
    let translation = run(&[old.clone(), new.clone()]);
    assert_eq!(translation, run(&[new, old]));
    assert_eq!(translation.routes.iter().map(targets).collect::<Vec<_>>(), [["new:80=1", "old:80=9"]]);
}

#[test]
fn conflicting_definitions_answer_503() {
    let faults = |first: &[&str], second: &[&str]| -> Vec<String> {
        let routes = run(&[workload("a", first), workload("b", second)]).routes;
        routes.iter().map(|route| format!("{}: {}", route.name, route.fault.as_ref().unwrap())).collect()
    };
    let one = "http.middlewares.m.addprefix.prefix=/1";
    let two = "http.middlewares.m.addprefix.prefix=/2";
    let h2c = "http.services.s.loadbalancer.server.scheme=h2c";
    let http = "http.services.s.loadbalancer.server.port=1";
    let all = [
        faults(&[RULE], &["http.routers.r.rule=Host(`b.test`)"]),
        faults(&[RULE, "http.routers.r.middlewares=m", one], &[two]),
        faults(&[RULE, http], &[RULE, h2c]),
    ];
    insta::assert_snapshot!(all.concat().join("\n"));
}

#[test]
fn a_label_that_cannot_be_honoured_makes_the_route_answer_503_and_is_named() {
    let routers = [
        &["http.routers.r.middlewares=authelia@file"][..],
        &["http.routers.r.middlewares=auth@file", "http.middlewares.auth.compress=true"],
        &["http.routers.r.middlewares=missing"],
        &["http.routers.r.middleware=auth"],
        &["http.router.r.middlewares=auth"],
        &["http.routers.r.Priority=1", "http.routers.r.priority=2"],
        &["http.routers.r.tls.options=mtls@file"],
        &["http.routers.r.tls.clientauth=true"],
        &["http.routers.r.entrypoints=intranet"],
        &["http.routers.r.service=api@internal"],
        &["http.services.s.loadbalancer.server.port=http"],
        &["http.services.s.loadbalancer.serversTransport=insecure@file"],
        &["http.services.s.loadbalancer.server.port=1", "http.services.t.loadbalancer.server.port=2"],
        &["http.routers.admin.rule=Path(`/admin`", "http.routers.admin.middlewares=auth"],
    ];
    let middlewares = [
        &["plugin.crowdsec.enabled=true"][..],
        &["digestauth.users=a:b:c"],
        &["basicauth.usersFile=/users"],
        &["basicauth.users="],
        &["basicauth.users=admin:secret"],
        &["forwardauth.address=http://auth", "forwardauth.tls.cert=a.pem"],
        &["forwardauth.address=http://auth", "forwardauth.tls.ca=a.pem"],
        &["ipallowlist.sourcerange=10.0.0.0/8,office"],
        &["compress=true", "ipallowlist.sourcerange=::1"],
        &["redirectregex.regex=(", "redirectregex.replacement=/"],
        &["chain.middlewares=m"],
        &["chain.middlewares="],
    ];
    let routes = routers.iter().map(|labels| one(&[&[RULE], *labels].concat()));
    let routes: Vec<Route> = routes.chain(middlewares.map(with_middleware)).collect();
    assert!(routes.iter().all(|route| route.targets.is_empty()));
    insta::assert_snapshot!(routes.into_iter().map(|route| route.fault.unwrap()).collect::<Vec<_>>().join("\n"));
}

#[test]
fn a_router_with_middlewares_and_no_known_entry_point_blocks_the_default_ports() {
    let labels = [RULE, "http.routers.r.entrypoints=secure", "http.routers.r.middlewares=m"];
    let route = one(&labels);
    assert!(route.fault.is_some() && route.entry_points.is_empty() && route.tls.mode == TlsMode::Optional);
    assert_eq!(one(&labels[..2]).entry_points, ["secure"]);
}

#[test]
fn a_protecting_router_with_one_unknown_entry_point_blocks_the_default_ports() {
    let route =
        |step: &str| one(&[RULE, "http.routers.r.entrypoints=web,secure", "http.routers.r.middlewares=m", step]);
    let guard = route("http.middlewares.m.ipallowlist.sourcerange=10.0.0.0/8");
    assert!(guard.fault.is_some() && guard.tls.mode == TlsMode::Optional);
    assert!(guard.entry_points.iter().any(|name| name == "websecure"));
    assert_eq!(route("http.middlewares.m.retry.attempts=2").fault, None);
}

#[test]
fn an_unknown_entry_point_may_stand_for_the_port_of_any_other_router() {
    let pair = |kind: &str, rule: &str, entry: &str| -> [Route; 2] {
        let labels = [
            format!("{kind}.routers.guard.rule={rule}"),
            format!("{kind}.routers.guard.entrypoints={entry}"),
            format!("{kind}.routers.guard.middlewares=m"),
            format!("{kind}.middlewares.m.ipallowlist.sourcerange=10.0.0.0/8"),
            format!("{kind}.routers.open.rule={rule}"),
            format!("{kind}.routers.open.entrypoints=db"),
        ];
        run(&[workload("app", &labels.each_ref().map(String::as_str))]).routes.try_into().unwrap()
    };
    for (entry, is_blocked) in [("inner", true), ("web,inner", true), ("web", false)] {
        let [guard, _] = pair("http", "Host(`a.test`)", entry);
        assert_eq!(guard.entry_points.iter().any(|name| name == "db"), is_blocked, "{entry}");
        let [_, open] = pair("tcp", "HostSNI(`*`)", entry);
        assert_eq!(open.fault.is_some(), is_blocked, "{entry}");
    }
}

#[test]
fn chains_of_chains_are_bounded() {
    let chain = |level| format!("http.middlewares.m{level}.chain.middlewares=m{0},m{0}", level + 1);
    let chains: Vec<String> = (0..40).map(chain).collect();
    let mut labels = vec![RULE, "http.routers.r.middlewares=m0", "http.middlewares.m40.retry.attempts=2"];
    labels.extend(chains.iter().map(String::as_str));
    assert!(one(&labels).fault.unwrap().contains("over 64 middlewares"));
}

#[test]
fn labels_that_give_no_route_get_a_note() {
    let translation = run(&[
        workload("old", &["enable=true", "frontend.rule=Host:a.test", "port=80"]),
        workload("typo", &["http.routers.r.rule=Host('a.test')"]),
        workload("dns", &["enable=true", "udp.routers.r.entrypoints=dns"]),
        workload("plain", &["tcp.routers.r.rule=HostSNI(`*`)"]),
    ]);
    assert_eq!(translation.routes, []);
    insta::assert_snapshot!(translation.notes.join("\n"));
}

#[test]
fn the_options_of_each_middleware_are_translated() {
    let users = format!("basicauth.users={USER}, other{USER}");
    let cases = [
        &[&users, "basicauth.realm=shop", "basicauth.removeHeader=true", "basicauth.headerField=X-User"][..],
        &[
            "forwardauth.address=https://auth:9091/verify?rd=a",
            "forwardauth.trustForwardHeader=true",
            "forwardauth.authResponseHeaders=Remote-User, Remote-Groups",
            "forwardauth.authResponseHeadersRegex=^X-",
            "forwardauth.authRequestHeaders=Cookie",
            "forwardauth.addAuthCookiesToResponse=session",
            "forwardauth.preserveLocationHeader=true",
            "forwardauth.preserveRequestMethod=true",
            "forwardauth.headerField=Remote-User",
            "forwardauth.maxResponseBodySize=1000",
            "forwardauth.tls.insecureSkipVerify=true",
        ],
        &[
            "forwardauth.address=https://auth",
            "forwardauth.forwardBody=true",
            "forwardauth.maxBodySize=9",
            "forwardauth.authSigninURL=https://a.test/in",
            "forwardauth.tls.ca=-----BEGIN CERTIFICATE-----",
        ],
        &["headers.customRequestHeaders.X-Script-Name=/a", "headers.customResponseHeaders.Server="],
        &["headers.STSSeconds=60", "headers.STSPreload=true", "headers.frameDeny=true", "headers.allowedHosts=a.test"],
        &["headers.stsSeconds=60", "headers.forceSTSHeader=true", "headers.SSLRedirect=true", "headers.SSLHost=b.test"],
        &["headers.stsSeconds=60", "headers.isDevelopment=true", "headers.referrerPolicy=same-origin"],
        &["headers.accessControlAllowOriginList=*", "headers.accessControlMaxAge=9", "headers.addVaryHeader=true"],
        &["redirectscheme.scheme=https", "redirectscheme.port=8443", "redirectscheme.permanent=true"],
        &["redirectregex.regex=^http://a/(.*)", "redirectregex.replacement=http://b/${1}"],
        &["stripprefix.prefixes=/a,/b", "stripprefix.forceSlash=false"],
        &["replacepath.path=/$a"],
        &["replacepathregex.regex=^/a/(.*)", "replacepathregex.replacement=/$1"],
        &["ipwhitelist.sourcerange=10.0.0.0/8, ::1", "ipwhitelist.ipstrategy.depth=2"],
        &["ipallowlist.sourcerange=10.0.0.1", "ipallowlist.rejectStatusCode=404"],
        &["ratelimit.average=100"],
        &[
            "ratelimit.average=6",
            "ratelimit.period=1m",
            "ratelimit.burst=3",
            "ratelimit.sourcecriterion.requesthost=true",
        ],
        &["buffering.maxRequestBodyBytes=9", "buffering.maxResponseBodyBytes=0", "buffering.memRequestBodyBytes=5"],
        &["compress.encodings=br,gzip", "compress.excludedContentTypes=text/csv", "compress.minResponseBodyBytes=9"],
        &["errors.status=404,500-599", "errors.service=app", "errors.query=/{status}.html"],
        &["retry.attempts=4", "retry.initialInterval=100ms"],
    ];
    let show = |route: Route| route.fault.unwrap_or_else(|| brief(&route.middlewares));
    insta::assert_snapshot!(cases.map(with_middleware).map(show).join("\n"));
    let retries =
        |limit| with_middleware(&[&format!("buffering.retryExpression=IsNetworkError() && Attempts() {limit}")]);
    assert_eq!(["< 2", "<= 2"].map(|limit| retries(limit).upstream.retries), [1, 2]);
}

#[test]
fn the_options_of_a_service_are_translated() {
    let options = [
        "server.scheme=h2c",
        "passHostHeader=false",
        "strategy=hrw",
        "sticky.cookie=true",
        "sticky.cookie.name=lb",
        "sticky.cookie.httpOnly=true",
        "healthcheck.path=/up",
        "healthcheck.interval=10",
        "healthcheck.hostname=a.test",
        "healthcheck.headers.X-Check=1",
        "responseForwarding.flushInterval=-1",
    ];
    let options = options.map(|option| format!("http.services.s.loadbalancer.{option}"));
    let route = one(&options.iter().map(String::as_str).collect::<Vec<_>>());
    insta::assert_snapshot!(brief(&(route.fault, route.upstream)));
}

#[test]
fn tcp_routers_pass_tls_through_or_copy_plain_bytes() {
    let route = one(&[
        "enable=true",
        "tcp.routers.db.rule=HostSNI(`db.test`)",
        "tcp.routers.db.tls.passthrough=true",
        "tcp.routers.db.middlewares=office",
        "tcp.middlewares.office.ipallowlist.sourcerange=10.0.0.0/8",
        "tcp.services.db.loadbalancer.server.port=5432",
        "tcp.services.db.loadbalancer.proxyprotocol.version=1",
    ]);
    assert_eq!((route.kind, route.tls.mode, route.middlewares.len()), (Kind::Tcp, TlsMode::Passthrough, 1));
    assert_eq!(route.upstream.proxy_protocol, Some(crate::upstream::ProxyProtocol::V1));
    let route = one(&["tcp.routers.db.rule=HostSNI(`*`)", "tcp.routers.db.entrypoints=db"]);
    assert_eq!((route.tls.mode, route.fault), (TlsMode::Off, None));
}

#[test]
fn traefik_is_recognised_by_its_image() {
    for image in ["traefik", "traefik:v3.1", "docker.io/library/traefik:2@sha256:ab", "mirror:5000/traefik/traefik"] {
        assert!(is_traefik(image), "{image}");
    }
    for image in ["traefik/whoami", "thomseddon/traefik-forward-auth:2", "traefik:5000/app", "app:traefik"] {
        assert!(!is_traefik(image), "{image}");
    }
}

proptest::proptest! {
    #[test]
    fn any_labels_give_only_valid_routes(
        labels in proptest::collection::vec(
            "(http|tcp)\\.(routers|services|middlewares)\\.(m|É|)\\.(rule|tls|middlewares|service|entrypoints|\
             chain\\.middlewares|headers\\.customRequestHeaders\\.[é.a]|loadbalancer\\.server\\.port|)\
             =(m|0|true|é|a b|HostSNI\\(`a`\\)|Path\\(`/`\\)|)",
            0..8,
        )
    ) {
        run(&[workload("app", &labels.iter().map(String::as_str).collect::<Vec<_>>())]);
    }
}

#[test]
fn the_routers_of_a_project_pay_for_each_item_of_a_list() {
    let list = format!("http.middlewares.m.headers.accesscontrolalloworiginlistregex={}", ["a"; 1_100].join(","));
    let names = format!("http.routers.r.middlewares={}", ["m"; 60].join(","));
    let workloads = [workload("a", &[&list]), workload("b", &[RULE, &names])];
    assert!(translate_project(&workloads, &[]).routes[0].fault.as_ref().unwrap().contains("too many labels"));
    assert_eq!(run(&workloads).routes[0].fault, None);
}

#[test]
fn a_label_of_shoal_keeps_the_slashes_of_a_router() {
    assert!(one(&[RULE, "shoal.routers.r.keepSlashes=true"]).upstream.keep_slashes);
    assert!(!one(&[RULE]).upstream.keep_slashes);
}

#[test]
fn a_router_keeps_logins_only_with_its_label() {
    assert!(one(&[RULE, "shoal.routers.r.ntlm=true"]).upstream.ntlm);
    assert!(!one(&[RULE]).upstream.ntlm);
}

/// Traefik 3.7.1 answers 404 for `a.test.other` with this router.
#[test]
fn a_host_regexp_of_v2_without_a_variable_is_a_plain_name() {
    let route = one(&["http.routers.r.rule=HostRegexp(`a.test`)", "http.routers.r.ruleSyntax=v2"]);
    assert_eq!((route.rule.as_str(), route.effective_priority()), ("Host(`a.test`)", 20));
}

#[test]
fn routers_cannot_multiply_a_middleware_without_bound() {
    let large = format!("http.middlewares.m.stripprefix.prefixes=/{}", "a".repeat(70_000));
    let fault = |count| one(&[&large, &format!("http.routers.r.middlewares={}", vec!["m"; count].join(","))]).fault;
    assert_eq!(fault(2), None);
    assert!(fault(64).unwrap().contains("too many labels"));
}

#[test]
fn a_host_that_never_matches_gets_a_note() {
    let Translation { routes, notes } = run(&[workload("web", &["http.routers.r.rule=Host(`a.test`, `b.test/x`)"])]);
    assert_eq!(routes[0].fault, None);
    assert!(notes.concat().contains("never matches"), "{notes:?}");
}
