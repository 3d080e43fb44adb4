//! `shoal service explain`: prints the health conditions that affect a service.

use crate::commands::Global;
use crate::commands::connection::HostFlag;
use crate::error::Error;
use crate::output::conditions;
use clap::Args;
use client::convergence::progress;
use client::request;
use std::process::ExitCode;

/// Explain why a service is not in its desired state
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// Service name or ID
    service: String,
    #[command(flatten)]
    at: HostFlag,
}

/// Prints the root causes of a service's problems, and then their consequences.
pub(crate) fn run(global: &Global, explain: &Explain) -> Result<ExitCode, Error> {
    let client = explain.at.client(global)?;
    let view = client.call(&request::ServiceGet { name: explain.service.clone() })?;
    println!("{}: {}", view.service.spec.name, progress(&view));
    match view.conditions.as_deref() {
        None => println!("???  {}", conditions::NOT_REPORTED),
        Some([]) => println!("ok   it is served as specified"),
        Some(all) => all.iter().for_each(|condition| println!("{}", conditions::block(condition))),
    }
    Ok(ExitCode::SUCCESS)
}
