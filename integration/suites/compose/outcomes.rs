//! Exit codes that must not report a false success, and data that must survive a command.
//!
//! The tests that use [`App::new`] also pass with docker compose 5.5.1 on dockerd 28.5.2.

use crate::compose::app::{App, PATIENCE};
use integration::eventually;

/// Tests that fail, and that run after a migration and once the database is healthy.
const PIPELINE: &str = r#"
services:
  db: {<<: *idle, stop_signal: KILL, healthcheck: {test: "true", interval: 1s}}
  migrate: {image: localhost/bb:1, command: "true", depends_on: [db]}
  test:
    image: localhost/bb:1
    command: sh -c 'exit 7'
    depends_on: {migrate: {condition: service_completed_successfully}, db: {condition: service_healthy}}
"#;

#[test]
fn a_service_that_never_ran_is_no_success() {
    let app = App::new("never", PIPELINE);
    // The exit of `migrate` stops the project while `test` still waits.
    let _ = app.cmd("up --exit-code-from test").run().expect_failure();
}

#[test]
fn an_earlier_run_or_a_missing_container_is_no_success() {
    let app = App::new("earlier", PIPELINE);
    let _ = app.cmd("up --exit-code-from test test").run().expect_code(7);
    app.refused("wait migrate", "no containers");
    app.ok("rm -f migrate");
    app.refused("start test", "migrate");
}

#[test]
fn down_keeps_the_data_and_containers_of_services_that_are_not_selected() {
    let app = App::new(
        "inactive",
        r#"
services:
  web: *idle
  db: {<<: *idle, profiles: [x], volumes: ["data:/data"], networks: [back]}
  tool: {<<: *idle, profiles: [x]}
volumes: {data: }
networks: {back: }
"#,
    );
    app.ok("run --rm db touch /data/file");
    app.ok("run -d --name inactive-tool tool");
    app.write("unused.yaml", "services: {tool: {image: localhost/bb:1}}\nvolumes: {data: }\n");
    for line in ["down -v --remove-orphans", "-f unused.yaml down -v"] {
        let progress = app.cmd(line).run().expect_success().stderr;
        assert!(!progress.contains("inactive_back"), "{progress}");
    }
    assert_eq!(app.states(), "inactive-tool:running");
    assert_eq!(app.ok("run --rm db ls /data"), "file");
    app.ok("--all-resources down -v");
    assert_eq!(app.ok("run --rm db ls /data"), "");
}

/// docker compose 5.5.1 gives the new container an empty volume.
#[test]
fn run_keeps_the_anonymous_volume_of_a_dependency_whose_image_is_newer() {
    let app = App::of_shoal(
        "newer",
        "services:\n  db: {<<: *idle, volumes: [/data]}\n  app: {<<: *idle, depends_on: [db]}\n",
    );
    app.ok("up -d db");
    app.sh("db", "touch /data/file");
    let before = app.ok("ps -q db");
    let _ = app.host.shoal(["commit", &before, "localhost/bb:1"]).ok();
    app.ok("run --rm app true");
    assert_ne!(app.ok("ps -q db"), before);
    assert_eq!(app.sh("db", "ls /data"), "file");
}

/// docker compose 5.5.1 connects the containers again without these settings.
#[test]
fn service_names_and_fixed_addresses_survive_an_edit_of_their_network() {
    let app = App::of_shoal(
        "edited",
        r#"
services:
  db: {<<: *idle, networks: {default: {ipv4_address: 10.79.0.50, aliases: [sql]}}}
  app: *idle
networks: {default: {labels: {v: "${V:-1}"}, ipam: {config: [{subnet: 10.79.0.0/24}]}}}
"#,
    );
    app.ok("up -d");
    app.write(".env", "V=2\n");
    let progress = app.cmd("up -d").run().expect_success().stderr;
    assert!(progress.contains("Network edited_default  Removed"), "{progress}");
    for name in ["db", "sql"] {
        let answer = app.sh("app", &format!("ping -c1 -W5 {name}"));
        assert!(answer.contains("10.79.0.50"), "{name}: {answer}");
    }
}

#[test]
fn the_configuration_hash_changes_only_with_the_service() {
    let app = App::of_shoal(
        "hash",
        r#"
services:
  web:
    image: localhost/bb:1
    volumes: ["/a:/a", {type: bind, source: /b, target: /b}, "data:/data", /anonymous]
    networks: {default: {gw_priority: 5, aliases: [www]}}
    ports: ["8080:80"]
    healthcheck: {test: "true"}
volumes: {data: }
"#,
    );
    let file = app.read("compose.yaml");
    let hash = app.ok("config --hash web");
    app.write("compose.yaml", &format!("# A comment is no change.\n{file}"));
    assert_eq!(app.ok("config --hash web"), hash);
    app.write("compose.yaml", &file.replace("gw_priority: 5", "gw_priority: 6"));
    assert_ne!(app.ok("config --hash web"), hash);
}

#[test]
fn up_and_start_wait_for_a_pending_stop_and_start_the_container_again() {
    let app = App::of_shoal(
        "pending",
        r#"
services:
  web:
    image: localhost/bb:1
    command: [sh, -c, 'trap "echo term >>/out/log" TERM; echo start >>/out/log; while :; do sleep 200 & wait; done']
    volumes: [".:/out"]
    stop_grace_period: 4s
"#,
    );
    let logged = |text: &str| eventually(text, PATIENCE, || (app.read("log") == text).then_some(()));
    app.ok("up -d");
    logged("start\n");
    let mut down = app.cmd("down").command().spawn().expect("it starts");
    logged("start\nterm\n");
    down.kill().expect("it runs");
    down.wait().expect("it ends");
    let progress = app.cmd("up -d").run().expect_success().stderr;
    assert!(progress.contains("Started"), "{progress}");
    logged("start\nterm\nstart\n");
    let mut stop = app.cmd("stop").command().spawn().expect("it starts");
    logged("start\nterm\nstart\nterm\n");
    stop.kill().expect("it runs");
    stop.wait().expect("it ends");
    app.ok("start");
    logged("start\nterm\nstart\nterm\nstart\n");
    // No SIGKILL follows this signal, so the wait must end by itself.
    app.ok("kill -s TERM");
    let progress = app.cmd("up -d").run().expect_success().stderr;
    assert!(progress.contains("may still exit"), "{progress}");
    assert_eq!(app.states(), "pending-web-1:running");
}

#[test]
fn up_names_the_inactive_profile_of_a_service_in_a_flag() {
    let app = App::of_shoal("disabled", "services:\n  web: *idle\n  test: {<<: *idle, profiles: [ci]}\n");
    app.refused("up --exit-code-from test", "profile ci");
    app.refused("up --attach test", "profile ci");
}
