//! `shoal alert rules`: the files of alerting and recording rules.

use crate::commands::network::pair;
use crate::commands::{Global, Names};
use crate::error::Error;
use crate::output::each;
use crate::output::listing::{Entry, Output};
use crate::remote::caller;
use alerts::State;
use alerts::rule::{FILE_BYTES_MAX, Kind};
use clap::Args;
use client::view::{NewRule, RuleFileText, RuleKind, RuleView};
use client::{Client, request};
use observe::select::dead_selectors;
use scheduler::condition::one_line;
use std::io::Read;
use std::path::{Path, PathBuf};
use text::words::counted;

/// Load or replace files of alerting and recording rules, in the format of Prometheus
///
/// If a file is invalid, none is loaded and the old rules stay.
#[derive(Debug, Args)]
pub(crate) struct Load {
    /// Rule files, or `-` for stdin
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Name in the mesh [default: the file's name without its extension]
    #[arg(long)]
    name: Option<String>,
}

/// Check rule files without loading them; no node is needed
#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Rule files, or `-` for stdin
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

/// Add an alert for a log search or a PromQL expression
///
/// The rule gets a rule file of its own, with the name of the alert.
///
/// Example: shoal alert rules create Tracebacks --search 'source:container Traceback' --above 3
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("query").required(true).args(["search", "expr"]))]
pub(crate) struct Add {
    /// Name of the alert
    name: String,
    /// Log query, as for `shoal grep`
    #[arg(long, value_name = "QUERY", allow_hyphen_values = true)]
    search: Option<String>,
    /// Fire if the search finds more lines than this [default: 0]
    #[arg(long, value_name = "N", conflicts_with = "expr")]
    above: Option<u64>,
    /// Time over which the search counts lines [default: 5m]
    #[arg(long, value_name = "DURATION", conflicts_with = "expr")]
    within: Option<String>,
    /// PromQL expression; each of its series is an alert
    #[arg(long, value_name = "EXPRESSION", allow_hyphen_values = true)]
    expr: Option<String>,
    /// Time for which the alert is pending before it fires
    #[arg(long = "for", value_name = "DURATION")]
    pending: Option<String>,
    /// Time between evaluations [default: 1m]
    #[arg(long, value_name = "DURATION")]
    interval: Option<String>,
    /// Label of the alert, such as severity=critical
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = pair)]
    label: Vec<(String, String)>,
    /// Annotation of the alert, such as 'summary={{ $labels.node }} is busy'
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    annotation: Vec<(String, String)>,
}

/// Print a rule file; `builtin` has the built-in rules
#[derive(Debug, Args)]
pub(crate) struct Show {
    /// Name of the rule file
    name: String,
}

/// One line of the listing.
#[derive(serde::Serialize)]
struct Listed<'a> {
    file: &'a str,
    group: &'a str,
    evaluator: Option<&'a str>,
    #[serde(flatten)]
    rule: &'a RuleView,
}

pub(crate) fn load(client: &Client, Load { files, name }: &Load) -> Result<(), Error> {
    let mut checked: Vec<(String, String, usize)> = Vec::new();
    for path in files {
        let stem = path.file_stem().and_then(|stem| stem.to_str()).filter(|stem| *stem != "-");
        let name =
            name.as_deref().or(stem).ok_or_else(|| Error::new("the rules need a name").hint("add --name").code(2))?;
        service::check_name(name)
            .map_err(|error| Error::new(error.to_string()).hint("choose another with --name").code(2))?;
        if checked.iter().any(|(other, ..)| other == name) {
            return Err(Error::new(format!("two files would be called {name}")).hint("load each with --name").code(2));
        }
        let (text, count) = read(path).map_err(|error| error.hint("nothing was loaded, and the old rules stay"))?;
        checked.push((name.to_owned(), text, count));
    }
    for (name, text, count) in checked {
        let view = client.call(&request::RuleFileLoad { name, body: RuleFileText { text } })?;
        println!("{}: {}", view.name, counted(count, "rule"));
    }
    Ok(())
}

pub(crate) fn check(_: &Global, check: &Check) -> Result<(), Error> {
    for path in &check.files {
        println!("{}: {}", path.display(), counted(read(path)?.1, "rule"));
    }
    Ok(())
}

pub(crate) fn add(client: &Client, add: Add) -> Result<(), Error> {
    let Add { name, search, above, within, expr, pending, interval, label, annotation } = add;
    if let Some(query) = expr.as_ref().and_then(|expr| expr.parse().ok()) {
        warn_about(&name, &dead_selectors(&query, &[]));
    }
    let labels = label.into_iter().collect();
    let annotations = annotation.into_iter().collect();
    let body = NewRule { name, expr, search, above, within, r#for: pending, interval, labels, annotations };
    println!("{}", client.call(&request::RuleAdd { body })?.name);
    Ok(())
}

pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let files = client.call(&request::RuleFileList)?;
    let mut listed = Vec::new();
    for file in &files {
        crate::output::warn(
            file.error.as_ref().map(|error| format!("failed to read {}: {error}", file.name)).as_slice(),
        );
        for group in &file.groups {
            let evaluator = group.evaluator.as_deref();
            listed.extend(group.rules.iter().map(|rule| Listed {
                file: &file.name,
                group: &group.name,
                evaluator,
                rule,
            }));
        }
    }
    if output.format.as_deref() == Some("json") {
        // Scripts need the expression and the alerts, which the table leaves out.
        for line in &listed {
            println!("{}", serde_json::to_string(line)?);
        }
        return Ok(());
    }
    output.print(&["FILE", "GROUP", "RULE", "NODE", "STATE"], &listed, |Listed { file, group, evaluator, rule }| {
        let cells = [*file, *group, &rule.name, evaluator.unwrap_or("-"), &state(rule)];
        Entry {
            id: rule.name.clone(),
            name: rule.name.clone(),
            cells: cells.map(|cell| one_line(cell, usize::MAX)).into(),
        }
    })
}

pub(crate) fn show(client: &Client, show: &Show) -> Result<(), Error> {
    print!("{}", client.call(&request::RuleFileGet { name: show.name.clone() })?.text);
    Ok(())
}

pub(crate) fn rm(client: &Client, Names { names }: &Names) -> Result<(), Error> {
    each(names, |name| Ok(client.call(&request::RuleFileRemove { name: name.to_owned() })?.subject))
}

/// Reads and checks a rule file. Returns its text and its number of rules, and warns of the
/// selectors that can never match.
fn read(path: &Path) -> Result<(String, usize), Error> {
    let mut text = String::new();
    let limit = FILE_BYTES_MAX as u64 + 1;
    caller::open_or_stdin(path)
        .and_then(|file| file.take(limit).read_to_string(&mut text))
        .map_err(Error::io("read", path))?;
    let groups = monitoring::alerts::files::parse(&text)
        .map_err(|error| Error::new(error.reason).at(path, error.place.line, error.place.column))?;
    let rules = Vec::from_iter(groups.iter().flat_map(|group| &group.rules));
    let records = rules.iter().filter(|rule| matches!(rule.kind, Kind::Record(_)));
    let recorded = Vec::from_iter(records.map(|rule| rule.name.as_str()));
    for rule in &rules {
        if let Kind::Alert(query) | Kind::Record(query) = &rule.kind {
            warn_about(&format!("{}: {}", path.display(), rule.name), &dead_selectors(query, &recorded));
        }
    }
    Ok((text, rules.len()))
}

fn warn_about(rule: &str, faults: &[String]) {
    crate::output::warn(&Vec::from_iter(faults.iter().map(|fault| one_line(&format!("{rule}: {fault}"), usize::MAX))));
}

fn state(rule: &RuleView) -> String {
    let count =
        |state| Some(rule.alerts.iter().filter(|alert| alert.state() == state).count()).filter(|count| *count > 0);
    let counts = [State::Firing, State::Pending].map(|state| count(state).map(|count| format!("{count} {state}")));
    let mut parts: Vec<String> = counts.into_iter().flatten().collect();
    match rule.evaluation.as_ref().map(|last| &last.error) {
        Some(Some(error)) => parts.push(format!("failing: {error}")),
        _ if !parts.is_empty() => {}
        None => parts.push("unknown".to_owned()),
        Some(None) => parts.push(if rule.kind == RuleKind::Record { "recording" } else { "inactive" }.to_owned()),
    }
    parts.join(", ")
}
