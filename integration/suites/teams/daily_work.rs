//! A developer works from another machine without an operator, and only in the own project.

use crate::mesh::rig::{IMAGE, Mesh, PATIENCE, archive, noise};
use crate::page::client::Client;
use integration::{Cmd, Host, eventually};

const API: &[&str] = &["--api", "0.0.0.0:8443"];
const FOREIGN: &str = "not a name of a project";

/// A mesh with the projects `test` and `prod`.
struct Team {
    mesh: Mesh,
    pin: String,
    /// The token of a developer of `test`.
    token: String,
}

#[test]
fn a_developer_needs_no_operator() {
    let team = Team::start(&[API]);
    refusals(&team);
    builds(&team);
    volumes_and_networks(&team);
    second_project(&team);
    volume_owners(&team);
    expiry(&team);
    silences(&team);
    route_logs(&team);
    foreign_tags(&team);
}

#[test]
fn a_developer_restores_only_the_backups_of_the_project() {
    let team = Team::start(&[API, &[]]);
    let prod = team.operator("robot create prod/ci --role developer");
    // The jobs run on another node than the one that is asked.
    let home = &team.mesh.nodes[1];
    let flags =
        "--constraint node.hostname==n2 --mount type=volume,source=test_data,target=/data --stop-grace-period 0s";
    let _ = team.developer(&format!("service create --name test_db {flags} {IMAGE} sleep 600")).ok();
    let marker = |volume: &str| home.host.root().join(format!("data/volumes/{volume}/_data/marker"));
    std::fs::write(marker("test_data"), "own").unwrap();
    let own = team.developer("backup create n2:test_data").ok();
    std::fs::write(marker("test_data"), "later").unwrap();
    let foreign = team.operator("backup create n2:test_data");
    assert_eq!(team.developer("backup ls -q").ok().trim(), own.trim());
    let stores = "backup ls --format {{.Target}}";
    assert!(team.operator(stores).contains("n1:/"));
    assert_eq!(team.developer(stores).ok().trim(), "n1");
    assert_eq!(team.with_token(&prod, "backup ls -q").ok().trim(), "");
    let _ = team.developer("backup restore test_data --as n2:test_copy").ok();
    assert_eq!(std::fs::read_to_string(marker("test_copy")).unwrap(), "own");
    // A project's pull sets no tag on the node.
    let images = home.shoal(["images", "-aq"]).ok();
    let image = images.lines().next().unwrap();
    let _ = home.shoal(["create", "-v", "test_copy:/a", image, "true"]).ok();
    team.refused("backup restore test_data --as n2:test_copy --replace", "needs an operator");
    team.operator(&format!("backup restore test_data --as n2:test_kept --snapshot {foreign}"));
    let listed = team.developer("volume ls -q").ok();
    assert!(listed.contains("test_copy") && !listed.contains("test_kept"), "{listed}");

    team.refused(&format!("backup restore test_data --as test_other --snapshot {foreign}"), "found no snapshot");
    let _ = team.developer("service run test_db true").ok();
    team.refused("volume rm test_data", "service test_db used last");
    team.refused("backup restore test_none", "an operator's --from");
    team.refused("backup create test_data prod_data", FOREIGN);
    team.refused("backup restore prod_data --as test_other", FOREIGN);
    team.refused("backup restore test_data --as prod_data", FOREIGN);
    team.refused("backup create test_data --before id", "only the commands");
    for line in ["backup --to", "snapshots --from", "restore --from"] {
        team.refused(&format!("volume {line} /proc/none test_data"), "only the target `mesh`");
    }
    paths(&team);
    archives(&team);
    deep_trees(&team);
    copies(&team);
    privileged_entries(&team);
    let global = "--mode global-job --mount type=volume,source=test_global,target=/data";
    team.operator(&format!("service create --detach --name chore {global} {IMAGE} true"));
    team.refused("backup restore test_data --as n1:test_global --replace", "needs an operator");
    team.refused(&format!("service create --detach --name test_chore {global} {IMAGE} true"), "is in use");
    team.operator("volume create --label shoal.host-data=true test_host");
    team.refused("backup create test_host", "cannot mount");
    team.refused("volume export n1:test_host", "cannot mount");
    team.refused("backup restore test_data --as test_host --replace", "cannot mount");
    let _ = home.shoal(["create", "-v", "test_data:/a", "-v", "prod_data:/b", image, "true"]).ok();
    team.refused("backup create test_data", "needs an operator");

    let host = &team.mesh.nodes[0].host;
    let api = |token: &str| {
        Client::tls(host, 8443, &host.root().join("data/api/certificate.pem"))
            .with(&[("authorization", &format!("Bearer {token}"))])
    };
    let job = api(&team.token).send("POST", "/v1/volume-backups/list", "{}").expect(200).json();
    let path = format!("/v1/volume-backups/jobs/n1/{}", job["id"].as_str().unwrap());
    for method in ["GET", "DELETE"] {
        let _ = api(&prod).send(method, &path, "").expect(404);
        let _ = api(&team.token).send(method, &path, "").expect(200);
    }

    let _ = team.developer("service update --detach --backup 2s test_db").ok();
    eventually("the policy's snapshot is listed", PATIENCE, || {
        (team.developer("backup ls -q").run().stdout.lines().count() > 1).then_some(())
    });
    let copy = eventually("the status has a copy", PATIENCE, || {
        let service = api(&team.token).send("GET", "/v1/services/test_db", "").expect(200).json();
        service["backups"][0]["copies"][0].as_str().map(str::to_owned)
    });
    assert_eq!(copy, "n1");
    removed_service(&team);
}

#[test]
fn a_project_that_fills_the_disk_is_stopped_until_it_removes_the_data() {
    let team = Team::on(Mesh::of(vec![(Host::new("node").with_disk(512), API)]));
    let node = &team.mesh.nodes[0];
    let create = |project: &str| {
        let flags =
            format!("--container-label shoal.project={project} --mount type=volume,src={project}_data,dst=/data");
        let flags = format!("{flags} --network none --stop-grace-period 0s");
        team.operator(&format!("service create -d --name {project}_db {flags} {IMAGE} sleep 600"));
    };
    let running = |project: &str| team.operator(&format!("ps -q --filter name={project}_db"));
    let started =
        |project: &str| eventually("the replica runs", PATIENCE, || Some(running(project)).filter(|id| !id.is_empty()));
    create("prod");
    create("test");
    let [innocent, _] = ["prod", "test"].map(started);

    // Less than a twentieth stays free, but more than on a full disk.
    let filler = node.host.disk().path().join("volumes/test_data/_data/filler");
    node.host.disk().flush();
    let free = Cmd::new("stat").args(["-f", "-c", "%a"]).arg(node.host.disk().path()).ok();
    let length = free.trim().parse::<u64>().unwrap() * 4096 - (20 << 20);
    let _ = Cmd::new("fallocate").arg(format!("--length={length}")).arg(&filler).ok();
    let await_stop = || {
        eventually("the project is stopped, and its member learns the way out", PATIENCE, || {
            let report = team.developer("service explain test_db").run().stdout;
            (report.contains("shoal volume rm n1:VOLUME") && running("test").is_empty()).then_some(())
        })
    };
    await_stop();
    node.terminate();
    node.up(None);
    await_stop();
    assert_eq!(std::fs::metadata(&filler).unwrap().len(), length);

    let archive = team.mesh.client.root().join("empty.tar");
    std::fs::write(&archive, [0_u8; 1024]).unwrap();
    let import = format!("volume import n1:test_more {}", archive.display());
    team.refused(&import, "nearly full");
    let seeded = "--container-label shoal.project=prod --network none --mount type=volume,src=prod_seed,dst=/bin";
    team.operator(&format!("service create -d --name prod_seeded {seeded} {IMAGE} true"));
    eventually("the copy from the image stops at the reserve", PATIENCE, || {
        team.operator("service ps --no-trunc prod_seeded").contains("nearly full").then_some(())
    });
    team.operator("service rm prod_seeded");

    let _ = team.developer("service rm test_db").ok();
    eventually("the volume is removed", PATIENCE, || {
        team.developer("volume rm n1:test_data").run().status.success().then_some(())
    });
    node.host.disk().flush();
    eventually("the next measurement admits the import", PATIENCE, || {
        team.developer(&import).run().status.success().then_some(())
    });
    create("test");
    started("test");
    assert_eq!(running("prod"), innocent);
}

#[test]
fn a_project_above_its_disk_quota_is_stopped_on_an_empty_disk() {
    let team = Team::start(&[API]);
    team.operator("project update test --disk 1m");
    let flags = "--mount type=volume,src=test_data,dst=/data --network none --stop-grace-period 0s";
    let _ = team.developer(&format!("service create --name test_db {flags} {IMAGE} sleep 600")).ok();
    let running = || !team.operator("ps -q").is_empty();
    let _ = team.developer("service exec test_db dd if=/dev/urandom of=/data/filler bs=1M count=2").run();
    eventually("the project is stopped", PATIENCE, || {
        (team.developer("service explain test_db").run().stdout.contains("its quota") && !running()).then_some(())
    });
    let archive = team.mesh.client.root().join("empty.tar");
    std::fs::write(&archive, [0_u8; 1024]).unwrap();
    team.refused(&format!("volume import n1:test_more {}", archive.display()), "disk quota");
    team.refused("backup restore n1:test_data --as test_again", "disk quota");
    team.operator("project update test --disk none");
    eventually("the replica runs again", PATIENCE, || running().then_some(()));
}

#[test]
fn neither_stopping_replicas_nor_a_canary_nor_waiting_releases_escape_the_quota() {
    let team = Team::start(&[API]);
    team.operator("project update test --memory 20m");
    let waits = |name: &str| {
        eventually("a replica waits for the quota", PATIENCE, || {
            team.developer(&format!("service explain {name}")).run().stdout.contains("three times").then_some(())
        });
    };
    let runs = |count: usize| {
        eventually("the replicas run", PATIENCE, || (team.operator("ps -q").lines().count() == count).then_some(()));
    };
    // As process 1, `sleep` ignores SIGTERM.
    let create = |name: &str, flags: &str| {
        let _ = team
            .developer(&format!("service create -d --name {name} --reserve-memory 20m {flags} {IMAGE} sleep 600"))
            .ok();
    };
    create("test_a", "--stop-grace-period 2m");
    runs(1);
    let _ = team.developer("service rm test_a").ok();
    create("test_b", "--stop-grace-period 0s --rollout-strategy canary");
    runs(2);
    let _ = team.developer("service update -d --reserve-memory 6m test_b").ok();
    runs(3);
    let _ = team.developer("service scale -d test_b=3").ok();
    waits("test_b");
    assert_eq!(team.operator("ps -q").lines().count(), 3);
    let _ = team.developer("service rm test_b").ok();
    team.operator(&format!("kill {}", team.operator("ps -q --filter name=test_a")));

    team.operator("project update test --memory none --replicas 4");
    let file = team.mesh.client.root().join("compose.yaml");
    let gate = "command: [sh, -c, 'until [ -e /open ]; do sleep 0.1; done'], deploy: {mode: replicated-job}";
    let after = "depends_on: {gate: {condition: service_completed_successfully}}";
    let big = "command: [sleep, '600'], stop_grace_period: 0s, deploy: {replicas: 2}";
    std::fs::write(
        &file,
        format!("services:\n  gate: {{image: {IMAGE}, {gate}}}\n  big: {{image: {IMAGE}, {big}, {after}}}\n"),
    )
    .unwrap();
    let _ = team.developer(&format!("stack deploy -d -c {} test-a", file.display())).ok();
    // `ps` may still list a container of the removed services, or one that cannot run commands yet.
    eventually("the gate runs", PATIENCE, || {
        team.developer("service exec test-a_gate true").run().status.success().then_some(())
    });
    // This stands for other releases, which take the quota while this one waits.
    team.operator("project update test --replicas 0");
    let _ = team.developer("service exec test-a_gate touch /open").run();
    eventually("the later step is refused", PATIENCE, || {
        team.developer("stack history test-a").run().stdout.contains("failed").then_some(())
    });
}

#[test]
fn a_stored_route_of_a_member_never_reaches_a_later_service_on_the_host() {
    let team = Team::start(&[API]);
    team.operator("project update test --domains *.test.example.com");
    let _ = team.developer("route add www.test.example.com --name test-www -s test_agent:8000").ok();
    let unconfined = "--container-label shoal.project= --network host --stop-grace-period 0s";
    team.operator(&format!("service create -d --name test_agent {unconfined} {IMAGE} probe serve 8000"));
    eventually("the member reads why the route stops, and that it has no certificate", PATIENCE, || {
        let listed = team.developer("route ls").run();
        let text = listed.stdout + &listed.stderr;
        (text.contains("on the network of its host") && text.contains("has no certificate")).then_some(())
    });

    let rule = "--label traefik.http.routers.a.rule=Host(`prod.example.com`)";
    let confined = format!("service create -d --name test_web --container-label shoal.project=test {rule} {IMAGE}");
    let error = team.mesh.nodes[0].shoal(confined.split(' ')).run().expect_failure().stderr;
    assert!(error.contains("project update test --domains"), "{error}");

    let _ = team.developer("route add *.test.example.com --name test-all -s test_web:8000").ok();
    let add = "route add own.test.example.com --name own -s other:80";
    let warnings = team.mesh.nodes[0].shoal(add.split(' ')).run().stderr;
    assert!(warnings.contains("route test-all of project test can take"), "{warnings}");
}

#[test]
fn no_quota_of_a_project_makes_a_restore_fail() {
    let team = Team::start(&[API]);
    let flags = "--replicas 3 --label com.docker.stack.namespace=test --constraint node.hostname==n1";
    let _ = team
        .developer(&format!("service create -d --name test_web {flags} --stop-grace-period 0s {IMAGE} sleep 600"))
        .ok();
    let replicas = || {
        let project: serde_json::Value = serde_json::from_str(&team.developer("project inspect test").ok()).unwrap();
        project.get(0).unwrap_or(&project)["used"]["replicas"].as_u64()
    };
    let file = team.mesh.client.root().join("backup.json");
    team.operator(&format!("backup mesh create {}", file.display()));
    let warnings = team
        .developer("service update -d --replicas 1 --network-rm test_project --network-add none test_web")
        .run()
        .stderr;
    assert!(warnings.contains("on no network"), "{warnings}");
    assert_eq!(replicas(), Some(1));
    team.operator("stack quota set test --replicas 1");
    team.operator("project update test --replicas 1");
    team.operator(&format!("backup mesh restore {}", file.display()));
    assert_eq!(replicas(), Some(3));
}

#[test]
fn the_images_of_a_project_leave_space_to_others_and_a_last_copy_stays() {
    let team = Team::on(Mesh::of(vec![(Host::new("node").with_disk(1024), API)]));
    let node = &team.mesh.nodes[0];
    team.operator(&format!("registry enable --plain-http {}", node.address));
    let name = |repository: &str| format!("{}/{repository}:1", node.address);
    let token = team.operator("robot create prod/push --role developer");
    for repository in ["prod/last", "test/deleted", "test/spare", "test/large", "prod/app"] {
        let folder = integration::Scratch::new("image");
        let file = noise(folder.path(), IMAGE, if repository == "test/large" { 24 } else { 4 });
        let login = if repository.starts_with("prod/") {
            format!("prod/push:{token}")
        } else {
            format!("test/ci:{}", team.token)
        };
        let push = format!("image copy -q --tls-verify=false --dest-creds {login}");
        let sides = [format!("oci-archive:{}", file.display()), format!("docker://{}", name(repository))];
        eventually("the registry takes the image", PATIENCE, || {
            let copy = team.mesh.client.shoal(push.split(' ')).args(&sides).deadline(PATIENCE);
            copy.env("no_proxy", "*").env("NO_PROXY", "*").run().status.success().then_some(())
        });
    }
    let deploy = |repository: &str, expected: &str| {
        let service = repository.replace('/', "_");
        let flags =
            format!("--container-label shoal.project={} --network none --stop-grace-period 0s", &repository[..4]);
        team.operator(&format!("service create -d --name {service} {flags} {} sleep 600", name(repository)));
        let line = if expected == "Up" { "ps --filter name=" } else { "service ps --no-trunc " };
        eventually(&format!("{service} shows: {expected}"), PATIENCE, || {
            team.operator(&format!("{line}{service}")).contains(expected).then_some(())
        });
    };
    let has = |repository: &str| team.operator("images").contains(repository);
    for repository in ["prod/last", "test/deleted", "test/spare"] {
        deploy(repository, "Up");
    }
    team.operator("service rm prod_last test_deleted test_spare");
    eventually("nothing uses the images", PATIENCE, || {
        let needed = std::fs::read_to_string(node.host.disk().path().join("service-images")).ok()?;
        (needed.is_empty() && team.operator("ps -aq").is_empty()).then_some(())
    });
    team.operator("registry rm --all --force prod/last");
    team.operator("registry rm --all --force test/deleted");

    // The large image fits into the 40 MiB above the reserve, but not into half of them.
    node.host.disk().flush();
    let blocks = |format: &str| {
        Cmd::new("stat").args(["-f", "-c", format]).arg(node.host.disk().path()).ok().trim().parse::<u64>().unwrap()
    };
    let length = (blocks("%a") - blocks("%b") / 10) * 4096 - (40 << 20);
    let _ = Cmd::new("fallocate").arg(format!("--length={length}")).arg(node.host.disk().path().join("filler")).ok();
    deploy("test/large", "exceed their share");
    assert_eq!(["prod/last", "test/deleted", "test/spare"].map(has), [true, false, false]);
    team.operator("service rm test_large");
    deploy("prod/app", "Up");
}

impl Team {
    fn start(nodes: &[&[&str]]) -> Self {
        Self::on(Mesh::with(nodes))
    }

    fn on(mesh: Mesh) -> Self {
        let shoal = |line: &str| mesh.nodes[0].shoal(line.split(' ')).ok();
        let _ = (shoal("project create test"), shoal("project create prod"));
        let token = shoal("robot create test/ci --role developer").trim().to_owned();
        let status = shoal("mesh status");
        let pin = status.split([' ', '\n', ')', ',']).find(|word| word.starts_with("sha256//")).expect("a pin");
        Self { mesh, pin: pin.to_owned(), token }
    }

    fn operator(&self, line: &str) -> String {
        self.mesh.nodes[0].shoal(line.split(' ')).ok().trim().to_owned()
    }

    fn with_token(&self, token: &str, line: &str) -> Cmd {
        let host = format!("https://{}:8443", self.mesh.nodes[0].address);
        let command = self.mesh.client.shoal(line.split(' ')).deadline(PATIENCE);
        command.env("SHOAL_HOST", host).env("SHOAL_TLS_PIN", &self.pin).env("SHOAL_TOKEN", token)
    }

    fn developer(&self, line: &str) -> Cmd {
        self.with_token(&self.token, line)
    }

    #[track_caller]
    fn refused(&self, line: &str, reason: &str) {
        let error = self.developer(line).run().expect_failure().stderr;
        assert!(error.contains(reason) && !error.contains("--role operator"), "{line}: {error}");
    }
}

fn refusals(team: &Team) {
    team.refused("ps", "shoal service ps");
    team.refused("ui", "in a browser");
    team.refused("version", "shoal --version");
    team.refused("events", "shoal mesh events");
    team.refused("stats --no-stream", "shoal service stats");
    team.refused("volume prune -f", "you may not run `shoal volume prune`");
    team.refused("route add www.example.com --service test_web:80", "--name test-www");
    let error = team.with_token("wrong", "ps").run().expect_failure().stderr;
    assert!(error.contains("context login") && !error.contains("--role operator"), "{error}");
}

fn builds(team: &Team) {
    let folder = team.mesh.client.root().join("source");
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("Dockerfile"), "FROM scratch\nCOPY Dockerfile /\n").unwrap();
    let _ = team.developer("build -t localhost/test/built").arg(&folder).ok();
    assert!(team.mesh.client.shoal(["images"]).ok().contains("test/built"));
    let _ = team.developer("tag localhost/test/built localhost/test/tagged").ok();
    assert!(team.developer("images").ok().contains("test/tagged"));
    // The client's store answers, and the node's images stay out of reach.
    team.refused(&format!("push --all-tags {IMAGE}"), "is in the store");
}

fn volumes_and_networks(team: &Team) {
    for line in [
        "volume create test_data",
        "volume create prod_data",
        "network create -d overlay --label shoal.project=prod prod_net",
    ] {
        team.operator(line);
    }
    assert_eq!(team.developer("volume ls -q").ok().trim(), "");
    team.refused("volume rm n1:test_data", "does not own");
    team.operator("project adopt test test_data");
    assert_eq!(team.developer("volume ls -q").ok().trim(), "n1:test_data");
    team.refused("volume rm n1:prod_data", FOREIGN);
    team.refused("volume rm prod_data", "no such volume");
    team.refused("volume failover prod_data", FOREIGN);
    let _ = team.developer("volume rm test_data").ok();
    assert_eq!(team.operator("volume ls -q"), "prod_data");

    let _ = team.developer("network create -d overlay test_net").ok();
    assert_eq!(team.developer("network ls --format {{.Name}}").ok().trim(), "test_net");
    let flags = "--network test_net --mount type=volume,src=test_kept,dst=/data --backup @daily --replicas 0";
    let created = team.developer(&format!("service create -d --name test_user {flags} {IMAGE}")).run();
    assert!(created.stderr.contains("second member"), "{}", created.stderr);
    team.refused("network rm test_net", "--network-rm test_net");
    team.refused("service exec test_user.2 true", "has no replica 2");
    let _ = team.developer("service rm test_user").ok();
    team.refused("network create test_bridge", "--driver overlay");
    team.refused("network create -d overlay prod_other", FOREIGN);
    team.refused("network rm prod_net", FOREIGN);
    assert_eq!(team.developer("network inspect -f {{.Driver}} test_net").ok().trim(), "overlay");
    team.refused("network inspect prod_net", "no network");
    let _ = team.developer("network rm test_net").ok();
    assert_eq!(team.developer("network ls -q").ok().trim(), "");
}

/// The sender `test_db` runs on another node than the one that is asked.
fn paths(team: &Team) {
    team.operator(&format!("service create --detach --name hidden --replicas 0 {IMAGE} true"));
    assert!(team.developer("network check test_db test_db").ok().contains("both are on test_project"));
    team.refused("network check hidden test_db", FOREIGN);
    let failure = |to: &str| team.developer(&format!("network check test_db {to}")).run().expect_failure().stdout;
    let host = failure(&format!("{}:8443", team.mesh.nodes[1].address));
    assert!(host.contains("--egress"), "{host}");
    assert_eq!(failure("hidden"), failure("absent").replace("absent", "hidden"));
}

/// The volume `test_data` on `n2` has the file `marker`.
fn archives(team: &Team) {
    let _ = team.developer("volume create --label tier=db n2:test_made").ok();
    assert_eq!(team.developer("volume ls -q --filter label=tier=db").ok().trim(), "n2:test_made");
    assert_eq!(team.developer("volume inspect -f {{.Labels.tier}} test_made").ok().trim(), "db");
    let archive = team.mesh.client.root().join("data.tar");
    let _ = team.developer("volume export test_data -o").arg(&archive).ok();
    let _ = team.developer("volume import test_made").arg(&archive).ok();
    assert!(team.mesh.nodes[1].host.root().join("data/volumes/test_made/_data/marker").exists());
    for verb in ["create", "inspect", "export", "import"] {
        team.refused(&format!("volume {verb} n2:prod_data"), FOREIGN);
    }
    team.refused("volume create --label shoal.service=prod_db test_other", "reserved");
    team.refused("volume failover test_data", "is intact");
    let flags = "--replicas 0 --mount type=volume,source=test_idle,target=/data";
    team.operator(&format!("service create --detach --name idle {flags} {IMAGE} true"));
    team.refused("volume import test_idle", "not confined");
    let templated = flags.replace("test_idle", "{{.Service.Name}}");
    team.refused(&format!("service create --detach --name test_idle {templated} {IMAGE} true"), "is in use");
}

fn removed_service(team: &Team) {
    let flags = "--constraint node.hostname==n2 --mount type=volume,source=test_left,target=/a --stop-grace-period 0s";
    let _ = team.developer(&format!("service create --name test_gone {flags} {IMAGE} sleep 600")).ok();
    let _ = team.developer("service exec test_gone touch /a/marker").ok();
    let _ = team.developer("backup create test_left").ok();
    let _ = team.developer("service rm test_gone").ok();
    let containers = team.mesh.nodes[1].shoal(["ps", "-aq", "--filter", "name=test_gone"]);
    eventually("the replica is gone", PATIENCE, || containers.ok().trim().is_empty().then_some(()));
    team.refused("backup create test_left", "shoal volume export");
    team.refused("backup restore test_left", "n2:test_left has data");
    assert_eq!(team.developer("backup restore test_left --replace").ok().trim(), "n2:test_left");
    let warning = team.developer("backup restore n1:test_left").run().stderr;
    assert!(warning.contains("no replica uses n1:test_left"), "{warning}");
    team.refused("backup restore test_left --replace", "several nodes");
}

fn deep_trees(team: &Team) {
    let _ = team.developer("volume create n2:test_deep").ok();
    let content = team.mesh.nodes[1].host.root().join("data/volumes/test_deep/_data");
    std::fs::create_dir_all(content.join("d/".repeat(490))).unwrap();
    let archive = team.mesh.client.root().join("deep.tar");
    let _ = team.developer("volume export n2:test_deep -o").arg(&archive).ok();
    std::fs::create_dir_all(content.join("d/".repeat(510))).unwrap();
    let _ = team.developer("volume export n2:test_deep -o").arg(&archive).run().expect_failure();
    let _ = team.developer("volume rm n2:test_deep").ok();
}

fn copies(team: &Team) {
    let file = team.mesh.client.root().join("copied");
    let _ = team.developer("service exec test_db chmod 6755 /data/marker").ok();
    let _ = team.developer("cp test_db:/data/marker").arg(&file).ok();
    assert_eq!(Cmd::new("stat").args(["-c", "%a"]).arg(&file).ok().trim(), "755");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "later");
    std::os::unix::fs::chown(&file, Some(1234), None).unwrap();
    let _ = team.developer("cp").arg(&file).arg("test_db.1:/renamed").ok();
    let _ = team.developer("cp -a").arg(&file).arg("test_db:/data").ok();
    assert_eq!(team.developer("service exec test_db stat -c %u /renamed /data/copied").ok().trim(), "0\n1234");
    let _ = team.developer("cp").arg(&file).arg("test_db:/etc/hosts").ok();
    assert_eq!(team.developer("service exec test_db cat /etc/hosts").ok().trim(), "later");
    team.refused(&format!("cp {} test_db:/missing/", file.display()), "/missing/: no such directory");
    team.refused("cp prod_db:/data -", FOREIGN);
}

fn privileged_entries(team: &Team) {
    let pack = "import sys, tarfile
with tarfile.open(sys.argv[1], 'w') as archive:
    archive.add('/dev/null', 'null')
    file = tarfile.TarInfo('file')
    file.pax_headers = {'SCHILY.xattr.user.a': 'a', 'SCHILY.xattr.trusted.a': 'a'}
    archive.addfile(file)";
    let archive = team.mesh.client.root().join("privileged.tar");
    let _ = Cmd::new("python3").args(["-c", pack]).arg(&archive).ok();
    let _ = team.developer("volume import test_made").arg(&archive).ok();
    let content = team.mesh.nodes[1].host.root().join("data/volumes/test_made/_data");
    let list = "import os, sys; print(os.listxattr(sys.argv[1]))";
    let names = Cmd::new("python3").args(["-c", list]).arg(content.join("file")).ok();
    assert!(names.contains("user.a") && !names.contains("trusted.a"), "{names}");
    assert!(!content.join("null").exists());
}

fn second_project(team: &Team) {
    team.operator("kv put prod/color blue");
    let token = team.operator("robot create test/release --role developer");
    let reads = |token: &str| team.with_token(token, "kv get prod/color").run().stdout.contains("blue");
    assert!(!reads(&token));
    let add = "project member add prod robot:test/release";
    let node = &team.mesh.nodes[0];
    let _ = node.shoal(add.split(' ')).args(["--role", "developer"]).run().expect_failure();
    team.operator(add);
    assert!(reads(&token) && !reads(&team.token));
    assert!(team.with_token(&token, "kv put prod/color red").run().expect_failure().stderr.contains(FOREIGN));
    team.operator("robot rm test/release");
    assert!(!reads(&team.operator("robot create test/release")));
}

/// A project that has lost access keeps its digest, and cannot follow the tag.
fn foreign_tags(team: &Team) {
    let registry = team.mesh.nodes[0].address;
    team.operator(&format!("registry enable --plain-http {registry}"));
    let hosted = format!("{registry}/prod/app:1");
    let token = team.operator("robot create prod/push --role developer");
    let push = format!("image copy -q --tls-verify=false --dest-creds prod/push:{token}");
    let sides = [format!("oci-archive:{}", archive().display()), format!("docker://{hosted}")];
    eventually("the registry takes the image", PATIENCE, || {
        let copy = team.mesh.client.shoal(push.split(' ')).args(&sides).deadline(PATIENCE);
        copy.env("no_proxy", "*").env("NO_PROXY", "*").run().status.success().then_some(())
    });
    team.operator(&format!("tag {IMAGE} localhost/prod/app:1"));
    let create = "service create -d --no-resolve-image --network none --replicas 0 --name";
    for (name, image) in [("test_hosted", hosted.as_str()), ("test_local", "localhost/prod/app:1")] {
        team.operator("project member add prod robot:test/ci");
        let _ = team.developer(&format!("{create} {name} {image} echo marker")).ok();
        assert!(team.operator(&format!("service inspect {name}")).contains(&format!("{image}@sha256:")));
        team.refused(&format!("{create} test_new {image}-future"), "needs a digest");
        team.operator("project member rm prod robot:test/ci");
        assert!(team.developer(&format!("service run {name}")).ok().contains("marker"));

        // Only an operator can still store the bare tag.
        let old = format!("{name}_old");
        team.operator(&format!("{create} {old} --container-label shoal.project=test {image} echo marker"));
        team.refused(&format!("service run {old}"), "repository of your projects");
        team.refused(&format!("{create} test_new {image}"), "repository of your projects");
        team.operator(&format!("service scale -d {old}=1"));
        eventually("the node refuses the replica", PATIENCE, || {
            team.operator(&format!("service ps --no-trunc {old}")).contains("has no digest").then_some(())
        });
        team.operator(&format!("service update -d --replicas 0 --image {image} {old}"));
        team.refused(&format!("service rollback -d --to 1 {old}"), "has no digest");
    }
}

fn volume_owners(team: &Team) {
    let node = &team.mesh.nodes[0];
    let _ = team.developer("volume create test_guessed").ok();
    let file = node.host.root().join("compose.json");
    let web =
        serde_json::json!({"image": IMAGE, "command": ["true"], "network_mode": "none", "volumes": ["guessed:/a"]});
    let compose = serde_json::json!({"services": {"web": web}, "volumes": {"guessed": {}}});
    std::fs::write(&file, compose.to_string()).unwrap();
    let error = node.shoal(["compose", "-p", "test", "-f"]).arg(&file).args(["up", "-d"]).run().expect_failure().stderr;
    assert!(error.contains("belongs to a project of the mesh"), "{error}");

    let _ = node.shoal("user create both --password-stdin".split(' ')).input("a long password").ok();
    for project in ["test", "prod"] {
        team.operator(&format!("project member add {project} both --role developer"));
    }
    let basic = format!("Basic {}", Cmd::new("base64").arg("-w0").input("both:a long password").ok());
    let client = Client::tls(&node.host, 8443, &node.host.root().join("data/api/certificate.pem"));
    let session = client.with(&[("authorization", &basic)]).send("POST", "/v1/account/session", "").expect(201).json();
    let token = session["token"].as_str().unwrap();
    team.operator("volume create --label shoal.project=prod prod_offered");
    team.refused("volume copy n1:prod_offered n1:test_copied", FOREIGN);
    let _ = team.with_token(token, "volume copy n1:prod_offered n1:test_copied").ok();
    assert!(team.developer("volume ls -q").ok().contains("test_copied"));
    // The operator's `prod_data` is empty, so only its owner protects it.
    for line in ["volume copy n1:prod_data n1:test_taken", "volume copy n1:test_copied n1:prod_data"] {
        let error = team.with_token(token, line).run().expect_failure().stderr;
        assert!(error.contains("does not own"), "{line}: {error}");
    }
}

fn expiry(team: &Team) {
    let warns = |token: &str| team.with_token(token, "service ls").run().expect_success().stderr.contains("expires in");
    assert!(warns(&team.operator("robot create test/short --ttl 3d")) && !warns(&team.token));
}

fn route_logs(team: &Team) {
    let host = &team.mesh.nodes[0].host;
    for name in ["prod", "test"] {
        let flags = format!("--name {name}_web --replicas 0 --container-label shoal.project={name}");
        team.operator(&format!("project update {name} --domains {name}.example.com"));
        team.operator(&format!("service create --detach {flags} {IMAGE} true"));
        team.operator(&format!("route add {name}.example.com --name {name}-www --service {name}_web:80"));
        host.await_listener(80, PATIENCE);
        eventually("the request is stored", PATIENCE, || {
            let _ = Client::plain(host, 80).with(&[("host", &format!("{name}.example.com"))]).get("/marker");
            let found = team.mesh.nodes[0].shoal(["grep", "marker"]).run().stdout;
            found.contains(&format!("{name}-www")).then_some(())
        });
    }
    for line in ["route logs", "route logs test-www"] {
        let shown = team.developer(line).ok();
        assert!(shown.contains("/marker") && !shown.contains("prod"), "{line}: {shown}");
    }
    team.refused("route logs prod-www", "prod-www");
    assert!(team.developer("route test http://test.example.com").ok().contains("test-www"));
    let foreign = team.developer("route test http://prod.example.com").run().expect_failure().stdout;
    assert!(foreign.contains("no route of your projects") && !foreign.contains("prod-www"), "{foreign}");
}

fn silences(team: &Team) {
    let foreign = team.operator("alert silence service=test_db --for 1h");
    let own = team.developer("alert silence service=test_web --for 1h").ok();
    let listed = team.developer("alert silence ls").ok();
    assert!(listed.contains("test_web") && !listed.contains("test_db"), "{listed}");
    for matcher in ["service=prod_web", "route=prod-www", "loss=prod_data/1"] {
        team.refused(&format!("alert silence {matcher} --for 1h"), FOREIGN);
    }
    for matcher in ["route=test-www", "loss=test_data/1"] {
        let id = team.developer(&format!("alert silence {matcher} --for 1h")).ok();
        let listed = team.developer("alert silence ls").ok();
        assert!(listed.contains("shoal_project_id"), "{listed}");
        let _ = team.developer(&format!("alert silence rm {}", id.trim())).ok();
    }
    for matcher in ["node=n1", "service!=test_web", "service=~test_web|prod_web"] {
        team.refused(&format!("alert silence {matcher} --for 1h"), "service=NAME");
    }
    team.refused("alert silence service=test_web --for 8d", "7 days");
    team.refused(&format!("alert silence rm {foreign}"), "no silence");
    let remove = format!("alert silence rm {}", own.trim());
    let other = team.operator("robot create prod/ci --role developer");
    assert!(team.with_token(&other, &remove).run().expect_failure().stderr.contains("no silence"));

    team.operator("project create brief");
    let token = team.operator("robot create brief/ci --role developer");
    let _ = team.with_token(&token, "alert silence service=brief_web --for 1h").ok();
    team.operator("project rm brief");
    let listed = eventually("the silence ends with its project", PATIENCE, || {
        Some(team.operator("alert silence ls")).filter(|listed| !listed.contains("brief_web"))
    });
    assert!(listed.contains("test_web") && listed.contains("test_db"), "{listed}");
    let _ = team.developer(&remove).ok();
}

#[test]
fn the_lists_of_a_projects_files_get_a_share_of_the_memory() {
    let small = Host::new("node").with_env("SHOAL_MEMORY_SHARE", "1m");
    let team = Team::on(Mesh::of(vec![(Host::new("node"), API), (small, &[])]));
    for (node, (at, name)) in team.mesh.nodes.iter().zip([("n1", "test_one"), ("n2", "test_two")]) {
        let _ = team.developer(&format!("volume create {at}:{name}")).ok();
        let folder = node.host.root().join(format!("data/volumes/{name}/_data"));
        (0..4_000).for_each(|number| std::fs::write(folder.join(format!("{number:0>200}")), "").unwrap());
    }
    let archive = team.mesh.client.root().join("one.tar");
    let _ = team.developer(&format!("volume export n1:test_one -o {}", archive.display())).ok();
    for line in [
        "copy n2:test_two n1:test_sent",
        "copy n1:test_one n2:test_received",
        "export n2:test_two -o /dev/null",
        &format!("import n2:test_imported {}", archive.display()),
    ] {
        team.refused(&format!("volume {line}"), "SHOAL_MEMORY_SHARE");
    }
}
