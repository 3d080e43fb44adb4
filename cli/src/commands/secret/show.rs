//! Formats secrets and configs for `ls` and `inspect`, as docker does.

use super::BASE64;
use crate::error::Error;
use crate::output::ago;
use crate::output::format::{Format, LABEL};
use crate::output::listing::{Entry, Filters, Output};
use base64::Engine as _;
use client::view::FileView;
use docker::document::model::time;
use docker::document::secret::secret;
use engine::filter::has_label;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use service::FileKind;

/// The columns of `secret ls`, as template field and heading. `config ls` has no `Driver`.
const COLUMNS: [(&str, &str); 5] =
    [("ID", "ID"), ("Name", "NAME"), ("Driver", "DRIVER"), ("CreatedAt", "CREATED"), ("UpdatedAt", "UPDATED")];

/// A secret or config as `inspect` shows it.
#[derive(Serialize)]
pub(super) struct Details {
    #[serde(flatten)]
    pub(super) view: FileView,
    /// The value of a config; `None` for a secret.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_base64")]
    pub(super) data: Option<Vec<u8>>,
}

impl Details {
    /// Returns the document of `docker secret inspect` or `docker config inspect`.
    pub(super) fn docker(&self) -> Value {
        secret(&self.view, self.data.as_deref())
    }

    /// Returns the text of `inspect --pretty`.
    pub(super) fn pretty(&self) -> String {
        let view = &self.view;
        let mut lines = vec![format!("ID:           {}", view.id), format!("Name:         {}", view.name)];
        if !view.labels.is_empty() {
            lines.push("Labels:".to_owned());
            lines.extend(view.labels.iter().map(|(key, value)| format!(" - {key}={value}")));
        }
        lines.push(format!("Created at:   {}", time(view.created_ms)));
        lines.push(format!("Updated at:   {}", time(view.updated_ms)));
        lines.push(format!("Version:      {}", view.version));
        if !view.services.is_empty() {
            lines.push(format!("Used by:      {}", view.services.join(", ")));
        }
        lines.extend(self.data.iter().map(|data| format!("Data:\n{}", String::from_utf8_lossy(data))));
        lines.join("\n") + "\n"
    }
}

/// Applies the `--filter` flags. As in docker, names and ids match by prefix, and one of several
/// names or ids must match.
pub(super) fn filtered(mut views: Vec<FileView>, filter: &[String]) -> Result<Vec<FileView>, Error> {
    let filters = Filters::new(filter, &["id", "name", "label"])?;
    views.retain(|view| {
        filters.any_of("id", |prefix| view.id.starts_with(prefix))
            && filters.any_of("name", |prefix| view.name.starts_with(prefix))
            && filters.all(|key, label| key != "label" || has_label(&view.labels, label))
    });
    Ok(views)
}

/// Returns the output of `ls`.
pub(super) fn table(kind: FileKind, output: &Output, views: &[FileView]) -> Result<String, Error> {
    let columns: Vec<_> =
        COLUMNS.into_iter().filter(|(field, _)| kind == FileKind::Secret || *field != "Driver").collect();
    let rows: Vec<Value> = views.iter().map(row).collect();
    if let Some(format) = &output.format {
        return Ok(Format::parse(Some(format))?.render(&rows, &columns, &[("Labels", "LABELS")])?);
    }
    let entry = |(view, row): (&FileView, &Value)| Entry {
        id: view.id.clone(),
        name: view.name.clone(),
        cells: columns.iter().map(|(field, _)| row[*field].as_str().unwrap_or_default().to_owned()).collect(),
    };
    let headings: Vec<&str> = columns.iter().map(|(_, heading)| *heading).collect();
    output.text(&headings, &views.iter().zip(&rows).map(entry).collect::<Vec<_>>(), views)
}

/// Returns the fields that docker offers to the templates of `ls --format`.
fn row(view: &FileView) -> Value {
    json!({
        "ID": view.id,
        "Name": view.name,
        "Driver": "",
        "CreatedAt": ago(view.created_ms),
        "UpdatedAt": ago(view.updated_ms),
        "Labels": crate::output::labels(&view.labels),
        LABEL: view.labels,
    })
}

fn as_base64<S: Serializer>(data: &Option<Vec<u8>>, serializer: S) -> Result<S::Ok, S::Error> {
    data.as_ref().map(|data| BASE64.encode(data)).serialize(serializer)
}
