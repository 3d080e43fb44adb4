//! Tests of the translation from compose files to stacks.

use super::*;
use crate::{Diagnostic, Options};
use container::{DeviceSelection, MountKind};
use service::RestartCondition::{self, OnFailure};
use service::{EndpointMode, FileKind, Mode, PortMode, STACK_LABEL, UpdateOrder};
use std::collections::BTreeSet;
use std::path::Path;

/// Translates the file `text` to the stack `shop`, and returns it with its errors and warnings.
fn translate(text: &str) -> (Stack, Vec<String>, Vec<String>) {
    let options = Options {
        current_dir: "/srv".into(),
        environment: [("TOKEN".to_owned(), "hunter2".to_owned())].into(),
        files: vec!["f".into()],
        name: Some("shop".to_owned()),
        any_name: true,
        ..Options::default()
    };
    let read =
        |path: &Path| if path.ends_with("f") { Ok(text.to_owned()) } else { Err(std::io::ErrorKind::NotFound.into()) };
    let mut report = Report::default();
    let project = crate::load(&options, &read, &mut report).unwrap_or_else(|| panic!("{report:?}"));
    let stack = Stack::new(project, &mut report);
    let lines = |all: BTreeSet<Diagnostic>| all.iter().map(ToString::to_string).collect();
    (stack, lines(report.errors), lines(report.warnings))
}

/// Returns the stack and the warnings for a file that has no errors.
fn accepted(text: &str) -> (Stack, Vec<String>) {
    let (stack, errors, warnings) = translate(text);
    assert_eq!(errors, [""; 0]);
    (stack, warnings)
}

/// Returns the position and the key of each message.
fn subjects(messages: &[String]) -> Vec<String> {
    messages.iter().map(|message| message.split(": ").take(2).collect::<Vec<_>>().join(" ")).collect()
}

#[test]
fn a_backup_policy_goes_into_the_spec_and_names_the_secret_of_the_stack() {
    let file = |policy: &str| {
        let service = format!("{{image: a, volumes: ['data:/data'], x-mesh: {{backup: {policy}}}}}");
        format!("services: {{db: {service}}}\nvolumes: {{data: }}\nsecrets: {{aws: {{environment: TOKEN}}}}")
    };
    let spec = |policy: &str| accepted(&file(policy)).0.services.into_iter().next().unwrap();
    assert_eq!(spec("'@hourly'").backup.unwrap().targets(), [service::BackupTarget::Mesh]);
    assert_eq!(spec("{to: 's3:h/b', credentials: aws}").backup.unwrap().credentials.unwrap(), "shop_aws");
    assert_eq!(spec("1h").revision(), spec("2h").revision());
}

#[test]
fn a_rollout_strategy_is_translated_or_refused_with_its_place() {
    let file = |keys: &str| format!("services:\n  web:\n    image: a\n    x-mesh:\n      rollout: {keys}\n");
    let policy = |keys: &str| accepted(&file(keys)).0.services.into_iter().next().unwrap().rollout;
    assert_eq!(policy("{strategy: rolling, canary: 0, auto_promote: 0s}"), service::RolloutPolicy::default());
    let canary = policy("{canary: 2, auto_promote: 1m, max_error_ratio: 0.5, min_requests: 9}");
    assert_eq!((canary.canary, canary.auto_promote_ms), (Some(2), Some(60_000)));
    assert_eq!(canary.error_limit(), Some(service::ErrorLimit { max_ratio: 0.5, min_requests: 9 }));
    let (_, errors, _) = translate(&file("{strategy: blue-green, canary: 2}"));
    assert!(errors[0].contains("f:4:") && errors[0].contains("canary needs the strategy canary"), "{errors:?}");
}

#[test]
fn a_priority_and_a_quota_are_translated_or_refused_with_their_place() {
    let file = |priority: &str, quota: &str| {
        format!("services:\n  web: {{image: a, x-mesh: {{priority: {priority}}}}}\nx-mesh:\n  quota: {quota}\n")
    };
    let (stack, _) = accepted(&file("0", "{cpus: 0.5, memory: 1G, replicas: 0}"));
    assert_eq!(stack.services[0].priority.to_string(), "0");
    let expected = service::Quota { cpu_nanos: Some(500_000_000), memory_bytes: Some(1 << 30), replicas: Some(0) };
    assert_eq!(stack.quota, Some(expected));
    let (_, errors, _) = translate(&file("101", "{}"));
    assert!(errors[0].contains("f:2:") && errors[0].contains("expected a priority from 0 to 100"), "{errors:?}");
    assert!(errors[1].contains("f:4:") && errors[1].contains("expected a limit"), "{errors:?}");
}

#[test]
fn a_standby_is_translated() {
    let file =
        |keys: &str| format!("services:\n  db: {{image: a, volumes: [d:/d], x-mesh: {{{keys}}}}}\nvolumes: {{d: }}\n");
    let standby =
        |keys: &str| accepted(&file(keys)).0.services[0].standby.map(|made| (made.every_ms, made.max_loss_ms));
    assert_eq!(standby("partition: single, standby: {every: 1m, max_loss: 2m}"), Some((60_000, Some(120_000))));
    assert_eq!(standby("standby: {every: 0s}"), None);
}

#[test]
fn a_partition_class_is_translated_or_refused_with_its_place() {
    let file = |keys: &str| format!("services:\n  db:\n    image: a\n    x-mesh: {{{keys}}}\n");
    for (keys, shown) in [
        ("partition: hold, hold_for: 1m", "hold (hold for 1m)"),
        ("partition: majority, stop_after: 30s", "majority (stop after 30s)"),
        ("partition: single, lease: 20s, job: {cron: '@daily'}", "single (lease 20s)"),
    ] {
        assert_eq!(accepted(&file(keys)).0.services[0].partition.to_string(), shown);
    }
    for (keys, reason) in [("lease: 20s", "needs the partition class single"), ("partition: single, lease: 1s", "5s")] {
        let (_, errors, _) = translate(&file(keys));
        assert!(errors[0].contains("f:4:") && errors[0].contains(reason), "{errors:?}");
    }
}

#[test]
fn autoscaling_is_translated_or_refused_with_its_place() {
    let file = |keys: &str| format!("services:\n  web:\n    image: a\n    x-mesh:\n      autoscale: {{{keys}}}\n");
    let (stack, _) = accepted(&file("min: 3, max: 20, metrics: [{cpu: 60%}], every: 5s, down_step: 50%"));
    let limits = service::Autoscale { min: 3, max: 20, cpu_percent: Some(60), ..Default::default() };
    assert_eq!(
        stack.services[0].autoscale,
        Some(service::Autoscale { every_ms: 5_000, down_step_percent: 50, ..limits })
    );
    let (stack, _) = accepted(&file("max: 2, metrics: [{query: 'sum(jobs)', target: 0.5}]"));
    let autoscale = stack.services[0].autoscale.as_ref().unwrap();
    assert_eq!((autoscale.query.as_deref(), autoscale.query_target), (Some("sum(jobs)"), Some(0.5)));
    for (keys, reason) in [("min: 3, max: 2", "the minimum 3 is above"), ("min: 0, max: 1", "only a route wakes")] {
        let (_, errors, _) = translate(&file(keys));
        let has = |text: &str| errors.len() == 1 && errors[0].contains(text);
        assert!(has("f:5:19") && has("services.web.x-mesh.autoscale.min") && has(reason), "{errors:?}");
    }
}

#[test]
fn a_swarm_file_becomes_specs() {
    let (stack, warnings) = accepted(
        r#"
services:
  web:
    image: shop/web:1.4
    environment: {DB: "db:5432", DEBUG: 0, UNSET: }
    ports: ["8080:80", {target: 9000, published: "9000", mode: host, protocol: udp}]
    volumes: ["data:/data", "./conf:/etc/web:ro", {type: tmpfs, target: /tmp, tmpfs: {size: 64m}}]
    healthcheck: {test: [CMD, /hc], interval: 10s}
    restart: on-failure:3
    x-mesh: {lost_after: 2s, update_deadline: 1m, umask: 027}
    deploy:
      replicas: 5
      endpoint_mode: dnsrr
      resources: {reservations: {cpus: "0.25", memory: 128M}, limits: {cpus: 1, memory: 512M, pids: 200}}
      placement: {constraints: ["node.labels.disk == ssd"], preferences: [{spread: node.site}]}
      update_config: {parallelism: 2, order: start-first, monitor: 10s, failure_action: rollback}
  agent: {image: a, networks: [node], deploy: {mode: global, restart_policy: {condition: none}}}
  migrate: {image: m, platform: linux/arm64, deploy: {mode: replicated-job, replicas: 2}}
volumes: {data: {}}
networks: {node: {external: true, name: host}}
"#,
    );
    let [agent, migrate, web] = stack.services.as_slice() else { panic!("three services") };
    assert_eq!((agent.mode, agent.template.restart.condition), (Mode::Global, RestartCondition::None));
    assert_eq!(agent.template.container.networks, [container::NetworkRef::Host]);
    assert_eq!(migrate.mode, Mode::ReplicatedJob { completions: 2, max_concurrent: 0 });
    assert_eq!(migrate.placement.constraints, ["node.platform.os == linux", "node.platform.arch == arm64"]);
    assert_eq!((web.name.as_str(), web.replicas(), web.endpoint_mode), ("shop_web", Some(5), EndpointMode::Dnsrr));
    assert_eq!((web.template.restart.condition, web.template.restart.max_attempts), (OnFailure, 3));
    assert_eq!(web.update_deadline_ms, Some(60_000));
    assert_eq!((web.update.order, web.update.parallelism, web.lost_after_ms), (UpdateOrder::StartFirst, 2, 2000));
    assert_eq!((web.ports[1].published, web.ports[1].mode), (9000, PortMode::Host));
    let container = &web.template.container;
    assert_eq!(container.env, ["DB=db:5432", "DEBUG=0"]);
    assert_eq!((container.umask, container.resources.limits.pids), (Some(0o27), 200));
    let mounts: Vec<_> = container.mounts.iter().map(|mount| (mount.kind, mount.source.as_str())).collect();
    assert_eq!(mounts, [(MountKind::Volume, "shop_data"), (MountKind::Bind, "/srv/conf"), (MountKind::Tmpfs, "")]);
    assert_eq!(web.labels[STACK_LABEL], "shop");
    let [warning] = warnings.as_slice() else { panic!("one warning: {warnings:?}") };
    assert!(warning.starts_with("f:11:5: service shop_web uses stop-first"), "{warning}");
}

#[test]
fn the_sites_of_a_stack_apply_to_the_services_that_name_none() {
    let (stack, _) = accepted(
        "x-mesh: {sites: [east, west]}
services: {a: {image: a}, b: {image: a, x-mesh: {sites: [west]}}, c: {image: a, x-mesh: {sites: []}}}",
    );
    let sites = Vec::from_iter(stack.services.iter().map(|spec| spec.placement.sites.join(" ")));
    assert_eq!(sites, ["east west", "west", ""]);
    let (_, errors, _) = translate("services: {a: {image: a, x-mesh: {sites: ['far east']}}}");
    assert!(errors[0].contains("x-mesh") && errors[0].contains("far east"), "{errors:?}");
}

#[test]
fn keys_without_which_a_service_works_the_same_only_warn() {
    let (stack, warnings) = accepted(
        "services:
  db: {image: db, networks: {default: {aliases: [sql]}}}
  web:
    image: web
    build: .
    container_name: web
    expose: [80]
    links: ['db:database']
    depends_on: [db]
    ports: ['0.0.0.0:80:80']
    volumes: [{type: volume, target: /a, volume: {}}]",
    );
    let expected = [
        "f:5:5 services.web.build",
        "f:6:5 services.web.container_name",
        "f:7:5 services.web.expose",
        "f:8:5 services.web.links",
        "f:10:13 services.web.ports",
        "f:11:42 services.web.volumes.volume",
    ];
    assert_eq!(subjects(&warnings), expected);
    assert_eq!(stack.services[0].template.overlays["shop_default"].aliases, ["database", "sql"]);
}

#[test]
fn depends_on_orders_the_release_and_makes_jobs() {
    let (stack, warnings) = accepted(
        "x-mesh: {on_failure: rollback}
services:
  db: {image: db}
  migrate: {image: web, depends_on: {db: {condition: service_healthy, required: false}}}
  proxy: {image: proxy, links: [web]}
  web: {image: web, depends_on: {migrate: {condition: service_completed_successfully, restart: true}}}",
    );
    let expected = serde_json::json!({
        "shop_migrate": {"shop_db": {"condition": "healthy", "optional": true}},
        "shop_web": {"shop_migrate": {"condition": "completed"}},
    });
    assert_eq!(serde_json::json!(stack.depends_on), expected);
    assert_eq!(stack.on_failure, service::stack::OnFailure::Rollback);
    let migrate = &stack.services[1];
    assert!(migrate.mode.is_job());
    assert_eq!(migrate.template.restart.condition, RestartCondition::None);
    assert!(warnings[1].contains("services.web.depends_on.migrate.restart: has no effect"), "{warnings:?}");
}

#[test]
fn waiting_for_the_end_of_a_scheduled_job_is_refused_with_its_place() {
    let (_, errors, _) = translate(
        "services:
  etl: {image: a, x-mesh: {job: {cron: '@daily'}}}
  web: {image: a, depends_on: {etl: {condition: service_completed_successfully}}}",
    );
    assert!(errors[0].contains("f:3:") && errors[0].contains("depends_on.etl.condition: etl has a"), "{errors:?}");
}

#[test]
fn every_key_that_a_service_cannot_honour_is_reported_at_once() {
    let text = "services:
  db: {build: ., deploy: {mode: global, replicas: 2}}
  web:
    image: web
    volumes_from: [db]
    cgroup_parent: x
    ports: ['8000-8009:80']
    networks: {back: {ipv4_address: 10.0.0}}
    deploy: {placement: {constraints: [nonsense]}}
networks: {back: {ipam: {config: [{subnet: 10.0.0.1/24}]}}}";
    let expected = [
        "f:2:8 services.db.build",
        "f:2:41 services.db.deploy.replicas",
        "f:5:5 services.web.volumes_from",
        "f:6:5 services.web.cgroup_parent",
        "f:7:13 services.web.ports.published",
        "f:8:23 services.web.networks.back.ipv4_address",
        "f:9:26 services.web.deploy.placement.constraints",
        "f:10:19 networks.back.ipam",
    ];
    assert_eq!(subjects(&translate(text).1), expected);
}

#[test]
fn a_port_keeps_the_address_of_the_file() {
    let (stack, _) =
        accepted("services: {db: {image: db, ports: ['127.0.0.1:5432:5432', {target: 1, host_ip: 10.0.0.1}]}}");
    let addresses: Vec<_> = stack.services[0].ports.iter().map(|port| port.host_ip.unwrap().to_string()).collect();
    assert_eq!(addresses, ["127.0.0.1", "10.0.0.1"]);
}

#[test]
fn a_network_named_none_isolates_the_service() {
    let (stack, _) =
        accepted("services: {a: {image: a, networks: [off]}}\nnetworks: {off: {external: true, name: none}}");
    assert_eq!(stack.services[0].template.container.networks, [container::NetworkRef::None]);
}

#[test]
fn networks_become_overlays_and_memberships() {
    let (stack, _) = accepted(
        "services:
  db: {image: db, networks: {back: {aliases: [sql], ipv4_address: 10.1.0.9}, proxy: }}
  old: {image: old, network_mode: bridge}
networks:
  back:
    internal: true
    driver_opts: {encrypted: ''}
    ipam: {config: [{subnet: 10.1.0.0/24, gateway: 10.1.0.254, ip_range: 10.1.0.0/25, aux_addresses: {a: 10.1.0.3}}]}
  proxy: {external: true}
  unused: {}",
    );
    let [back, default] = stack.networks.as_slice() else { panic!("two networks: {:?}", stack.networks) };
    assert_eq!((&back.name[..], &default.name[..]), ("shop_back", "shop_default"));
    assert!(back.internal && back.demands_encryption() && back.labels[STACK_LABEL] == "shop");
    let subnet = serde_json::json!({
        "subnet": "10.1.0.0/24", "gateway": "10.1.0.254", "range": "10.1.0.0/25", "reserved": {"a": "10.1.0.3"},
    });
    assert_eq!(serde_json::json!(back.subnets), serde_json::json!([subnet]));
    let memberships: Vec<_> = stack.services.iter().map(|spec| &spec.template.overlays).collect();
    let expected = serde_json::json!([
        {"shop_back": {"aliases": ["sql"], "ip": "10.1.0.9"}, "proxy": {}}, {"shop_default": {}},
    ]);
    assert_eq!(serde_json::json!(memberships), expected);
}

#[test]
fn only_an_explicit_key_creates_a_missing_bind_folder() {
    let explicit = "{type: bind, source: /a, target: /b, bind: {create_host_path: true}}";
    let (stack, _) = accepted(&format!("services: {{a: {{image: a, volumes: ['/a:/a', {explicit}]}}}}"));
    let creates: Vec<bool> =
        stack.services[0].template.container.mounts.iter().map(|mount| mount.create_source).collect();
    assert_eq!(creates, [false, true]);
}

#[test]
fn secrets_configs_devices_and_volume_options_reach_the_spec() {
    let (stack, _) = accepted(
        "services:
  a:
    image: a
    secrets: [token, {source: key, target: k, uid: '7', mode: 0400}]
    configs: [site]
    volumes: ['media:/media']
    deploy: {resources: {reservations: {devices: [{capabilities: [gpu], count: 2}]}}}
secrets: {token: {environment: TOKEN}, key: {external: true}, unused: {file: u}}
configs: {site: {file: site.conf}}
volumes: {media: {driver_opts: {type: nfs, o: addr=nas, device: ':/media'}}}",
    );
    let template = &stack.services[0].template;
    let files: Vec<_> =
        template.files.iter().map(|file| (&file.source[..], &file.target[..], file.uid, file.mode)).collect();
    let expected = [
        ("shop_token", "/run/secrets/token", 0, 0o444),
        ("key", "/run/secrets/k", 7, 0o400),
        ("shop_site", "/site", 0, 0o444),
    ];
    assert_eq!(files, expected);
    let sources: Vec<_> = stack.files.iter().map(|file| (file.kind, file.source.clone())).collect();
    let expected = [
        (FileKind::Secret, StackFileSource::External),
        (FileKind::Secret, StackFileSource::Value("hunter2".to_owned())),
        (FileKind::Config, StackFileSource::Path("/srv/site.conf".into())),
    ];
    assert_eq!(sources, expected);
    assert!(!format!("{stack:?}").contains("hunter2"));
    assert_eq!(template.container.mounts[0].driver_options, ["device=:/media", "o=addr=nas", "type=nfs"]);
    assert_eq!(template.container.device_requests[0].selection, DeviceSelection::Count(2));
}

#[test]
fn routes_get_the_only_port_and_the_defaults_of_lb_and_keep_the_revision() {
    let file =
        |mesh: &str| format!("services:\n  web: {{image: a, expose: [80], x-mesh: {mesh}}}\n  new: {{image: b}}");
    let (stack, warnings) = accepted(&file(
        "{routes: [shop.test/api, {host: shop.test, path: /api, method: POST, balance: latency, service: [web=9, 'new:81']}],
            lb: {algorithm: least_conn, local_first: true, client_ip: preserve, slow_start: 10s}}",
    ));
    assert_eq!(warnings, [""; 0]);
    let web = stack.services[1].clone().accept_new().unwrap();
    let describe = |route: routes::Route| {
        let targets: Vec<String> = route.targets.iter().map(|target| target.endpoint.to_string()).collect();
        let balancing = route.upstream.balancing;
        format!("{} {} {:?} {}", route.name, targets.join(","), balancing.algorithm, balancing.slow_start_ms)
    };
    assert_eq!(
        web.spec.declared_routes().map(describe).collect::<Vec<_>>(),
        [
            "shop_web-shop.test-api shop_web:80 LeastConn 10000",
            "shop_web-shop.test-api-2 shop_web:80,shop_new:81 Latency 10000"
        ]
    );
    let revision = |mesh| accepted(&file(mesh)).0.services[1].clone().accept_new().unwrap().revision;
    assert_eq!(web.revision, revision("{}"));
    assert_ne!(web.revision, revision("{ready: {tcp: {}}}"));
}

#[test]
fn a_ready_command_becomes_the_health_check() {
    let (stack, _) = accepted("services: {web: {image: a, x-mesh: {ready: {cmd: [/ready], failure: 5}}}}");
    let template = &stack.services[0].template;
    let check = template.container.healthcheck.as_ref().unwrap();
    assert_eq!((check.test.join(" "), check.retries), ("CMD /ready".to_owned(), 5));
    assert_eq!(template.ready, Some(routes::declared::Readiness::Healthcheck));
}

#[test]
fn rebalance_keys_change_no_revision() {
    let web =
        |keys: &str| accepted(&format!("services: {{web: {{image: a, x-mesh: {{{keys}}}}}}}")).0.services.remove(0);
    let tuned = web("rebalance: {auto: false, after: 1m, max_moves_per_min: 0}");
    assert_eq!(tuned.rebalance, service::RebalanceConfig { auto: false, after_ms: 60_000, max_moves_per_min: 0 });
    assert_eq!(tuned.revision(), web("rebalance: {}").revision());
}
