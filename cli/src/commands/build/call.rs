//! `--check` and `--call`, which describe a Dockerfile instead of building it.

use super::progress::Mode;
use super::session::Session;
use crate::error::Error;
use crate::output::table::aligned;
use builder::Builder;
use builder::excerpt::without_escapes;
use builder::host::batch::Job;
use builder::plan::{Credential, Outline, Target};
use serde_json::json;
use std::process::ExitCode;

#[derive(Debug, clap::Args)]
#[group(id = "calls")]
pub(super) struct Flags {
    /// Check the Dockerfile for common mistakes instead of building it
    #[arg(long, conflicts_with = "call")]
    check: bool,
    /// Describe the Dockerfile instead of building it: check, outline or targets, each with an
    /// optional ",format=json"
    #[arg(long, value_name = "METHOD")]
    call: Option<String>,
}

impl Flags {
    /// Returns the call, or `None` for a build.
    pub(super) fn parse(&self) -> Result<Option<Call>, Error> {
        Call::parse(self.text().unwrap_or("build"))
    }

    /// Returns the call as the user named it.
    pub(super) fn text(&self) -> Option<&str> {
        if self.check { Some("check") } else { self.call.as_deref() }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    method: Method,
    is_json: bool,
    /// Exit with 0 even if the check has warnings.
    ignores_status: bool,
}

#[derive(Debug, Clone, Copy)]
enum Method {
    Check,
    Outline,
    Targets,
}

/// Returns the style of progress for a call, whose result would be lost among progress lines.
pub(super) fn progress(mode: Mode) -> Mode {
    if mode == Mode::Auto { Mode::None } else { mode }
}

impl Call {
    /// Parses `METHOD[,format=json][,ignorestatus=true]`. The method `build` gives `None`.
    pub(super) fn parse(text: &str) -> Result<Option<Self>, Error> {
        let refused =
            || Error::new(format!("invalid --call {text:?}")).hint("use build, check, outline or targets").code(2);
        let mut fields = text.split(',');
        let method = match fields.next() {
            Some("build" | "") => return Ok(None),
            Some("check" | "lint") => Method::Check,
            Some("outline") => Method::Outline,
            Some("targets") => Method::Targets,
            _ => return Err(refused()),
        };
        let mut call = Self { method, is_json: false, ignores_status: false };
        for field in fields {
            match field {
                "format=json" => call.is_json = true,
                "ignorestatus=true" => call.ignores_status = true,
                _ => return Err(refused()),
            }
        }
        Ok(Some(call))
    }

    pub(super) fn is_json(self) -> bool {
        self.is_json
    }

    /// Prints the answer. The exit code is 1 if a check has warnings.
    pub(super) fn run(self, session: &Session, job: &Job) -> Result<ExitCode, Error> {
        let (value, text, has_failed) = match self.method {
            Method::Check => {
                let (found, warnings) = session.inspect(job, Builder::check)?;
                (json!({"warnings": found}), check_text(found.len(), &warnings), !found.is_empty())
            }
            Method::Outline => {
                let (outline, _) = session.inspect(job, Builder::outline)?;
                (json!(outline), outline_text(&outline), false)
            }
            Method::Targets => {
                let (targets, _) = session.inspect(job, Builder::targets)?;
                (json!({"targets": targets}), targets_text(&targets), false)
            }
        };
        print!("{}", if self.is_json { format!("{value:#}\n") } else { text });
        Ok(ExitCode::from(u8::from(has_failed && !self.ignores_status)))
    }
}

fn check_text(count: usize, warnings: &[String]) -> String {
    let summary = match count {
        0 => "no warnings found.".to_owned(),
        1 => "1 warning has been found!\n".to_owned(),
        _ => format!("{count} warnings have been found!\n"),
    };
    format!("Check complete, {summary}\n{}", warnings.join("\n"))
}

fn outline_text(outline: &Outline) -> String {
    let name = if outline.name.is_empty() { "(default)" } else { &outline.name };
    let mut out = format!("TARGET:      {}\n", without_escapes(name));
    if !outline.description.is_empty() {
        out += &format!("DESCRIPTION: {}\n", without_escapes(&outline.description));
    }
    let args = outline.args.iter().map(|arg| [&*arg.name, &*arg.value, &*arg.description]);
    let tables = [
        table(["BUILD ARG", "VALUE", "DESCRIPTION"], args),
        table(["SECRET", "REQUIRED"], outline.secrets.iter().map(credential)),
        table(["SSH", "REQUIRED"], outline.ssh.iter().map(credential)),
    ];
    out.extend(tables.iter().filter(|table| table.lines().count() > 1).map(|table| format!("\n{table}")));
    out
}

fn credential(credential: &Credential) -> [&str; 2] {
    [&credential.name, if credential.required { "true" } else { "" }]
}

fn targets_text(targets: &[Target]) -> String {
    let name = |target: &Target| format!("{}{}", target.name, if target.default { " (default)" } else { "" });
    let names: Vec<String> = targets.iter().map(name).collect();
    let rows = names.iter().zip(targets).map(|(name, target)| [name.trim_start(), &*target.description]);
    table(["TARGET", "DESCRIPTION"], rows)
}

fn table<'a, const N: usize>(headings: [&'a str; N], rows: impl Iterator<Item = [&'a str; N]>) -> String {
    aligned(&std::iter::once(headings).chain(rows).map(|row| row.map(without_escapes).to_vec()).collect::<Vec<_>>())
}
