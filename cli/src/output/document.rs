//! Prints results as data, and texts that come from other nodes.

use super::Template;
use super::listing::{Form, print_document};
use crate::error::Error;
use clap::{Args, ValueEnum};
use serde::Serialize;
use text::words::printable;

/// Flags that print a result as data.
#[derive(Debug, Args)]
pub(crate) struct Document {
    /// Print all fields in this format
    #[arg(short, long, value_enum)]
    output: Option<Syntax>,
    /// Print one line of JSON with `json`, or format the fields with a Go template
    #[arg(long, value_name = "TEMPLATE", conflicts_with = "output")]
    format: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Syntax {
    Json,
    Yaml,
}

impl Document {
    /// Returns the choice of a command that has `--format` but no `--output`.
    pub(crate) fn of_format(format: Option<&str>) -> Self {
        Self { output: None, format: format.map(str::to_owned) }
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.output.is_some() || self.format.is_some()
    }

    pub(crate) fn has_template(&self) -> bool {
        self.format.as_ref().is_some_and(|format| format != "json")
    }

    /// Prints `value` as the flags say, by default as JSON.
    pub(crate) fn print(&self, value: &impl Serialize) -> Result<(), Error> {
        match (self.output, self.format.as_deref()) {
            (_, Some("json")) => println!("{}", serde_json::to_string(value)?),
            (_, Some(template)) => println!("{}", Template::parse(template)?.render(&serde_json::to_value(value)?)?),
            (Some(Syntax::Yaml), None) => print_document(Form::Yaml, value)?,
            (Some(Syntax::Json) | None, None) => print_document(Form::Json, value)?,
        }
        Ok(())
    }
}

pub(crate) fn warn(warning: impl AsRef<str>) {
    eprintln!("shoal: warning: {}", printable(warning.as_ref()));
}
