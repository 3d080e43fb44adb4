//! Tests of the rules, with specs in their JSON form.

use super::*;
use serde_json::{Value, json};
use service::ServiceSpec;

fn allowance() -> Allowance {
    Allowance {
        route_costs: Vec::new(),
        project: "test".to_owned(),
        hosts: vec!["test.example.com".to_owned(), "*.apps.example.com".to_owned()],
        ports: vec![8000..=8009],
        foreign_hosts: vec!["*.example.com".to_owned(), "*.shop.apps.example.com".to_owned()],
        taken_hosts: ["prod.apps.example.com".to_owned()].into(),
        entry_points: Vec::new(),
    }
}

fn spec(mut value: Value) -> ServiceSpec {
    value["name"] = json!("test_web");
    value["template"]["image"] = json!("nginx");
    serde_json::from_value(value).unwrap()
}

/// Returns the field that is refused, or an empty text.
fn refused(value: Value) -> &'static str {
    let mut spec = spec(value);
    adopt("test", &mut spec);
    let verdict = check_service("test", &spec).and_then(|()| allowance().check_service(&spec, None));
    verdict.err().map_or("", |refusal| refusal.field)
}

fn volume(source: &str) -> Value {
    json!({"mounts": [{"kind": "volume", "source": source, "target": "/data"}]})
}

fn tmpfs(target: &str, option: &str) -> Value {
    json!({"mounts": [{"kind": "tmpfs", "target": target, "options": [option]}]})
}

fn template(prefix: &str) -> Value {
    json!({"files": [{"kind": "config", "source": "test_c", "rendering": {"keys": [prefix]}}]})
}

#[test]
fn a_container_reaches_neither_its_host_nor_another_project() {
    for (field, template) in [
        ("", json!({"cap_drop": ["ALL"], "cap_add": ["chown", "CAP_SETUID"], "security_opt": ["no-new-privileges"]})),
        ("", json!({"sysctls": {"net.core.somaxconn": "1024"}, "ulimits": ["memlock=-1"], "oom_score_adj": 500})),
        ("", json!({"networks": ["none"], "annotations": {"shoal.consul": "write"}})),
        ("", volume("test_data")),
        ("", volume("{{.Service.Name}}-{{.Task.Slot}}")),
        ("", tmpfs("/dev/shm", "size=1g")),
        ("", template("/test/")),
        ("", json!({"dns": ["9.9.9.9"]})),
        ("dns", json!({"dns": ["10.208.0.5"]})),
        ("dns", json!({"dns": ["168.63.129.16"]})),
        ("dns", json!({"dns": ["192.0.0.192"]})),
        ("dns", json!({"dns": ["198.19.0.1"]})),
        ("privileged", json!({"privileged": true})),
        ("cap_add", json!({"cap_add": ["all"]})),
        ("cap_add", json!({"cap_add": ["SYS_ADMIN"]})),
        ("security_opt", json!({"security_opt": ["seccomp=unconfined"]})),
        ("security_opt", json!({"seccomp_profile": "{}"})),
        ("pid", json!({"pid": "host"})),
        ("cgroupns", json!({"cgroupns": "host"})),
        ("device_cgroup_rules", json!({"device_cgroup_rules": ["b *:* rwm"]})),
        ("sysctls", json!({"sysctls": {"kernel.core_pattern": "|/x"}})),
        ("sysctls", json!({"sysctls": {"net.ipv4./../../kernel/modprobe": "/x"}})),
        ("sysctls", json!({"sysctls": {"net.ipv4.neigh.eth0.mcast_solicit": "9"}})),
        ("ulimits", json!({"ulimits": ["rtprio=99"]})),
        ("oom_score_adj", json!({"oom_score_adj": -1000})),
        ("annotations", json!({"annotations": {"org.systemd.property.ExecStartPre": "x"}})),
        ("logging.driver", json!({"logging": {"driver": "k8s-file", "options": {"path": "/etc/cron.d/x"}}})),
        ("labels", json!({"labels": {"shoal.lease": "prod_db"}})),
        ("labels", json!({"labels": {"com.docker.compose.project": "prod_db"}})),
        ("labels", json!({"labels": {"io.podman.compose.project": "prod_db"}})),
        ("labels", json!({"labels": {"com.docker.stack.namespace": "prod"}})),
        ("networks", json!({"networks": ["host"]})),
        ("networks", json!({"networks": ["test_lan"]})),
        ("networks", json!({"overlays": {"mesh": {}}})),
        ("networks", json!({"overlays": {"test_a": {}, "prod_default": {}}})),
        ("mounts", json!({"mounts": [{"kind": "bind", "source": "/", "target": "/host"}]})),
        ("mounts", volume("prod_data")),
        ("mounts", volume("test_/../prod_data")),
        ("mounts", volume("test{{.Node.ID}}")),
        ("mounts", volume("{{.Service.Labels.missing}}prod_data")),
        (
            "mounts.driver_options",
            json!({"mounts": [{"kind": "volume", "target": "/a", "driver_options": ["o=bind"]}]}),
        ),
        ("mounts.options", tmpfs("/a", "rbind")),
        ("mounts.options", tmpfs("/a", "size=1,dev")),
        ("mounts.target", tmpfs("//proc/sys", "ro")),
        ("mounts.target", tmpfs("/a/../sys", "ro")),
        ("secrets", json!({"files": [{"kind": "secret", "source": "prod_key"}]})),
        ("configs.keys", template("/")),
        ("configs.keys", template("test")),
        ("spec", json!({"from_the_future": true})),
    ] {
        assert_eq!(refused(json!({"template": template})), field, "{template}");
    }
}

#[test]
fn placeholders_and_preferences_have_bounds() {
    let label = "{{.Service.Labels.a}}";
    for (field, template) in [
        ("", json!({"env": vec![format!("A={label}"); 64]})),
        ("env", json!({"env": vec![format!("A={label}"); 65]})),
        ("hostname", json!({"hostname": label.repeat(5)})),
        ("mounts", volume(&format!("test_{}", label.repeat(5)))),
    ] {
        assert_eq!(refused(json!({"labels": {"a": "x".repeat(1024)}, "template": template})), field);
    }
    assert_eq!(refused(json!({"placement": {"preferences": vec!["node.site"; 17]}})), "placement.preferences");
}

#[test]
fn numbers_in_texts_have_bounds() {
    for (template, good, bad) in [
        (json!({"ulimits": ["nofile=1024:N"]}), "1048576", ["1048577", "-1"]),
        (json!({"ulimits": ["stack=N"]}), "-1", ["99999999999999", "1:99999999999999"]),
        (json!({"sysctls": {"net.ipv4.ping_group_range": "0 N"}}), "2147483647", ["2147483648", "0x10"]),
        (json!({"logging": {"options": {"max-size": "N"}}}), "1g", ["2g", "-1"]),
        (json!({"logging": {"options": {"max-file": "N"}}}), "100", ["101", "0"]),
        (json!({"resources": {"limits": {"cpuset_cpus": "0-N"}}}), "3,7", ["8192", "1,8192"]),
        (tmpfs("/a", "size=N"), "50%", ["101%", "1p"]),
        (tmpfs("/a", "nr_inodes=N"), "4k", ["0", "2g"]),
    ] {
        let document = json!({"template": template}).to_string();
        let verdict = |number: &str| refused(serde_json::from_str(&document.replace('N', number)).unwrap());
        assert_eq!((verdict(good), bad.map(verdict)), ("", ["number"; 2]), "{document}");
    }
}

fn route(rule: &str, service: &str) -> Value {
    json!({"routes": [{"name": "a", "rule": rule, "targets": [{"endpoint": {"service": service, "port": 80}, "weight": 1}]}]})
}

#[test]
fn a_service_takes_only_what_its_project_was_given() {
    let label = |rule: &str| json!({"labels": {"traefik.http.routers.a.rule": rule}});
    for (field, spec) in [
        ("", json!({"ports": [{"target": 80, "published": 8009}, {"target": 81}], "priority": 10, "backup": {}})),
        ("", route("Host(`test.example.com`) && PathPrefix(`/a`)", "test_api")),
        ("", label("Host(`a.apps.example.com`)")),
        ("ports", json!({"ports": [{"target": 80, "published": 22}]})),
        ("ports", json!({"ports": [{"target": 80, "mode": "host"}]})),
        ("", json!({"lost_after_ms": u32::MAX, "template": {"stop_grace_ms": 120_000, "shm_size": 1_u64 << 34}})),
        ("number", json!({"template": {"stop_grace_ms": 120_001}})),
        ("number", json!({"template": {"force": u64::MAX}})),
        ("number", json!({"template": {"healthcheck": {"test": [], "interval_ms": 1}}})),
        ("number", json!({"template": {"mounts": [{"kind": "tmpfs", "target": "/a", "tmpfs_bytes": u64::MAX}]}})),
        ("number", json!({"update": {"delay_ms": u64::MAX}})),
        ("priority", json!({"priority": 51})),
        ("backup.to", json!({"backup": {"to": ["/etc"]}})),
        ("backup.to", json!({"backup": {"credentials": "prod_s3"}})),
        ("", json!({"autoscale": {"max": 2, "query": "up"}})),
        ("routes.service", route("Host(`test.example.com`)", "prod_db")),
        ("routes.rule", route("PathPrefix(`/`)", "test_api")),
        ("routes.rule", route("Host(`test.example.com`) || Path(`/login`)", "test_api")),
        ("routes.rule", route("!Host(`test.example.com`)", "test_api")),
        ("routes.rule", label("HostRegexp(`.+`)")),
        ("", label("Host(")),
        ("routes.host", label("Host(`example.com`)")),
        ("routes.host", label("Host(`test.example.com`) && (Path(`/`) || Host(`example.com`))")),
        ("routes.rule", label("Host(`a/b.apps.example.com`)")),
        ("routes.host", label("Host(`a.shop.apps.example.com`)")),
        ("routes.host", label("Host(`own.apps.example.com`) && Host(`example.com`)")),
        ("routes.host", label("Host(`evilapps.example.com`)")),
        ("routes.host", label("Host(`PROD.apps.example.com`)")),
        ("routes.host", route("Host(`*.apps.example.com`)", "test_api")),
    ] {
        assert_eq!(refused(spec.clone()), field, "{spec}");
    }
}

#[test]
fn no_label_hides_a_foreign_route_in_the_other_place() {
    let rule = "traefik.http.routers.a.rule";
    let own = "Host(`test.example.com`)";
    let foreign = "Host(`example.com`)";
    for (of_service, of_container, fits) in [
        (json!({rule: own}), json!({"traefik.enable": "true"}), true),
        (json!({rule: foreign, "traefik.enable": "false"}), json!({}), true),
        (json!({rule: foreign}), json!({"traefik.enable": "false"}), false),
        (json!({"traefik.enable": "false"}), json!({rule: foreign}), false),
        (json!({rule: own}), json!({rule: foreign}), false),
    ] {
        let spec = spec(json!({"labels": of_service, "template": {"labels": of_container}}));
        assert_eq!(allowance().check_service(&spec, None).is_ok(), fits, "{of_service} {of_container}");
    }
}

#[test]
fn the_settings_of_an_operator_may_stay() {
    let before = spec(json!({"ports": [{"target": 80, "published": 443}], "priority": 90, "lost_after_ms": u64::MAX}));
    assert_eq!(allowance().check_service(&before, Some(&before)), Ok(()));
}

#[test]
fn a_replica_without_the_mark_of_its_project_has_no_volume() {
    let mut spec = spec(json!({"template": {"overlays": {"test_a": {}}, "mounts": volume("test_data")["mounts"]}}));
    assert_eq!(check_replica("test", &spec).unwrap_err().field, "labels");
    adopt("test", &mut spec);
    assert_eq!(check_replica("test", &spec), Ok(()));
}

#[test]
fn the_ids_of_checks_belong_to_their_services() {
    let is_own = |id: &str| resolve("test", Reference::ConsulCheck, id).is_ok();
    assert!(["test-a", "service:test", "service:test:2", "service:test_a:1"].into_iter().all(is_own));
    assert!(!["serfHealth", "service:testing", "service:prod:test"].into_iter().any(is_own));
}

#[test]
fn a_confined_spec_returns_only_to_a_confined_one() {
    let [mut plain, mut privileged] = [false, true].map(|is_set| spec(json!({"template": {"privileged": is_set}})));
    assert!(may_return(&plain, &privileged));
    adopt("test", &mut plain);
    adopt("test", &mut privileged);
    assert!(may_return(&plain, &plain) && !may_return(&privileged, &privileged) && !may_return(&plain, &privileged));
    for (label, value) in [(service::PROJECT_LABEL, ""), (service::PROJECT_ID_LABEL, "earlier")] {
        let mut earlier = plain.clone();
        earlier.template.container.labels.insert(label.to_owned(), value.to_owned());
        assert!(may_return(&plain, &earlier), "{label}");
        privileged.template.container.labels.clone_from(&earlier.template.container.labels);
        assert!(!may_return(&plain, &privileged), "{label}");
        earlier.take_project(&plain);
        assert_eq!(earlier, plain);
    }
}

#[test]
fn the_routes_of_a_project_share_one_budget() {
    use routes::route::{PROJECT_COST_MAX, Route, Source};
    let full = Allowance { route_costs: vec![("test-a".to_owned(), Source::Command, PROJECT_COST_MAX)], ..allowance() };
    let check = |name: &str| full.check_route(&Route::new(name, "Host(`test.example.com`)".parse().unwrap()));
    assert!(check("test-a").is_ok());
    assert_eq!(check("test-b").unwrap_err().field, "routes");
}
