//! The `--format` option: renders JSON rows as a table, as JSON or through a template.

use super::table::aligned;
use super::template::{Template, TemplateError};
use serde_json::Value;

/// A column of a table: the name of its field in the rows, and its heading.
pub(crate) type Column = (&'static str, &'static str);

/// An output format selected with `--format`.
#[derive(Debug)]
pub(crate) enum Format {
    /// A table with the default columns.
    Table,
    /// A table with the columns given by `table TEMPLATE`.
    TableOf(String),
    /// One JSON object per line.
    Json,
    /// A template rendered once per row.
    Template(Template),
}

impl Format {
    /// Parses the value of `--format`.
    pub(crate) fn parse(text: Option<&str>) -> Result<Self, TemplateError> {
        match text {
            None | Some("" | "table") => Ok(Self::Table),
            Some("json" | "{{json .}}") => Ok(Self::Json),
            Some(text) => match text.strip_prefix("table ") {
                Some(columns) => {
                    Template::parse(columns)?;
                    Ok(Self::TableOf(unescape(columns)))
                }
                None => Ok(Self::Template(Template::parse(&unescape(text))?)),
            },
        }
    }

    /// Renders `rows`. `all` lists the default columns, and `known` the additional columns
    /// available to `table` templates.
    pub(crate) fn render(
        &self,
        rows: &[Value],
        all: &[(&str, &str)],
        known: &[(&str, &str)],
    ) -> Result<String, TemplateError> {
        match self {
            Self::Json => Ok(rows.iter().map(|row| format!("{}\n", without_methods(row))).collect()),
            Self::Template(template) => rows.iter().map(|row| template.render(row).map(|line| line + "\n")).collect(),
            Self::Table => {
                let mut table = vec![all.iter().map(|(_, heading)| (*heading).to_owned()).collect()];
                for row in rows {
                    table.push(all.iter().map(|(field, _)| cell(&row[*field])).collect());
                }
                Ok(aligned(&table))
            }
            Self::TableOf(columns) => {
                let template = Template::parse(columns)?;
                let mut headings: serde_json::Map<String, Value> =
                    all.iter().chain(known).map(|(field, heading)| ((*field).to_owned(), (*heading).into())).collect();
                // For a column such as `{{.Label "tier"}}`, the heading must be the label's key,
                // `tier`. The heading row is rendered with the same template as the data, so give
                // it a label map in which every key maps to itself.
                let labels = rows.iter().filter_map(|row| row[LABEL].as_object()).flat_map(|labels| labels.keys());
                headings.insert(LABEL.to_owned(), labels.map(|key| (key.clone(), Value::from(key.as_str()))).collect());
                let split = |text: &str| text.split('\t').map(str::to_owned).collect::<Vec<_>>();
                let mut table = vec![split(&template.render(&Value::Object(headings))?)];
                for row in rows {
                    table.push(split(&template.render(row)?));
                }
                Ok(aligned(&table))
            }
        }
    }
}

/// Key under which each JSON row stores its map of labels, so that templates can use Docker's
/// `{{.Label "key"}}` syntax. The key is omitted from `--format json` output.
pub(crate) const LABEL: &str = "Label";

fn without_methods(row: &Value) -> Value {
    let mut row = row.clone();
    if let Value::Object(fields) = &mut row {
        fields.remove(LABEL);
    }
    row
}

pub(crate) fn cell(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// Expands the escape sequences `\t` and `\n`, as docker does.
fn unescape(text: &str) -> String {
    text.replace("\\t", "\t").replace("\\n", "\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const COLUMNS: [Column; 2] = [("ID", "CONTAINER ID"), ("Names", "NAMES")];

    #[test]
    fn tables_have_headings_and_templates_do_not() {
        let rows = [json!({"ID": "abc", "Names": "web", "Label": {"tier": "front"}})];
        let render = |format: Option<&str>| Format::parse(format).unwrap().render(&rows, &COLUMNS, &[]).unwrap();
        assert_eq!(render(None), "CONTAINER ID   NAMES\nabc            web\n");
        assert_eq!(render(Some("table {{.Names}}\\t{{.ID}}")), "NAMES     CONTAINER ID\nweb       abc\n");
        assert_eq!(render(Some("table {{.ID}}\\t{{.Label \"tier\"}}")), "CONTAINER ID   tier\nabc            front\n");
        assert_eq!(render(Some("{{.ID}}")), "abc\n");
        assert_eq!(render(Some("{{.Label \"tier\"}}{{.Label \"no\"}}")), "front\n");
        assert_eq!(render(Some("json")), "{\"ID\":\"abc\",\"Names\":\"web\"}\n");
    }
}
