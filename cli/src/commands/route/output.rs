//! The output flags and helpers that several route commands share.

use crate::commands::mesh::client::{Client, encode};
use crate::commands::mesh::show::{Form, print_document};
use crate::error::Error;
use crate::output::Template;
use clap::{Args, ValueEnum};
use client::view::RouteDetails;
use serde::Serialize;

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

    pub(crate) fn is_asked(&self) -> bool {
        self.output.is_some() || self.format.is_some()
    }

    pub(super) fn has_template(&self) -> bool {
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

/// Returns the API's path for a route, given by its name or by its address.
pub(super) fn path(name: &str) -> String {
    let of_address = routes::Route::from_address(name).ok().filter(|_| name.contains(['/', '*']));
    format!("/v1/http-routes/{}", encode(of_address.as_ref().map_or(name, |route| &route.name)).replace('/', "%2F"))
}

/// Returns the query parameter that selects one node, or nothing for all nodes.
pub(super) fn node_query(node: Option<&str>) -> String {
    node.map(|node| format!("node={}", encode(node))).unwrap_or_default()
}

pub(crate) fn warn(warning: impl AsRef<str>) {
    eprintln!("shoal: warning: {}", printable(warning.as_ref()));
}

/// Replaces control characters, so that a label or another node cannot control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Prints values beside their heading, one on each line. Prints nothing without values.
pub(super) fn section(heading: &str, values: impl IntoIterator<Item = String>) {
    for (number, value) in values.into_iter().enumerate() {
        let heading = if number == 0 { format!("{heading}:") } else { String::new() };
        println!("{heading:14}{}", printable(&value));
    }
}

/// Returns the names of routes that are given by name or address. Fails if one does not exist.
pub(super) fn existing(client: &Client, routes: &[String]) -> Result<Vec<String>, Error> {
    routes.iter().map(|route| client.get(&path(route)).map(|details: RouteDetails| details.route.name)).collect()
}
