//! Tests of matching, among them a comparison with recorded answers of Traefik.

use super::*;

const ANSWERS: &str = include_str!("traefik-answers.txt");

fn route(rule: &str) -> Route {
    Route::new(rule, rule.parse().unwrap())
}

fn table(routes: &[Route]) -> Table {
    let entry = |name: &str, port| EntryPoint { names: vec![name.into()], port, ..EntryPoint::default() };
    Table::new(routes, &[entry("web", 80), entry("websecure", 443), entry("db", 5432)])
}

fn addresses(addresses: &[&str]) -> Table {
    table(&addresses.iter().map(|address| Route::from_address(address).unwrap()).collect::<Vec<_>>())
}

/// Calls `ask` with the facts of `METHOD HOST TARGET CLIENT HEADER...`.
fn with_facts<T>(request: &str, ask: impl FnOnce(Facts<'_>) -> T) -> T {
    let words: Vec<&str> = request.split(' ').collect();
    let headers = words[4..].iter().map(|header| header.split_once(':').unwrap());
    ask(Facts {
        port: 80,
        tls: false,
        host: &words[1].parse::<http::uri::Authority>().unwrap().host().to_ascii_lowercase(),
        method: &words[0].parse().unwrap(),
        uri: &words[2].parse().unwrap(),
        headers: &headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect(),
        client: words[3].parse().unwrap(),
    })
}

fn get(table: &Table, host: &str, target: &str) -> Option<usize> {
    with_facts(&format!("GET {host} {target} ::1"), |facts| table.find(&facts))
}

fn recorded(kind: &str) -> Vec<&'static str> {
    ANSWERS.lines().filter_map(|line| line.strip_prefix(kind)).collect()
}

/// Returns Traefik's answers for each recorded rule, and its route unless shoal refuses the rule.
fn recorded_rules() -> Vec<(&'static str, &'static str, Option<Route>)> {
    let parse = |line: &'static str| {
        let (answers, text) = line["123 v3 ".len()..].split_once(' ').unwrap();
        let route = text
            .trim()
            .parse()
            .ok()
            .map(|rule| Route { source: Source::Traefik("test".into()), ..Route::new("test", rule) });
        (line, answers, route.filter(|route| route.check_rule().is_ok()))
    };
    recorded("rule ").into_iter().map(parse).collect()
}

#[test]
fn rules_match_the_requests_that_they_match_in_traefik() {
    let requests = recorded("request ");
    let rules = recorded_rules();
    assert!(requests.len() * rules.len() > 1_000);
    for (line, expected, route) in rules {
        let answers = route.map(|route| {
            let table = table(&[route]);
            let answer = |request: &&str| with_facts(request, |facts| table.find(&facts)).map_or('.', |_| 'x');
            requests.iter().map(answer).collect::<String>()
        });
        assert_eq!(answers.as_deref().unwrap_or("refused"), expected, "{line}");
    }
}

#[test]
fn the_route_that_wins_in_traefik_wins() {
    let rules = recorded_rules();
    for line in recorded("table ") {
        let (numbers, expected) = line.split_once(" => ").unwrap();
        let valid = |number| Some((number, rules[str::parse::<usize>(number).unwrap()].2.clone()?));
        let (numbers, routes): (Vec<&str>, Vec<Route>) = numbers.split(' ').filter_map(valid).unzip();
        let table = table(&routes);
        let winner = |request| with_facts(request, |facts| table.find(&facts)).map_or("-", |found| numbers[found]);
        assert_eq!(recorded("request ").into_iter().map(winner).collect::<Vec<_>>().join(" "), expected, "{line}");
    }
}

#[test]
fn the_path_of_an_address_ends_at_a_slash() {
    let table = addresses(&["a.test", "a.test/api"]);
    assert_eq!(["/api", "/api/", "/api/x?y"].map(|path| get(&table, "a.test", path)), [Some(1); 3]);
    assert_eq!(["/", "/apix", "/x/api"].map(|path| get(&table, "a.test", path)), [Some(0); 3]);
    assert_eq!(get(&table, "b.test", "/api"), None);
}

#[test]
fn a_wildcard_stands_for_one_label_and_yields_to_an_exact_name() {
    let table = addresses(&["*.a.test", "x.a.test"]);
    let found = ["x.a.test", "y.a.test", "a.test", "x.y.a.test"].map(|host| get(&table, host, "/"));
    assert_eq!(found, [Some(1), Some(0), None, None]);
}

#[test]
fn a_further_condition_wins_at_the_same_address() {
    let routes = [route("Host(`a.test`)"), route("Host(`a.test`) && Method(`GET`)")];
    assert_eq!(get(&table(&routes), "a.test", "/"), Some(1));
}

#[test]
fn an_explicit_priority_replaces_the_length() {
    let routes = [route("Host(`a.test`) && Path(`/`)"), Route { priority: Some(99), ..route("Path(`/`)") }];
    assert_eq!(get(&table(&routes), "a.test", "/"), Some(1));
}

#[test]
fn no_spelling_of_a_path_avoids_its_route() {
    let table = addresses(&["a.test", "a.test/admin"]);
    for path in ["/public/../admin", "//admin", "/%61dmin", "/./admin/", "/x/%2e%2e/admin", "/admin/a%2Fb;c"] {
        assert_eq!(get(&table, "a.test", path), Some(1), "{path}");
    }
    for path in ["/admin%2fx", "/%2Fadmin", "/admin;x", "/;/admin", "/%5Cadmin", "/.%2Fadmin", "/x/..%2Fadmin"] {
        assert_eq!(get(&table, "a.test", path), None, "{path}");
    }
    assert_eq!(get(&table, "a.test", "/projects/a%2Fb;c"), Some(0));
}

#[test]
fn entry_points_and_tls_modes_select_routes() {
    let on = |names: &[&str], mode| {
        let mut route = route("Path(`/`)");
        (route.entry_points, route.tls.mode) = (names.iter().map(|&name| name.into()).collect(), mode);
        let table = table(&[route]);
        let find = |(port, tls)| with_facts("GET a / ::1", |facts| table.find(&Facts { port, tls, ..facts }));
        [(80, false), (443, true), (5432, false)].map(find).map(|found| found.is_some())
    };
    assert_eq!(on(&[], TlsMode::Auto), [true, true, false]);
    assert_eq!(on(&[], TlsMode::Required), [false, true, false]);
    assert_eq!(on(&[], TlsMode::Off), [true, false, false]);
    assert_eq!(on(&["https", "db"], TlsMode::Optional), [false, true, true]);
    assert_eq!(on(&["unknown"], TlsMode::Auto), [false; 3]);
}

#[test]
fn a_plain_request_for_an_https_route_reaches_no_lower_route() {
    let find = |address: &str, entry_points: &[&str], source| {
        let mut routes = ["a.test", address].map(|address| Route::from_address(address).unwrap());
        (routes[0].tls.mode, routes[0].name) = (TlsMode::Off, "z".into());
        (routes[1].tls.mode, routes[1].source) = (TlsMode::Required, source);
        routes[1].entry_points = entry_points.iter().map(|&name| name.into()).collect();
        ["/", "/admin", "/admin;x"].map(|path| get(&table(&routes), "a.test", path))
    };
    assert_eq!(find("a.test/admin", &[], Source::Command), [Some(0), None, None]);
    assert_eq!(find("a.test/admin", &["websecure"], Source::Command), [Some(0), None, None]);
    assert_eq!(find("a.test/admin", &["db"], Source::Command), [Some(0); 3]);
    assert_eq!(find("a.test/admin", &[], Source::Traefik("a".into())), [Some(0); 3]);
    assert_eq!(find("a.test", &[], Source::Command), [Some(0); 3]);
}

#[test]
fn tcp_routes_match_by_tls_name_and_leave_web_hosts_alone() {
    let tcp = |rule, entry_point: &str, mode| {
        let mut route = Route { kind: Kind::Tcp, entry_points: vec![entry_point.into()], ..route(rule) };
        route.tls.mode = mode;
        route
    };
    let table = table(&[
        tcp("HostSNI(`*`)", "https", TlsMode::Passthrough),
        tcp("HostSNI(`m`)", "https", TlsMode::Required),
        tcp("HostSNI(`*`) && ClientIP(`10.0.0.0/8`)", "db", TlsMode::Off),
        route("Host(`web.test`)"),
    ]);
    let client = "::ffff:10.0.0.1".parse().unwrap();
    let found = [Some("m"), Some("x"), Some(""), Some("web.test"), None].map(|name| table.find_tcp(443, name, client));
    assert_eq!(found, [Some(1), Some(0), Some(0), None, None]);
    assert_eq!(table.find_tcp(5432, None, client), Some(2));
    assert_eq!(table.find_tcp(5432, None, "::1".parse().unwrap()), None);
    assert_eq!([80, 443, 5432].map(|port| table.inspects(port)), [true, true, false]);
}

#[test]
fn an_explanation_names_the_matchers_that_fail() {
    let rules = ["Path(`/`)", "Host(`a.test`)", "Host(`a.test`) && Path(`/x`) && !Method(`GET`)"];
    let verdicts = with_facts("GET a.test / ::1", |facts| table(&rules.map(route)).explain(&facts));
    let mismatch = Verdict::Mismatch("Path(`/x`) does not match, and Method(`GET`) is excluded".into());
    assert_eq!(verdicts, [(2, mismatch), (1, Verdict::Chosen), (0, Verdict::Outranked)]);
}

#[test]
fn the_rules_of_a_host_share_one_budget_and_cost_other_hosts_nothing() {
    let costly = route("PathRegexp(`^b{4000}`) && Host(`a`, `::1`)");
    let table = table(&[costly.clone(), costly, route("PathPrefix(`/`)")]);
    let path = "/a".repeat(2_000);
    assert_eq!(get(&table, "a", &path[..400]), Some(2));
    assert_eq!(get(&table, "a", &path[..1_100]), None);
    assert_eq!(get(&table, "[::1]", &path), None);
    assert_eq!(get(&table, "b", &path), Some(2));
}
