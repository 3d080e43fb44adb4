//! `shoal service explain`: prints the health conditions that affect a service.

use crate::error::Error;
use crate::output::conditions;
use clap::Args;
use client::convergence::progress;
use client::{Client, request};

/// Explain why a service is not in its desired state
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// Service name or ID
    service: String,
}

/// Prints the root causes of a service's problems, and then their consequences.
pub(crate) fn run(client: &Client, explain: &Explain) -> Result<(), Error> {
    let view = client.call(&request::ServiceGet { name: explain.service.clone() })?;
    println!("{}: {}", view.service.spec.name, progress(&view));
    if let Some(text) = super::autoscale::describe(&view) {
        println!("     {text}");
    }
    if !view.service.spec.partition.is_default() {
        println!("     {}", view.guarantee);
    }
    if view.conditions.is_empty() {
        println!("ok   it is served as specified");
    }
    view.conditions.iter().for_each(|condition| println!("{}", conditions::block(condition)));
    Ok(())
}
