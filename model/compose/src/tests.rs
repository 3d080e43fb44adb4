//! Tests of loading whole projects.
//!
//! Each folder in `model/compose/cases` is a project. Its `expected.txt` holds the output of
//! `docker compose config` 2.40.3, with the folder's path replaced by `/srv/CASE`. The line
//! `create_host_path: false` comes from 5.5.1, in which the default is true.

use crate::{Diagnostic, Options, Project, Report, load};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::Path;

fn options(folder: &str, variables: &[(&str, &str)]) -> Options {
    let all = [("HOME", "/home/user"), ("FROM_SHELL", "shell")].iter().chain(variables);
    let environment = all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    Options { current_dir: folder.into(), environment, ..Options::default() }
}

/// Loads a project from `files`, whose names are relative to `/srv/shop`.
fn load_files(options: &Options, files: &[(&str, &str)]) -> (Option<Project>, Report) {
    let read = |path: &Path| {
        let found = files.iter().find(|(name, _)| Path::new("/srv/shop").join(name) == path);
        found.map(|(_, text)| (*text).to_owned()).ok_or_else(|| io::Error::from(ErrorKind::NotFound))
    };
    let mut report = Report::default();
    (load(options, &read, &mut report), report)
}

fn lines(messages: &BTreeSet<Diagnostic>) -> String {
    messages.iter().map(|message| format!("{message}\n")).collect()
}

fn errors(files: &[(&str, &str)]) -> String {
    lines(&load_files(&options("/srv/shop", &[]), files).1.errors)
}

fn project(options: &Options, files: &[(&str, &str)]) -> Project {
    let (project, report) = load_files(options, files);
    assert_eq!(lines(&report.errors), "");
    project.unwrap()
}

#[test]
fn every_case_gives_the_project_that_docker_compose_prints() {
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("cases");
    for case in cases.read_dir().unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()) {
        let options = options(&format!("/srv/{}", case.file_name().unwrap().display()), &[]);
        let read = |path: &Path| std::fs::read_to_string(cases.join(path.strip_prefix("/srv").unwrap_or(path)));
        let mut report = Report::default();
        let project = load(&options, &read, &mut report);
        assert_eq!(lines(&report.errors), "", "{}", case.display());
        let mut project = project.unwrap();
        project.remove_unused_resources();
        let printed = project.to_yaml().unwrap();
        let value = |text: &str| yaml::from_str::<serde_json::Value>(text).unwrap();
        let expected = std::fs::read_to_string(case.join("expected.txt")).unwrap();
        assert_eq!(value(&printed), value(&expected), "{}", case.display());

        // Both printed forms are compose files that load to the same services again.
        for text in [&printed, &expected] {
            let again = self::project(&self::options("/srv/shop", &[]), &[("compose.yaml", text)]);
            assert_eq!(value(&again.to_yaml().unwrap())["services"], value(&printed)["services"], "{}", case.display());
        }
    }
}

#[test]
fn all_errors_are_reported_together_with_file_line_and_column() {
    let main = "services:
  web:
    imgae: web
    ports: ['80:eighty']
    user: 1000
    depends_on: [dbb]
    volumes: ['data:/data']
    env_file: gone.env
  db:
    image: db:${TAG:?set a tag}
    stop_grace_period: 10
    healthcheck: {test: [curl]}
network: {}";
    let other = "services:\n  db:\n    deploy: {replicas: many}\n    environment: 3";
    insta::assert_snapshot!(errors(&[("compose.yaml", main), ("compose.override.yaml", other), (".env", "A B=1")]));
}

#[test]
fn cycles_are_errors() {
    let waits =
        "services: {a: {image: x, links: [b]}, b: {image: x, depends_on: [c]}, c: {image: x, pid: 'service:b'}}";
    assert!(errors(&[("compose.yaml", waits)]).ends_with("dependency cycle detected: b -> c -> b\n"));
    let extends = "services: {a: {extends: b}, b: {image: x, extends: {file: compose.yaml, service: a}}}";
    assert!(errors(&[("compose.yaml", extends)]).contains("extends itself"));
    let includes = [("compose.yaml", "include: [b.yaml]"), ("b.yaml", "include: [./compose.yaml]")];
    assert_eq!(errors(&includes), "b.yaml:1:11: include: compose.yaml includes itself\n");
}

#[test]
fn files_that_multiply_their_content_hit_a_limit() {
    let include = |level: usize| (format!("{level}.yaml"), format!("include: [{0}.yaml, {0}.yaml]", level + 1));
    let mut files: Vec<_> = (0..40).map(include).collect();
    files.push(("compose.yaml".into(), "include: [0.yaml]".into()));
    let files: Vec<_> = files.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
    assert!(errors(&files).contains("more than 1000 files"));

    let doubling = format!("A=x\n{}", "A=$A$A\n".repeat(25));
    assert!(errors(&[("compose.yaml", "services: {}"), (".env", &doubling)]).contains("larger than 1 MiB"));
    let copies = format!("A=x\n{}{}", "A=$A$A\n".repeat(19), "B=$A\n".repeat(300));
    assert!(errors(&[("compose.yaml", "services: {}"), (".env", &copies)]).contains("expands to more than"));
}

#[test]
fn the_variables_of_compose_select_files_name_and_profiles() {
    let files = [
        (".env", "COMPOSE_FILE=app/a.yaml:b.yaml\nCOMPOSE_PROFILES=debug"),
        ("app/.env", "TAG=1"),
        ("other.env", "COMPOSE_FILE=b.yaml\nTAG=2"),
        ("app/a.yaml", "services: {a: {image: 'a:$TAG', profiles: [debug]}, off: {image: x, profiles: [x]}}"),
        ("b.yaml", "services: {b: {image: '$COMPOSE_PROJECT_NAME:$TAG'}}"),
    ];
    let images = |variables: &[(&str, &str)]| {
        let services = project(&options("/srv/shop", variables), &files).services;
        services.into_values().map(|service| service.image).collect::<Vec<_>>()
    };
    assert_eq!(images(&[]), ["a:1", "app:1"]);
    assert_eq!(images(&[("COMPOSE_PROJECT_NAME", "own"), ("COMPOSE_PROFILES", ""), ("TAG", "3")]), ["own:3"]);
    assert_eq!(images(&[("COMPOSE_ENV_FILES", "other.env")]), ["shop:2"]);
}

#[test]
fn the_files_are_found_above_the_current_directory() {
    let found = project(&options("/srv/shop/src/web", &[]), &[("docker-compose.yml", "services: {a: {image: x}}")]);
    assert_eq!((found.name.as_str(), found.folder.as_path()), ("shop", Path::new("/srv/shop")));
    assert!(errors(&[]).starts_with("no configuration file provided"));
}

#[test]
fn naming_a_service_enables_its_profile_and_selects_its_dependencies() {
    let text = "services: {a: {image: x, profiles: [p], depends_on: [b]}, b: {image: x}, c: {image: x}}";
    let names = ["a".to_owned()];
    let mut project =
        project(&Options { services: names.to_vec(), ..options("/srv/shop", &[]) }, &[("compose.yaml", text)]);
    assert_eq!(project.select(&["d".to_owned()], true).unwrap_err().to_string(), "no such service: d");
    project.select(&names, true).unwrap();
    assert_eq!(project.services.keys().collect::<Vec<_>>(), ["a", "b"]);
}

#[test]
fn use_api_socket_mounts_the_socket() {
    let text = "services: {a: {image: x, use_api_socket: true}}";
    let project = project(&options("/srv/shop", &[]), &[("compose.yaml", text)]);
    let mut report = Report::default();
    let mounts = project.container("a", &project.services["a"], 1, &mut report).mounts;
    assert_eq!(mounts.iter().map(|mount| mount.target.as_str()).collect::<Vec<_>>(), [crate::API_SOCKET]);
    assert!(report.errors.is_empty());
}

#[test]
fn a_mount_with_a_relative_target_is_refused() {
    let project =
        project(&options("/srv/shop", &[]), &[("compose.yaml", "services: {a: {image: x, volumes: ['/a:ro']}}")]);
    let mut report = Report::default();
    assert_eq!(project.container("a", &project.services["a"], 1, &mut report).mounts, []);
    assert!(lines(&report.errors).contains("the target \"ro\" is not an absolute path"));
}

#[test]
fn a_single_letter_before_a_colon_is_a_volume_and_not_a_windows_drive() {
    let text = "services: {a: {image: x, volumes: ['d:/data']}}\nvolumes: {d: }";
    let mount = &project(&options("/srv/shop", &[]), &[("compose.yaml", text)]).services["a"].volumes[0];
    assert_eq!((mount.source.as_str(), mount.target.as_str()), ("d", "/data"));
}

#[test]
fn a_service_becomes_the_configuration_of_a_container() {
    let text = "services:
  db: {image: db, container_name: database}
  web:
    build: .
    command: serve --port 80
    environment: [A=1, FROM_SHELL, UNSET]
    ports: ['127.0.0.1:8080:80', '[::1]::53/udp']
    volumes: ['./site:/srv:ro,z', 'data:/data', /cache]
    tmpfs: /run:size=1m
    secrets: [key]
    networks: {back: {aliases: [www], ipv4_address: 10.0.0.2}, front: {priority: 1}}
    links: ['db:sql']
    pid: service:db
    restart: on-failure:2
    devices: [/dev/fuse, vendor.com/fpga=0]
    gpus: all
    deploy: {resources: {limits: {cpus: 0.5}, reservations: {memory: 1m}}}
networks: {back: , front: {name: edge}}
volumes: {data: }
secrets: {key: {file: key.pem}}";
    let project = project(&options("/srv/shop", &[]), &[("compose.yaml", text)]);
    let mut report = Report::default();
    let config = project.container("web", &project.services["web"], 2, &mut report);
    assert_eq!(report, Report::default());
    insta::assert_snapshot!(yaml::to_string(&config).unwrap());
}

#[test]
fn errors_in_routes_and_checks_have_their_position() {
    let text = "
services:
  a:
    image: a
    x-mesh:
      routes:
        - a.test
        - {host: b.test, port: 80, stiky: cookie}
        - {host: c.test, port: http}
        - {host: d.test, port: 80, tls: maybe}
        - https://e.test
      ready: {http: {path: /, port: 80, status: 2xx}}
  b:
    image: b
    ports: ['80']
    x-mesh: {routes: b.test, lb: {algorithm: fastest}, ready: {tcp: 80, cmd: 'true'}}
";
    insta::assert_snapshot!(errors(&[("compose.yaml", text)]));
}

#[test]
fn a_backup_policy_travels_with_the_container_and_needs_a_target_on_one_host() {
    let file = |policy: &str| {
        let service = format!("{{image: a, volumes: ['data:/data', 'tmp:/tmp'], x-mesh: {{backup: {policy}}}}}");
        format!("services: {{db: {service}}}\nvolumes: {{data: , tmp: }}\nsecrets: {{aws: {{file: aws.env}}}}")
    };
    let options = options("/srv/shop", &[]);
    let translate = |policy: &str| {
        let (loaded, mut report) = (project(&options, &[("compose.yaml", &file(policy))]), Report::default());
        assert_eq!(project(&options, &[("compose.yaml", &loaded.to_yaml().unwrap())]), loaded);
        let config = loaded.container("db", &loaded.services["db"], 1, &mut report);
        service::BackupPolicy::of_container(&config).unwrap().ok_or_else(|| lines(&report.errors))
    };
    let keys = "schedule: 6h, credentials: aws, before: dump, after: [rm, 1], keep: {daily: 2}, volumes: data";
    let policy = translate(&format!("{{to: [./backups, 's3:host/bucket'], verify: 0s, {keys}}}")).unwrap();
    let expected = serde_json::json!({
        "schedule": "6h", "to": ["/srv/shop/backups", "s3:host/bucket"], "credentials": "/srv/shop/aws.env",
        "before": ["/bin/sh", "-c", "dump"], "after": ["rm", "1"], "keep": {"daily": 2}, "volumes": ["/data"],
        "verify_ms": 0,
    });
    assert_eq!(policy, serde_json::from_value(expected).unwrap());
    for (policy, key) in [
        ("'@daily'", "to"),
        ("{to: backups}", "to"),
        ("{to: /b, schedule: often}", "schedule"),
        ("{to: /b, volumes: other}", "volumes"),
        ("{to: 's3:h/b', credentials: other}", "credentials"),
    ] {
        assert!(translate(policy).unwrap_err().contains(&format!("services.db.x-mesh.backup.{key}: ")), "{policy}");
    }
}

#[test]
fn a_schedule_causes_a_warning_on_one_host() {
    let text = "services: {nightly: {image: a, x-mesh: {job: {cron: '0 3 * * *'}}}}";
    let loaded = project(&options("/srv/shop", &[]), &[("compose.yaml", text)]);
    let mut report = Report::default();
    loaded.container("nightly", &loaded.services["nightly"], 1, &mut report);
    assert!(lines(&report.warnings).contains("services.nightly.x-mesh.job: has no effect on one host"));
}

#[test]
fn a_container_carries_its_routes_in_a_label_and_printing_keeps_them() {
    let text = "services: {web: {image: a, x-mesh: {routes: [{host: a.test, port: '${PORT}'}], ready: {http: /up}}}}";
    let options = options("/srv/shop", &[("PORT", "81")]);
    let loaded = project(&options, &[("compose.yaml", text)]);
    assert_eq!(project(&options, &[("compose.yaml", &loaded.to_yaml().unwrap())]), loaded);
    let config = loaded.container("web", &loaded.services["web"], 1, &mut Report::default());
    let declared = routes::declared::Declared::from_labels(&config.labels).unwrap().unwrap();
    assert_eq!(declared.routes[0].targets[0].endpoint.to_string(), "shop_web:81");
    assert_eq!(declared.ready.unwrap().to_string(), "GET /up on port 81, every 2000 ms");
}
