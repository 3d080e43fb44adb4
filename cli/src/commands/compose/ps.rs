//! `compose ps`, `ls` and `images`: tables of containers, projects and images.

use super::console;
use super::lifecycle::Services;
use crate::commands::Global;
use crate::commands::container::{open, ps};
use crate::commands::image::list::since;
use crate::error::Error;
use crate::output::table::aligned_to;
use crate::output::{Column, Format};
use compose::labels;
use engine::Engine;
use engine::host::images::{created, size};
use oci::Reference;
use project::Member;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use text::quantity::show_size;

/// The values of `--status`.
const STATUSES: [&str; 7] = ["paused", "restarting", "removing", "running", "dead", "created", "exited"];
/// Minimum column width of `ls` and `images`, as in docker compose.
const WIDTH_MIN: usize = 20;

/// List the containers of the project
#[derive(Debug, clap::Args)]
pub(crate) struct Ps {
    /// Include stopped containers and those created by `compose run`
    #[arg(short, long)]
    all: bool,
    /// Filter containers (keys: status)
    #[arg(long, value_name = "KEY=VALUE", value_parser = status_filter)]
    filter: Option<String>,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Do not truncate IDs and commands
    #[arg(long)]
    no_trunc: bool,
    /// Include containers of services that are not in the compose file
    #[arg(long, value_name = "BOOL", default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    orphans: bool,
    /// Print only IDs
    #[arg(short, long)]
    quiet: bool,
    /// Print only service names
    #[arg(long = "services")]
    service_names: bool,
    /// Show only containers with this status (can be repeated)
    #[arg(long, value_parser = STATUSES)]
    status: Vec<String>,
    #[command(flatten)]
    names: Services,
}

/// List the compose projects of this host
#[derive(Debug, clap::Args)]
pub(crate) struct Ls {
    /// Include stopped projects
    #[arg(short, long)]
    all: bool,
    /// Show only projects whose name contains TEXT
    #[arg(long, value_name = "name=TEXT", value_parser = name_filter)]
    filter: Vec<String>,
    /// Output format
    #[arg(long, default_value = "table", value_parser = ["table", "json"])]
    format: String,
    /// Print only project names
    #[arg(short, long)]
    quiet: bool,
}

/// List the images of the project's containers
#[derive(Debug, clap::Args)]
pub(crate) struct Images {
    /// Output format
    #[arg(long, default_value = "table", value_parser = ["table", "json"])]
    format: String,
    /// Print only image IDs
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    names: Services,
}

fn status_filter(text: &str) -> Result<String, String> {
    let status = text.strip_prefix("status=").filter(|status| STATUSES.contains(status));
    status.map(str::to_owned).ok_or_else(|| format!("expected status={}", STATUSES.join("|")))
}

fn name_filter(text: &str) -> Result<String, String> {
    text.strip_prefix("name=").map(str::to_owned).ok_or_else(|| "expected name=TEXT".to_owned())
}

const COLUMNS: [Column; 7] = [
    ("Name", "NAME"),
    ("Image", "IMAGE"),
    ("Command", "COMMAND"),
    ("Service", "SERVICE"),
    ("RunningFor", "CREATED"),
    ("Status", "STATUS"),
    ("Ports", "PORTS"),
];

/// Further columns that a `--format` template can select, besides those of `shoal ps`.
const MORE: [Column; 4] =
    [("Project", "PROJECT"), ("Health", "HEALTH"), ("ExitCode", "EXIT CODE"), ("Publishers", "PUBLISHERS")];

pub(crate) fn ps(global: &Global, args: &Ps) -> Result<(), Error> {
    let services = &args.names.services;
    let session = console::open(global, services)?;
    let statuses: Vec<&str> = args.status.iter().chain(&args.filter).map(String::as_str).collect();
    let mut members = session.members()?;
    members.retain(|member| {
        let has_status = match statuses.is_empty() {
            true => args.all || member.is_active(),
            false => statuses.contains(&member.status().as_str()),
        };
        let is_named = services.is_empty() || services.contains(&member.service);
        let is_declared = args.orphans || session.graph.contains(&member.service);
        has_status && is_named && is_declared && (args.all || !member.is_one_off())
    });
    members.sort_by(|a, b| a.name().cmp(b.name()));
    if args.quiet {
        members.iter().for_each(|member| println!("{}", member.id()));
    } else if args.service_names {
        let names: BTreeSet<&String> = members.iter().map(|member| &member.service).collect();
        names.iter().for_each(|name| println!("{name}"));
    } else {
        let with_size = args.format.as_deref().is_some_and(|format| format.contains(".Size"));
        let rows: Vec<Value> =
            members.iter().map(|member| row(&session.engine, member, args.no_trunc, with_size)).collect();
        let known = [&MORE[..], &ps::COLUMNS, &ps::MORE].concat();
        print!("{}", Format::parse(args.format.as_deref())?.render(&rows, &COLUMNS, &known)?);
        if args.format.is_none() {
            super::up::warn_of_backups(&session, &members);
        }
    }
    Ok(())
}

/// Returns the fields of `shoal ps` and those that docker compose adds.
fn row(engine: &Engine, member: &Member, no_trunc: bool, with_size: bool) -> Value {
    let state = &member.container.state;
    let mut row = ps::row(engine, &member.container, no_trunc, with_size, kernel::time::now());
    row["Name"] = member.name().into();
    row["Project"] = member.project.as_str().into();
    row["Service"] = member.service.as_str().into();
    row["Health"] =
        state.health.as_ref().filter(|_| member.is_active()).map_or("", |health| health.status.as_str()).into();
    row["ExitCode"] = if member.is_active() { 0 } else { state.exit_code }.into();
    row["Publishers"] = publishers(engine, member).into();
    row
}

/// Returns the published and exposed ports of a container, ordered by container port.
fn publishers(engine: &Engine, member: &Member) -> Vec<Value> {
    let attachments = if member.is_active() { engine.endpoints(&member.container) } else { Vec::new() };
    let mut ports = BTreeSet::new();
    for port in attachments.iter().flat_map(|attachment| &attachment.ports) {
        for address in port.host_addresses() {
            ports.insert((port.container_port, port.protocol, address.to_string(), port.host_port));
        }
    }
    let record = &member.container.record;
    for (target, protocol) in record.declared_ports().filter(|_| !attachments.is_empty()) {
        if !ports.iter().any(|known| (known.0, known.1) == (target, protocol)) {
            ports.insert((target, protocol, String::new(), 0));
        }
    }
    let publisher = |(target, protocol, address, published): (u16, container::Protocol, String, u16)| json!({"URL": address, "TargetPort": target, "PublishedPort": published, "Protocol": protocol.to_string()});
    ports.into_iter().map(publisher).collect()
}

pub(crate) fn ls(global: &Global, args: &Ls) -> Result<(), Error> {
    let mut projects: BTreeMap<String, Vec<Member>> = BTreeMap::new();
    for member in Member::all(&open(global)?, &console::Console(global.clone()))? {
        let is_named = args.filter.is_empty() || args.filter.iter().any(|text| member.project.contains(text));
        if is_named && (args.all || member.is_active()) {
            projects.entry(member.project.clone()).or_default().push(member);
        }
    }
    let rows = projects.iter().map(|(name, members)| [name.clone(), status_counts(members), config_files(members)]);
    if args.quiet {
        projects.keys().for_each(|name| println!("{name}"));
    } else if args.format == "json" {
        let rows = rows.map(|[name, status, files]| json!({"Name": name, "Status": status, "ConfigFiles": files}));
        println!("{}", rows.collect::<Value>());
    } else {
        print_table(["NAME", "STATUS", "CONFIG FILES"], rows);
    }
    Ok(())
}

/// Counts containers by status, as in `exited(1), running(2)`.
fn status_counts(members: &[Member]) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for member in members {
        *counts.entry(member.status().as_str()).or_default() += 1;
    }
    counts.iter().map(|(status, count)| format!("{status}({count})")).collect::<Vec<_>>().join(", ")
}

fn config_files(members: &[Member]) -> String {
    let mut files = Vec::new();
    for file in members.iter().flat_map(|member| member.label(labels::CONFIG_FILES).split(',')) {
        if !files.contains(&file) {
            files.push(file);
        }
    }
    files.join(",")
}

pub(crate) fn images(global: &Global, args: &Images) -> Result<(), Error> {
    let services = &args.names.services;
    let session = console::open(global, services)?;
    let mut members = session.members()?;
    members.retain(|member| services.is_empty() || services.contains(&member.service));
    members.sort_by(|a, b| a.name().cmp(b.name()));
    if args.quiet {
        let ids: BTreeSet<&str> = members.iter().map(image_id).collect();
        ids.iter().for_each(|id| println!("{id}"));
        return Ok(());
    }
    let store = session.engine.images()?;
    let mut documents = Vec::new();
    let mut rows = Vec::new();
    for member in &members {
        let record = &member.container.record;
        let image = store.find(&record.image_id)?;
        let reference = record.image.parse::<Reference>().ok();
        let repository = reference.as_ref().map_or_else(|| "<none>".to_owned(), Reference::familiar_name);
        let tag = reference.as_ref().and_then(Reference::tag).unwrap_or("<none>").to_owned();
        let platform = store.platform(&image)?.map(|platform| platform.to_string()).unwrap_or_default();
        let bytes = size(&store, &image);
        documents.push(json!({
            "ID": record.image_id, "ContainerName": member.name(), "Repository": repository, "Tag": tag,
            "Platform": platform, "Size": bytes,
        }));
        let since = since(created(&store.config(&image)?));
        let id = image_id(member).chars().take(12).collect();
        rows.push([member.name().to_owned(), repository, tag, platform, id, show_size(bytes), since]);
    }
    if args.format == "json" {
        println!("{}", Value::from(documents));
    } else {
        print_table(["CONTAINER", "REPOSITORY", "TAG", "PLATFORM", "IMAGE ID", "SIZE", "CREATED"], rows);
    }
    Ok(())
}

/// Returns the hexadecimal digits of the id of a container's image.
fn image_id(member: &Member) -> &str {
    member.container.record.image_id.trim_start_matches("sha256:")
}

fn print_table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) {
    let table: Vec<Vec<String>> = std::iter::once(headings.map(str::to_owned)).chain(rows).map(Vec::from).collect();
    print!("{}", aligned_to(WIDTH_MIN, &table));
}
