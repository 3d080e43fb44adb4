//! Tests of the pure parts: stored rows, names, backends and entry points.

use super::cluster::{Cluster, Follower, Instance, Service};
use super::entry_points::{Holders, Users, choose};
use super::names::Names;
use super::plan::{self, Plan};
use super::served::Served;
use super::{access_log, rows};
use client::view::{Listen, ProxySettings, SettingsError};
use container::{HostPort, Protocol};
use host::traits::LocalContainer;
use p2p::table::Body;
use routes::route::Source;
use routes::{Route, Snapshot};
use serde_json::{Value, json};
use service::{STACK_LABEL, ServiceSpec};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use testnode::churn;

const RULE: (&str, &str) = ("traefik.http.routers.shop.rule", "Host(`shop.test`)");

fn container(project: &str, service: &str, last: u8, labels: &[(&str, &str)]) -> LocalContainer {
    let compose = [("com.docker.compose.project", project), ("com.docker.compose.service", service)];
    LocalContainer {
        name: format!("{project}-{service}-{last}"),
        labels: compose.iter().chain(labels).map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
        is_ready: true,
        address: Some([10, 0, 0, last].into()),
        exposed: [80].into(),
        ..LocalContainer::default()
    }
}

fn cluster(stack: &str, service: &str) -> Cluster {
    let mut spec = ServiceSpec::new(&format!("{stack}_{service}"), "a");
    spec.labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
    let instance =
        Instance { name: format!("{}.1", spec.name), address: [10, 208, 0, 2].into(), node: "n2".to_owned() };
    Cluster { services: [(spec.name.clone(), Service::new(&spec, vec![instance]))].into(), ..Cluster::default() }
}

/// Returns the plan, and each pool as `ENDPOINT BACKEND...`.
fn derive(cluster: &Cluster, containers: &[LocalContainer]) -> (Plan, Vec<String>) {
    let names = Names::new(cluster, containers);
    let plan = plan::derive(&[], &names, &ProxySettings::default().entry_points());
    let show = |pool: routes::snapshot::Pool| {
        pool.backends.iter().fold(pool.endpoint.to_string(), |text, backend| format!("{text} {}", backend.name))
    };
    let pools = plan::pools(&plan, &names, &BTreeSet::new()).into_iter().map(show).collect();
    (plan, pools)
}

#[test]
fn changes_and_patches_give_the_routes_and_backends_of_a_fresh_start() {
    let me = churn::ME.into();
    let all = ProxySettings::default().entry_points();
    let none = BTreeSet::new();
    let folder = tempfile::tempdir().unwrap();
    let mut patches = 0;
    let mut step = 0;
    let mut stamps = Default::default();
    for seed in 0..20 {
        let mut follower = Follower::default();
        let mut plan = Plan::default();
        let mut written: Option<Served> = None;
        churn::run(seed, |core| {
            let changes = follower.update(core, &me, [80, 443].into());
            let mut fresh = Follower::default();
            fresh.update(core, &me, [80, 443].into());
            assert_eq!(follower.cluster, fresh.cluster, "seed {seed}");
            let names = Names::new(&follower.cluster, &[]);
            let whole = plan::derive(&[], &names, &all);
            let pools = plan::pools(&whole, &names, &none);
            let served = match &written {
                Some(before) if !changes.affects_plan => {
                    assert_eq!(plan, whole, "seed {seed}");
                    let changed = before.endpoints(&changes.backends).map(|own| plan::pool(own, &names, &none));
                    before.patched(changed).unwrap()
                }
                _ => {
                    let generation = written.as_ref().map_or(0, |before| before.snapshot.generation + 1);
                    Served::new(Snapshot { generation, pools: pools.clone(), ..Snapshot::default() })
                }
            };
            // Other programs empty or delete a file now and then.
            step += 1;
            let file = folder.path().join([routes::snapshot::FILE, routes::snapshot::PATCH_FILE][step % 2]);
            match step % 7 {
                0 => std::fs::write(file, "").unwrap(),
                1 => drop(std::fs::remove_file(file)),
                _ => {}
            }
            stamps = served.write(folder.path(), written.as_ref(), stamps).unwrap();
            let read = Served::read(folder.path()).unwrap();
            assert!(pools.iter().all(|pool| read.pool(&pool.endpoint) == Some(pool)), "seed {seed}");
            patches += usize::from(served.has_patch());
            plan = whole;
            written = Some(served);
        });
    }
    assert!(patches > 100, "only {patches} steps had a patch");
}

#[test]
fn ready_replicas_share_the_route_of_their_labels() {
    let mut containers = [1, 2, 3].map(|last| container("shop", "web", last, &[RULE]));
    containers[1].is_ready = false;
    let (plan, pools) = derive(&Cluster::default(), &containers);
    assert_eq!((plan.routes.len(), pools), (1, vec!["shop_web:80 shop-web-1 shop-web-3".to_owned()]));
}

#[test]
fn labels_lead_to_their_container_although_a_service_has_its_name() {
    let (_, pools) = derive(&cluster("shop", "web"), &[container("shop", "web", 1, &[RULE])]);
    assert_eq!(pools, ["shop_web.local:80 shop-web-1"]);
}

#[test]
fn an_allow_list_admits_containers_only_if_it_names_their_range() {
    let route = |ranges: &[&str]| Route {
        middlewares: serde_json::from_value(json!([{"ip_allow_list": {"ranges": ranges}}])).unwrap(),
        ..Route::from_address("shop.test").unwrap()
    };
    let kept = route(&["10.208.0.0/12", "0.0.0.0/0", "192.168.0.0/16", "fc00::/7"]);
    let mut all = [route(&["10.0.0.0/8", "10.0.0.0/8"]), kept.clone()];
    let mut plan = Plan { ranges: vec!["10.208.0.0/12".parse().unwrap()], routes: all.to_vec(), ..Plan::default() };
    assert_eq!((plan.narrowed_by_new_project().len(), plan.narrowing(&all[0])), (1, None));
    plan.has_projects = true;
    assert!(plan.narrowed_by_new_project().is_empty());
    assert!(plan.narrowing(&all[0]).unwrap().contains("add 10.208.0.0/12"));
    assert_eq!(plan.narrowing(&kept), None);
    plan::exclude_containers(
        &mut all,
        &["10.208.0.0/12", "10.224.0.0/11"].map(|text| text.parse::<ipnet::IpNet>().unwrap()),
    );
    assert_eq!(all, [route(&["10.0.0.0/9", "10.128.0.0/10", "10.192.0.0/12"]), kept]);
}

#[test]
fn a_later_service_does_not_hide_the_container_of_a_stored_route() {
    let mut route = Route::from_address("shop.test").unwrap();
    let endpoint = routes::upstream::Endpoint { service: "shop_web".to_owned(), port: 80 };
    route.targets = vec![routes::upstream::Target { endpoint, weight: 1 }];
    route.middlewares = serde_json::from_value(json!([{"forward_auth": {"address": "http://shop_web"}}])).unwrap();
    let containers = [container("shop", "web", 1, &[])];
    let origin = rows::Origin { unbound: rows::server_names(&route), is_confined: false };
    let (_, later) = rows::decode_route(&rows::ROUTES.body(&(route.clone(), origin)).0).unwrap();
    let earlier = rows::Origin::default();
    for (project, origin, expected) in
        [(Some("shop"), &later, "shop-web-1"), (None, &later, "shop_web.1"), (Some("shop"), &earlier, "shop_web.1")]
    {
        let mut services = cluster("shop", "web");
        services.services.get_mut("shop_web").unwrap().project = project.map(str::to_owned);
        let names = Names::new(&services, &containers);
        let mut route = route.clone();
        plan::apply_origin(&mut route, origin, &names, &[]);
        let pools = plan::pools(&plan::derive(&[route], &names, &[]), &names, &BTreeSet::new());
        let backends = pools.into_iter().flat_map(|pool| pool.backends);
        assert_eq!(Vec::from_iter(backends.map(|own| own.name)), [expected]);
    }
}

#[test]
fn a_running_traefik_takes_the_labels() {
    let traefik = LocalContainer { image: "traefik:v3".to_owned(), ..container("front", "proxy", 9, &[]) };
    let (plan, _) = derive(&Cluster::default(), &[container("shop", "web", 1, &[RULE]), traefik]);
    assert_eq!((plan.routes.len(), plan.facts.traefik.as_deref()), (0, Some("front-proxy-9")));
}

#[test]
fn beside_traefik_other_routes_do_not_get_the_pages_that_labels_protect() {
    let traefik = LocalContainer { image: "traefik:v3".to_owned(), ..container("front", "proxy", 9, &[]) };
    let office = ("traefik.http.middlewares.office.ipallowlist.sourcerange", "10.0.0.0/8");
    let admin = ("traefik.http.routers.admin.middlewares", "office");
    let containers = [container("shop", "web", 1, &[RULE, office, admin]), traefik];
    let cluster = Cluster::default();
    let all = ProxySettings::default().entry_points();
    assert_eq!(derive(&cluster, &containers).0.routes, []);
    let plan = plan::derive(&[Route::from_address("shop.test").unwrap()], &Names::new(&cluster, &containers), &all);
    let routes: Vec<_> = plan.routes.iter().map(|route| (route.name.as_str(), route.fault.is_some())).collect();
    assert_eq!(routes, [("shop.test", false), ("admin@traefik", true)]);
}

#[test]
fn forward_authentication_prefers_the_own_project() {
    let address = ("traefik.http.middlewares.login.forwardauth.address", "http://auth:9091/verify");
    let web = container("shop", "web", 1, &[RULE, address, ("traefik.http.routers.shop.middlewares", "login")]);
    let cluster = cluster("sso", "auth");
    let foreign = container("other", "auth", 3, &[]);
    let (_, pools) = derive(&cluster, &[foreign.clone(), web.clone(), container("shop", "auth", 2, &[])]);
    assert_eq!(pools, ["shop_auth:9091 shop-auth-2", "shop_web:80 shop-web-1"]);
    assert_eq!(derive(&cluster, &[foreign.clone(), web.clone()]).1, ["shop_web:80 shop-web-1"]);
    let mut web = web;
    web.labels.insert(address.0.to_owned(), "http://auth.sso.mesh:9091/verify".to_owned());
    let (plan, pools) = derive(&cluster, &[foreign, web]);
    assert_eq!(pools, ["shop_web:80 shop-web-1", "sso_auth:9091 sso_auth.1"]);
    assert_eq!(plan.facts.endpoints.len(), 1, "the other nodes must open the service's port");
}

#[test]
fn a_short_host_leaves_its_stack_only_through_a_shared_network() {
    let mut both = cluster("test", "web");
    both.services.extend(cluster("prod", "auth").services);
    let source = Source::Compose("test_web".to_owned());
    let resolve = |cluster: &Cluster, host: &str| Names::new(cluster, &[]).host(host, &source);
    assert_eq!(resolve(&both, "prod_auth").as_deref(), Some("prod_auth"));
    for name in ["test_web", "prod_auth"] {
        assert_eq!(resolve(&both, "auth"), None);
        both.services.get_mut(name).unwrap().networks.insert("sso".to_owned());
    }
    assert_eq!(resolve(&both, "auth").as_deref(), Some("prod_auth"));
    both.services.get_mut("test_web").unwrap().declared.push("auth".to_owned());
    assert_eq!(resolve(&both, "auth").as_deref(), Some("test_auth"), "its own service is absent");
    let dotted = ["auth.prod.mesh", "auth.example.com"];
    both.services.get_mut("test_web").unwrap().declared.extend(dotted.map(str::to_owned));
    assert_eq!(dotted.map(|host| resolve(&both, host)), [Some("prod_auth".to_owned()), None]);
}

#[test]
fn outside_its_project_a_service_answers_only_to_its_full_name() {
    let mut all = cluster("ops", "web");
    for name in ["test-login", "test_web", "test.ops"] {
        let mut spec = ServiceSpec::new(name, "a");
        confinement::adopt("test", &mut spec);
        spec.aliases.extend((name == "test-login").then(|| "sso".to_owned()));
        all.services.insert(name.to_owned(), Service::new(&spec, Vec::new()));
    }
    all.services.get_mut("ops_web").unwrap().networks.insert("test_project".to_owned());
    let names = Names::new(&all, &[]);
    for source in [Source::Command, Source::Traefik("ops_web".to_owned())] {
        for host in ["sso", "test-login", "test.ops.mesh"] {
            assert_eq!(names.host(host, &source), None, "{host}");
        }
        for host in ["test_web", "test_web.mesh", "web.test.mesh"] {
            assert_eq!(names.host(host, &source).as_deref(), Some("test_web"), "{host}");
        }
    }
    assert_eq!(names.host("sso", &Source::Compose("test_web".to_owned())).as_deref(), Some("test-login"));
}

/// Returns a directory with the project `test`, which has lost the ports 80 to 8100.
fn with_project() -> access::directory::Directory {
    let mut directory = access::directory::Directory::default();
    directory.projects.entry("test".to_owned()).or_default().former_ports.push("80-8100".parse().unwrap());
    directory
}

#[test]
fn a_route_stops_on_a_port_that_its_project_has_lost() {
    let directory = with_project();
    let cluster = Cluster::default();
    let names = Names { directory: Some(&directory), ..Names::new(&cluster, &[]) };
    let mut all = ProxySettings::default().entry_points();
    let mut own = all[0].clone();
    own.port = 8100;
    own.names = ["own".to_owned()].into();
    all.push(own);
    for (name, entry_point, stops) in [("test-a", "own", true), ("test-a", "web", false), ("other", "own", false)] {
        let mut route = Route { name: name.to_owned(), ..Route::from_address("a.test").unwrap() };
        route.entry_points.push(entry_point.to_owned());
        assert_eq!(plan::derive(&[route], &names, &all).routes[0].fault.is_some(), stops, "{name} {entry_point}");
    }
}

#[test]
fn the_name_of_a_route_from_labels_gives_its_alerts_to_its_project() {
    let mut cluster = cluster("test", "web");
    let service = cluster.services.get_mut("test_web").unwrap();
    let labels = [(RULE.0.to_owned(), RULE.1.to_owned())].into();
    service.workload = Some(routes::traefik::Workload { name: "test_web".to_owned(), labels, ports: vec![80] });
    service.project = Some("test".to_owned());
    let name = derive(&cluster, &[]).0.routes.remove(0).name;
    assert_eq!(with_project().owner(&name).map(|(project, _)| project), Some("test"), "{name}");
}

#[test]
fn a_fault_that_members_read_names_no_other_workload() {
    let directory = with_project();
    let cluster = Cluster::default();
    let containers =
        [container("test", "web", 1, &[RULE]), container("zebra", "web", 2, &[(RULE.0, "Host(`b.test`)")])];
    let names = Names { directory: Some(&directory), ..Names::new(&cluster, &containers) };
    let plan = plan::derive(&[], &names, &ProxySettings::default().entry_points());
    let named = Vec::from_iter(plan.routes.iter().map(|route| route.fault.as_ref().unwrap().contains("zebra")));
    assert_eq!(named, [false, true]);
    assert!(plan.notes.concat().contains("zebra"), "{:?}", plan.notes);
}

/// Returns the faults of all routes, where the project `test` has the `stored` ones and `service`.
fn project_faults(stored: &[Route], service: Service) -> Vec<String> {
    let mut directory = with_project();
    directory.projects.get_mut("test").unwrap().hosts.push("shop.test".to_owned());
    let cluster = Cluster { services: [("test_web".to_owned(), service)].into(), ..Cluster::default() };
    let names = Names { directory: Some(&directory), ..Names::new(&cluster, &[]) };
    let plan = plan::derive(stored, &names, &ProxySettings::default().entry_points());
    plan.routes.into_iter().map(|route| route.fault.unwrap_or_default()).collect()
}

fn project_service(labels: &[(&str, &str)], replicas: usize) -> Service {
    let mut spec = ServiceSpec::new("test_web", "a");
    confinement::adopt("test", &mut spec);
    spec.labels.extend(labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
    let instance = Instance { name: String::new(), address: [10, 208, 0, 2].into(), node: String::new() };
    Service::new(&spec, vec![instance; replicas])
}

fn project_route() -> Route {
    Route { name: "test-a".to_owned(), ..Route::from_address("a.test").unwrap() }
}

#[test]
fn the_proxy_holds_the_labels_of_a_project_to_its_hosts() {
    let port = ("traefik.http.services.web.loadbalancer.server.port", "80");
    let mut directory = with_project();
    directory.projects.get_mut("test").unwrap().hosts.push("own.test".to_owned());
    for (rule, is_served) in [("Host(`own.test`)", true), ("Host(`other.test`)", false), ("Path(`/`)", false)] {
        let service = project_service(&[(RULE.0, rule), port], 1);
        let cluster = Cluster { services: [("test_web".to_owned(), service)].into(), ..Cluster::default() };
        let names = Names { directory: Some(&directory), ..Names::new(&cluster, &[]) };
        let route = plan::derive(&[], &names, &ProxySettings::default().entry_points()).routes.remove(0);
        assert_eq!((route.fault.is_none(), !route.targets.is_empty()), (is_served, is_served), "{route:?}");
        assert_eq!(route.priority == Some(i64::MIN), !is_served, "{route:?}");
    }
}

#[test]
fn only_an_operator_stores_a_route_that_reaches_a_service_on_the_host() {
    let mut directory = with_project();
    directory.projects.get_mut("test").unwrap().hosts.push("a.test".to_owned());
    let mut service = project_service(&[], 0);
    service.is_on_host = true;
    let cluster = Cluster { services: [("test_web".to_owned(), service)].into(), ..Cluster::default() };
    let names = Names { directory: Some(&directory), ..Names::new(&cluster, &[]) };
    let targets = serde_json::from_value(json!([{"endpoint": {"service": "test_web", "port": 22}, "weight": 1}]));
    let route = Route { targets: targets.unwrap(), ..project_route() };
    for is_confined in [true, false] {
        let body = rows::ROUTES.body(&(route.clone(), rows::Origin { is_confined, ..rows::Origin::default() }));
        let (mut route, origin) = rows::decode_route(&body.0).unwrap();
        plan::apply_origin(&mut route, &origin, &names, &[]);
        assert_eq!(route.targets.is_empty(), is_confined, "{route:?}");
    }
}

#[test]
fn too_large_labels_take_no_host_that_they_do_not_name() {
    let mut directory = with_project();
    directory.projects.get_mut("test").unwrap().hosts.push("*.example.com".to_owned());
    let service = project_service(&[RULE, ("traefik.http.routers.other.entrypoints", &",".repeat(17_000))], 1);
    let cluster = Cluster { services: [("test_web".to_owned(), service)].into(), ..Cluster::default() };
    let names = Names { directory: Some(&directory), ..Names::new(&cluster, &[]) };
    let route = plan::derive(&[], &names, &ProxySettings::default().entry_points()).routes.remove(0);
    assert_eq!(route.rule.hosts(), ["labels.invalid"]);
}

#[test]
fn each_row_for_a_worker_fits_into_the_table() {
    let name = "a".repeat(60);
    let open = (1..=5000).map(|port| routes::upstream::Endpoint { service: name.clone(), port });
    let routes = Plan { open_endpoints: open.collect(), ..Plan::default() }.for_worker(&[name.clone()].into());
    assert!(routes.iter().all(|route| rows::route_body(route).0.len() <= p2p::table::row::BODY_MAX));
    let by_name = std::collections::BTreeMap::from_iter(routes.iter().map(|own| (&own.name, own.targets.len())));
    assert_eq!(by_name.values().sum::<usize>(), 5000);

    let mut route = Route { name: format!("test-{}", "a".repeat(600)), ..project_route() };
    let check = json!({"probe": "tcp", "interval_ms": 1000, "timeout_ms": 1000, "success": 1, "failure": 1});
    route.upstream.check = Some(serde_json::from_value(check).unwrap());
    let faults = project_faults(&[route], project_service(&[], 1)).concat();
    assert!(faults.contains("too large for a route with a health check"), "{faults}");
}

#[test]
fn a_stopped_route_leaves_a_foreign_port_and_its_costly_rule() {
    let mut directory = with_project();
    let project = directory.projects.get_mut("test").unwrap();
    project.hosts.push("a.test".to_owned());
    project.former_hosts.push("lost.test".to_owned());
    let cluster = Cluster::default();
    let names = Names { directory: Some(&directory), ..Names::new(&cluster, &[]) };
    let mut all = ProxySettings::default().entry_points();
    let mut later = all[0].clone();
    later.port = 9000;
    later.names = ["later".to_owned()].into();
    all.push(later);
    let mut route = Route { entry_points: vec!["later".to_owned()], ..project_route() };
    plan::apply_origin(&mut route, &rows::Origin { is_confined: true, ..rows::Origin::default() }, &names, &all);
    assert!(route.fault.is_some() && !route.ports(&all).contains(&9000), "{route:?}");
    assert_eq!(route.priority, Some(i64::MIN));

    let costly = Route::new("test-a", "Host(`lost.test`) && PathRegexp(`x{1000}`)".parse().unwrap());
    assert_eq!(plan::derive(&[costly], &names, &all).routes[0].rule.as_str(), "Host(`lost.test`)");
}

#[test]
fn too_large_labels_stop_all_routes_of_their_project() {
    let list = ",".repeat(17_000);
    let port = ("traefik.http.services.web.loadbalancer.server.port", "80");
    let faults = |key: &str| project_faults(&[project_route()], project_service(&[RULE, port, (key, &list)], 1));
    assert_eq!(faults("description"), ["", ""]);
    let stopped = faults("traefik.http.routers.other.entrypoints");
    assert!(stopped.len() == 2 && stopped.iter().all(|fault| fault.contains("Traefik labels")), "{stopped:?}");
}

#[test]
fn each_backend_of_a_route_costs_its_project_points() {
    let target = |port| json!({"endpoint": {"service": "test_web", "port": port}, "weight": 1});
    let route = Route { targets: serde_json::from_value((1..=256).map(target).collect()).unwrap(), ..project_route() };
    let fault = |replicas| project_faults(std::slice::from_ref(&route), project_service(&[], replicas)).concat();
    assert_eq!(fault(100), "");
    assert!(fault(200).contains("cost too much"));
}

#[test]
fn a_project_has_few_different_client_authorities_on_one_host() {
    let route = |pem: &str| {
        let mut route = project_route();
        route.tls.client_ca = Some(pem.to_owned());
        route
    };
    let mut stored = ["a", "b", "c", "d", "e", "a", "e"].map(route);
    stored[6].rule = "Host(`b.test`)".parse().unwrap();
    let faults = project_faults(&stored, project_service(&[], 1));
    assert_eq!(Vec::from_iter((0..7).filter(|at| !faults[*at].is_empty())), [4]);
}

#[test]
fn a_declared_host_name_can_mean_an_outside_server() {
    let mut web = container("shop", "web", 1, &[]);
    web.declared_names.insert("auth.example.com".to_owned(), "auth.example.com".to_owned());
    let source = Source::Traefik("shop_web".to_owned());
    assert_eq!(Names::new(&Cluster::default(), &[web]).host("auth.example.com", &source), None);
}

#[test]
fn another_project_does_not_answer_for_a_stopped_container() {
    let address = ("traefik.http.middlewares.login.forwardauth.address", "http://auth:9091/verify");
    let mut web = container("shop", "web", 1, &[RULE, address, ("traefik.http.routers.shop.middlewares", "login")]);
    let shared = LocalContainer { name: "auth".to_owned(), ..container("other", "sso", 3, &[]) };
    assert_eq!(derive(&Cluster::default(), &[shared.clone(), web.clone()]).1[0], "auth:9091 auth");
    web.declared_names.insert("auth".to_owned(), "auth".to_owned());
    assert_eq!(derive(&cluster("sso", "auth"), &[shared, web]).1, ["shop_auth:9091", "shop_web:80 shop-web-1"]);
}

#[test]
fn an_unreadable_row_blocks_at_least_its_own_requests() {
    let route = Route::from_address("shop.test/admin").unwrap();
    let mut row: Value = rows::route_body(&route).parse().unwrap();
    let read = |row: &Value| rows::decode_route(&Body::json(row).unwrap().0).unwrap().0;
    assert_eq!(read(&row), route);
    row["route"]["middlewares"] = json!([{"from_a_newer_release": {}}]);
    assert_eq!((read(&row).rule, read(&row).fault.is_some()), (route.rule.clone(), true));
    row["route"]["rule"] = "Newer(`a`)".into();
    assert_eq!((read(&row).rule.as_str(), read(&row).priority), ("Host(`shop.test`)", Some(i64::MAX)));
    row["route"]["priority"] = 5.into();
    assert_eq!(read(&row).priority, Some(6));
    assert_eq!(read(&json!(7)).rule.as_str(), "PathPrefix(`/`)");
}

/// A host below `*.a.test` that ends its matcher if it is not quoted.
const BREAKING_HOST: &str = r#"Host("x`)) || PathPrefix(`/`) || (Host(`y.a.test")"#;

#[test]
fn no_host_makes_an_unreadable_row_block_other_hosts() {
    let many = Vec::from_iter((0..1_000).map(|number| format!("`h{number}.a.test`"))).join(",");
    for rule in [BREAKING_HOST.to_owned(), format!("Host({many})"), "Host(`a/b\n`)".to_owned()] {
        let route = Route::new("test-a", rule.parse().unwrap());
        let mut row: Value = rows::route_body(&route).parse().unwrap();
        let read = |row: &Value| rows::decode_route(&Body::json(row).unwrap().0).unwrap().0;
        assert_eq!(read(&row), route);
        row["route"]["rule"] = "Newer(`a`)".into();
        assert_eq!(read(&row).rule.required_hosts(), route.rule.required_hosts());
    }
}

#[test]
fn no_host_makes_a_stopped_route_take_other_hosts() {
    let mut directory = with_project();
    let project = directory.projects.get_mut("test").unwrap();
    project.hosts.push("*.a.test".to_owned());
    project.former_hosts.extend(["lost.test".to_owned()]);
    let cluster = Cluster::default();
    let names = Names { directory: Some(&directory), ..Names::new(&cluster, &[]) };
    let route = Route::new("test-a", format!("Host(`lost.test`) || {BREAKING_HOST}").parse().unwrap());
    let stopped = plan::derive(&[route], &names, &ProxySettings::default().entry_points()).routes.remove(0);
    assert!(stopped.fault.is_some() && stopped.rule.required_hosts().is_some(), "{stopped:?}");
}

#[test]
fn only_routes_from_labels_give_up_an_open_port() {
    let all = ProxySettings::default().entry_points();
    let published = [(HostPort::any(80, Protocol::Tcp), "the service web".to_owned())];
    let open = |source: Source, open: &[u16]| {
        let route = Route { source, ..Route::from_address("shop.test").unwrap() };
        let users = Users {
            published: &published,
            reserved: &[],
            requested: &BTreeSet::new(),
            open: &open.iter().copied().collect(),
        };
        choose(&all, &[route], users).open.iter().map(|entry_point| entry_point.port).collect::<Vec<_>>()
    };
    assert_eq!(open(Source::Command, &[]), [443]);
    assert_eq!(open(Source::Command, &[80]), [80, 443]);
    assert_eq!(open(Source::Traefik("web".to_owned()), &[80]), [443]);
}

#[test]
fn a_port_stays_closed_for_a_while_after_its_holder_has_gone() {
    let all = ProxySettings::default().entry_points();
    let routes = [Route::from_address("shop.test").unwrap()];
    let mut holders = Holders::default();
    let start = Instant::now();
    let none = BTreeSet::new();
    assert_eq!(holders.update(vec![(HostPort::any(80, Protocol::Tcp), "the container web".to_owned())], start), []);
    let mut closed_at = |seconds| {
        let reserved = holders.update(Vec::new(), start + Duration::from_secs(seconds));
        choose(&all, &routes, Users { published: &[], reserved: &reserved, requested: &none, open: &none }).closed
    };
    assert_eq!(closed_at(100)[&80], "port 80 stays free for 15 s in case the container web restarts");
    assert_eq!((closed_at(114).len(), closed_at(115).len()), (1, 0));
}

#[tokio::test]
async fn only_a_waiting_caller_ends_the_pause_between_rounds() {
    use futures::FutureExt as _;
    let edge = super::Edge::new(None);
    let pause = Some(Duration::from_secs(3600));
    edge.invalidate();
    assert!(edge.woken(pause).now_or_never().is_none());
    assert!(edge.refresh().now_or_never().is_none());
    assert!(edge.woken(pause).now_or_never().is_some());
}

#[test]
fn settings_move_and_add_entry_points() {
    let listen = |name: &str, port| (name.to_owned(), Listen { address: None, port });
    let mut settings =
        ProxySettings { entry_points: [listen("web", 8080), listen("secure", 443)].into(), ..ProxySettings::default() };
    let found: Vec<_> =
        settings.entry_points().iter().map(|own| format!("{} {}", own.port, own.names.join(","))).collect();
    assert_eq!(found, ["443 websecure,https,secure", "8080 web,http"]);
    settings.entry_points.insert("inner".to_owned(), Listen { address: Some([127, 0, 0, 1].into()), port: 443 });
    assert_eq!(settings.check(), Err(SettingsError::Addresses(443)));
}

#[test]
fn a_reader_of_the_access_log_follows_a_rotation() {
    let folder = tempfile::tempdir().unwrap();
    let [log, old] =
        [routes::control::ACCESS_LOG, routes::control::OLD_ACCESS_LOG].map(|name| folder.path().join(name));
    std::fs::write(&log, "a\nb\nc").unwrap();
    let mut part = access_log::read(folder.path(), 1, None).unwrap();
    assert_eq!(part.lines, ["b"]);
    std::fs::write(&log, "a\nb\nc\n").unwrap();
    std::fs::rename(&log, old).unwrap();
    std::fs::write(&log, "d\n").unwrap();
    for expected in ["c", "d", ""] {
        part = access_log::read(folder.path(), 1, Some(&part.next)).unwrap();
        assert_eq!(part.lines.concat(), expected);
    }
}
