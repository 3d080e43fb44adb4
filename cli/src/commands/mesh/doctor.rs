//! `shoal mesh doctor`: checks this host, and prints the health conditions of the whole mesh.

use crate::commands::Global;
use crate::commands::connection::{HostFlag, roots};
use crate::error::Error;
use crate::output::conditions;
use crate::output::listing::{Form, print_document};
use clap::Args;
use client::doctor::{Check, diagnose};
use std::process::ExitCode;

/// Check this host and show the health conditions of the whole mesh
///
/// Exits with 1 if a check fails, if a service is not served as specified, or if the state of a
/// node is unknown.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    output: Form,
    #[command(flatten)]
    at: HostFlag,
}

/// Runs all checks. Returns exit code 1 if one fails or the mesh has a problem.
pub(crate) fn run(global: &Global, doctor: &Doctor) -> Result<ExitCode, Error> {
    let diagnosis = diagnose(&doctor.at.client(global)?, &roots(global)?)?;
    let failed = diagnosis.checks.iter().filter(|check| !check.ok).map(|check| check.what.clone());
    let problems = diagnosis.conditions.iter().filter(|condition| condition.is_problem()).map(conditions::line);
    let found: Vec<String> = failed.chain(problems).collect();
    match doctor.output {
        Form::Table => {
            print_checks(&diagnosis.checks);
            diagnosis.conditions.iter().for_each(|condition| println!("{}", conditions::block(condition)));
        }
        Form::Name => found.iter().for_each(|line| println!("{line}")),
        form => print_document(form, &diagnosis)?,
    }
    eprintln!("{} checks, {} bad", diagnosis.checks.len() + diagnosis.conditions.len(), found.len());
    Ok(if found.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn print_checks(checks: &[Check]) {
    for check in checks {
        println!("{} {}", if check.hint.is_none() { "ok  " } else { "BAD " }, check.what);
        if let Some(hint) = &check.hint {
            println!("     hint: {hint}");
        }
    }
}
