//! Tests builds through the Docker API, by real clients without a buildx plugin.

use crate::api::rig::{Api, PATIENCE};
use integration::{Cmd, binaries, eventually};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::time::Instant;

/// Starts a server, and writes files into the folder `shop`.
fn server_with(files: &[(&str, &str)]) -> Api {
    let api = Api::start();
    for (name, text) in files {
        let path = api.host.root().join("shop").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    api
}

/// Returns a shell command that runs in `shop` and finds the clients.
fn shell(api: &Api, line: &str) -> Cmd {
    let root = api.host.root();
    let clients = binaries::clients();
    let path = format!("{}:{}", clients.join("bin").display(), std::env::var("PATH").unwrap());
    let command = api.client("sh").args(["-ec", line]).folder(&root.join("shop")).deadline(3 * PATIENCE);
    let command = command.env("PATH", path).env("PYTHONPATH", clients.join("python"));
    // A plugin of this machine must not take over.
    command.env("HOME", root).env("TMPDIR", root).env("DOCKER_BUILDKIT", "0")
}

/// The classic builder of dockerd 28.5.2 passes this test.
#[test]
fn steps_join_a_named_network_and_change_their_own_hosts_file() {
    let dockerfile = "FROM busybox\nRUN echo 127.0.0.9 own >> /etc/hosts && ping -c1 own && ping -c1 db\n\
                      RUN echo >> /etc/resolv.conf && ! grep own /etc/hosts\n";
    let api = server_with(&[("Dockerfile", dockerfile), ("beside", "FROM busybox\nRUN ping -c1 db\n")]);
    let _ = shell(&api, "docker network create ci; docker run -d --name db --network ci busybox sleep 600").ok();
    let failed = shell(&api, "docker build --network absent .").run().expect_failure();
    assert!(failed.stderr.contains("network absent not found"), "{failed:?}");
    let _ = shell(&api, "docker build --network ci .; docker build --network container:db -f beside .").ok();
    let _ = shell(&api, "docker exec db ping -c1 db; docker rm -f db; docker network rm ci").ok();
}

#[test]
fn docker_and_docker_compose_build_through_the_socket() {
    if !integration::binaries::has_client("docker-compose") {
        return integration::skip("docker-compose");
    }
    let dockerfile = "FROM busybox AS app\nARG WORD\nCOPY . /src\nRUN <<EOF\necho $WORD > /word\nEOF\n\
                      FROM app\nRUN echo oops >&2; exit 3\n";
    let compose = "services: {web: {build: {target: app, args: {WORD: composed}}, network_mode: none}}";
    let api =
        server_with(&[("Dockerfile", dockerfile), (".dockerignore", "*\n!a"), ("a", ""), ("compose.yaml", compose)]);
    let log = shell(&api, "docker build -t app --target app --build-arg WORD=hello .").ok();
    assert!(log.contains("Step 2/3 : COPY . /src") && log.contains("Successfully tagged app:latest"), "{log}");
    assert_eq!(shell(&api, "docker run --rm --network none app sh -c 'cat /word; ls -A /src'").ok(), "hello\na\n");

    let failed = shell(&api, "docker build --build-arg WORD=hello .").run().expect_code(3);
    assert!(failed.stdout.contains("Using cache") && failed.stdout.contains("oops"), "{failed:?}");
    assert!(failed.stderr.contains("Dockerfile:8"), "{failed:?}");

    let word = shell(&api, "docker-compose build >&2; docker run --rm --network none shop-web cat /word").ok();
    assert_eq!(word, "composed\n");

    let cached = || api.get("/system/df").json()["BuildCache"].as_array().unwrap().len();
    assert_ne!(cached(), 0);
    let _ = shell(&api, "docker builder prune --all --force").ok();
    assert_eq!(cached(), 0);
}

#[test]
fn docker_py_and_testcontainers_build_images() {
    let program = r#"
import docker, io
from testcontainers.core.image import DockerImage
client = docker.from_env()
with DockerImage(path=".", tag="app:1", buildargs={"WORD": "hello"}) as image:
    print(client.images.get(str(image)).labels["word"])
try:
    client.images.build(fileobj=io.BytesIO(b"FROM busybox\nCOPY absent /\n"))
except docker.errors.BuildError as error:
    print("absent" in error.msg)
"#;
    let api = server_with(&[("Dockerfile", "FROM busybox\nARG WORD\nLABEL word=$WORD\n"), ("test.py", program)]);
    assert_eq!(shell(&api, "python3 test.py").ok(), "hello\nTrue\n");
}

#[test]
fn testcontainers_for_node_builds_an_image_when_it_asks_for_buildkit() {
    if !integration::binaries::has_client("node") {
        return integration::skip("node");
    }
    let program = "require('testcontainers').GenericContainer.fromDockerfile('.').withBuildkit()
        .build('app', {deleteOnExit: false}).then(() => console.log('built'))";
    let api = server_with(&[("Dockerfile", "FROM busybox\nLABEL a=b\n"), ("test.js", program)]);
    let node = shell(&api, "node test.js").env("NODE_PATH", binaries::clients().join("javascript/node_modules"));
    assert_eq!(node.env("TESTCONTAINERS_RYUK_DISABLED", "true").ok(), "built\n");
}

#[test]
fn the_dev_containers_cli_builds_a_dockerfile_with_a_feature() {
    if !integration::binaries::has_client("node") {
        return integration::skip("node");
    }
    let api = server_with(&[
        (".devcontainer/devcontainer.json", r#"{"build": {"dockerfile": "Dockerfile"}, "features": {"./tool": {}}}"#),
        (".devcontainer/Dockerfile", "FROM busybox\nRUN echo built > /own\n"),
        (".devcontainer/tool/devcontainer-feature.json", r#"{"id": "tool", "version": "1.0.0"}"#),
        (".devcontainer/tool/install.sh", "#!/bin/sh\necho installed > /feature\n"),
    ]);
    let _ = shell(&api, "devcontainer build --workspace-folder . --image-name dev").ok();
    assert_eq!(shell(&api, "docker run --rm --network none dev cat /own /feature").ok(), "built\ninstalled\n");
}

#[test]
fn a_request_cannot_name_files_of_the_server_and_ends_with_its_client() {
    let api = Api::start();
    for query in ["remote=/etc", "remote=oci-layout:///etc", "cachefrom=[%22type=local,src=/etc%22]", "t=UPPER"] {
        let _ = api.post(&format!("/build?{query}"), &Value::Null).expect(400);
    }
    for query in ["remote=git@host:a.git", "outputs=[{%22Type%22:%22local%22}]", "squash=1"] {
        let _ = api.post(&format!("/build?{query}"), &Value::Null).expect(501);
    }

    let body = "FROM busybox\nRUN --network=none echo running$((1+1)); exec sleep 86417\n";
    let mut connection = api.connect();
    write!(connection, "POST /build HTTP/1.1\r\nHost: docker\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    // The connection limits the wait for each line.
    let began = Instant::now();
    let mut lines = BufReader::new(&connection).lines().take_while(|_| began.elapsed() < integration::scaled(PATIENCE));
    assert!(lines.any(|line| line.unwrap().contains("running2")));
    let is_running = || Cmd::new("pgrep").args(["-fx", "sleep 86417"]).run().status.success();
    eventually("the step runs", PATIENCE, || is_running().then_some(()));
    drop(connection);
    eventually("the step ends", PATIENCE, || (!is_running()).then_some(()));
}
