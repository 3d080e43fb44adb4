//! `shoal service explain`: prints the health conditions that affect a service.

use super::wait::progress;
use crate::commands::Global;
use crate::commands::mesh::client::{Client, HostFlag, encode};
use crate::commands::mesh::conditions;
use crate::error::Error;
use clap::Args;
use client::view::ServiceView;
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
    let client = Client::new(global, &explain.at)?;
    let view: ServiceView = client.get(&format!("/v1/services/{}", encode(&explain.service)))?;
    println!("{}: {}", view.service.spec.name, progress(&view));
    match view.conditions.as_deref() {
        None => println!("???  {}", conditions::NOT_REPORTED),
        Some([]) => println!("ok   it is served as specified"),
        Some(all) => all.iter().for_each(|condition| println!("{}", conditions::block(condition))),
    }
    Ok(ExitCode::SUCCESS)
}
