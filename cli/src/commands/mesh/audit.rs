//! `shoal mesh audit`: prints the audit log.
//!
//! Each node keeps its last 1000 entries and 500 older ones. Entries of evicted nodes are retained.

use crate::error::Error;
use crate::output::listing::{Entry, Output};
use clap::Args;
use client::{Client, request};
use serde_json::Value;

/// Show the audit log of changes to the mesh, oldest first
#[derive(Debug, Args)]
pub(crate) struct Audit {
    /// Show only changes made through this node (name or ID)
    node: Option<String>,
    #[command(flatten)]
    output: Output,
}

/// Prints the audit log.
pub(crate) fn run(client: &Client, audit: &Audit) -> Result<(), Error> {
    let members = client.call(&request::Members)?;
    let mut rows: Vec<Value> =
        client.call_as(&request::Rows { table: p2p::table::Table::AUDIT.to_string(), prefix: None, watch: false })?;
    rows.retain(|row| row["deleted"] != true);
    rows.sort_by_key(|row| row["body"]["at_ms"].as_u64());
    let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
    let writer = |row: &Value| {
        let member = members.iter().find(|view| row["writer"] == view.member.id.to_string());
        member.map_or_else(|| text(&row["writer"]), |view| view.member.name.clone())
    };
    rows.retain(|row| audit.node.as_ref().is_none_or(|node| *node == writer(row) || row["writer"] == *node));
    audit.output.print(&["TIME", "NODE", "WHO", "FROM", "WHAT"], &rows, |row| {
        let body = &row["body"];
        let time = text::time::rfc3339(body["at_ms"].as_u64().unwrap_or(0).saturating_mul(1_000_000));
        let cells = vec![time, writer(row), text(&body["who"]), text(&body["from"]), text(&body["what"])];
        Entry { id: text(&row["id"]), name: writer(row), cells }
    })
}
