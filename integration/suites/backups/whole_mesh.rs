//! A whole mesh comes back on new hosts from a repository and its key.

use crate::mesh::rig::{self, Mesh, Node, PATIENCE};
use crate::operator::postgres;
use integration::{Cmd, Host, Scratch, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

const SLOW: Duration = Duration::from_secs(180);

/// Adds the query string as a guest, and lists all guests. It speaks PostgreSQL's protocol.
const GUESTS: &str = r#"#!/bin/sh
message() { printf "$1\\0\\0\\0\\$(printf %o $((${#2} + 5)))%s\\0" "$2"; }
query="select string_agg(name, ',' order by name) from guests"
[ -z "$QUERY_STRING" ] || query="insert into guests values ('$QUERY_STRING'); $query"
printf 'Content-Type: text/plain\r\n\r\n'
{
    printf '\0\0\0\27\0\3\0\0user\0postgres\0\0'
    message p "$(cat /run/secrets/password)"; message Q "$query"; printf 'X\0\0\0\4'
} | nc db 5432 | strings | grep -o 'guest-[a-z,-]*'
"#;

const STACK: &str = r#"
services:
  app:
    image: localhost/guestbook:1
    command: [httpd, -f, -p, "8000", -h, /srv]
    secrets: [password]
    stop_grace_period: 0s
    expose: [8000]
    x-mesh: {routes: [book.localhost]}
    deploy: {replicas: 2}
  db:
    image: localhost/postgres:1
    user: "1000"
    secrets: [password]
    volumes: ["rows:/data"]
    stop_grace_period: 0s
    expose: [5432]
    deploy: {placement: {constraints: [node.labels.disk == ssd]}}
    environment: {PGDATA: /data/pg}
    command:
      - sh
      - -ec
      - |
        if [ ! -e /data/pg ]; then
          initdb --auth password --pwfile /run/secrets/password -U postgres --no-locale --no-sync --wal-segsize 1
          echo 'host all all all password' >> /data/pg/pg_hba.conf
          echo 'create table guests (name text)' | postgres --single postgres
        fi
        exec postgres -h '*' -k '' -c shared_buffers=8MB -c max_wal_size=8MB -c jit=off
secrets:
  password: {external: true}
volumes:
  rows:
"#;

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split_whitespace()).deadline(SLOW)
}

/// Returns a mesh whose hosts each have their own `/mnt`, and can all see `files`.
fn mesh(files: &Scratch) -> Mesh {
    Mesh::of((0..3).map(|_| (Host::new("node").with_private_files(&[files.path()]), &[][..])).collect())
}

/// Fails if the node stores something whose place in a backup nobody has decided.
fn assert_all_files_are_declared(node: &Node) {
    let reference = include_str!("../../../docs/reference/backups.md");
    let section = reference.split("\n### ").find(|it| it.starts_with("The files of a node")).unwrap();
    for folder in ["", "mesh/"] {
        for entry in fs::read_dir(node.host.root().join("data").join(folder)).unwrap() {
            let path = format!("{folder}{}", entry.unwrap().file_name().to_string_lossy());
            // Drafts and probes are hidden, and a full log gets a number.
            let is_exempt = path == "mesh" || path[folder.len()..].starts_with('.');
            let is_declared = section.contains(&format!("`{}`", path.trim_end_matches(".1")));
            assert!(is_exempt || is_declared, "say in docs/reference/backups.md whether a backup holds {path}");
        }
    }
}

/// Backs up to a folder that only `node` has, and copies it and the key to `files`.
fn back_up(node: &Node, files: &Path) -> String {
    fs::write(files.join("key"), shoal(node, "backup key").ok()).unwrap();
    let output = shoal(node, "backup mesh create --to /mnt/repository").ok();
    assert_all_files_are_declared(node);
    let _ = node.host.cmd("cp").args(["-a", "/mnt/repository"]).arg(files).ok();
    output
}

/// Gives the repository to `node` alone, and returns the command that restores it.
fn restore_command(node: &Node, files: &Path) -> Cmd {
    let _ = node.host.cmd("cp").arg("-a").arg(files.join("repository")).arg("/mnt").ok();
    shoal(node, "backup mesh restore --from /mnt/repository --key-file").arg(files.join("key"))
}

fn guests(mesh: &Mesh, root: &Path, new: &str) -> String {
    let curl = mesh.client.cmd("curl").args(["-sfm", "10", "--noproxy", "*", "--cacert"]).arg(root);
    let curl = curl.args(["--connect-to", &format!("::{}:", mesh.nodes[1].address)]);
    let curl = curl.arg(format!("https://book.localhost/cgi-bin/guests?{new}"));
    eventually("the guest book answers", SLOW, || Some(curl.run().stdout.trim().to_owned()).filter(|it| !it.is_empty()))
}

fn open_guest_book(mesh: &Mesh, files: &Scratch) {
    let first = &mesh.nodes[0];
    let _ = shoal(&mesh.nodes[2], "load -i").arg(postgres::archive_in(files.path())).ok();
    let context = files.join("app");
    fs::create_dir(&context).unwrap();
    fs::write(context.join("guests"), GUESTS).unwrap();
    fs::write(context.join("Dockerfile"), format!("FROM {}\nCOPY --chmod=755 guests /srv/cgi-bin/\n", rig::IMAGE))
        .unwrap();
    let _ = shoal(first, "build -t localhost/guestbook:1").arg(&context).ok();
    let _ = shoal(first, "secret create password -").input("sesame").ok();
    let _ = shoal(first, "node update --label-add disk=ssd n3").ok();
    let _ = shoal(first, "kv put colour blue").ok();
    fs::write(files.join("stack.yaml"), STACK).unwrap();
    let _ = shoal(first, "stack deploy --detach book -c").arg(files.join("stack.yaml")).ok();
    let root = || Some(shoal(first, "route cert ca").run().stdout).filter(|root| root.contains("CERTIFICATE"));
    fs::write(files.join("root.pem"), eventually("the mesh has an authority", PATIENCE, root)).unwrap();
}

#[test]
fn three_new_hosts_serve_the_guest_book_with_its_rows() {
    let files = Scratch::new("whole-mesh");
    let root = files.join("root.pem");
    let old = mesh(&files);
    open_guest_book(&old, &files);
    assert!(guests(&old, &root, "guest-ann").contains("guest-ann"));
    let rows = guests(&old, &root, "guest-bob");
    let saved = back_up(&old.nodes[1], files.path());
    assert!(saved.contains("volume n3:book_rows of book_db.1: backed up"), "{saved}");
    old.nodes.iter().for_each(Node::kill);
    drop(old);

    let new = mesh(&files);
    let first = &new.nodes[0];
    let restore = restore_command(first, files.path());
    let key = fs::read_to_string(files.join("key")).unwrap();
    let wrong = shoal(first, "backup mesh restore --from /mnt/repository").env("RESTIC_PASSWORD", "wrong").run();
    assert!(wrong.expect_failure().stderr.contains("key"));
    let plan =
        shoal(first, "backup mesh restore --dry-run --from /mnt/repository").env("RESTIC_PASSWORD", key.trim()).ok();
    assert!(plan.contains("volume n3:book_rows: would be restored (snapshot "), "{plan}");
    for line in ["service ls -q", "secret ls -q", "volume ls -q"] {
        assert_eq!(shoal(first, line).ok(), "", "{line}");
    }
    let output = restore.ok();
    assert!(output.contains("volume n3:book_rows: restored"), "{output}");
    // The client still trusts only the authority of the old mesh.
    assert_eq!(guests(&new, &root, ""), rows);
    assert_eq!(shoal(&new.nodes[2], "kv get colour").ok().trim(), "blue");
    assert_eq!(shoal(&new.nodes[2], "backup key").ok(), key);
}

/// Nothing in this name tells that it leads to the mesh.
const REGISTRY: &str = "registry.example.com";

/// Returns a mesh whose hosts reach [`REGISTRY`] at their own proxy, over plain HTTP.
fn mesh_with_a_name(files: &Scratch, count: usize) -> Mesh {
    let host =
        || Host::new("node").with_private_files(&[files.path()]).with_env("no_proxy", "*").with_env("NO_PROXY", "*");
    let mesh = Mesh::of((0..count).map(|_| (host(), &[][..])).collect());
    for node in &mesh.nodes {
        let folder = format!("/etc/containerd/certs.d/{REGISTRY}");
        let server = format!("server = \"http://{REGISTRY}\"\n");
        let _ = node.host.cmd("mkdir").args(["-p", &folder]).ok();
        let _ = node.host.cmd("tee").arg(format!("{folder}/hosts.toml")).input(server).ok();
        let line = format!("\n{} {REGISTRY}\n", node.address);
        let _ = node.host.cmd("tee").args(["-a", "/etc/hosts"]).input(line).ok();
    }
    mesh
}

/// Waits until the registry answers the robot's request for `/v2/PATH`.
fn await_registry(node: &Node, login: &str, path: &str) {
    let curl = node.host.cmd("curl").args(["-sfm", "10", "-u", login]).arg(format!("http://{REGISTRY}/v2/{path}"));
    eventually(&format!("the registry serves /v2/{path}"), SLOW, || curl.run().status.success().then_some(()));
}

/// Enables the registry, logs `node` in, and runs a service from it. Returns the robot's login.
fn serve_from_the_registry(node: &Node) -> String {
    let _ = shoal(node, "project create shop").ok();
    let token = shoal(node, "robot create shop/ci --role developer").ok().trim().to_owned();
    let login = format!("shop/ci:{token}");
    let _ = shoal(node, &format!("registry enable --plain-http {REGISTRY}")).ok();
    await_registry(node, &login, "");
    let _ = shoal(node, &format!("login -u shop/ci --password-stdin {REGISTRY}")).input(token).ok();
    let _ = shoal(node, &format!("push -q {} {REGISTRY}/shop/api:1", rig::IMAGE)).ok();
    let create = format!("service create --name web --stop-grace-period 0s --wait {REGISTRY}/shop/api:1");
    let _ = shoal(node, &create).args(["sh", "-c", "echo serving; exec sleep 999"]).ok();
    login
}

/// Pushes the image `shop/spare:1`, which no service uses.
fn push_spare(node: &Node, files: &Path) {
    let archive = format!("oci-archive:{}", rig::noise(files, "localhost/spare:1", 2).display());
    let _ = shoal(node, "image copy -q").arg(archive).arg(format!("docker://{REGISTRY}/shop/spare:1")).ok();
}

/// Downloads all blobs of `shop/spare:1` through the registry's route.
fn pull_spare(node: &Node, login: &str) {
    await_registry(node, login, "");
    let copy = format!("image copy -q --src-creds {login} docker://{REGISTRY}/shop/spare:1 oci:/mnt/spare:1");
    let _ = shoal(node, &copy).ok();
}

#[test]
fn the_registry_returns_with_its_images_and_robots() {
    let files = Scratch::new("whole-mesh");
    let old = mesh_with_a_name(&files, 1);
    let login = serve_from_the_registry(&old.nodes[0]);
    let _ = shoal(&old.nodes[0], "backup mesh create --to /mnt/repository").ok();
    // The second snapshot takes the blobs of the service from the first.
    push_spare(&old.nodes[0], files.path());
    let saved = back_up(&old.nodes[0], files.path());
    old.nodes.iter().for_each(Node::kill);
    drop(old);

    let new = mesh_with_a_name(&files, 1);
    let node = &new.nodes[0];
    let restored = restore_command(node, files.path()).run().expect_success();
    await_logs(node, "web", &["serving"]);
    pull_spare(node, &login);
    assert!(saved.contains("shop/spare: included") && saved.contains("left out: the audit log"), "{saved}");
    assert!(restored.stderr.contains("valid again: shop/ci"), "{restored:?}");
}

/// Gives `node` the image `localhost/multi:1`, which is the test image for amd64 and for arm64.
fn load_two_platforms(node: &Node, folder: &Path) {
    const INDEX: &str = "application/vnd.oci.image.index.v1+json";
    fs::create_dir(folder).unwrap();
    let _ = Cmd::new("tar").arg("-xf").arg(rig::archive()).folder(folder).ok();
    let path = |blob: &Value| folder.join("blobs").join(blob["digest"].as_str().unwrap().replace(':', "/"));
    let read = |path: &Path| -> Value { serde_json::from_slice(&fs::read(path).unwrap()).unwrap() };
    let put = |kind: &Value, document: &Value| {
        let text = document.to_string();
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(text.as_bytes())));
        let blob = json!({"mediaType": kind, "digest": digest, "size": text.len()});
        fs::write(path(&blob), text).unwrap();
        blob
    };
    let base = read(&folder.join("index.json"))["manifests"][0].clone();
    let platforms = ["amd64", "arm64"].map(|architecture| {
        let mut manifest = read(&path(&base));
        let mut config = read(&path(&manifest["config"]));
        config["architecture"] = architecture.into();
        manifest["config"] = put(&manifest["config"]["mediaType"], &config);
        let mut entry = put(&base["mediaType"], &manifest);
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        entry
    });
    let mut index = put(&json!(INDEX), &json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": platforms}));
    index["annotations"] = json!({"org.opencontainers.image.ref.name": "1"});
    fs::write(folder.join("index.json"), json!({"schemaVersion": 2, "manifests": [index]}).to_string()).unwrap();
    let layout = format!("oci:{}:1", folder.display());
    let _ = shoal(node, "image copy -q --all").arg(layout).arg("store:localhost/multi:1").ok();
}

#[test]
fn a_member_backs_up_the_blobs_and_platforms_that_only_others_have() {
    let files = Scratch::new("whole-mesh");
    let old = mesh_with_a_name(&files, 3);
    let [first, second, _] = &old.nodes[..] else { panic!("three nodes") };
    let login = serve_from_the_registry(first);
    push_spare(first, files.path());
    load_two_platforms(first, &files.join("multi"));
    let _ = shoal(first, "service create -d --name multi --replicas 0 localhost/multi:1 sleep 999").ok();
    eventually("n2 knows the service", PATIENCE, || shoal(second, "service ls").ok().contains("multi").then_some(()));
    back_up(second, files.path());
    let verify = shoal(second, "backup verify --from /mnt/repository");
    let verified = verify.ok();
    // The copy for the restore is made, so the next state may lack an image.
    let _ = shoal(second, "service create -d --name lost --replicas 0 localhost/absent:1").ok();
    let _ = shoal(second, "backup mesh create --to /mnt/repository").run().expect_code(1);
    let refusal = verify.run().expect_code(1).stderr;
    assert!(refusal.contains("lacks image localhost/absent:1"), "{refusal}");
    assert!(verified.contains("restores on empty hosts"), "{verified}");
    old.nodes.iter().for_each(Node::kill);
    drop(old);

    let new = mesh_with_a_name(&files, 2);
    let [first, second] = &new.nodes[..] else { panic!("two nodes") };
    let _ = restore_command(first, files.path()).ok();
    let image = shoal(first, "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} multi").ok();
    assert!(image.starts_with("localhost/multi:1@sha256:"), "{image}");
    let _ = shoal(first, &format!("image copy -q --platform linux/arm64 store:{} oci:/mnt/arm:1", image.trim())).ok();
    await_logs(first, "web", &["serving"]);
    // Each member fetches the manifests by itself. The restore has made the second copy of blobs.
    await_registry(second, &login, "shop/spare/manifests/1");
    first.kill();
    pull_spare(second, &login);
}

/// Each replica writes its number once, and logs what it finds.
const REPLICA: &str =
    "[ -e /data/id ] || { echo $SLOT > /data/id; echo EMPTY; }; echo found $(cat /data/id); exec sleep 999";

fn await_logs(node: &Node, service: &str, lines: &[&str]) -> String {
    eventually(&format!("{service} logs {lines:?}"), SLOW, || {
        Some(shoal(node, "service logs").arg(service).run().stdout)
            .filter(|log| lines.iter().all(|it| log.contains(it)))
    })
}

#[test]
fn an_interrupted_restore_continues_and_no_replica_starts_empty() {
    let files = Scratch::new("whole-mesh");
    let old = Mesh::with(&[&[], &[]]);
    let first = &old.nodes[0];
    for flags in ["db --replicas 2", "pinned --constraint node.hostname==n2", "agent --mode global"] {
        let name = flags.split(' ').next().unwrap();
        let line = format!("service create -d --stop-grace-period 0s -e SLOT={{{{.Task.Slot}}}} --name {flags}");
        let volume = if name == "db" { "db-{{.Task.Slot}}" } else { name };
        let mount = format!("type=volume,source={volume},target=/data");
        let _ = shoal(first, &line).args(["--mount", &mount, rig::IMAGE, "sh", "-c", REPLICA]).ok();
    }
    await_logs(first, "db", &["found 1", "found 2"]);
    await_logs(first, "pinned", &["found 1"]);
    eventually("both agents run", SLOW, || {
        (await_logs(first, "agent", &[]).matches("found").count() == 2).then_some(())
    });
    fs::write(files.join("key"), shoal(first, "backup key").ok()).unwrap();
    let _ = shoal(first, "backup mesh create --to mesh").ok();
    let again = shoal(first, "backup mesh create --to mesh").ok();
    assert_eq!(again.matches("backup-store: unchanged").count(), 2, "{again}");
    // The store of each node has the volumes of the other one.
    for node in &old.nodes {
        let _ =
            Cmd::new("cp").arg("-a").arg(node.host.root().join("data/backup-store")).arg(files.join(&node.name)).ok();
    }
    old.nodes.iter().for_each(Node::kill);
    drop(old);

    let mut new = Mesh::with(&[&[]]);
    let first = &new.nodes[0];
    let restore = shoal(first, "backup mesh restore --key-file").arg(files.join("key"));
    let restore = restore.arg("--from").arg(files.join("n1")).arg("--from").arg(files.join("n2"));
    let mut child = restore.command().stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let agent = first.agent();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("volume ")));
    kill(Pid::from_raw(agent), Signal::SIGKILL).unwrap();
    lines.for_each(drop);
    child.wait().unwrap();
    first.up(None);
    let partial = restore.run().expect_code(1);
    assert!(partial.stderr.contains("pinned.1 is not restored, so the replica waits: 0/1 nodes fit"), "{partial:?}");
    assert!(!await_logs(first, "db", &["found 1", "found 2"]).contains("EMPTY"));

    // The other way out that the command names is a change of the constraint.
    let _ = shoal(first, "service update -d --constraint-rm node.hostname==n2 pinned").ok();
    let plan = restore.clone().arg("--dry-run").run();
    assert!(plan.stdout.contains("n1:pinned: would be restored") && !plan.stderr.contains("fit pinned"), "{plan:?}");
    let _ = shoal(first, "service update -d --constraint-add node.hostname==n2 pinned").ok();

    // The missing node arrives. Its replica waits for the repeated command, which keeps newer data.
    let _ = shoal(first, "service scale -d db=1").ok();
    let host = Host::new("node");
    let address = new.lan.plug(&host);
    new.join(host, address, &[]);
    new.all_alive();
    let first = &new.nodes[0];
    // Nothing makes a global service wait, so its new volume must not count as restored.
    await_logs(first, "agent", &["EMPTY"]);
    let partial = restore.run().expect_code(1);
    assert!(partial.stderr.contains("`shoal service rm agent`, then `shoal volume rm agent` on n2"), "{partial:?}");
    let folder = shoal(&new.nodes[1], "volume inspect --format {{.Mountpoint}} agent").ok();
    fs::remove_file(format!("{}/id", folder.trim())).unwrap();
    let plan = restore.clone().arg("--dry-run").run().expect_code(1);
    assert!(plan.stderr.contains("stop that with `shoal service rm agent`"), "{plan:?}");
    let _ = shoal(first, "service rm agent").ok();
    eventually("the volume is free", SLOW, || {
        shoal(&new.nodes[1], "volume rm agent").run().status.success().then_some(())
    });
    let rest = restore.run().expect_success();
    assert!(rest.stdout.contains("volume n1:db-1: exists") && rest.stderr.contains("are kept"), "{rest:?}");
    assert!(!await_logs(first, "pinned", &["found 1"]).contains("EMPTY"));
    assert!(rest.stdout.contains("volume n2:agent: restored") && rest.stdout.contains("services (1)"), "{rest:?}");
}

#[test]
fn a_restore_records_its_losses_and_knows_the_last_backup() {
    let files = Scratch::new("whole-mesh");
    let start = || Mesh::of(vec![(Host::new("node").with_private_files(&[files.path()]), &[][..])]);
    let old = start();
    let create =
        "service create -d --name db --stop-grace-period 0s -e SLOT=1 --backup 24h --backup-to /mnt/repository";
    let mount = "type=volume,source=data,target=/data";
    let _ = shoal(&old.nodes[0], create).args(["--mount", mount, rig::IMAGE, "sh", "-c", REPLICA]).ok();
    await_logs(&old.nodes[0], "db", &["found 1"]);
    let job = "service create --name migrate --mode replicated-job -e SCHEMA=1";
    let _ = shoal(&old.nodes[0], job).args([rig::IMAGE, "true"]).ok();
    back_up(&old.nodes[0], files.path());
    old.nodes.iter().for_each(Node::kill);
    drop(old);

    let new = start();
    let node = &new.nodes[0];
    let await_output = |line: &str, text: &str| {
        let shows = || shoal(node, line).run().stdout.contains(text).then_some(());
        eventually(&format!("`{line}` shows {text}"), PATIENCE, shows);
    };
    let _ = restore_command(node, files.path()).ok();
    await_output("mesh doctor", "has taken the volume from snapshot");
    await_output("service inspect --pretty db", "copies: 1");
    await_logs(node, "db", &["found 1"]);
    let _ = shoal(node, "service update --env-add SCHEMA=2 migrate").ok();
    let _ = shoal(node, "service scale -d db=0").ok();
    eventually("the replica has stopped", PATIENCE, || shoal(node, "ps -q").ok().is_empty().then_some(()));
    // The policy adds newer states to /mnt/repository, so the further restores read the original.
    let restore = |flags: &str| {
        let command = shoal(node, &format!("backup mesh restore {flags}--from")).arg(files.join("repository"));
        command.arg("--key-file").arg(files.join("key")).run().expect_success()
    };
    let _ = restore("--replace ");
    await_output("mesh doctor", "its former data is kept as data.replaced-");
    // The job has its saved definition, counts as completed, and has run only for the update.
    await_output("service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Env}} migrate", "SCHEMA=1");
    await_output("service ls", "1/1 completed");
    assert_eq!(shoal(node, "service ps -q migrate").ok().lines().count(), 1);
    let warnings = restore("").stderr;
    assert!(!warnings.contains("differ from the backup"), "{warnings}");
}
