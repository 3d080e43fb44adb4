//! Tests `shoal compose` on a single host.
//!
//! To confirm that a test expects standard behaviour, set `SHOAL_COMPOSE_PEER` to the path of
//! docker compose and `DOCKER_HOST` to a daemon that has a busybox image named `localhost/bb:1`.
//! Tests that use [`App::of_shoal`] ignore the variable.

mod app;
mod outcomes;
mod sequences;

use app::{App, PATIENCE};
use integration::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::fs::File;
use std::process::Stdio;

#[test]
fn a_missing_bind_source_is_created_unless_the_file_forbids_it() {
    // The values are those of docker compose 5.5.1, whose `config` prints `bind: {}`.
    let app = App::new(
        "binds",
        "
services:
  creates:
    <<: *idle
    volumes: [{type: bind, source: ./a, target: /a, bind: {}}, {type: bind, source: ./b, target: /b}]
  refuses: {<<: *idle, volumes: [{type: bind, source: ./c, target: /c, bind: {create_host_path: false}}]}
",
    );
    app.write("compose.yaml", &app.ok("config"));
    app.ok("run --rm creates true");
    app.refused("up -d refuses", "bind source path does not exist");
    assert_eq!(["a", "b", "c"].map(|name| app.folder.join(name).is_dir()), [true, true, false]);
}

#[test]
fn a_declared_name_never_leads_to_another_project() {
    let service = |name: &str| format!("  {name}: {{<<: *idle, networks: [default, common]}}\n");
    let app =
        App::of_shoal("test", &format!("networks: {{common: {{external: true}}}}\nservices:\n{}", service("app")));
    let alone = app.read("compose.yaml");
    let both = alone.clone() + &service("db");
    let finds = |name: &str| {
        let output = app.sh("app", &format!("nslookup -type=a {name}. || true"));
        output.lines().filter(|line| line.starts_with("Name:")).count()
    };
    let _ = app.host.shoal(["network", "create", "common"]).ok();
    app.ok("up -d");
    let id = app.ok("ps -q app");
    app.write("compose.yaml", &both);
    app.ok("-p prod up -d");
    assert_eq!(finds("db"), 1, "the project does not declare the name yet");
    app.ok("up -d");
    assert_eq!(finds("db"), 1);
    for command in ["stop db", "rm -f db"] {
        app.ok(command);
        assert_eq!(["db", "db.common", "prod-db-1"].map(finds), [0, 0, 1], "after {command}");
    }
    app.write("compose.yaml", &alone);
    app.ok("up -d");
    assert_eq!((finds("db"), app.ok("ps -q app")), (1, id), "the names change without a new container");
    app.ok("-p prod down -t 0");
}

#[test]
fn services_start_in_dependency_order_and_stop_in_reverse() {
    let app = App::new(
        "order",
        r#"
x-noted: &noted
  image: localhost/bb:1
  volumes: ["./out:/out"]
services:
  db:
    <<: *noted
    command: [sh, -c, 'trap "echo db-stop >>/out/log; exit" TERM; sleep 0.3; echo db >>/out/log; touch /up; sleep 999 & wait']
    healthcheck: {test: test -e /up, interval: 100ms, retries: 600}
    networks: {default: {aliases: [sql]}}
  migrate:
    <<: *noted
    command: [sh, -c, 'sleep 0.3; echo migrate >>/out/log']
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *noted
    command: [sh, -c, 'trap "sleep 0.3; echo web-stop >>/out/log; exit" TERM; echo web >>/out/log; sleep 999 & wait']
    depends_on: {db: {condition: service_started}, migrate: {condition: service_completed_successfully}}
    links: ["db:store"]
    pre_stop: [{command: [sh, -c, 'echo hook-$$WHO >>/out/log'], environment: {WHO: web}}]
    post_start: [{command: touch /started}]
"#,
    );
    app.ok("up --wait");
    assert_eq!(app.states(), "order-db-1:running order-migrate-1:exited order-web-1:running");
    let address = app.sh("db", "hostname -i");
    for name in ["db", "sql", "store", "order-db-1"] {
        let answer = app.sh("web", &format!("test -e /started && ping -c1 -W5 {name}"));
        assert!(answer.contains(&address), "{name}: {answer}");
    }
    app.ok("down");
    assert_eq!(app.read("out/log"), "db\nmigrate\nweb\nhook-web\nweb-stop\ndb-stop\n");
    assert_eq!(app.states(), "");
}

#[test]
fn a_failed_dependency_keeps_its_dependants_from_starting_unless_it_is_optional() {
    let app = App::new(
        "failed",
        r#"
services:
  sick: {<<: *idle, healthcheck: {test: "false", interval: 50ms, retries: 1}}
  job: {image: localhost/bb:1, command: "false"}
  a: {<<: *idle, depends_on: {sick: {condition: service_healthy}}}
  b: {<<: *idle, depends_on: {job: {condition: service_completed_successfully}}}
  c: {<<: *idle, depends_on: {sick: {condition: service_healthy, required: false}}}
  slow: {<<: *idle, healthcheck: {test: "true", interval: 1h}}
"#,
    );
    app.refused("up -d a", "container failed-sick-1 is unhealthy");
    app.refused("up -d b", "didn't complete successfully: exit 1");
    app.ok("up -d c");
    assert_eq!(app.ok("ps --services"), "c\nsick");
    app.refused("up --wait job", "container failed-job-1 exited (1)");
    app.refused("up --wait --wait-timeout 1 slow", "");
}

#[test]
fn only_changed_containers_are_recreated_and_keep_their_volumes() {
    let app = App::new(
        "change",
        r#"
services:
  web: {<<: *idle, environment: {V: "${V:-1}"}, volumes: [/anonymous, "data:/named"]}
  sidecar: {<<: *idle, network_mode: "service:web"}
  other: *idle
volumes: {data: }
"#,
    );
    let ids = || ["web", "sidecar", "other"].map(|service| app.ok(&format!("ps -q {service}")));
    app.ok("up -d");
    app.sh("web", "echo a >/anonymous/file; echo n >/named/file");
    let before = ids();
    app.ok("up -d");
    app.write(".env", "V=2\n");
    app.ok("up -d --no-recreate");
    assert_eq!(ids(), before);
    app.ok("up -d");
    let after = ids();
    assert_eq!([0, 1, 2].map(|index| after[index] == before[index]), [false, false, true]);
    assert_eq!(app.sh("web", "echo $V; cat /anonymous/file /named/file"), "2\na\nn");
    assert_eq!(app.sh("sidecar", "readlink /proc/1/ns/net"), app.sh("web", "readlink /proc/1/ns/net"));
    app.ok("up -d --force-recreate -V");
    assert_eq!(app.sh("web", "ls /anonymous; cat /named/file"), "n");
    app.ok("down -v");
    assert_eq!(app.ok("run --rm web ls /named"), "");
}

#[test]
fn replicas_profiles_and_orphans_follow_the_file() {
    let app = App::new(
        "scale",
        "services:\n  web: {<<: *idle, deploy: {replicas: 2}}\n  debug: {<<: *idle, profiles: [debug]}\n",
    );
    app.ok("up -d");
    assert_eq!(app.states(), "scale-web-1:running scale-web-2:running");
    app.ok("scale web=1");
    app.ok("up -d debug");
    assert_eq!(app.states(), "scale-debug-1:running scale-web-1:running");
    app.write("new.yaml", "services:\n  new: {image: localhost/bb:1}\n");
    let warned = app.cmd("-f new.yaml create").run().expect_success().stderr;
    assert!(warned.contains("Found orphan containers") && warned.contains("scale-web-1"), "{warned}");
    app.ok("-f new.yaml create --remove-orphans --scale new=2");
    assert_eq!(app.states(), "scale-new-1:created scale-new-2:created");
    app.refused("up -d nosuch", "no such service: nosuch");
}

#[test]
fn up_says_how_to_start_a_node_if_traefik_labels_need_one() {
    let app = App::of_shoal(
        "labelled",
        r#"
services:
  plain: *idle
  web: {<<: *idle, labels: {traefik.http.routers.web.rule: "Host(`a.test`)"}}
"#,
    );
    let advises = |line| app.cmd(line).run().expect_success().stderr.contains("`shoal mesh up --detach`");
    assert_eq!(["up -d plain", "up -d web"].map(advises), [false, true]);
}

#[test]
fn commands_work_from_labels_without_a_compose_file() {
    let app = App::new("labels", "services:\n  db: *idle\n  web: {<<: *idle, depends_on: [db], ports: ['18431:80']}\n");
    app.ok("up -d");
    std::fs::rename(app.folder.join("compose.yaml"), app.folder.join("moved.yaml")).expect("it exists");
    let ok = |line: &str| app.ok(&format!("-p labels {line}"));
    let row: Value = serde_json::from_str(&ok("ps --format json web")).expect("one JSON object");
    assert_eq!((&row["Service"], &row["Publishers"][0]["PublishedPort"]), (&"web".into(), &18431.into()));
    for label in ["project=labels", "container-number=1", "oneoff=False", "depends_on=db:service_started:false"] {
        assert!(row["Labels"].to_string().contains(&format!("com.docker.compose.{label}")), "{label}: {row}");
    }
    assert_eq!(ok("port web 80"), "0.0.0.0:18431");
    assert_eq!(ok("ls -q --filter name=labels"), "labels");
    eventually("the log has a line", PATIENCE, || (ok("logs web") == "web-1  | ready").then_some(()));
    assert!(ok("top db").contains("sleep 1000") && ok("images").contains("localhost/bb"));
    ok("cp moved.yaml web:/copy");
    ok("cp web:/copy back.yaml");
    assert_eq!(app.read("back.yaml"), app.read("moved.yaml"));
    for (line, state) in [
        ("pause web", "paused"),
        ("unpause web", "running"),
        ("kill web", "exited"),
        ("start", "running"),
        ("stop web", "exited"),
        ("restart web", "running"),
        ("rm -fs web", ""),
    ] {
        ok(line);
        assert_eq!(ok("ps -a --format {{.State}}").lines().nth(1).unwrap_or_default(), state, "{line}");
    }
    // Do not check the exit code, because docker compose exits with 1 when it reaches `--until`.
    assert!(app.cmd("-p labels events --since 5m --until 0s").run().stdout.contains(" container unpause "));
    let removed = app.cmd("-p labels down").run().expect_success().stderr;
    assert!(removed.contains("Network labels_default  Removed"), "{removed}");
}

#[test]
fn run_and_exec_pass_on_input_flags_and_exit_codes() {
    let app = App::new("oneoff", "services:\n  db: *idle\n  web: {<<: *idle, depends_on: [db], restart: always}\n");
    let script = "cat; echo $A $PWD; id -u; exit 7";
    let ran = app.cmd("run --rm -e A=b -w /tmp -u 5 web sh -c").arg(script).input("in\n").run().expect_code(7);
    assert_eq!(ran.stdout, "in\nb /tmp\n5\n");
    assert_eq!(app.states(), "oneoff-db-1:running");
    let ran = app.cmd("exec -e A=b -w /tmp -u 5 db sh -c").arg(script).input("in\n").run().expect_code(7);
    assert_eq!(ran.stdout, "in\nb /tmp\n5\n");
    app.refused("exec web true", "service \"web\" is not running");
    assert_eq!(app.ok("run --name oneoff-kept --entrypoint echo web -f hello"), "-f hello");
    assert_eq!(app.states(), "oneoff-db-1:running oneoff-kept:exited");
    app.ok("down --remove-orphans");
    assert_eq!(app.states(), "");
}

#[test]
fn a_foreground_up_prints_output_and_returns_the_chosen_exit_code() {
    let app = App::new(
        "attached",
        "services:\n  db: *idle\n  test: {image: localhost/bb:1, command: [sh, -c, 'echo one; sleep 1; exit 3'], depends_on: [db]}\n",
    );
    let printed = app.cmd("up --exit-code-from test").run().expect_code(3).stdout;
    assert!(printed.contains("test-1  | one\n") && printed.contains("test-1 exited with code 3"), "{printed}");
    assert_eq!(app.states(), "attached-db-1:exited attached-test-1:exited");
    assert!(!app.ok("up test").contains("db-1  "), "dependencies are not attached");
    assert_eq!(app.states(), "attached-db-1:running attached-test-1:exited");
}

#[test]
fn an_interrupt_stops_a_foreground_up_and_ends_logs_follow() {
    let app = App::new("interrupt", "services:\n  web: *idle\n");
    let spawn = |line: &str, file: &str| {
        let out = File::create(app.folder.join(file)).expect("the scratch folder is writable");
        let child = app.cmd(line).command().stdout(out).stderr(Stdio::null()).spawn().expect("it starts");
        eventually(line, PATIENCE, || app.read(file).contains("web-1  | ready\n").then_some(()));
        child
    };
    let mut up = spawn("up", "up.txt");
    let mut logs = spawn("logs -f", "logs.txt");
    kill(Pid::from_raw(up.id().try_into().expect("a pid")), Signal::SIGINT).expect("it runs");
    assert_eq!(eventually("up exits", PATIENCE, || up.try_wait().expect("a child")).code(), Some(130));
    assert!(eventually("logs exits", PATIENCE, || logs.try_wait().expect("a child")).success());
    assert_eq!(app.states(), "interrupt-web-1:exited");
}

#[test]
fn up_and_logs_follow_a_container_that_another_command_recreates() {
    // docker compose 5.5.1 waits for the replacement's start, and prints its output.
    let app = App::new("replaced", "services:\n  web: *idle\n");
    let followers = ["up", "logs -f"].map(|line| {
        let out = File::create(app.folder.join(line)).expect("the scratch folder is writable");
        let child = app.cmd(line).command().stdout(out).stderr(Stdio::null()).spawn().expect("it starts");
        eventually(line, PATIENCE, || app.read(line).contains("web-1  | ready\n").then_some(()));
        (line, child)
    });
    app.write("compose.override.yaml", "services: {web: {command: echo second}}");
    app.ok("create");
    app.ok("start");
    for (line, mut child) in followers {
        assert!(eventually(line, PATIENCE, || child.try_wait().expect("a child")).success());
        assert_eq!(app.read(line).matches("web-1  | second\n").count(), 1, "{line}: {}", app.read(line));
    }
}

#[test]
fn an_error_of_the_engine_names_the_key_and_its_line() {
    let app = App::of_shoal("low", "services:\n  web:\n    <<: *idle\n    mem_limit: 1k\n");
    let refused = app.refused("up -d", "mem_limit: the memory limit must be at least");
    assert!(refused.stderr.contains("compose.yaml:8:5"), "{refused:?}");
}

/// A service with a secret from a file, a secret from a variable and a config with inline content.
const SECRETS: &str = r#"
secrets: {file: {file: secret.txt}, variable: {environment: TOKEN}}
configs: {inline: {content: "text\n"}}
services:
  web:
    <<: *idle
    restart: always
    secrets: [file, {source: variable, target: token, uid: "5", mode: 0400}]
    configs: [{source: inline, target: /etc/app/inline.conf}]
  sidecar: {<<: *idle, restart: unless-stopped, network_mode: "service:web"}
  linked: {<<: *idle, restart: always, links: ["web:www"]}
"#;

fn start_with_secrets(app: &App) {
    app.write("secret.txt", "from file\n");
    app.write(".env", "TOKEN=from variable\n");
    app.ok("up -d");
}

fn assert_secrets(app: &App) {
    let script = "cd /run/secrets; cat file /etc/app/inline.conf token; stat -c ' %u %a' token";
    assert_eq!(app.sh("web", script), "from file\ntext\nfrom variable 5 400");
}

#[test]
fn secrets_and_configs_come_from_files_variables_and_content() {
    let app = App::new("secrets", SECRETS);
    start_with_secrets(&app);
    assert_secrets(&app);
    assert!(!app.ok("ps --format json").contains("from variable"));
}

#[test]
fn a_project_comes_back_after_a_reboot() {
    let app = App::of_shoal("reboot", SECRETS);
    start_with_secrets(&app);
    // Recreate these two services but not `linked`, so that `linked` is older than the container
    // that it links to.
    app.ok("up -d --force-recreate web sidecar");
    // Imitate a reboot: no process runs, and the saved states are from another boot.
    let folders = std::fs::read_dir(app.host.root().join("data/containers")).expect("containers exist").flatten();
    let files = folders.map(|folder| folder.path().join("state.json"));
    let states: Vec<_> = files.map(|path| (std::fs::read(&path).expect("a state"), path)).collect();
    app.ok("stop");
    for (bytes, path) in states {
        let mut state: Value = serde_json::from_slice(&bytes).expect("JSON");
        state["boot_id"] = "another boot".into();
        std::fs::write(path, state.to_string()).expect("the scratch folder is writable");
    }
    std::fs::remove_file(app.folder.join(".env")).expect("it exists");
    let _ = app.host.shoal(["boot"]).deadline(PATIENCE).ok();
    assert_secrets(&app);
    assert_eq!(app.sh("sidecar", "readlink /proc/1/ns/net"), app.sh("web", "readlink /proc/1/ns/net"));
}

#[test]
fn a_refused_or_dry_run_creates_nothing() {
    let app = App::of_shoal(
        "refused",
        r#"
services:
  good: {<<: *idle, volumes: ["data:/data"]}
  built: {build: ., depends_on: [good]}
  absent: {image: localhost/absent, pull_policy: never, depends_on: [good]}
  network: {<<: *idle, networks: [outside], depends_on: [good]}
  volume: {<<: *idle, volumes: ["outside:/data"], depends_on: [good]}
networks: {outside: {external: true}}
volumes: {data: , outside: {external: true}}
"#,
    );
    app.refused("up -d built", "has no Dockerfile");
    app.refused("up -d --no-build built", "shoal compose build built");
    app.refused("up -d absent", "localhost/absent");
    app.refused("up -d network", "shoal network create outside");
    app.refused("up -d volume", "shoal volume create outside");
    let planned = app.cmd("up --dry-run good").run().expect_success().stderr;
    assert!(planned.contains("DRY-RUN MODE -  Container refused-good-1  Started"), "{planned}");
    assert_eq!(app.states(), "");
    assert_eq!(app.host.shoal(["volume", "ls", "-q"]).ok().trim(), "");
    assert!(!app.host.shoal(["network", "ls"]).ok().contains("refused"));
}

#[test]
fn concurrent_ups_create_each_container_once() {
    let app = App::of_shoal(
        "twice",
        "services:\n  db: {<<: *idle, scale: 2}\n  web: {<<: *idle, depends_on: [db], post_start: [{command: [sh, -c, 'echo x >>/hook']}]}\n",
    );
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| app.ok("up -d"));
        }
    });
    assert_eq!(app.states(), "twice-db-1:running twice-db-2:running twice-web-1:running");
    assert_eq!(app.sh("web", "cat /hook"), "x");
}

#[test]
fn up_replaces_what_an_interrupted_command_left_behind() {
    let app = App::of_shoal("killed", "services:\n  db: *idle\n  web: *idle\n");
    app.ok("create");
    let _ = app.host.shoal(["rename", "killed-db-1", "killed-db-1.draft-0000abcd"]).ok();
    let state = app.host.root().join("data/containers").join(app.ok("ps -aq web")).join("state.json");
    std::fs::write(state, r#"{"version":1,"status":"removing"}"#).expect("the scratch folder is writable");
    app.ok("up -d");
    assert_eq!(app.states(), "killed-db-1:running killed-web-1:running");
}

#[test]
fn a_changed_network_is_recreated_and_an_invalid_change_keeps_the_old_container() {
    let app = App::of_shoal(
        "network",
        r#"
services:
  web: {<<: *idle, cap_add: ["${CAPABILITY:-CHOWN}"]}
networks: {default: {ipam: {config: [{subnet: "10.${NET:-77}.0.0/24"}]}}}
"#,
    );
    app.ok("up -d");
    let _ = app.cmd("up -d").env("NET", "78").run().expect_success();
    assert_eq!(app.sh("web", "hostname -i"), "10.78.0.2");
    let before = app.ok("ps -q");
    let _ = app.cmd("up -d").env("NET", "78").env("CAPABILITY", "NOSUCH").run().expect_code(1);
    assert_eq!((app.ok("ps -q"), app.ok("ps -aq")), (before.clone(), before));
}

#[test]
fn a_failed_pull_names_the_stored_image_that_takes_its_place() {
    let app = App::of_shoal(
        "stale",
        "services:\n  app: {image: '127.0.0.1:1/app', build: ., pull_policy: always, command: 'true'}\n",
    );
    app.write("Dockerfile", "FROM localhost/bb:1\n");
    let _ = app.host.shoal(["tag", "localhost/bb:1", "127.0.0.1:1/app"]).ok();
    let stderr = app.cmd("create").run().expect_success().stderr;
    assert!(stderr.contains("using the stored image"), "{stderr}");
}
