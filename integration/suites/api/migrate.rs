//! Tests `shoal migrate docker` against a private dockerd.

use crate::api::rig::{Api, IMAGE, PATIENCE};
use integration::{Cmd, Host};
use std::path::Path;

const COMPOSE: &str = r#"
services:
  db:
    image: busybox:latest
    command: [sleep, "1000"]
    network_mode: none
    profiles: [storage]
    environment: {WORD: "${WORD}"}
    volumes: ["data:/named", /anonymous]
  unused: {image: busybox:latest, profiles: [other]}
volumes: {data: }
"#;

/// A script that fills a directory with files whose metadata must be preserved.
const FILL: &str =
    "mkdir sub; echo text >sub/file; ln sub/file hard; ln -s /etc/passwd soft; mkfifo pipe; touch .wh.name
    chown -R 70:71 .; chmod 4750 sub/file; chmod 700 .; setfattr -n user.note -v kept sub/file";
/// A script that prints the files of a directory with their metadata.
const DESCRIBE: &str = "find . -printf '%p %y %U:%G %m %n %l %Ts\\n' | sort; getfattr -d hard; cat hard";

fn sh(folder: &str, script: &str) -> String {
    Cmd::new("sh").args(["-ec", script]).folder(Path::new(folder)).ok()
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

/// Returns the `--label` flags that docker compose passes for the service `db` of a project.
fn labels(project: &str, folder: &Path) -> Vec<String> {
    let folder = folder.display();
    let labels = [
        format!("project={project}"),
        format!("project.working_dir={folder}"),
        format!("project.config_files={folder}/app.yaml"),
        format!("project.environment_file={folder}/app.env"),
        "service=db".to_owned(),
        "container-number=1".to_owned(),
        "config-hash=1".to_owned(),
    ];
    labels.iter().map(|label| format!("--label=com.docker.compose.{label}")).collect()
}

#[test]
fn images_volumes_and_projects_are_copied_and_nothing_is_overwritten() {
    let api = Api::start_dockerd();
    let host = Host::new("migrate");
    let from = format!("unix://{}", api.socket.display());
    let migrate = |flags: &[&str]| host.shoal(["migrate", "docker", "--from", &from]).args(flags).run();
    let docker = |line: &str| api.docker(line.split(' ')).ok().trim_end().to_owned();
    let shoal = |line: &str| host.shoal(line.split(' ')).deadline(PATIENCE).ok().trim_end().to_owned();
    let folder = api.host.root().join("app");
    std::fs::create_dir(&folder).expect("the scratch folder is writable");
    for (name, text) in [("app.yaml", COMPOSE), ("app.env", "WORD=hello\n")] {
        std::fs::write(folder.join(name), text).expect("the scratch folder is writable");
    }
    docker("tag busybox:latest example.org/box:2");
    docker("volume create --label com.docker.compose.project=app app_data");
    docker("volume create -o type=nfs -o device=:/export -o o=addr=192.0.2.1 remote");
    let run = "run -d --name app-db-1 --network none -e WORD=hello -v app_data:/named -v /anonymous";
    let _ = api.docker(run.split(' ')).args(labels("app", &folder)).args([IMAGE, "sleep", "1000"]).ok();
    docker("exec app-db-1 touch /anonymous/file");
    docker("create --name alone busybox true");
    let source = docker("volume inspect -f {{.Mountpoint}} app_data");
    sh(&source, FILL);

    let planned = migrate(&["--dry-run", "--allow-running"]).expect_success().stdout;
    assert_has(&planned, &["busybox:latest, example.org/box:2", "5B", "create from", "container alone"]);
    assert_eq!([shoal("images -q"), shoal("volume ls -q"), shoal("ps -aq")], ["", "", ""]);

    // The running container blocks its volumes and so its project, but not the other objects.
    let refused = migrate(&[]).expect_code(1).stderr;
    assert_has(&refused, &["running containers can write to it: app-db-1", "failed to migrate project app"]);
    assert_eq!([shoal("volume ls -q"), shoal("ps -aq")], ["remote", ""]);
    for line in ["image inspect -f {{.Id}} example.org/box:2", "volume inspect -f {{.Options.device}} remote"] {
        assert_eq!(shoal(line), docker(line));
    }

    docker("stop -t 0 app-db-1");
    let docker_state = || [docker("ps -aq"), docker("images -q"), docker("volume ls -q"), sh(&source, DESCRIBE)];
    let before = docker_state();
    let copied = migrate(&[]).expect_success();
    assert!(!copied.stderr.contains("WARNING"), "{}", copied.stderr);
    assert_eq!(sh(&shoal("volume inspect -f {{.Mountpoint}} app_data"), DESCRIBE), before[3]);
    assert_eq!(shoal("ps -a --format {{.Names}}:{{.State}}"), "app-db-1:created");
    let repeated = migrate(&[]).expect_success().stdout;
    assert_eq!(repeated.matches("skip: already in shoal").count(), 5, "{repeated}");
    assert_eq!(docker_state(), before);

    let start = copied.stdout.lines().find_map(|line| line.strip_prefix("  shoal ")).expect("a start command");
    shoal(start);
    let script = "echo $WORD; cat /named/hard; ls /anonymous";
    assert_eq!(host.shoal(["exec", "app-db-1", "sh", "-c", script]).ok(), "hello\ntext\nfile\n");

    sh(&source, "touch later");
    docker("commit alone example.org/box:2");
    docker("volume create taken");
    shoal("volume create taken");
    let _ = api.docker(["create"]).args(labels("lost", &folder.join("removed"))).args([IMAGE, "true"]).ok();
    let refused = migrate(&[]).expect_code(1).stderr;
    assert_has(&refused, &["changed in Docker", "another volume with this name", "the tag example.org/box:2 names"]);
    assert_has(&refused, &["removed/app.yaml is gone"]);
    assert_eq!(shoal("image inspect -f {{.Id}} example.org/box:2"), docker("image inspect -f {{.Id}} busybox"));
}
