//! `shoal node`: lists, updates, drains and removes nodes.

pub(crate) mod drain;

use crate::commands::mesh;
use crate::commands::service::list::print_instances;
use crate::error::Error;
use crate::output::listing::{Entry, Filters, Inspection, Output, absent, status};
use crate::output::{conditions, each, plan};
use clap::{Args, ValueEnum};
use client::view::{HostCapacity, InstanceView, NodePatch, NodeView};
use client::{Client, request};
use docker::document;
use service::{Availability, NodeLiveness};
use text::quantity::{show_cpus, show_memory};

/// List nodes
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Filter nodes (keys: name, id, node.label=KEY[=VALUE], role=manager|worker)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Show each node's role, load, address, round-trip time and tunnel instead of its reservations
    #[arg(long, conflicts_with = "filter")]
    connections: bool,
    #[command(flatten)]
    output: Output,
}

/// Show details of nodes
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Node names or IDs (`self` for this node)
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Print a human-readable summary instead of JSON
    #[arg(long, conflicts_with_all = ["format", "output"])]
    pretty: bool,
    #[command(flatten)]
    how: Inspection,
}

/// List the service instances on nodes (by default, on this node)
#[derive(Debug, Args)]
pub(crate) struct Ps {
    /// Node names or IDs (`self` for this node)
    #[arg(default_value = "self")]
    nodes: Vec<String>,
    #[command(flatten)]
    output: Output,
}

/// Arguments shared by `activate`, `pause` and `drain`.
#[derive(Debug, Args)]
pub(crate) struct Names {
    /// Node names or IDs (`self` for this node)
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Show what would change without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// Permanently remove nodes that are down or stolen from the mesh
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Node names or IDs
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Also remove nodes that are still alive
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    theft: mesh::recovery::Theft,
    /// Do not prompt for confirmation, even if services stop or data is lost
    #[arg(short, long)]
    yes: bool,
    /// Print what would be handed over, stop or be lost, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum AvailabilityName {
    /// Allow new replicas on the node
    Active,
    /// Keep existing replicas, but schedule no new ones
    Pause,
    /// Move existing replicas to other nodes
    Drain,
}

/// Update a node's availability and labels
#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Availability of the node for scheduling
    #[arg(long, value_enum)]
    availability: Option<AvailabilityName>,
    #[command(flatten)]
    volumes: drain::Volumes,
    /// Add or update a node label
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a node label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Show what would change without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Node name or ID (`self` for this node)
    node: String,
}

pub(crate) fn inspect(client: &Client, some: &Inspect) -> Result<(), Error> {
    let mut views = Vec::new();
    for node in &some.nodes {
        views.push(client.call(&request::NodeGet { node: node.to_owned() })?);
    }
    if some.pretty {
        views.iter().for_each(pretty);
    } else {
        some.how.print(&views, document::node::node)?;
    }
    Ok(())
}

pub(crate) fn ps(client: &Client, ps: &Ps) -> Result<(), Error> {
    let mut views: Vec<InstanceView> = Vec::new();
    for node in &ps.nodes {
        views.extend(client.call(&request::Instances { node: Some(node.to_owned()), service: None })?);
    }
    print_instances(&ps.output, &views, Vec::new())
}

pub(crate) fn update(client: &Client, update: Update) -> Result<(), Error> {
    let availability = update.availability.map(|availability| match availability {
        AvailabilityName::Active => Availability::Active,
        AvailabilityName::Pause => Availability::Pause,
        AvailabilityName::Drain => Availability::Drain,
    });
    let mut patch = NodePatch { availability, label_rm: update.label_rm, ..NodePatch::default() };
    for label in &update.label_add {
        let (key, value) = label
            .split_once('=')
            .ok_or_else(|| Error::new(format!("--label-add {label:?} is not KEY=VALUE")).code(2))?;
        patch.label_add.insert(key.to_owned(), value.to_owned());
    }
    if patch == NodePatch::default() {
        return Err(Error::new("nothing to change").hint("--availability, --label-add, --label-rm").code(2));
    }
    if patch.availability == Some(Availability::Drain) {
        let names = Names { nodes: vec![update.node], dry_run: update.dry_run };
        return drain::update(client, names, update.volumes, &patch);
    }
    if update.volumes.choice().is_some() {
        return Err(Error::new("--move-volumes and --leave-volumes need --availability drain").code(2));
    }
    change(client, &[update.node], &patch, update.dry_run)
}

pub(crate) fn activate(client: &Client, names: &Names) -> Result<(), Error> {
    set(client, names, Availability::Active)
}

pub(crate) fn pause(client: &Client, names: &Names) -> Result<(), Error> {
    set(client, names, Availability::Pause)
}

fn set(client: &Client, names: &Names, availability: Availability) -> Result<(), Error> {
    let patch = NodePatch { availability: Some(availability), ..NodePatch::default() };
    change(client, &names.nodes, &patch, names.dry_run)
}

fn change(client: &Client, nodes: &[String], patch: &NodePatch, dry_run: bool) -> Result<(), Error> {
    each(nodes, |node| {
        let node = node.to_owned();
        if dry_run {
            return Ok(would(&client.call(&request::NodeGet { node })?, patch).join("\n"));
        }
        Ok(client.call(&request::NodePatch { node, body: patch.clone() })?.subject)
    })
}

/// Evicts nodes, continuing with the rest if one fails. Live nodes require `--force`.
pub(crate) fn rm(client: &Client, rm: &Rm) -> Result<(), Error> {
    if rm.theft.compromised {
        let [node] = rm.nodes.as_slice() else {
            return Err(Error::new("--compromised takes one node").hint("run the command for each node").code(2));
        };
        return mesh::recovery::evict(client, node, &rm.theft, rm.dry_run, rm.yes);
    }
    each(&rm.nodes, |node| {
        let view = client.call(&request::NodeGet { node: node.to_owned() })?;
        if matches!(view.liveness, NodeLiveness::Alive | NodeLiveness::Suspect) && !rm.force {
            let hint = format!("on that node: shoal mesh leave; if you cannot access it: shoal node rm --force {node}");
            return Err(Error::new(format!("node {} is not down and can't be removed", view.name)).hint(hint));
        }
        // Unlike the lookup above, an eviction refuses a name that several nodes have.
        let wanted = if view.is_self { view.id.to_string() } else { node.to_owned() };
        let plan = client.call(&request::Evict { node: wanted, dry_run: true, confirm: false })?;
        if rm.dry_run {
            return Ok(format!("{} would be removed\n{}", view.name, plan::preview(&plan)));
        }
        mesh::remove(client, &plan, &view.name, rm.yes, false)?;
        Ok(view.name)
    })
}

/// Describes the effect of `patch` for `--dry-run`.
fn would(view: &NodeView, patch: &NodePatch) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(availability) = patch.availability.filter(|availability| *availability != view.availability) {
        lines.push(format!("{}: {} would become {}", view.name, view.availability.word(), availability.word()));
    }
    for (key, value) in &patch.label_add {
        lines.push(format!("{}: label {key}={value} would be set", view.name));
    }
    for key in &patch.label_rm {
        lines.push(format!("{}: label {key} would be removed", view.name));
    }
    lines
}

fn pretty(view: &NodeView) {
    println!("ID:           {}", view.id);
    println!("Hostname:     {}", view.name);
    println!("Site:         {}", view.site);
    println!("Status:       {}", absent(status(view.liveness), view.absence));
    println!("Availability: {}", view.availability.word());
    println!("Addresses:    {}", view.addresses.join(" "));
    println!("Architecture: {}", view.arch);
    println!("CPUs:         {}", show_cpus(view.capacity.cpu_nanos));
    println!("Memory:       {}", show_memory(view.capacity.memory_bytes));
    println!("Version:      {}", view.version);
    for (key, value) in &view.labels {
        println!("Label:        {key}={value}");
    }
}

/// Formats a host's disk usage as `used/total`.
fn disk(means: &HostCapacity) -> String {
    let used = means.disk_bytes.saturating_sub(means.disk_free_bytes);
    format!("{}/{}", show_memory(used), show_memory(means.disk_bytes))
}

pub(crate) fn ls(client: &Client, ls: &Ls) -> Result<(), Error> {
    if ls.connections {
        return mesh::status::members(client, &ls.output);
    }
    let filters = Filters::new(&ls.filter, &["name", "id", "label", "node.label", "role"])?;
    let mut nodes = client.call(&request::NodeList)?;
    nodes.retain(|view| {
        filters.all(|key, value| match key {
            "name" => view.name.contains(value),
            "id" => view.id.starts_with(value),
            "role" => view.worker == (value == "worker"),
            _ => engine::filter::has_label(&view.labels, value),
        })
    });
    let headings =
        ["ID", "HOSTNAME", "STATUS", "AVAILABILITY", "SITE", "REPLICAS", "CPUS", "MEMORY", "DISK", "VERSION", "HEALTH"];
    ls.output.print(&headings, &nodes, |view| {
        let cpus = format!("{}/{}", show_cpus(view.reserved.cpu_nanos), show_cpus(view.capacity.cpu_nanos));
        let memory = format!("{}/{}", show_memory(view.reserved.memory_bytes), show_memory(view.capacity.memory_bytes));
        Entry {
            id: view.id.to_string(),
            name: view.name.clone(),
            cells: vec![
                format!("{}{}", view.id, ls.output.mark(view.is_self)),
                view.name.clone(),
                absent(status(view.liveness), view.absence),
                view.availability.word().to_owned(),
                view.site.clone(),
                view.instances.to_string(),
                cpus,
                memory,
                view.means.as_ref().map_or_else(|| "-".to_owned(), disk),
                view.version.clone(),
                conditions::cell(&view.conditions),
            ],
        }
    })?;
    ls.output.warn(nodes.iter().flat_map(|view| &view.conditions));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::template::Template;
    use serde_json::json;

    #[test]
    fn a_node_has_dockers_state_and_availability() {
        let view: NodeView = serde_json::from_value(json!({
            "id": "n", "name": "n1", "site": "a", "liveness": "down", "availability": "drain", "labels": {"disk": "ssd"},
            "arch": "amd64", "capacity": {}, "reserved": {}, "instances": 0, "version": "1",
            "addresses": ["/ip4/10.0.0.2/tcp/4700"], "is_self": false,
        }))
        .unwrap();
        let document = document::node::node(&view);
        let template = "{{.Status.State}} {{.Spec.Availability}} {{.Description.Hostname}} {{.Status.Addr}} \
                        {{.ManagerStatus.Addr}} {{.Spec.Labels.disk}}";
        assert_eq!(
            Template::parse(template).unwrap().render(&document).unwrap(),
            "down drain n1 10.0.0.2 10.0.0.2:4700 ssd"
        );
    }
}
