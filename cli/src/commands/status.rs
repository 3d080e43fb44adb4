//! `shoal status`: the problems of the mesh, its risks, and the cost of losing a host or a site.

use crate::commands::Names;
use crate::error::Error;
use crate::output::listing::{Form, print_document};
use crate::output::{conditions, each, table};
use clap::Args;
use client::view::{FailureCost, LostVolume, Risk, RiskAcceptance, RiskReport};
use client::{Client, request};
use kernel::time::now_ms;
use scheduler::condition::{Condition, SubjectType};
use scheduler::failure::{Impact, ImpactKind};
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;
use text::quantity::show_age;
use text::words::{counted, printable};

/// The exit code for a mesh that works, but has risks that nobody has accepted.
const HAS_RISKS: u8 = 10;
/// Maximum number of problems, of rows in the table, and of names in a list on the first screen.
const SHOWN_MAX: usize = 4;

/// Show what is broken, what is unprotected, and what the loss of a host or a site would cost
///
/// Exits with 1 if the mesh has a problem, and with 10 if it only has risks that nobody has
/// accepted.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Show every problem and risk, also the accepted ones, and the cause of each outage
    #[arg(short, long)]
    all: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    output: Form,
}

/// Accept risks, so that they no longer count
///
/// Example: shoal status accept --reason 'only a cache' no-backup/shop_redis
#[derive(Debug, Args)]
pub(crate) struct Accept {
    /// The reason, which everybody who sees the risk can read
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Risks as `shoal status` names them
    #[arg(required = true, value_name = "KIND/NAME")]
    risks: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Document {
    problems: Vec<Condition>,
    #[serde(flatten)]
    report: RiskReport,
}

pub(crate) fn run(client: &Client, args: &Status) -> Result<ExitCode, Error> {
    let mut problems = client.call(&request::Conditions)?;
    problems.retain(Condition::is_problem);
    // In a large outage, the fix for a service must not be below the first screen.
    problems.sort_by_key(|problem| problem.affects.is_empty());
    let report = client.call(&request::RiskList);
    if report.is_err() && matches!(args.output, Form::Table) {
        // One of the problems may be the reason.
        problem_lines(&problems, usize::MAX).iter().for_each(|line| println!("{}", printable(line)));
    }
    let document = Document { problems, report: report? };
    let mut open = document.report.risks.iter().filter(|risk| risk.accepted.is_none());
    match args.output {
        Form::Table => document.lines(args.all).iter().for_each(|line| println!("{}", printable(line))),
        Form::Name => open.clone().for_each(|risk| println!("{}", id_of(risk))),
        form => print_document(form, &document)?,
    }
    Ok(match (document.problems.is_empty(), open.next()) {
        (false, _) => ExitCode::FAILURE,
        (true, Some(_)) => ExitCode::from(HAS_RISKS),
        (true, None) => ExitCode::SUCCESS,
    })
}

pub(crate) fn accept(client: &Client, Accept { reason, risks }: &Accept) -> Result<(), Error> {
    each(risks, |id| {
        let (kind, name) = split(id)?;
        Ok(client.call(&request::RiskAccept { kind, name, body: RiskAcceptance { reason: reason.clone() } })?.subject)
    })
}

pub(crate) fn reopen(client: &Client, Names { names }: &Names) -> Result<(), Error> {
    each(names, |id| {
        let (kind, name) = split(id)?;
        Ok(client.call(&request::RiskReopen { kind, name })?.subject)
    })
}

fn split(id: &str) -> Result<(String, String), Error> {
    let parts = id.split_once('/').filter(|(kind, name)| !kind.is_empty() && !name.is_empty());
    let invalid = || Error::new(format!("{id} is not of the form KIND/NAME")).hint("shoal status --all").code(2);
    parts.map(|(kind, name)| (kind.to_owned(), name.to_owned())).ok_or_else(invalid)
}

fn id_of(risk: &Risk) -> String {
    format!("{}/{}", risk.kind, risk.subject.name)
}

impl Document {
    /// Returns the text for people. Without `all`, its length does not grow with the mesh.
    fn lines(&self, all: bool) -> Vec<String> {
        let limit = if all { usize::MAX } else { SHOWN_MAX };
        let mut lines = problem_lines(&self.problems, limit);

        let (accepted, open): (Vec<&Risk>, Vec<&Risk>) = self.report.risks.iter().partition(|it| it.accepted.is_some());
        let note = if accepted.is_empty() { String::new() } else { format!(" ({} accepted)", accepted.len()) };
        lines.extend([String::new(), heading(open.len(), "risk") + &note]);
        for same in open.chunk_by(|one, other| !all && one.kind == other.kind) {
            let others = listed(same[1..].iter().map(|risk| risk.subject.name.clone()), limit);
            let also = if others.is_empty() { others } else { format!(" (same kind: {others})") };
            lines.push(format!("  {}: {}{also}", id_of(same[0]), same[0].cause));
            lines.push(format!("    fix: {}", same[0].remedy));
        }
        for risk in accepted.iter().filter(|_| all) {
            lines.push(format!("  {}: accepted: {}", id_of(risk), risk.accepted.as_deref().unwrap_or_default()));
        }
        lines
            .extend(open.first().map(|_| "  To live with one: shoal status accept --reason TEXT KIND/NAME".to_owned()));
        lines.push(String::new());
        lines.extend(costs(&self.report.failures, limit));
        lines
    }
}

fn problem_lines(problems: &[Condition], limit: usize) -> Vec<String> {
    let mut lines = vec![heading(problems.len(), "problem")];
    for problem in problems.iter().take(limit) {
        let others = Vec::from_iter(problem.affects.iter().filter(|name| **name != problem.subject.name).cloned());
        let others = listed(others.into_iter(), limit);
        let also = if others.is_empty() { others } else { format!(" (affects {others})") };
        lines.extend([format!("  {}{also}", conditions::line(problem)), format!("    fix: {}", problem.remedy)]);
    }
    lines.extend(more(problems.len(), limit));
    lines
}

fn heading(count: usize, noun: &str) -> String {
    if count == 0 { format!("No {noun}s") } else { counted(count, noun) }
}

fn more(count: usize, limit: usize) -> Option<String> {
    (count > limit).then(|| format!("  and {} more: shoal status --all", count - limit))
}

fn listed(texts: impl ExactSizeIterator<Item = String>, limit: usize) -> String {
    let rest = texts.len().saturating_sub(limit);
    let text = Vec::from_iter(texts.take(limit)).join(", ");
    if rest == 0 { text } else { format!("{text} and {rest} more") }
}

/// Returns the table of the failures that cost anything, the worst first.
fn costs(failures: &[FailureCost], limit: usize) -> Vec<String> {
    let mut costly: Vec<_> = failures.iter().filter(|it| !it.impacts.is_empty() || !it.volumes.is_empty()).collect();
    if costly.is_empty() {
        return vec!["The loss of one running host or site would interrupt no service and lose no data.".to_owned()];
    }
    costly.sort_by_key(|cost| {
        let loses_all = cost.volumes.iter().any(|volume| volume.copy_ms.is_none());
        Reverse((loses_all, cost.impacts.iter().map(|impact| impact.kind).max()))
    });
    let or_none = |text: String| if text.is_empty() { "none".to_owned() } else { text };
    let mut rows = vec![["LOSS OF", "OUTAGE", "LOST DATA"].map(str::to_owned).to_vec()];
    for cost in costly.iter().take(limit) {
        let outages = listed(cost.impacts.iter().map(outage), limit / 2);
        // Services can share a volume.
        let mut seen = BTreeSet::new();
        let losses = Vec::from_iter(cost.volumes.iter().map(loss).filter(|text| seen.insert(text.clone())));
        rows.push(vec![subject(cost), or_none(outages), or_none(listed(losses.into_iter(), limit / 2))]);
    }
    let mut lines: Vec<String> = table::aligned(&rows).lines().map(str::to_owned).collect();
    lines.extend(more(costly.len(), limit));
    for cost in costly.iter().filter(|cost| limit > SHOWN_MAX && !cost.impacts.is_empty()) {
        lines.extend([String::new(), format!("Without {}", subject(cost))]);
        lines.extend(cost.impacts.iter().map(|impact| format!("  {}: {}", outage(impact), impact.cause)));
    }
    lines
}

fn subject(cost: &FailureCost) -> String {
    format!("{} {}", if cost.is_site { "site" } else { "host" }, cost.name)
}

fn outage(Impact { kind, subject, replicas, .. }: &Impact) -> String {
    match kind {
        _ if subject.of_type == SubjectType::Mesh => format!("all {} {kind}", subject.name),
        ImpactKind::Reduced => format!("{} {kind} to {replicas}", subject.name),
        ImpactKind::Interrupted | ImpactKind::Down => format!("{} {kind}", subject.name),
    }
}

fn loss(LostVolume { name, copy_ms, .. }: &LostVolume) -> String {
    let age = |at| show_age(Duration::from_millis(now_ms().saturating_sub(at))).to_lowercase();
    let noun = if name.starts_with('/') { "path" } else { "volume" };
    format!("{} of {noun} {name}", copy_ms.map_or_else(|| "all".to_owned(), age))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn the_first_screen_does_not_grow_with_the_mesh() {
        let lines = |count: usize, all| {
            let subject = |at| json!({"type": "service", "name": format!("s{at}")});
            let risk = |at| json!({"kind": "no-backup", "subject": subject(at), "cause": "", "remedy": ""});
            let impact = |at| json!({"kind": "down", "subject": subject(at), "replicas": 0, "cause": ""});
            let impacts = Vec::from_iter((0..count).map(impact));
            let failure = |at| json!({"name": format!("n{at}"), "is_site": false, "impacts": impacts, "volumes": []});
            let risks = Vec::from_iter((0..count).map(risk));
            let report = json!({"risks": risks, "failures": Vec::from_iter((0..count).map(failure))});
            Document { problems: Vec::new(), report: from_value(report).unwrap() }.lines(all)
        };
        assert_eq!(lines(10, false).len(), lines(50, false).len());
        assert!(lines(50, false).iter().all(|line| line.len() < 80), "{:#?}", lines(50, false));
        assert!(lines(50, true).iter().any(|line| line.contains("no-backup/s49")));
    }

    #[test]
    fn a_problem_names_the_services_that_it_affects() {
        let problem = json!({
            "kind": "node-down", "severity": "critical", "subject": {"type": "node", "name": "a"},
            "cause": "it is off", "since_ms": 0, "remedy": "", "affects": ["db"],
        });
        let report = from_value(json!({"risks": [], "failures": []})).unwrap();
        let lines = Document { problems: vec![from_value(problem).unwrap()], report }.lines(false);
        assert_eq!(lines[1], "  node a: it is off (affects db)");
    }
}
