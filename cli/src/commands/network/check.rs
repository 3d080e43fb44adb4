//! `network check`.

use crate::error::Error;
use crate::output::Template;
use clap::Args;
use client::view::CheckStep;
use client::{Client, request};
use std::net::Ipv6Addr;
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
    if let Ok(address) = text.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        return Ok((address.to_string(), None));
    }
    let bracketed = text.strip_prefix('[').and_then(|rest| rest.split_once("]:"));
    let parts = bracketed.or_else(|| text.split_once(':'));
    let (name, port) = parts.map_or((text, None), |(name, port)| (name, Some(port)));
    let port = port.map(str::parse).transpose().ok().filter(|_| !name.is_empty());
    Ok((name.to_owned(), port.ok_or("expected NAME, NAME:PORT or [IPv6]:PORT, with a port from 1 to 65535")?))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receiver_can_be_an_ipv6_address() {
        for (text, name, port) in [("[fd00::1]:80", "fd00::1", 80), ("fd00::1", "fd00::1", 0), ("db:80", "db", 80)] {
            assert_eq!(receiver(text), Ok((name.to_owned(), NonZeroU16::new(port))));
        }
        assert!(receiver("[fd00::1]:0").is_err());
    }
}
