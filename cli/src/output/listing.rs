//! Output formatting for mesh commands: docker-style tables or `-o json|yaml|name`.

use super::{ago, conditions};
use crate::error::Error;
use crate::output::format::Format;
use crate::output::template::Template;
use clap::{Args, ValueEnum};
use scheduler::condition::Condition;
use serde::Serialize;
use serde_json::Value;
use service::{Absence, AbsenceKind, NodeLiveness};
use std::collections::BTreeSet;

/// Output flags of list commands.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Output {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    pub(crate) output: Form,
    /// Format each entry with a Go template, or as `json`
    #[arg(long, value_name = "TEMPLATE")]
    pub(crate) format: Option<String>,
    /// Print only IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Do not truncate IDs
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

/// An output format selected with `-o`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Form {
    /// A human-readable table
    #[default]
    Table,
    /// One JSON document
    Json,
    /// One YAML document
    Yaml,
    /// One name per line
    Name,
}

/// A table row, with the ID printed by `--quiet` and the name printed by `-o name`.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) cells: Vec<String>,
}

impl Output {
    /// Prints `entries` in the selected format. `values` holds the full objects for JSON and YAML
    /// output.
    pub(crate) fn print<T: Serialize>(
        &self,
        headings: &[&str],
        values: &[T],
        entry: impl Fn(&T) -> Entry,
    ) -> Result<(), Error> {
        print!("{}", self.text(headings, &values.iter().map(entry).collect::<Vec<_>>(), values)?);
        Ok(())
    }

    /// Prints each root cause among `conditions` once as a warning, unless the output is meant for
    /// a program.
    pub(crate) fn warn<'a>(&self, conditions: impl IntoIterator<Item = &'a Condition>) {
        if self.quiet || self.format.is_some() || self.output != Form::Table {
            return;
        }
        let roots = conditions.into_iter().filter(|condition| condition.is_problem() && condition.caused_by.is_none());
        let lines: BTreeSet<String> =
            roots.map(|root| format!("{}; {}", conditions::line(root), root.remedy)).collect();
        lines.iter().for_each(|line| eprintln!("WARNING: {line}"));
    }

    /// Returns the mark of the caller's own node or site. The fields of a template have none.
    pub(crate) fn mark(&self, is_own: bool) -> &'static str {
        if is_own && self.format.is_none() { " *" } else { "" }
    }

    /// Returns the text that [`Self::print`] prints.
    pub(crate) fn text<T: Serialize>(
        &self,
        headings: &[&str],
        entries: &[Entry],
        values: &[T],
    ) -> Result<String, Error> {
        let lines = |of: fn(&Entry) -> &str| entries.iter().map(|entry| format!("{}\n", of(entry))).collect();
        if let Some(template) = &self.format {
            let fields: Vec<String> = headings.iter().map(|heading| field_name(heading)).collect();
            let columns: Vec<(&str, &str)> = fields.iter().map(String::as_str).zip(headings.iter().copied()).collect();
            let rows: Vec<Value> = entries.iter().map(|entry| row(&fields, entry)).collect();
            return Ok(Format::parse(Some(template))?.render(&rows, &columns, &[])?);
        }
        if self.quiet {
            return Ok(lines(|entry| &entry.id));
        }
        Ok(match self.output {
            Form::Table => table(headings, entries),
            Form::Json => format!("{}\n", serde_json::to_string_pretty(values)?),
            Form::Yaml => yaml(values)?,
            Form::Name => lines(|entry| &entry.name),
        })
    }
}

/// Converts an entry to an object for `--format`, with one field per column.
fn row(fields: &[String], entry: &Entry) -> Value {
    fields.iter().cloned().zip(entry.cells.iter().map(|cell| Value::from(cell.as_str()))).collect()
}

/// Converts a column heading to a template field name, such as `DESIRED STATE` to `DesiredState`.
fn field_name(heading: &str) -> String {
    if matches!(heading, "ID" | "RTT") {
        return heading.to_owned();
    }
    heading
        .split(' ')
        .map(|word| {
            let mut chars = word.chars();
            chars.next().map_or_else(String::new, |first| first.to_string() + &chars.as_str().to_lowercase())
        })
        .collect()
}

/// Formats a table as docker does, with at least three spaces between columns.
fn table(headings: &[&str], entries: &[Entry]) -> String {
    let mut rows = vec![headings.iter().map(|heading| (*heading).to_owned()).collect()];
    rows.extend(entries.iter().map(|entry| entry.cells.clone()));
    super::table::aligned_to(0, &rows).lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

/// Parsed `--filter KEY=VALUE` options, all of which must match.
pub(crate) struct Filters(Vec<(String, String)>);

impl Filters {
    pub(crate) fn new(texts: &[String], known: &[&str]) -> Result<Self, Error> {
        let mut out = Vec::new();
        for text in texts {
            let (key, value) = text.split_once('=').unwrap_or((text, ""));
            if !known.contains(&key) {
                return Err(Error::new(format!("--filter {key}: expected one of {}", known.join(", "))).code(2));
            }
            out.push((key.to_owned(), value.to_owned()));
        }
        Ok(Self(out))
    }

    pub(crate) fn all(&self, test: impl Fn(&str, &str) -> bool) -> bool {
        self.0.iter().all(|(key, value)| test(key, value))
    }

    /// Returns true if there is no filter with this key, or if `test` accepts the value of one.
    pub(crate) fn any_of(&self, key: &str, test: impl Fn(&str) -> bool) -> bool {
        let mut values = self.0.iter().filter(|(given, _)| given == key).peekable();
        values.peek().is_none() || values.any(|(_, value)| test(value))
    }
}

/// Output flags of the `inspect` commands.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Inspection {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT", conflicts_with = "output")]
    format: Option<String>,
    /// Print shoal's native fields in this format instead of docker-compatible JSON
    #[arg(short, long, value_enum)]
    output: Option<Form>,
}

impl Inspection {
    /// Prints `views` in docker's schema, in shoal's schema, or through a template that can use the
    /// fields of both.
    pub(crate) fn print<T: Serialize>(&self, views: &[T], docker: impl Fn(&T) -> Value) -> Result<(), Error> {
        let documents = || views.iter().map(&docker).collect::<Vec<Value>>();
        match (self.output, self.format.as_deref()) {
            (Some(form), _) => return print_document(form, &views),
            (None, None) => return print_document(Form::Json, &documents()),
            (None, Some("json")) => println!("{}", serde_json::to_string(&documents())?),
            (None, Some(text)) => {
                let template = Template::parse(text)?;
                for (view, document) in views.iter().zip(documents()) {
                    println!("{}", template.render(&beside(document, serde_json::to_value(view)?))?);
                }
            }
        }
        Ok(())
    }
}

/// Merges shoal's native JSON fields into the docker-compatible JSON object. Keys cannot collide,
/// because docker's are capitalized and shoal's are lowercase.
fn beside(docker: Value, own: Value) -> Value {
    match (docker, own) {
        (Value::Object(mut both), Value::Object(own)) => {
            both.extend(own);
            Value::Object(both)
        }
        (docker, _) => docker,
    }
}

/// Prints a value as YAML if `form` is YAML, and as JSON otherwise.
pub(crate) fn print_document<T: Serialize>(form: Form, value: &T) -> Result<(), Error> {
    match form {
        Form::Yaml => print!("{}", yaml(value)?),
        _ => println!("{}", serde_json::to_string_pretty(value)?),
    }
    Ok(())
}

/// Serializes a value as YAML.
fn yaml<T: Serialize + ?Sized>(value: &T) -> Result<String, Error> {
    // Convert to JSON first, so that YAML and JSON output have the same fields.
    Ok(yaml::to_string(&serde_json::to_value(value)?)?)
}

/// Formats the status of a node that announced a stop or reboot, including how long ago it did so.
/// Without such an announcement, returns the plain status text `word`.
pub(crate) fn absent(word: &str, absence: Option<Absence>) -> String {
    let Some(Absence { kind, since_ms }) = absence else { return word.to_owned() };
    let ago = ago(since_ms).to_lowercase();
    match kind {
        AbsenceKind::Process => format!("Away, stopped {ago}"),
        AbsenceKind::Reboot => format!("{word}, reboot announced {ago}"),
    }
}

/// Truncates an ID to 12 characters, as docker does, unless `no_trunc` is set.
pub(crate) fn short(id: &str, no_trunc: bool) -> String {
    if no_trunc { id.to_owned() } else { id.chars().take(12).collect() }
}

/// Formats an image as docker does, omitting the digest of a tagged image unless `no_trunc` is set.
pub(crate) fn shown_image(image: &str, no_trunc: bool) -> String {
    match image.split_once('@') {
        Some((name, _)) if !no_trunc && name.rsplit('/').next().is_some_and(|last| last.contains(':')) => {
            name.to_owned()
        }
        _ => image.to_owned(),
    }
}

/// Returns the docker-style status name for a node's liveness.
pub(crate) fn status(liveness: NodeLiveness) -> &'static str {
    match liveness {
        NodeLiveness::Alive => "Ready",
        NodeLiveness::Suspect => "Suspect",
        NodeLiveness::Down => "Down",
        NodeLiveness::Left => "Left",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_fields_match_the_columns() {
        let entry = Entry { id: "1".to_owned(), name: "web".to_owned(), cells: vec!["1".to_owned(), "web".to_owned()] };
        let fields = ["ID".to_owned(), "Name".to_owned()];
        let columns = [("ID", "ID"), ("Name", "NAME")];
        let render = |format: &str| {
            let format = Format::parse(Some(format)).expect("a template");
            format.render(&[row(&fields, &entry)], &columns, &[]).expect("known fields")
        };
        assert_eq!(render("{{.Name}}"), "web\n");
        assert_eq!(render("{{json .}}"), "{\"ID\":\"1\",\"Name\":\"web\"}\n");
        assert_eq!(render("{{if .Name}}x{{end}}"), "x\n");
        assert_eq!(render("table {{.ID}}\\t{{.Name}}"), "ID        NAME\n1         web\n");
    }

    #[test]
    fn templates_accept_docker_and_native_fields() {
        let both = beside(serde_json::json!({"ID": "1"}), serde_json::json!({"id": "2"}));
        assert_eq!(Template::parse("{{.ID}}{{.id}}").unwrap().render(&both).unwrap(), "12");
    }

    #[test]
    fn headings_become_fields() {
        assert_eq!(field_name("DESIRED STATE"), "DesiredState");
        assert_eq!(field_name("ID"), "ID");
        assert_eq!(field_name("NAME"), "Name");
    }
}
