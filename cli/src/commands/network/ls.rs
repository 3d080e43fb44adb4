//! `network ls`.

use crate::commands::Global;
use crate::commands::connection::direct_client;
use crate::commands::container::open;
use crate::error::Error;
use crate::output::{Column, Format, labels};
use clap::Args;
use client::view::NetworkView;
use client::{Client, request};
use container::overlay::NETWORK;
use docker::document::network::Entry;
use engine::filter::{ListFilter, Subject};
use network::Overlays;
use serde_json::{Value, json};

/// List networks
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Filter networks (keys: name, id, driver, label, scope, type=custom|builtin,
    /// dangling=true|false)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Print only IDs
    #[arg(short, long)]
    quiet: bool,
    /// Do not truncate IDs
    #[arg(long)]
    no_trunc: bool,
}

const COLUMNS: [Column; 4] = [("ID", "NETWORK ID"), ("Name", "NAME"), ("Driver", "DRIVER"), ("Scope", "SCOPE")];
const MORE: [Column; 4] =
    [("CreatedAt", "CREATED AT"), ("IPv6", "IPV6"), ("Internal", "INTERNAL"), ("Labels", "LABELS")];

/// Lists the networks.
pub(crate) fn run(global: &Global, args: &Ls) -> Result<(), Error> {
    let filter = ListFilter::networks(&args.filter).map_err(super::invalid_filter)?;
    let rows = match direct_client() {
        Some(client) => overlays(&client, &filter)?,
        None => Entry::list(&open(global)?, &filter)?,
    };
    let short = |id: &String| if args.no_trunc { id.clone() } else { id.chars().take(12).collect() };
    if args.quiet && args.format.is_none() {
        rows.iter().for_each(|row| println!("{}", short(&row.id)));
        return Ok(());
    }
    let rows: Vec<Value> = rows
        .iter()
        .map(|row| {
            json!({
                "ID": short(&row.id),
                "Name": row.name,
                "Driver": row.driver,
                "Scope": row.scope(),
                "CreatedAt": text::time::rfc3339(row.created()),
                "IPv6": row.stored.as_ref().is_some_and(|network| network.ipv6).to_string(),
                "Internal": row.stored.as_ref().is_some_and(|network| network.internal).to_string(),
                "Labels": labels(&row.labels),
                "Label": row.labels,
            })
        })
        .collect();
    print!("{}", Format::parse(args.format.as_deref())?.render(&rows, &COLUMNS, &MORE)?);
    Ok(())
}

/// Returns the overlay networks that a node shows to the caller, sorted by name.
pub(super) fn overlays(client: &Client, filter: &ListFilter) -> Result<Vec<Entry>, Error> {
    let mut networks = Vec::new();
    for NetworkView { network, services, containers, warnings: _ } in client.call(&request::NetworkList)? {
        let built_in = network.name == NETWORK;
        let is_unused = !built_in && services.is_empty() && containers.is_empty();
        let subject = Subject {
            id: &network.id,
            name: &network.name,
            driver: "overlay",
            scope: "swarm",
            labels: &network.labels,
            built_in,
        };
        if filter.fits(&subject) && filter.dangling.is_none_or(|dangling| dangling == is_unused) {
            networks.push(network);
        }
    }
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    let overlays = Overlays { networks, ..Overlays::default() };
    Ok(overlays.records().map(Entry::from).collect())
}
