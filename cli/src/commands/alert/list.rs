//! `shoal alert ls`.

use crate::error::Error;
use crate::output::listing::{Entry, Output};
use alerts::alert::{ALERTNAME, SEVERITY, SEVERITY_NONE, annotation};
use clap::Args;
use client::view::AlertView;
use client::{Client, request};
use std::time::Duration;
use text::quantity::show_age;

/// List pending and firing alerts
///
/// `--format json` also prints the annotations, such as the last log lines and the next command.
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Include alerts with the severity `none`, such as Watchdog
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    output: Output,
}

pub(crate) fn run(client: &Client, Ls { all, output }: &Ls) -> Result<(), Error> {
    let mut views = client.call(&request::AlertList)?;
    views.retain(|view| *all || view.alert.label(SEVERITY) != SEVERITY_NONE);
    if output.format.as_deref() == Some("json") {
        // Scripts need the labels and annotations as objects, which a table's cell is not.
        for view in &views {
            println!("{}", serde_json::to_string(view)?);
        }
        return Ok(());
    }
    let now_ms = kernel::time::now_ms();
    output.print(&["ALERT", "STATE", "SEVERITY", "SINCE", "LABELS", "SUMMARY"], &views, |view| {
        let alert = &view.alert;
        let age = Duration::from_millis(now_ms.saturating_add_signed(alert.active_ms.saturating_neg()));
        let others = alert.labels.iter().filter(|(name, _)| ![ALERTNAME, SEVERITY].contains(&name.as_str()));
        let labels: Vec<String> = others.map(|(name, value)| format!("{name}={value}")).collect();
        let summary = [annotation::SUMMARY, "description"].iter().find_map(|name| alert.annotations.get(*name));
        let cells = [
            alert.name(),
            &state(view),
            alert.label(SEVERITY),
            &show_age(age),
            &labels.join(" "),
            summary.map_or("", String::as_str),
        ]
        .map(|cell| scheduler::condition::one_line(cell, usize::MAX));
        Entry { id: view.fingerprint.clone(), name: alert.name().to_owned(), cells: cells.into() }
    })
}

fn state(view: &AlertView) -> String {
    let silenced = if view.silenced_by.is_empty() { "" } else { ", silenced" };
    let inhibited = if view.inhibited_by.is_empty() { "" } else { ", inhibited" };
    format!("{}{silenced}{inhibited}", view.state)
}
