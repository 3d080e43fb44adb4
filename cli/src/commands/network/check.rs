//! `network check`.

use crate::error::Error;
use crate::output::Template;
use clap::Args;
use client::view::CheckStep;
use client::{Client, request};
use std::num::NonZeroU16;
use std::process::ExitCode;

/// Try the path between two services or containers of the mesh, and show what stops it
///
/// Exits with 1 if a step fails.
///
/// Example: shoal network check web db:5432
#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// The sender: a service, a replica such as web.2, or a container on an overlay network
    from: String,
    /// The name that the sender looks up, and the TCP port to connect to
    #[arg(value_name = "TO[:PORT]", value_parser = receiver)]
    to: (String, Option<NonZeroU16>),
}

fn receiver(text: &str) -> Result<(String, Option<NonZeroU16>), &'static str> {
    let (name, port) = text.split_once(':').map_or((text, None), |(name, port)| (name, Some(port)));
    let port = port.map(str::parse).transpose().ok().filter(|_| !name.is_empty());
    Ok((name.to_owned(), port.ok_or("expected NAME or NAME:PORT, with a port from 1 to 65535")?))
}

pub(crate) fn run(client: &Client, Check { format, from, to: (to, port) }: &Check) -> Result<ExitCode, Error> {
    let port = port.map(|port| port.get().into());
    let check = client.call(&request::NetworkCheck {
        from: from.clone(),
        to: to.clone(),
        port,
        local: false,
        project: None,
    })?;
    match format.as_deref() {
        Some("json") => println!("{}", serde_json::to_string(&check)?),
        Some(text) => println!("{}", Template::parse(text)?.render(&serde_json::to_value(&check)?)?),
        None => check.steps.iter().for_each(print),
    }
    Ok(if check.steps.iter().all(|step| step.remedy.is_none()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print(CheckStep { step, finding, remedy }: &CheckStep) {
    match remedy {
        None => println!("ok   {step:<10}  {finding}"),
        Some(remedy) => println!("BAD  {step:<10}  {finding}\n     hint: {remedy}"),
    }
}
