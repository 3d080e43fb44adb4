//! `shoal mesh conflicts`: lists, compares and resolves concurrent writes.

use crate::error::Error;
use crate::output::listing::{Entry, Form, Output, print_document, short};
use clap::Args;
use client::view::MemberView;
use client::{Client, request};
use serde_json::Value;
use service::difference::Difference;
use text::words::printable;

/// Show how the current and the lost value of a write conflict differ
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Conflict ID or ID prefix
    id: String,
    /// Output format; json and yaml have both values whole
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    output: Form,
}

/// Resolve a write conflict, by default keeping the current value
#[derive(Debug, Args)]
pub(crate) struct Resolve {
    /// Conflict ID
    id: String,
    /// Replace the current value with the version that lost the conflict
    #[arg(long)]
    take_lost: bool,
}

/// Lists the unresolved write conflicts in the replicated table.
pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let all: Vec<Value> = client.call_as(&request::ConflictList)?;
    let members = client.call(&request::Members)?;
    output.print(&["ID", "ROW", "LOSER"], &all, |conflict| {
        let id = cell(&conflict["id"]);
        let lost = writer(&conflict["lost"], &members);
        // The ids of the conflicts about one row begin alike.
        let is_shared = all.iter().filter(|other| other["key"] == conflict["key"]).count() > 1;
        Entry {
            name: id.clone(),
            cells: vec![short(&id, output.no_trunc || is_shared), cell(&conflict["key"]), lost],
            id,
        }
    })
}

pub(crate) fn inspect(client: &Client, one: &Inspect) -> Result<(), Error> {
    let all: Vec<Value> = client.call_as(&request::ConflictList)?;
    let fits = |conflict: &&Value| conflict["id"].as_str().is_some_and(|id| id.starts_with(&one.id));
    let failed = |problem: String| Error::new(problem).hint("shoal mesh conflicts ls");
    let found = match Vec::from_iter(all.iter().filter(fits))[..] {
        [found] => found,
        [] => return Err(failed(format!("no conflict {}", one.id))),
        _ => return Err(failed(format!("several conflicts begin with {}", one.id))),
    };
    match one.output {
        Form::Table => println!("{}", comparison(found, &client.call(&request::Members)?).join("\n")),
        Form::Name => println!("{}", cell(&found["id"])),
        form => print_document(form, found)?,
    }
    Ok(())
}

/// Resolves a write conflict.
pub(crate) fn resolve(client: &Client, resolve: &Resolve) -> Result<(), Error> {
    let take = if resolve.take_lost { p2p::mesh::Resolve::TakeLost } else { p2p::mesh::Resolve::KeepCurrent };
    let done = client.call(&request::ConflictResolve { id: resolve.id.clone(), take: Some(take) })?;
    println!("{}", done.subject);
    Ok(())
}

fn cell(value: &Value) -> String {
    printable(value.as_str().unwrap_or("-"))
}

/// Returns the name of the node that wrote a row, or its id if it is no member any more.
fn writer(row: &Value, members: &[MemberView]) -> String {
    let id = cell(&row["writer"]);
    let found = members.iter().find(|view| view.member.id.to_string() == id);
    found.map_or(id, |view| printable(&view.member.name))
}

/// Returns the lines that name both writers, and each field that `--take-lost` would change.
fn comparison(conflict: &Value, members: &[MemberView]) -> Vec<String> {
    let origin = |row: &Value| match row["deleted"].as_bool() {
        None => "deleted".to_owned(),
        Some(true) => format!("deleted on {}", writer(row, members)),
        Some(false) => format!("written on {}, {} bytes", writer(row, members), row["bytes"]),
    };
    let [current, lost] = [&conflict["stands"], &conflict["lost"]];
    let [old, new] = [current, lost].map(|row| content(row).unwrap_or(&Value::Null));
    let mut changes = differences("value", old, new);
    if changes.is_empty() {
        changes.push("No difference is visible. Binary and hidden content is not compared.".to_owned());
    }
    let head =
        [cell(&conflict["key"]), format!("- current: {}", origin(current)), format!("+ lost:    {}", origin(lost))];
    head.into_iter().chain([String::new()]).chain(changes).collect()
}

/// Returns the part of a row that users write. The history of a service would repeat each change.
fn content(row: &Value) -> Option<&Value> {
    row.pointer(if row["table"] == "service" { "/body/spec" } else { "/body" }).filter(|_| row["deleted"] != true)
}

fn differences(path: &str, old: &Value, new: &Value) -> Vec<String> {
    let lines = |Difference { path, old, new }| {
        let sides = [('-', old), ('+', new)].into_iter().filter(|(_, value)| !value.is_null());
        Vec::from_iter(sides.map(|(sign, value)| printable(&format!("{sign} {path}: {value}"))))
    };
    service::difference::differences(path, old, new).into_iter().flat_map(lines).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_fields_that_differ_are_shown() {
        let row = |spec: Value| json!({"table": "service", "deleted": false, "body": {"spec": spec, "previous": spec}});
        let stands = row(json!({"name": "web", "mode": {"replicas": 2}, "ports": [80]}));
        let lost = row(json!({"name": "web", "mode": {"replicas": 3}, "ports": [80, 443]}));
        let lines = comparison(&json!({"stands": stands, "lost": lost}), &[]);
        assert_eq!(lines[4..], ["- value.mode.replicas: 2", "+ value.mode.replicas: 3", "+ value.ports[1]: 443"]);
        let lines = comparison(&json!({"stands": null, "lost": row(json!({"priority": 1}))}), &[]);
        assert_eq!([&lines[1], &lines[4]], ["- current: deleted", "+ value.priority: 1"]);
    }
}
