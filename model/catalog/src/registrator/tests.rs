//! Tests of Registrator's conventions.

use super::*;

const IMAGE: Origin<'static> = Origin::Image("registry.test:5000/team/nginx:1@sha256:00");
const REPLICA: Origin<'static> = Origin::Replica { service: "web", id: "r1" };

fn variables(text: &str) -> Vec<String> {
    text.split_whitespace().map(|entry| format!("SERVICE_{entry}")).collect()
}

fn settings(text: &str) -> Settings {
    Settings::default().with_variables(&variables(text))
}

/// Describes a container that publishes each port at 10,000 more. Port 53 is UDP.
fn run(origin: Origin<'_>, ports: &[u16], settings: &Settings) -> (Vec<Definition>, Vec<String>) {
    let port = |target: &u16| Port {
        target: *target,
        is_udp: *target == 53,
        address: ([192, 0, 2, 1], target + 10_000).into(),
    };
    let subject = Subject { node: "n1", container: "c", origin, ports: ports.iter().map(port).collect() };
    let (definitions, errors) = describe(&subject, settings);
    (definitions, errors.into_iter().map(|error| error.setting).collect())
}

fn names(origin: Origin<'_>, ports: &[u16], text: &str) -> String {
    let all = run(origin, ports, &settings(text)).0.into_iter().map(|own| own.service);
    all.map(|service| format!("{}={}", service.name, service.id)).collect::<Vec<_>>().join(" ")
}

#[test]
fn names_and_ids_follow_registrator() {
    assert_eq!(names(IMAGE, &[80, 80], ""), "nginx=n1:c:80");
    assert_eq!(names(IMAGE, &[80, 53], ""), "nginx-80=n1:c:80 nginx-53=n1:c:53:udp");
    assert_eq!(names(IMAGE, &[80], "NAME=a ID=x"), "a=x");
    assert_eq!(names(IMAGE, &[80, 443], "NAME=a 443_NAME=b ID=x 443_ID=y"), "a-80=x:80 b=y");
    assert_eq!(names(IMAGE, &[80, 443], "443_IGNORE=1"), "nginx-80=n1:c:80");
    assert_eq!(names(IMAGE, &[80, 443], "IGNORE=1 443_IGNORE="), "nginx-443=n1:c:443");
    assert_eq!(names(IMAGE, &[], "NAME=a"), "");
}

#[test]
fn a_service_keeps_its_name_and_replicas_have_ids_of_their_own() {
    assert_eq!(names(REPLICA, &[0], ""), "web=n1:c");
    assert_eq!(names(REPLICA, &[443, 80], ""), "web=n1:c:443 web-80=n1:c:80");
    assert_eq!(names(REPLICA, &[443, 80], "NAME=a"), "a-443=n1:c:443 a-80=n1:c:80");
    assert_eq!(names(REPLICA, &[80], "ID=x"), "web=x:r1");
}

#[test]
fn labels_override_variables_and_an_image_declares_no_routes() {
    let image = Settings::of_image(&variables(r"NAME=image TAGS=a\,b,Traefik.enable=true,c"), &BTreeMap::new());
    let labels = BTreeMap::from([("SERVICE_NAME".to_owned(), "label".to_owned())]);
    let service = |settings| run(IMAGE, &[53], &settings).0.remove(0).service;
    assert_eq!(service(image.clone()).tags, ["a,b", "c", "udp"]);
    let own = service(image.with(settings(r"NAME=own TAGS=traefik.x=a\,b,,traefik.y=1").with_labels(&labels)));
    assert_eq!(own.name, "label");
    assert_eq!(own.tags, ["traefik.x=a,b", "traefik.y=1", "udp"]);
}

#[test]
fn an_image_cannot_undo_the_ignore_of_its_container() {
    let image = Settings::of_image(&variables("80_IGNORE="), &BTreeMap::new());
    assert!(run(IMAGE, &[80], &image.with(settings("IGNORE=1"))).0.is_empty());
    assert_eq!(run(IMAGE, &[80], &settings("IGNORE=1 80_IGNORE=")).0.len(), 1);
}

#[test]
fn credentials_never_become_meta() {
    let meta = |settings: Settings| Vec::from_iter(run(IMAGE, &[80], &settings).0.remove(0).service.meta.into_keys());
    let all = "REGION=us 80_SNI=on 81_OTHER=x PASSWORD=x ACCOUNT_KEY=x 80_TOKEN=x DB=pg://u:p@h CHECK_HTTP=/x";
    assert_eq!(meta(settings(all).with_variables(&["OTHER=x".to_owned()])), ["region", "sni"]);
    assert_eq!(meta(settings("REGION=us")), [""; 0]);
    let labels = BTreeMap::from([("SERVICE_AUTHOR".to_owned(), "a@b".to_owned())]);
    assert_eq!(meta(Settings::default().with_labels(&labels)), ["author"]);
    assert!(!format!("{:?}", settings("PASSWORD=hunter2")).contains("hunter2"));
}

#[test]
fn checks_use_the_registered_address() {
    let check = |text| run(IMAGE, &[80], &settings(text)).0.remove(0).checks.pop();
    let options = "CHECK_INTERVAL=2s 80_CHECK_TIMEOUT=1s CHECK_INITIAL_STATUS=passing CHECK_DEREGISTER_AFTER=1m";
    let text = format!("CHECK_HTTPS=/up {options}");
    let http = check(&text).unwrap();
    assert!(matches!(&http.probe, Probe::Http { url, .. } if url == "https://192.0.2.1:10080/up"));
    assert_eq!((http.id.as_str(), http.interval_ms, http.timeout_ms), ("service:n1:c:80", 2_000, 1_000));
    assert_eq!((http.initial, http.deregister_after_ms), (Status::Passing, Some(60_000)));
    assert_eq!(check("CHECK_TCP=true").unwrap().probe, Probe::Tcp { address: "192.0.2.1:10080".to_owned() });
    assert_eq!(check("CHECK_TTL=30s CHECK_INTERVAL=1s").unwrap().interval_ms, 30_000);
    assert_eq!(check("CHECK_TCP=false"), None);
}

#[test]
fn bad_settings_are_named_and_skipped() {
    for bad in ["NAME=a/b", "80_CHECK_HTTP=@evil.test/", "CHECK_TTL=soon", "CHECK_SCRIPT=true", "CHECK_HTP=/"] {
        let (definitions, errors) = run(IMAGE, &[80], &settings(bad));
        assert_eq!(errors, [format!("SERVICE_{}", bad.split('=').next().unwrap())]);
        assert_eq!(definitions, run(IMAGE, &[80], &Settings::default()).0);
    }
    assert_eq!(run(REPLICA, &[80], &settings("NAME=a shoal-replica=r2")).1, ["SERVICE_SHOAL-REPLICA"]);
    assert_eq!(run(REPLICA, &[0], &settings("CHECK_TCP=true")).1, ["SERVICE_CHECK_TCP"]);
    let (definitions, errors) = run(IMAGE, &Vec::from_iter(100..165), &Settings::default());
    assert_eq!((definitions.len(), errors.len()), (PORTS_MAX, 1));
}

#[test]
fn settings_for_all_ports_have_one_budget() {
    let text = format!("TAGS={} CHECK_HTTP=/ CHECK_HTTP_METHOD={}", "a,".repeat(1_000), "A".repeat(201));
    let (definitions, errors) = run(REPLICA, &[1, 2, 3, 4], &settings(&text));
    assert_eq!(definitions.len(), 2);
    assert_eq!(errors, ["SERVICE_CHECK_HTTP_METHOD", "SERVICE_TAGS"]);
}
