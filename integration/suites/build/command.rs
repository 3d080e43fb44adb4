//! Tests the options and progress output of the build commands, bake, and docker's plugin.

use crate::build::project::Project;
use crate::build::running::Running;
use integration::{Cmd, binaries, eventually};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(120);

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

#[test]
fn flags_reach_the_image_and_quiet_prints_its_id() {
    let project = Project::new("flags", "FROM nothing\n");
    let dockerfile = "FROM base AS one\nARG A B\nENV C=$A$B\nFROM nothing\n";
    let line = "build -q -f - -t app -t other:1 --target one --build-arg A=1 --build-arg B --label l=v --rm=true \
                --iidfile ../id --metadata-file ../meta .";
    let built = project.shoal(line).env("B", "2").input(dockerfile).run().expect_success();
    let id = project.shoal("image inspect -f {{.Id}} other:1").ok();
    assert_eq!((built.stdout.trim(), built.stderr.as_str()), (id.trim(), ""));
    assert_eq!(fs::read_to_string(project.host.root().join("id")).unwrap(), id.trim());
    assert_eq!(read_json(&project.host.root().join("meta"))["containerimage.config.digest"], id.trim());
    assert_has(&project.shoal("image inspect app").ok(), &["C=12", r#""l": "v""#]);
}

#[test]
fn unsupported_and_invalid_flags_are_refused_before_the_build() {
    let project = Project::new("refusals", "FROM base\n");
    for (flags, reason) in [
        ("--squash", "not supported"),
        ("--cgroup-parent x", "not supported"),
        ("--cache-to type=gha", "type=registry"),
        ("-o type=image,colour=red", "colour"),
        ("-o out --iidfile id", "an image"),
        ("--builder remote", "one builder"),
        ("--call nothing", "outline"),
    ] {
        assert_has(&project.build(flags).expect_code(2).stderr, &[reason]);
    }
}

#[test]
fn the_removed_variable_for_builds_on_a_mesh_causes_a_warning() {
    let project = Project::new("removed", "FROM base\n");
    let built = project.shoal("build -q .").env("SHOAL_BUILD_MESH", "off").run().expect_success();
    assert_has(&built.stderr, &["WARNING: SHOAL_BUILD_MESH was removed", "--cache-from"]);
}

#[test]
fn a_failure_shows_the_line_and_the_output_in_each_style() {
    let project = Project::new("styles", "FROM base\nRUN echo out$((1+1)); exit 3\n");
    let failed = |style: &str| project.build(&format!("--network none --progress {style}")).expect_code(1).stderr;
    let error = ["shoal: Dockerfile:2", "exited with code 3", "    2 | RUN echo out", "last output:\n    out2"];
    assert_has(&failed("plain"), &[&error[..], &[" out2\n#", "ERROR: ", "--shell-on-failure"]].concat());
    assert_has(&failed("tty"), &[&error[..], &["=> ERROR [", "[+] Building"]].concat());
    assert!(failed("quiet").starts_with(error[0]));
    let lines: Vec<Value> = failed("rawjson").lines().map_while(|line| serde_json::from_str(line).ok()).collect();
    assert!(lines.iter().any(|line| line["logs"][0]["data"] == "b3V0Mgo="), "{lines:?}");
    assert!(lines.iter().any(|line| line["vertexes"][0]["error"].is_string()), "{lines:?}");

    project.write("Dockerfile", "FROM base\nCOPY --frmo=a b c\n");
    assert_has(&project.build("").expect_code(1).stderr, &["    2 | COPY --frmo=a b c\n      |      ^^^^^^", "hint:"]);
}

#[test]
fn calls_describe_the_dockerfile_without_building() {
    let project = Project::new("calls", "# one is the first\nFROM base as one\nARG V=1\nRUN false\n");
    assert_has(
        &project.shoal("build --check .").run().expect_code(1).stdout,
        &["1 warning", "FromAsCasing", "2 | FROM"],
    );
    assert_has(&project.shoal("build --call targets .").ok(), &["one (default)", "is the first"]);
    let outline: Value = serde_json::from_str(&project.shoal("build --call outline,format=json .").ok()).unwrap();
    assert_eq!(outline["args"][0]["name"], "V");
    project.write("Dockerfile", "FROM base\nRUN false\n");
    assert_has(&project.shoal("build --check .").ok(), &["no warnings"]);
}

#[test]
fn the_cache_is_listed_counted_and_pruned() {
    let project = Project::new("prune", "FROM base\nCOPY file /\n");
    let fill = |content: &str| {
        project.write("file", content.repeat(100_000));
        let _ = project.build("-o type=cacheonly").expect_success();
    };
    let usage = || project.shoal("system df --format {{.Type}}:{{.TotalCount}}").ok();
    fill("a");
    assert_has(&project.shoal("builder du").ok(), &["COPY file /", "Reclaimable:"]);
    assert!(!usage().contains("Build Cache:0"));
    assert_eq!(project.shoal("builder prune -f --filter until=1h").ok(), "Total:\t0B\n");
    assert_has(&project.shoal("builder prune -f").ok(), &["COPY file /"]);
    fill("b");
    assert_has(&project.shoal("system prune -af").ok(), &["Deleted build cache objects:"]);
    assert_has(&usage(), &["Build Cache:0"]);
}

#[test]
fn bake_merges_files_and_builds_targets_after_their_contexts() {
    let project = Project::new("bake", "FROM lib\nARG A B\nLABEL values=$A$B\n");
    project.write("lib/Dockerfile", "FROM base\nCOPY Dockerfile /from-lib\n");
    project.write(
        "compose.yaml",
        "services:\n  lib: {build: lib, image: lib}\n  app:\n    image: app\n    \
         build: {context: ., args: {A: 1}, additional_contexts: {lib: 'service:lib'}}\n",
    );
    let file = json!({"variable": {"B": {"default": "no"}}, "target": {"app": {"args": {"B": "${B}"}}}});
    project.write("docker-bake.json", file.to_string());
    let _ = project.shoal("builder bake app --set app.tags+=more --metadata-file ../meta").env("B", "2").ok();
    // With another digest than the ID, docker compose would recreate unchanged containers.
    let id = project.shoal("image inspect -f {{.Id}} app").ok();
    assert_eq!(read_json(&project.host.root().join("meta"))["app"]["containerimage.digest"], id.trim());
    assert_eq!(project.shoal("image inspect -f {{.Config.Labels.values}} more").ok().trim(), "12");
    assert_has(&project.sh("cat /from-lib"), &["FROM base"]);
    let _ = project.shoal("image inspect lib").run().expect_failure();

    for (target, reason) in [
        (json!({"output": ["type=local,dest=../out"]}), "--allow fs.write="),
        (json!({"entitlements": ["security.insecure"]}), "--allow security.insecure"),
        (json!({"context": "git@host.invalid:a/b.git"}), "--allow ssh"),
        (json!({"matrix": {}}), "matrix: it is not supported"),
        (json!({"tags": ["${lower(B)}"]}), "functions"),
    ] {
        project.write("other.json", json!({"target": {"default": target}}).to_string());
        assert_has(&project.shoal("buildx bake -f other.json").run().expect_failure().stderr, &[reason]);
    }
    project.write("docker-bake.hcl", "");
    assert_has(&project.shoal("buildx bake").run().expect_failure().stderr, &["HCL"]);
}

/// A project with a server of the Docker API, and docker's clients with shoal as their plugin.
struct Docker {
    server: Child,
    project: Project,
}

impl Docker {
    fn start(what: &str, dockerfile: &str) -> Self {
        let project = Project::new(what, dockerfile);
        let socket = project.host.root().join("docker.sock");
        let server = project.shoal("system service --listen").arg(&socket).command().stderr(Stdio::null()).spawn();
        let docker = Self { server: server.unwrap(), project };
        eventually("the server listens", PATIENCE, || UnixStream::connect(&socket).ok());
        let _ = docker.client(&binaries::shoal(), "builder install").ok();
        docker
    }

    fn client(&self, program: &Path, words: &str) -> Cmd {
        let root = self.project.host.root();
        let command = self.project.host.cmd(program).args(words.split(' ')).folder(&self.project.context);
        let command = command.env("DOCKER_HOST", format!("unix://{}/docker.sock", root.display()));
        // The plugin must take the store from the server and not from this variable.
        command.env("DOCKER_CONFIG", root.join("docker")).env("SHOAL_ROOT", root.join("other"))
    }

    /// Returns a command of a program that `cargo xtask clients` has installed.
    fn command(&self, name: &str, words: &str) -> Cmd {
        self.client(&binaries::clients().join("bin").join(name), words)
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        self.server.kill().and_then(|()| self.server.wait()).ok();
    }
}

#[test]
fn docker_build_uses_the_plugin_and_can_cancel_it() {
    let docker = Docker::start("plugin", "FROM base\nRUN --mount=type=secret,id=s wc -c < /run/secrets/s > /size\n");
    assert_has(&docker.command("docker", "buildx version").ok(), &["shoal-buildx v0."]);
    let _ = docker.command("docker", "build --network none --secret id=s,env=S -t app .").env("S", "four").ok();
    assert_eq!(docker.project.sh("cat /size").trim(), "4");

    docker.project.write("Dockerfile", "FROM base\nRUN echo began$((1+1)); sleep 1000\n");
    let client = Running::start(&docker.command("docker", "build --network none .")).until("began2");
    assert_has(&client.kill(), &["the build was cancelled"]);

    let _ = docker.client(&binaries::shoal(), "builder uninstall").ok();
    assert!(!docker.project.host.root().join("docker/cli-plugins/docker-buildx").is_symlink());
}

#[test]
fn docker_compose_build_uses_the_plugin() {
    if !integration::binaries::has_client("docker-compose") {
        return integration::skip("docker-compose");
    }
    let docker = Docker::start("compose-plugin", "FROM lib\nARG A\nRUN --mount=type=secret,id=s echo $A > /a\n");
    docker.project.write(
        "compose.yaml",
        "services:
  lib:
    build: {dockerfile_inline: 'FROM $${BASE:-base}'}
  app:
    image: app
    build:
      args: {A: '$${x}'}
      additional_contexts: {lib: 'service:lib'}
      secrets: [s]
      network: none
      shm_size: 1m
      ulimits: {nofile: 100}
      extra_hosts: ['db:10.0.0.1']
secrets:
  s: {environment: PATH}
",
    );
    let built = docker.command("docker-compose", "--progress plain build app").run().expect_success();
    assert_has(&(built.stdout + &built.stderr), &["RUN --mount=type=secret", "DONE"]);
    assert_eq!(docker.project.sh("cat /a").trim(), "${x}");
}
