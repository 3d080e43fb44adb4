//! `shoal forward`: sends the metrics or logs of all nodes to other systems.

use crate::commands::Names;
use crate::commands::alert::receiver::read_text;
use crate::error::Error;
use crate::output::listing::{Entry, Output};
use crate::output::{each, warn};
use clap::{Args, ValueEnum};
use client::view::{ForwardAsk, ForwardProtocol, ForwardView};
use client::{Client, request};
use std::path::PathBuf;
use std::time::Duration;
use text::quantity::show_duration;
use text::words::printable;

/// Send the metrics or logs of all nodes to Prometheus, Loki or a compatible system
///
/// Each node sends its own data, and catches up after an outage.
///
/// Example: shoal forward create prometheus http://10.0.0.9:9090/api/v1/write
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Name of the target
    name: String,
    /// URL of the target. It may name a user, but the password belongs in --password-file
    url: String,
    /// Protocol of the target [default: loki if the path ends with /loki/api/v1/push, else
    /// remote-write]
    #[arg(long, value_enum)]
    protocol: Option<Protocol>,
    /// Send only the series that match this selector, or the log lines that match this search
    #[arg(long, value_name = "QUERY")]
    filter: Option<String>,
    /// Read the password from this file, or from stdin with `-`. If the URL has no user, it is sent
    /// as a bearer token
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Tenant of Mimir or Loki, which is sent in the header X-Scope-OrgID
    #[arg(long, value_name = "ID")]
    tenant: Option<String>,
    /// Trust only the certificate authorities in this PEM file
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Allow a password for a URL without TLS
    #[arg(long)]
    allow_plaintext: bool,
    /// Replace the target with this name, and continue with the data that it has not received
    #[arg(long)]
    replace: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Protocol {
    /// Metrics, by Prometheus's remote write 1.0
    RemoteWrite,
    /// Logs, by Loki's push API
    Loki,
}

pub(crate) fn add(client: &Client, add: Add) -> Result<(), Error> {
    let Add { name, url, protocol, filter, password_file, tenant, ca_file, allow_plaintext, replace } = add;
    let protocol = protocol.map(|protocol| match protocol {
        Protocol::RemoteWrite => ForwardProtocol::RemoteWrite,
        Protocol::Loki => ForwardProtocol::Loki,
    });
    let password = password_file.as_deref().map(read_text).transpose()?;
    let ca = ca_file.as_deref().map(read_text).transpose()?;
    let body = ForwardAsk { name, url, protocol, filter, password, tenant, ca, allow_plaintext, replace };
    println!("{}", client.call(&request::ForwardAdd { body })?.subject);
    Ok(())
}

pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let list = client.call(&request::ForwardList)?;
    output.print(&["NAME", "DATA", "TARGET", "FILTER", "LAG", "DROPPED", "STATE"], &list.targets, entry)?;
    let troubles = list.targets.iter().filter_map(|view| {
        let failure = view.nodes.iter().find_map(|each| Some((each, "failed to send", each.error.as_ref()?)));
        let loss = || view.nodes.iter().find_map(|each| Some((each, "last dropped data", each.last_drop.as_ref()?)));
        let (progress, verb, reason) = failure.or_else(loss)?;
        Some(printable(&format!("{}: {} {verb}: {reason}", view.name, progress.node)))
    });
    warn(&list.warnings.iter().cloned().chain(troubles).collect::<Vec<_>>());
    Ok(())
}

pub(crate) fn rm(client: &Client, Names { names }: &Names) -> Result<(), Error> {
    each(names, |name| Ok(client.call(&request::ForwardRemove { name: name.to_owned() })?.subject))
}

fn entry(view: &ForwardView) -> Entry {
    let ForwardView { name, protocol, origin, filter, nodes } = view;
    let data = match protocol {
        ForwardProtocol::RemoteWrite => "metrics",
        ForwardProtocol::Loki => "logs",
    };
    let lag = nodes.iter().map(|progress| Duration::from_secs(progress.lag_ms / 1_000)).max();
    let state = match nodes.iter().filter(|progress| progress.error.is_some()).count() {
        0 if nodes.is_empty() => "starting".to_owned(),
        0 if nodes.iter().any(|progress| progress.dropped > 0) => "has dropped data".to_owned(),
        0 if nodes.iter().any(|progress| progress.has_delivered) => "ok".to_owned(),
        0 => "nothing sent yet".to_owned(),
        count => format!("retrying on {count} of {} nodes", nodes.len()),
    };
    let cells = vec![
        name.clone(),
        data.to_owned(),
        printable(origin),
        printable(filter.as_deref().unwrap_or("-")),
        lag.map_or_else(|| "-".to_owned(), show_duration),
        nodes.iter().map(|progress| progress.dropped).fold(0, u64::saturating_add).to_string(),
        state,
    ];
    Entry { id: name.clone(), name: name.clone(), cells }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::view::ForwardProgress;

    #[test]
    fn a_target_is_ok_only_if_it_has_accepted_data_and_refused_none() {
        for (has_delivered, dropped, state) in [
            (false, 0, "nothing sent yet"),
            (true, 0, "ok"),
            (false, 1, "has dropped data"),
            (true, 1, "has dropped data"),
        ] {
            let view = ForwardView {
                name: "loki".to_owned(),
                protocol: ForwardProtocol::Loki,
                origin: "http://loki:3100".to_owned(),
                filter: None,
                nodes: vec![ForwardProgress { has_delivered, dropped, ..ForwardProgress::default() }],
            };
            assert_eq!(entry(&view).cells.last().unwrap(), state);
        }
    }
}
