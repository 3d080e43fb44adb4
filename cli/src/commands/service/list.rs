//! `shoal service ls|ps|inspect`, with docker-compatible output.

use super::networks;
use crate::commands::connection::HostFlag;
use crate::error::Error;
use crate::output::conditions;
use crate::output::listing::{Entry, Filters, Inspection, Output, short, shown_image};
use clap::Args;
use client::convergence::{job_progress, state_word};
use client::view::{InstanceView, ServiceView};
use client::{Client, request};
use container::MountKind;
use docker::document::service::service;
use engine::filter::has_label;
use service::random::is_id;
use service::{Phase, Port, PortMode, ServiceSpec};
use std::time::Duration;
use text::quantity::show_ago;

/// List services
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Filter services (keys: id, name, label, mode)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    #[command(flatten)]
    output: Output,
}

/// List the instances of services
#[derive(Debug, Args)]
pub(crate) struct Ps {
    /// Service names or IDs
    #[arg(required = true)]
    services: Vec<String>,
    /// Filter instances (keys: id, name, node, desired-state=running|shutdown)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    #[command(flatten)]
    output: Output,
}

/// Show details of services
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Service names or IDs
    #[arg(required = true)]
    services: Vec<String>,
    /// Print a human-readable summary instead of JSON
    #[arg(long, conflicts_with_all = ["format", "output"])]
    pretty: bool,
    #[command(flatten)]
    how: Inspection,
}

/// Lists services.
pub(crate) fn ls(client: &Client, ls: &Ls) -> Result<(), Error> {
    let filters = Filters::new(&ls.filter, &["name", "label", "mode", "id"])?;
    let mut services = client.call(&request::ServiceList)?;
    services.retain(|view| {
        let spec = &view.service.spec;
        filters.all(|key, value| match key {
            "name" => spec.name.contains(value),
            "id" => is_id(&view.service.id, value),
            "mode" => mode(view) == value,
            _ => has_label(&spec.labels, value),
        })
    });
    print_services(&ls.output, &services)
}

/// Prints services in the format of `docker service ls`.
pub(crate) fn print_services(output: &Output, services: &[ServiceView]) -> Result<(), Error> {
    print!("{}", services_text(output, services)?);
    output.warn(services.iter().flat_map(|view| &view.conditions));
    Ok(())
}

fn services_text(output: &Output, services: &[ServiceView]) -> Result<String, Error> {
    let entries: Vec<Entry> = services
        .iter()
        .map(|view| Entry {
            id: view.service.id.clone(),
            name: view.service.spec.name.clone(),
            cells: vec![
                tail_of(&view.service.id, output.no_trunc),
                view.service.spec.name.clone(),
                mode(view).to_owned(),
                replicas(view),
                shown_image(&view.service.spec.template.container.image, output.no_trunc),
                ports(&view.service.spec.ports),
                conditions::cell(&view.conditions),
            ],
        })
        .collect();
    output.text(&["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS", "HEALTH"], &entries, services)
}

/// Names each source of a bind mount that this host lacks, before any instance of `spec` starts.
/// This is only a warning, because other nodes may have the path.
pub(crate) fn warn_of_missing_sources(spec: &ServiceSpec, at: &HostFlag) {
    let binds =
        spec.template.container.mounts.iter().filter(|mount| mount.kind == MountKind::Bind && !mount.create_source);
    // A path with a placeholder is only known once an instance has been placed.
    for path in binds.map(|mount| &mount.source).filter(|path| at.is_here() && !path.contains("{{")) {
        if std::fs::exists(path).is_ok_and(|exists| !exists) {
            eprintln!("WARNING: this node lacks {path}; {} only starts on nodes that have it", spec.name);
        }
    }
}

/// Prints the warnings that the node returned for a change.
pub(crate) fn warn(view: &ServiceView) {
    view.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
}

fn mode(view: &ServiceView) -> &'static str {
    view.service.spec.mode_name()
}

/// Formats the column `REPLICAS` as docker does: `2/3`, or `0/1 (1/1 completed)` for a job.
fn replicas(view: &ServiceView) -> String {
    if view.schedule.is_some() {
        return format!("{} running", view.running);
    }
    let Some(job) = view.job else { return format!("{}/{}", view.running, view.wanted) };
    let mode = view.service.spec.mode;
    let at_a_time = match mode.max_concurrent().or_else(|| mode.replicas()) {
        Some(limit) => limit.to_string(),
        None => job.total.saturating_sub(job.completed + job.failed).to_string(),
    };
    format!("{}/{at_a_time} ({})", view.running, job_progress(job))
}

/// Shortens an ID to its last 12 characters. The first characters encode a timestamp, so they are
/// too similar to tell IDs apart.
fn tail_of(id: &str, no_trunc: bool) -> String {
    String::from(if no_trunc { id } else { service::random::short_id(id) })
}

fn ports(ports: &[Port]) -> String {
    let text = |port: &Port| {
        let host = if port.mode == PortMode::Host { " (host)" } else { "" };
        format!("{}{host}", mapping(port))
    };
    ports.iter().map(text).collect::<Vec<_>>().join(", ")
}

/// Formats a port as `*:8080->80/tcp`, with the host address in place of `*` if it has one.
fn mapping(port: &Port) -> String {
    let outside = match port.host_ip {
        Some(address) => std::net::SocketAddr::new(address, port.published).to_string(),
        None => format!("*:{}", port.published),
    };
    format!("{outside}->{}/{}", port.target, port.protocol)
}

/// Lists instances.
pub(crate) fn ps(client: &Client, ps: &Ps) -> Result<(), Error> {
    ps_of(client, &ps.services, &ps.filter, &ps.output)
}

/// Lists the instances of `services`. Like Docker Swarm, adds a pending entry with the reason if a
/// replica cannot be scheduled.
pub(crate) fn ps_of(client: &Client, services: &[String], filter: &[String], output: &Output) -> Result<(), Error> {
    let mut all = Vec::new();
    let mut pending = Vec::new();
    for service in services {
        let instances = client.call(&request::Instances { service: Some(service.to_owned()), node: None })?;
        let view = client.call(&request::ServiceGet { name: service.to_owned() })?;
        if let Some(why) = &view.no_fit {
            let taken = |number: &usize| {
                let name = format!("{}.{number}", view.service.spec.name);
                instances.iter().any(|instance| instance.name == name && instance.desired)
            };
            let free = (1..=view.wanted).find(|number| !taken(number)).filter(|_| mode(&view) == "replicated");
            let number = free.map_or_else(String::new, |number| format!(".{number}"));
            pending.push(Entry {
                id: String::new(),
                name: format!("{}{number}", view.service.spec.name),
                cells: vec![
                    String::new(),
                    format!("{}{number}", view.service.spec.name),
                    shown_image(&view.service.spec.template.container.image, output.no_trunc),
                    String::new(),
                    "Running".to_owned(),
                    "Pending".to_owned(),
                    format!("\"{why}\""),
                    String::new(),
                ],
            });
        }
        all.extend(instances);
        output.warn(&view.conditions);
    }
    let filters = Filters::new(filter, &["node", "name", "desired-state", "id"])?;
    all.retain(|view| {
        filters.all(|key, value| match key {
            "node" => view.node_name == value || view.instance.node.starts_with(value),
            "name" => view.name.contains(value),
            "id" => is_id(&view.instance.id, value),
            _ => view.desired == (value == "running"),
        })
    });
    if !filter.is_empty() || output.quiet {
        pending.clear();
    }
    print_instances(output, &all, pending)
}

/// Prints instances in the format of `docker service ps`, and then the `pending` replicas. Each
/// replica's current instance comes first, followed by its other instances prefixed with `\_`.
pub(crate) fn print_instances(output: &Output, views: &[InstanceView], pending: Vec<Entry>) -> Result<(), Error> {
    let mut last = String::new();
    let entries: Vec<Entry> = views
        .iter()
        .map(|view| {
            let row = &view.instance;
            let name = if view.name == last { format!(" \\_ {}", view.name) } else { view.name.clone() };
            last.clone_from(&view.name);
            let state = match row.phase {
                Phase::Running if row.unready.is_some() || row.health == container::HealthStatus::Unhealthy => {
                    "Not ready".to_owned()
                }
                Phase::Running if !row.works() => "Starting (health)".to_owned(),
                phase => phase.word().to_owned(),
            };
            let node_word = match view.node_liveness {
                _ if view.node_away && !row.phase.ended() => " (node away)",
                service::NodeLiveness::Down if !row.phase.ended() => " (node down)",
                _ => "",
            };
            let error = match (row.phase, row.exit_code) {
                (Phase::Failed, Some(code)) if row.message.is_empty() => format!("\"task: non-zero exit ({code})\""),
                (Phase::Failed, _) => format!("\"{}\"", row.message),
                _ if row.preempted_by.is_some() => {
                    format!("\"{}: {}\"", row.message, row.preempted_by.as_deref().unwrap_or_default())
                }
                (Phase::Running, _) => row.unready.as_ref().map(|cause| format!("\"{cause}\"")).unwrap_or_default(),
                _ => String::new(),
            };
            let age = show_ago(Duration::from_millis(view.age_ms)).to_lowercase();
            let waits = row.phase == Phase::Preparing && view.desired && !row.message.is_empty();
            let awaited = if waits { format!(", {}", row.message) } else { String::new() };
            let host_ports: Vec<String> = row.host_ports.iter().map(mapping).collect();
            Entry {
                id: row.id.clone(),
                name: view.name.clone(),
                cells: vec![
                    tail_of(&row.id, output.no_trunc),
                    name,
                    shown_image(&row.image, output.no_trunc),
                    view.node_name.clone(),
                    if view.desired { "Running" } else { "Shutdown" }.to_owned(),
                    format!("{state} {age}{node_word}{awaited}"),
                    if output.no_trunc { error } else { shortened(&error) },
                    host_ports.join(","),
                ],
            }
        })
        .chain(pending)
        .collect();
    let headings = ["ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS"];
    print!("{}", output.text(&headings, &entries, views)?);
    Ok(())
}

/// Shortens a long error in the middle, because its reason is at the end.
fn shortened(error: &str) -> String {
    const HEAD_CHARS: usize = 20;
    const TAIL_CHARS: usize = 40;
    let count = error.chars().count();
    if count <= HEAD_CHARS + TAIL_CHARS {
        return error.to_owned();
    }
    error.chars().take(HEAD_CHARS - 1).chain(['…']).chain(error.chars().skip(count - TAIL_CHARS)).collect()
}

/// Prints the details of services.
pub(crate) fn inspect(client: &Client, inspect: &Inspect) -> Result<(), Error> {
    let mut views = Vec::new();
    for service in &inspect.services {
        views.push(client.call(&request::ServiceGet { name: service.to_owned() })?);
    }
    if !inspect.pretty {
        let mut catalog = networks::catalog(client, true)?;
        // The documents refer to networks by name, as they do to secrets and configs.
        catalog.overlays.networks.iter_mut().for_each(|overlay| overlay.id.clone_from(&overlay.name));
        inspect.how.print(&views, |view| service(view, &catalog))?;
        return Ok(());
    }
    for view in &views {
        pretty(view);
    }
    Ok(())
}

fn pretty(view: &ServiceView) {
    let spec = &view.service.spec;
    println!("ID:           {}", view.service.id);
    println!("Name:         {}", spec.name);
    println!("Mode:         {}", mode(view));
    println!("Replicas:     {}/{}", view.running, view.wanted);
    let revisions = view.service.revisions(service::history::RevisionOutcome::Unknown);
    let number = revisions.last().map_or(view.service.generation, |current| current.number);
    println!("Revision:     {number} (template {})", short(&view.revision, false));
    println!("Image:        {}", spec.template.container.image);
    if !spec.template.container.args.is_empty() {
        println!("Args:         {}", spec.template.container.args.join(" "));
    }
    for file in &spec.template.files {
        let template = if file.rendering.is_some() { ", a template" } else { "" };
        println!("File:         {} ({} {}{template})", file.path(), file.kind, file.source);
    }
    if let Some(access) = spec.template.container.annotations.get(container::consul::ANNOTATION) {
        println!("Consul's API: {access}");
    }
    if let Some(policy) = &spec.backup {
        let targets: Vec<String> = policy.targets().iter().map(ToString::to_string).collect();
        println!("Backup:       {} to {}, keeps {}", policy.schedule, targets.join(", "), policy.retention());
    }
    for backup in &view.backups {
        println!("Last backup:  {}", crate::output::backups::line(backup));
    }
    for constraint in &spec.placement.constraints {
        println!("Constraint:   {constraint}");
    }
    if !spec.placement.sites.is_empty() {
        println!("Sites:        {}", spec.placement.sites.join(", then "));
    }
    networks::describe(spec).for_each(|network| println!("Network:      {network}"));
    if !spec.aliases.is_empty() {
        println!("Aliases:      {}", spec.aliases.join(", "));
    }
    if !spec.ports.is_empty() {
        println!("Ports:        {}", ports(&spec.ports));
    }
    for route in &spec.routes {
        let targets: Vec<String> = route.targets.iter().map(|target| target.endpoint.to_string()).collect();
        println!("Route:        {} -> {}", route.rule, targets.join(", "));
    }
    if let Some(ready) = &spec.template.ready {
        println!("Ready check:  {ready}");
    }
    if let Some(rollout) = &view.rollout {
        println!("UpdateStatus: {} {}", state_word(rollout.state), rollout.message);
    }
    if let Some(why) = &view.no_fit {
        println!("Waiting:      {why}");
    }
    println!("Promise:      {}", view.guarantee);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::template::Template;
    use serde_json::json;
    use service::Mode;

    #[test]
    fn common_docker_templates_work() {
        let mut spec = ServiceSpec::new("web", "shop/web:1");
        spec.ports = vec![Port::new(8080, 80)];
        spec.template.restart.delay_ms = 5_000;
        let view: ServiceView = serde_json::from_value(json!({
            "service": {"v": 1, "id": "i1", "generation": 3, "spec": spec, "created_ms": 0, "updated_ms": 0},
            "revision": "r", "running": 2, "wanted": 3, "current": 2, "guarantee": "",
        }))
        .unwrap();
        let document = service(&view, &docker::document::catalog::Catalog::default());
        for (template, wanted) in [
            ("{{.Spec.Name}}", "web"),
            ("{{.Spec.TaskTemplate.ContainerSpec.Image}}", "shop/web:1"),
            ("{{.Spec.Mode.Replicated.Replicas}}", "1"),
            ("{{range .Endpoint.Ports}}{{.PublishedPort}}{{end}}", "8080"),
            ("{{.Spec.TaskTemplate.RestartPolicy.Delay}}", "5000000000"),
            ("{{.Version.Index}}", "3"),
            ("{{if .UpdateStatus}}x{{else}}none{{end}}", "none"),
        ] {
            assert_eq!(Template::parse(template).unwrap().render(&document).unwrap(), wanted, "{template}");
        }
    }

    #[test]
    fn replicas_of_a_job_show_its_results() {
        let shown = |mode: serde_json::Value| {
            let spec = serde_json::json!({"name": "batch", "mode": mode, "template": {"image": "a"}});
            let view = serde_json::json!({
                "service": {"v": 2, "id": "sid", "generation": 1, "spec": spec, "created_ms": 0, "updated_ms": 0},
                "revision": "r", "running": 1, "wanted": 5, "current": 1, "guarantee": "",
                "job": {"total": 5, "completed": 3, "failed": 1},
            });
            replicas(&serde_json::from_value(view).expect("a view"))
        };
        let job = serde_json::json!({"replicated-job": {"completions": 5, "max_concurrent": 2}});
        assert_eq!(shown(job), "1/2 (3/5 completed, 1 failed)");
        assert_eq!(shown("global-job".into()), "1/1 (3/5 completed, 1 failed)");
    }

    #[test]
    fn a_long_error_keeps_its_end() {
        let error = "GET /healthz on port 8000 failed three times in a row, the last time with status 500";
        assert!(shortened(error).starts_with("GET /healthz") && shortened(error).ends_with("with status 500"));
    }

    #[test]
    fn a_pinned_image_is_shown_by_its_tag() {
        assert_eq!(shown_image("a.b:5000/x:1@sha256:ab", false), "a.b:5000/x:1");
        assert_eq!(shown_image("a.b:5000/x:1@sha256:ab", true), "a.b:5000/x:1@sha256:ab");
        assert_eq!(shown_image("a.b:5000/x@sha256:ab", false), "a.b:5000/x@sha256:ab");
        assert_eq!(shown_image("x:1", false), "x:1");
    }

    #[test]
    fn the_table_of_services() {
        let view = |id: &str, spec: serde_json::Value, running: usize, wanted: usize| -> ServiceView {
            serde_json::from_value(serde_json::json!({
                "service": {"v": 1, "id": id, "generation": 1, "spec": spec, "created_ms": 0, "updated_ms": 0},
                "revision": "r", "running": running, "wanted": wanted, "current": running, "guarantee": "",
            }))
            .expect("a view")
        };
        let mut web = service::ServiceSpec::new("web", "docker.io/library/nginx:1.27@sha256:ab");
        web.mode = Mode::Replicated { replicas: 3 };
        let mut agent = service::ServiceSpec::new("agent", "quay.io/agent:2");
        agent.mode = Mode::Global;
        let services = [
            view("4f5c1a2b3c4d5e6f7a8b", serde_json::to_value(web).expect("JSON"), 2, 3),
            view("0a1b2c3d4e5f6a7b8c9d", serde_json::to_value(agent).expect("JSON"), 5, 5),
        ];
        insta::assert_snapshot!(services_text(&Output::default(), &services).expect("a table"));
    }
}
