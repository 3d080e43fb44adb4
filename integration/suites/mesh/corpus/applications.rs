//! Brings up well-known applications with `shoal compose up`, and checks that all services run,
//! start in the order of `depends_on` and reach each other by name.

use super::project::Project;
use super::{Checked, check_each, entries, items, json, output, own_folder, public_folder, stand_in, text};
use crate::mesh::rig::PATIENCE;
use integration::{Cmd, Host, soon};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The compose files, relative to the corpus.
const FILES: [&str; 24] = [
    "n8n-io+n8n-hosting/docker-compose/subfolderWithSSL/docker-compose.yml",
    "appwrite+appwrite/docker-compose.yml",
    "docker+awesome-compose/react-java-mysql/compose.yaml",
    "docker-library+docs/espocrm/compose.yaml",
    "docker-library+docs/wordpress/compose.yaml",
    "docker-mailserver+docker-mailserver/compose.yaml",
    "dockersamples+example-voting-app/docker-compose.yml",
    "firefly-iii+docker/docker-compose-importer.yml",
    "grafana+intro-to-mltp/docker-compose.yml",
    "Haxxnet+Compose-Examples/examples/authentik/docker-compose.yml",
    "Haxxnet+Compose-Examples/examples/guacamole/docker-compose-gluetun-traefik-authentik-oidc.yml",
    "Haxxnet+Compose-Examples/examples/home-assistant/docker-compose.yml",
    "Haxxnet+Compose-Examples/examples/librephotos/docker-compose.yml",
    "Haxxnet+Compose-Examples/examples/pi-hole/docker-compose.yml",
    "infiniflow+ragflow/docker/docker-compose.yml",
    "langfuse+langfuse/docker-compose.yml",
    "mailcow+mailcow-dockerized/docker-compose.yml",
    "microservices-demo+microservices-demo/deploy/docker-compose/docker-compose.yml",
    "nextcloud+docker/.examples/docker-compose/with-nginx-proxy/postgres/fpm/compose.yaml",
    "opf+openproject-deploy/compose/docker-compose.yml",
    "paperless-ngx+paperless-ngx/docker/compose/docker-compose.postgres-tika.yml",
    "plausible+community-edition/docker-compose.yml",
    "sameersbn+docker-gitlab/docker-compose.yml",
    "wekan+wekan/docker-compose-ferretdb-v2-postgresql.yml",
];

/// The number of applications that must run unedited.
const GOAL: usize = 20;
/// Timeout of `compose up`, which waits for the health checks at the intervals that the file sets.
const UP_TIMEOUT: Duration = Duration::from_secs(300);

/// The output of `inspect` for each container, by service.
type Containers = BTreeMap<String, Vec<Value>>;

/// The numbers of things that were checked in one application.
struct Counts {
    containers: usize,
    dependencies: usize,
    connections: usize,
    /// The limits that were taken out, as `SERVICE.LIMIT`. See [`remove_refused_ulimits`].
    removed_ulimits: Vec<String>,
}

#[test]
fn an_application_starts_in_order_and_its_services_find_each_other() {
    let counts = bring_up(&own_folder(), "library/compose.yaml").unwrap();
    assert_eq!((counts.containers, counts.dependencies, counts.connections), (4, 4, 16));
}

#[test]
#[ignore = "needs the public corpus: run cargo xtask soak corpus"]
fn applications_start_in_order_and_find_each_other() {
    let corpus = public_folder();
    let describe = |Counts { containers, dependencies, connections, removed_ulimits }: &Counts| {
        let counts = format!("{containers} containers, {dependencies} dependencies, {connections} connections");
        match removed_ulimits.is_empty() {
            true => counts,
            false => format!("{counts}; EDITED: this machine refuses the ulimits {}", removed_ulimits.join(", ")),
        }
    };
    let results = check_each(&FILES, |file| bring_up(&corpus, file), describe);
    let passed = results.iter().flatten().count();
    let unedited = results.iter().flatten().filter(|counts| counts.removed_ulimits.is_empty()).count();
    println!("applications: {passed} of {} run, {unedited} of them unedited", results.len());
    assert_eq!(passed, results.len(), "every application must run");
    assert!(results.len() < FILES.len() || unedited >= GOAL, "{GOAL} applications must run unedited");
}

fn bring_up(corpus: &Path, file: &str) -> Checked<Counts> {
    let host = Host::new("app").with_private_files(&[]);
    let project = Project::copy(corpus, file, &host)?;
    project.create_files(&host, false)?;
    for (section, command) in [("networks", "network"), ("volumes", "volume")] {
        project.external(section).try_for_each(|name| output(&host.shoal([command, "create", name])).map(drop))?;
    }
    stand_in::load(&host, &project)?;
    let mut up = project.compose(&host, &["up", "--detach"]).deadline(UP_TIMEOUT);
    let overrides = host.root().join("ulimits.yaml");
    let removed_ulimits = remove_refused_ulimits(&project, &overrides);
    if !removed_ulimits.is_empty() {
        up = up.env("COMPOSE_FILE", format!("{}:{}", project.file.display(), overrides.display()));
    }
    let _ = output(&up)?;

    let containers = containers(&host)?;
    let dependencies = check_order(&host, &project, &containers)?;
    wait_until_listening(&host, &project, &containers)?;
    let connections = check_names(&host, &project, &containers)?;
    // This check is last, so that it also finds containers that exit soon after their start.
    let containers = check_states(&project, &self::containers(&host)?)?;

    let _ = output(&project.compose(&host, &["down", "--volumes", "--timeout", "1"]))?;
    match self::containers(&host)?.keys().next() {
        Some(service) => Err(format!("`compose down` left a container of {service}")),
        None => Ok(Counts { containers, dependencies, connections, removed_ulimits }),
    }
}

/// Writes a compose override file that removes the ulimits which this machine does not allow, and
/// returns their names. Each limit is tried with `prlimit`. Without `CAP_SYS_RESOURCE`, no
/// container engine could raise a hard limit either.
fn remove_refused_ulimits(project: &Project, overrides: &Path) -> Vec<String> {
    let is_refused = |(limit, value): &(&String, &Value)| {
        let hard = value.get("hard").unwrap_or(value).to_string().replace("-1", "unlimited");
        !Cmd::new("prlimit").arg(format!("--{limit}={hard}")).arg("true").run().status.success()
    };
    let mut removed = Vec::new();
    let mut lines = vec!["services:".to_owned()];
    for (name, service) in project.services() {
        let refused: Vec<&String> = entries(&service["ulimits"]).filter(is_refused).map(|(limit, _)| limit).collect();
        if !refused.is_empty() {
            lines.push(format!("  {name}:\n    ulimits:"));
            lines.extend(refused.iter().map(|limit| format!("      {limit}: !reset null")));
            removed.extend(refused.iter().map(|limit| format!("{name}.{limit}")));
        }
    }
    std::fs::write(overrides, lines.join("\n")).expect("the scratch folder is writable");
    removed
}

fn containers(host: &Host) -> Checked<Containers> {
    let mut containers = Containers::new();
    let ids = output(&host.shoal(["ps", "--all", "--quiet"]))?;
    if !ids.trim().is_empty() {
        for container in items(&json(&host.shoal(["inspect"]).args(ids.split_whitespace()))?) {
            let service = text(&container["Config"]["Labels"]["com.docker.compose.service"]);
            containers.entry(service.to_owned()).or_default().push(container.clone());
        }
    }
    Ok(containers)
}

fn of<'a>(containers: &'a Containers, service: &str) -> &'a [Value] {
    containers.get(service).map_or(&[], Vec::as_slice)
}

/// Checks that each service has all its containers, and that they run and were never restarted.
/// Jobs must have exited with code 0. Returns the number of containers.
fn check_states(project: &Project, containers: &Containers) -> Checked<usize> {
    for (name, service) in project.services() {
        let replicas = service["scale"].as_u64().or_else(|| service["deploy"]["replicas"].as_u64()).unwrap_or(1);
        let found = of(containers, name);
        if found.len() as u64 != replicas {
            return Err(format!("{name} has {} containers instead of {replicas}", found.len()));
        }
        let expected = if project.is_job(name) { "exited" } else { "running" };
        for container in found {
            let state = &container["State"];
            let restarts = &container["RestartCount"];
            let unhealthy = state["Health"]["Status"] == "unhealthy";
            if state["Status"] != expected || state["ExitCode"] != 0 || *restarts != 0 || unhealthy {
                return Err(format!("{name} should be {expected}; it was restarted {restarts} times and is {state}"));
            }
        }
    }
    Ok(containers.values().map(Vec::len).sum())
}

/// Checks that each container started after its dependencies had started, become healthy or
/// exited. Returns the number of pairs of containers that were compared.
fn check_order(host: &Host, project: &Project, containers: &Containers) -> Checked<usize> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_secs_f64();
    let events = output(&host.shoal(["events", "--format", "json", "--since", "1", "--until", &format!("{now:.6}")]))?;
    let events: Vec<Value> = events.lines().map(|line| serde_json::from_str(line).expect("an event is JSON")).collect();
    let first = |container: &Value, action: &str| {
        let event = events.iter().find(|event| event["Actor"]["ID"] == container["Id"] && event["Action"] == action);
        let time = event.and_then(|event| event["timeNano"].as_u64());
        time.ok_or_else(|| format!("{} has no event `{action}`", text(&container["Name"])))
    };
    let mut compared = 0;
    for (name, service) in project.services() {
        for (dependency, options) in entries(&service["depends_on"]) {
            let action = match text(&options["condition"]) {
                "service_healthy" => "health_status: healthy",
                "service_completed_successfully" => "die",
                _ => "start",
            };
            for earlier in of(containers, dependency) {
                for later in of(containers, name) {
                    if first(later, "start")? < first(earlier, action)? {
                        return Err(format!("{name} started before the event `{action}` of {dependency}"));
                    }
                    compared += 1;
                }
            }
        }
    }
    Ok(compared)
}

/// Waits until the stand-in of each service accepts connections, so that no later request needs a
/// second attempt.
fn wait_until_listening(host: &Host, project: &Project, containers: &Containers) -> Checked<()> {
    for (name, _) in project.services().filter(|(name, _)| !project.is_job(name)) {
        for container in of(containers, name) {
            let request = host.shoal(["exec", text(&container["Id"]), "/bin/busybox", "wget", "-q", "-O", "-"]);
            let request = request.arg(format!("http://127.0.0.1:{}/", stand_in::PORT));
            if soon(PATIENCE, || output(&request).ok()).is_none() {
                let _ = output(&request).map_err(|error| format!("{name} does not answer: {error}"))?;
            }
        }
    }
    Ok(())
}

/// Connects from each container to every name that it should know, and checks that the right
/// container answers. Returns the number of connections.
fn check_names(host: &Host, project: &Project, containers: &Containers) -> Checked<usize> {
    let script = format!(
        "for name; do echo $(/bin/busybox timeout 30 /bin/busybox wget -q -O - http://$name:{}/ 2>&1); done",
        stand_in::PORT
    );
    let mut connections = 0;
    for (name, service) in project.services().filter(|(name, _)| !project.is_job(name)) {
        let peers = peers(project, containers, service);
        for container in of(containers, name) {
            let exec = host.shoal(["exec", text(&container["Id"]), "/bin/sh", "-c", &script, "sh"]);
            let answers = output(&exec.args(peers.keys()))?;
            let mut answers = answers.lines();
            for (peer, host_names) in &peers {
                let answer = answers.next().unwrap_or_default();
                if !host_names.contains(answer.split(' ').next().unwrap_or_default()) {
                    return Err(format!("{name} asked {peer} and got `{answer}` instead of one of {host_names:?}"));
                }
                connections += 1;
            }
        }
    }
    Ok(connections)
}

/// Returns the service names, container names and aliases on the networks of `service`, each with
/// the host names of the containers that may answer.
fn peers<'a>(
    project: &'a Project,
    containers: &'a Containers,
    service: &Value,
) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
    // A service that shares another service's network namespace resolves the same names as that
    // service, so use that service's networks.
    let owner = text(&service["network_mode"]).split_once(':').and_then(|(_, owner)| {
        project.services().find(|(name, other)| *name == owner || other["container_name"] == owner)
    });
    let networks = &owner.map_or(service, |(_, owner)| owner)["networks"];
    let mut peers: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (name, peer) in project.services().filter(|(name, _)| !project.is_job(name)) {
        for (_, attachment) in entries(&peer["networks"]).filter(|(network, _)| networks.get(network).is_some()) {
            for container in of(containers, name) {
                let names = [name.as_str(), text(&container["Name"]).trim_start_matches('/')];
                for name in names.into_iter().chain(items(&attachment["aliases"]).map(text)) {
                    let _ = peers.entry(name).or_default().insert(text(&container["Config"]["Hostname"]));
                }
            }
        }
    }
    peers
}
