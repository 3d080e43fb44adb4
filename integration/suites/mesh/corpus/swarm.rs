//! Deploys each swarm stack file of the corpus on three new nodes, and counts the running replicas.

use super::project::{NAME, PLACEHOLDER, Project};
use super::{Checked, check_each, entries, errors, items, output, own_folder, public_folder, stand_in, text};
use crate::mesh::rig::{self, Mesh};
use integration::Host;
use std::path::Path;
use std::time::Duration;

/// The share of files, in percent, that must run.
const GOAL_PERCENT: usize = 90;
/// Timeout of `stack deploy --wait`. The first health check of some services runs after a minute.
const WAIT: Duration = Duration::from_secs(150);

#[test]
fn a_swarm_stack_runs_all_its_replicas() {
    assert_eq!(deploy(&own_folder(), "stacks/weather.yaml").unwrap(), 5);
}

#[test]
#[ignore = "needs the public corpus: run cargo xtask soak corpus"]
fn swarm_stacks_run_all_their_replicas() {
    let corpus = public_folder();
    let index = std::fs::read_to_string(own_folder().join("public.tsv")).expect("the index is readable");
    let rows = index.lines().filter_map(|row| Some(row.split_once("\tswarm\t")?.0));
    let files: Vec<String> = rows.map(|row| row.replacen('/', "+", 1).replace('\t', "/")).collect();
    let describe = |replicas: &usize| format!("{replicas} replicas");
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    let results = check_each(&files, |file| deploy(&corpus, file), describe);
    let passed = results.iter().flatten().count();
    println!("stacks: {passed} of {} run ({} %)", results.len(), passed * 100 / results.len().max(1));
    assert!(passed * 100 >= results.len() * GOAL_PERCENT, "{GOAL_PERCENT} % of the stacks must run");
}

/// Returns the number of running replicas.
fn deploy(corpus: &Path, file: &str) -> Checked<usize> {
    let image_folder = rig::archive().parent().expect("a file is in a folder");
    let node = |_| (Host::new("node").with_private_files(&[image_folder]), &[][..]);
    let mesh = Mesh::of((0..3).map(node).collect());
    let host = &mesh.nodes[0].host;
    let project = Project::copy(corpus, file, host)?;
    prepare(&mesh, &project)?;
    // The other nodes get the images from the first one.
    stand_in::load(host, &project)?;

    let timeout = format!("{}s", WAIT.as_secs());
    let args = ["stack", "deploy", "-c", project.file_name(), "--wait", "--wait-timeout", &timeout, NAME];
    let outcome = project.shoal(host, &args).deadline(WAIT + rig::PATIENCE).attempt()?;
    if !outcome.status.success() {
        return Err(errors(&outcome));
    }
    count_replicas(&mesh, &project)
}

/// Creates the files, volumes, node labels, networks, secrets and configs that the stack expects.
pub(super) fn prepare(mesh: &Mesh, project: &Project) -> Checked<()> {
    // shoal has no volume plugins, and uses an existing volume of the same name instead.
    let volumes = entries(&project.model["volumes"]).map(|(_, volume)| volume);
    let of_plugins = volumes.filter(|volume| !["", "local"].contains(&text(&volume["driver"])));
    let volumes: Vec<&str> =
        of_plugins.map(|volume| text(&volume["name"])).chain(project.external("volumes")).collect();
    let constraints = project.services().flat_map(|(_, service)| items(&service["deploy"]["placement"]["constraints"]));
    let mut labels: Vec<String> = constraints.filter_map(|constraint| required_label(text(constraint))).collect();
    labels.sort();
    labels.dedup();
    for node in &mesh.nodes {
        project.create_files(&node.host, true)?;
        for volume in &volumes {
            let _ = output(&node.shoal(["volume", "create", volume]))?;
        }
        for label in &labels {
            let _ = output(&node.shoal(["node", "update", "--label-add", label, "self"]))?;
        }
    }
    for name in project.external("networks").filter(|name| !["host", "bridge", "none"].contains(name)) {
        let _ = output(&mesh.nodes[0].shoal(["network", "create", "-d", "overlay", name]))?;
    }
    for (section, command) in [("secrets", "secret"), ("configs", "config")] {
        for name in project.external(section) {
            let _ = output(&mesh.nodes[0].shoal([command, "create", name, "-"]).input(PLACEHOLDER))?;
        }
    }
    Ok(())
}

/// Returns `KEY=VALUE` for the constraint `node.labels.KEY == VALUE`.
fn required_label(constraint: &str) -> Option<String> {
    let (field, value) = constraint.split_once("==")?;
    let (prefix, key) = field.trim().split_at_checked("node.labels.".len())?;
    prefix.eq_ignore_ascii_case("node.labels.").then(|| format!("{key}={}", value.trim()))
}

/// Checks that the nodes run as many containers as the file asks for, and returns their number.
fn count_replicas(mesh: &Mesh, project: &Project) -> Checked<usize> {
    let list = ["ps", "--filter", "status=running", "--format", r#"{{.Label "shoal.service"}}"#];
    let running = mesh.nodes.iter().map(|node| output(&node.shoal(list))).collect::<Checked<String>>()?;
    for (name, service) in project.services() {
        let expected = match text(&service["deploy"]["mode"]) {
            "global" => mesh.nodes.len() as u64,
            _ => service["deploy"]["replicas"].as_u64().unwrap_or(1),
        };
        let found = running.lines().filter(|line| *line == format!("{NAME}_{name}")).count();
        if found as u64 != expected {
            return Err(format!("`stack deploy --wait` succeeded, but {name} runs {found} of {expected} replicas"));
        }
    }
    Ok(running.lines().count())
}
