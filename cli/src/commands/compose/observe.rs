//! `compose top`, `stats`, `port`, `events` and `version`.

use super::console;
use super::lifecycle::Services;
use crate::commands::Global;
use crate::commands::container::stats;
use crate::commands::system::events;
use crate::error::Error;
use crate::output::table::aligned_to;
use compose::labels;
use engine::event::Event;
use project::OneOffs;
use serde_json::json;
use std::collections::BTreeMap;

/// Show live resource usage of the project's containers
#[derive(Debug, clap::Args)]
pub(crate) struct Stats {
    #[command(flatten)]
    flags: stats::Flags,
    #[command(flatten)]
    names: Services,
}

/// Print the host address on which a container port is published
#[derive(Debug, clap::Args)]
pub(crate) struct Port {
    /// Number of the replica [default: the lowest that is running]
    #[arg(long, value_name = "N")]
    index: Option<u32>,
    /// Protocol of the port
    #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp"], ignore_case = true)]
    protocol: String,
    /// Service name
    service: String,
    /// Port number inside the container
    private_port: u16,
}

/// Stream events of the project's containers
#[derive(Debug, clap::Args)]
pub(crate) struct Events {
    /// Print one JSON object per event
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    period: events::Period,
    #[command(flatten)]
    names: Services,
}

/// Show the version of docker compose that `shoal compose` is compatible with
#[derive(Debug, clap::Args)]
pub(crate) struct Version {
    /// Output format
    #[arg(short, long, default_value = "pretty", value_parser = ["pretty", "json"])]
    format: String,
    /// Print only the version number
    #[arg(long)]
    short: bool,
}

pub(crate) fn top(global: &Global, args: &Services) -> Result<(), Error> {
    let session = console::open(global, &args.services)?;
    let mut table: Vec<Vec<String>> = Vec::new();
    for member in session.select(&args.services, OneOffs::Include)?.iter().filter(|member| member.is_active()) {
        let number = member.number.map_or_else(|| "-".to_owned(), |number| number.to_string());
        let mut rows = session.engine.top(&member.container, &[])?.into_iter();
        let headings = rows.next().unwrap_or_default();
        if table.is_empty() {
            table.push([vec!["SERVICE".to_owned(), "#".to_owned()], headings].concat());
        }
        table.extend(rows.map(|row| [vec![member.service.clone(), number.clone()], row].concat()));
    }
    print!("{}", aligned_to(0, &table));
    Ok(())
}

pub(crate) fn stats(global: &Global, args: &Stats) -> Result<(), Error> {
    let session = console::open(global, &args.names.services)?;
    stats::show(&session.engine, &args.flags, &|| {
        let members = session.select(&args.names.services, OneOffs::Include)?.into_iter();
        Ok(members.filter(|member| args.flags.all || member.is_active()).map(|member| member.container).collect())
    })
}

pub(crate) fn port(global: &Global, args: &Port) -> Result<(), Error> {
    let session = console::open(global, std::slice::from_ref(&args.service))?;
    let member = session.running(&args.service, args.index)?;
    let attachments = session.engine.attachments(&member.container);
    let address = attachments
        .iter()
        .flat_map(|attachment| &attachment.ports)
        .filter(|port| port.container_port == args.private_port)
        .filter(|port| port.protocol.to_string().eq_ignore_ascii_case(&args.protocol))
        .find_map(|port| Some(std::net::SocketAddr::new(port.host_addresses().into_iter().next()?, port.host_port)));
    let missing = || {
        Error::new(format!("no port {}/{} for container {}", args.private_port, args.protocol, member.name()))
            .hint(format!("`shoal port {}` lists its published ports", member.name()))
    };
    println!("{}", address.ok_or_else(missing)?);
    Ok(())
}

pub(crate) fn events(global: &Global, args: &Events) -> Result<(), Error> {
    let services = &args.names.services;
    let session = console::open(global, services)?;
    events::stream(&session.engine, &args.period, &mut |event| {
        let label = |key: &str| event.attributes.get(key).map_or("", String::as_str);
        let service = label(labels::SERVICE);
        let is_named = services.is_empty() || services.iter().any(|name| name == service);
        let is_ours = event.kind == "container" && label(labels::PROJECT) == session.name;
        if is_ours && is_named && label(labels::ONE_OFF) != "True" {
            println!("{}", event_line(event, service, args.json));
        }
        Ok(())
    })
}

fn event_line(event: &Event, service: &str, as_json: bool) -> String {
    let attributes: BTreeMap<_, _> =
        event.attributes.iter().filter(|(key, _)| !key.starts_with(labels::PREFIX)).collect();
    let time = text::time::rfc3339(event.time);
    let id = &event.id;
    let action = &event.action;
    if as_json {
        let line = json!({
            "time": time, "type": "container", "service": service, "id": id, "action": action, "attributes": attributes,
        });
        return line.to_string();
    }
    // Cut the timestamp after the microseconds (26 characters), as docker compose does.
    let time: String = time.replace('T', " ").chars().take(26).collect();
    let attributes: Vec<String> = attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
    format!("{time} container {action} {id} ({})", attributes.join(", "))
}

pub(crate) fn version(_global: &Global, args: &Version) -> Result<(), Error> {
    let version = labels::COMPATIBLE_VERSION;
    let own = env!("CARGO_PKG_VERSION");
    match (args.short, args.format.as_str()) {
        (true, _) => println!("{version}"),
        (false, "json") => println!("{}", json!({"version": format!("v{version}"), "shoal": own})),
        (false, _) => println!("shoal {own}, compatible with Docker Compose version v{version}"),
    }
    Ok(())
}
