//! `shoal image mirror create|ls|status|rm`: manages continuous mirrors that run on the mesh.

use super::Selection;
use crate::commands::Names;
use crate::error::Error;
use crate::output::ago;
use crate::output::listing::{Entry, Output};
use clap::{ArgAction, Args};
use client::view::MirrorView;
use client::{Client, request};
use service::mirror::Policy;
use text::quantity::parse_duration_ms;

/// Default interval at which a mirror polls its source repository for new images, in milliseconds.
const EVERY_MS: u64 = 15_000;
const EVERY_MS_MAX: u64 = 300_000;

/// Add a mirror that the mesh keeps in sync continuously, with failover between nodes
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Name of the mirror
    name: String,
    /// Repository to copy from, or HOST/PROJECT/* or HOST/* for many
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Repository to copy to, or HOST/PROJECT/* or HOST/* for many
    #[arg(value_name = "DESTINATION")]
    destination: String,
    #[command(flatten)]
    selection: Selection,
    /// Secret that holds USER:PASSWORD for the source [default: the login of each node; the
    /// mesh's registry needs none]
    #[arg(long, value_name = "SECRET")]
    src_secret: Option<String>,
    /// Secret that holds USER:PASSWORD for the destination [default: the login of each node; the
    /// mesh's registry needs none]
    #[arg(long, value_name = "SECRET")]
    dest_secret: Option<String>,
    /// Make the nodes of this site pull the destination's images from the source
    #[arg(long, value_name = "SITE", requires = "two_way")]
    src_site: Option<String>,
    /// Make the nodes of this site pull the source's images from the destination
    #[arg(long, value_name = "SITE")]
    dest_site: Option<String>,
    /// Verify TLS certificates and require HTTPS (loopback registries may use HTTP)
    #[arg(long, value_name = "BOOL", default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    tls_verify: bool,
    /// Interval for polling the source [default: 15s, backing off to 5m while it is unchanged]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    every: Option<u64>,
    /// Run the mirror only on nodes of this site
    #[arg(long)]
    site: Option<String>,
}

/// Show the synchronization status of a mirror
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Name of the mirror
    name: String,
    #[command(flatten)]
    output: Output,
}

pub(crate) fn add(client: &Client, add: Add) -> Result<(), Error> {
    let (every_ms, every_ms_max) = match add.every {
        Some(every) => (every, 0),
        None => (EVERY_MS, EVERY_MS_MAX),
    };
    let (from, to) = super::scopes(&add.source, &add.destination)?;
    let Selection { all, include, exclude, bandwidth, delete, two_way } = add.selection;
    let policy = Policy {
        v: 1,
        name: add.name,
        from: from.to_string(),
        to: to.to_string(),
        include,
        exclude,
        all,
        delete,
        two_way,
        from_secret: add.src_secret,
        to_secret: add.dest_secret,
        from_site: add.src_site,
        to_site: add.dest_site,
        bandwidth,
        insecure: !add.tls_verify,
        every_ms,
        every_ms_max,
        site: add.site,
        ..Policy::default()
    };
    let view = client.call(&request::MirrorAdd { body: policy })?;
    println!("{}", view.policy.name);
    Ok(())
}

pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let views = client.call(&request::MirrorList)?;
    print(output, &views)
}

pub(crate) fn status(client: &Client, status: &Status) -> Result<(), Error> {
    let view = client.call(&request::MirrorGet { name: status.name.clone() })?;
    let reasons =
        view.state.iter().flat_map(|state| state.report.reasons.iter().chain([&state.error, &state.report.whole]));
    let mut reasons: Vec<String> = reasons.filter(|reason| !reason.is_empty()).cloned().collect();
    reasons.dedup();
    let run = if is_moving(&view) { "the previous run: " } else { "" };
    print(&status.output, &[view])?;
    for reason in reasons {
        eprintln!("shoal: {}: {run}{reason}", status.name);
    }
    Ok(())
}

pub(crate) fn rm(client: &Client, Names { names }: &Names) -> Result<(), Error> {
    for name in names {
        let done = client.call(&request::MirrorRemove { name: name.to_owned() })?;
        println!("{}", done.subject);
    }
    Ok(())
}

fn print(output: &Output, views: &[MirrorView]) -> Result<(), Error> {
    output.print(&["NAME", "SOURCE", "DESTINATION", "NODE", "STATE", "TAGS", "SAVED", "LAST", "ERROR"], views, |view| {
        let (last, tags) = match &view.state {
            // The counts are those of the previous run.
            Some(state) if word(view) == "copying" => (ago(state.began_ms), "-".to_owned()),
            Some(state) if state.ended_ms > 0 || state.running => (
                ago(state.ended_ms.max(state.began_ms)),
                format!("{}/{}", state.report.tags - state.report.failed, state.report.tags),
            ),
            _ => ("never".to_owned(), "-".to_owned()),
        };
        Entry {
            id: view.policy.id.clone(),
            name: view.policy.name.clone(),
            cells: vec![
                view.policy.name.clone(),
                view.policy.from.clone(),
                view.policy.to.clone(),
                view.node_name.clone().unwrap_or_else(|| "-".to_owned()),
                format!("{}{}", word(view), progress(view).unwrap_or_default()),
                tags,
                text::quantity::show_size(view.state.as_ref().map_or(0, |state| state.saved_total)),
                last,
                error(view),
            ],
        }
    })
}

/// Returns the bytes, the rate and the remaining time of a transfer, to follow the state's word.
fn progress(view: &MirrorView) -> Option<String> {
    view.state.as_ref()?.progress.filter(|progress| progress.left > 0).map(|progress| format!(" ({progress})"))
}

fn is_moving(view: &MirrorView) -> bool {
    view.state.as_ref().is_some_and(service::mirror::State::is_moving)
}

fn word(view: &MirrorView) -> &'static str {
    match &view.state {
        None => "waiting",
        // The errors are those of the previous run.
        Some(state) if state.is_moving() => "copying",
        Some(state) if !state.error.is_empty() => "failed",
        Some(state) if state.report.failed > 0 => "partly failed",
        Some(state) if state.running => "copying",
        Some(_) => "equal",
    }
}

/// Returns the error from the mirror's most recent sync, truncated to fit a table cell.
fn error(view: &MirrorView) -> String {
    const CHARS_MAX: usize = 60;
    let Some(state) = view.state.as_ref().filter(|state| !state.is_moving()) else { return String::new() };
    let reason = if state.error.is_empty() { state.report.reasons.first() } else { Some(&state.error) };
    text::words::shorten(reason.map_or("", String::as_str), CHARS_MAX)
}
