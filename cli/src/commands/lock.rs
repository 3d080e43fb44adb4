//! `shoal lock`: runs a command under a lock of the mesh, and lists and breaks locks.

pub(super) mod group;
mod holder;
mod job;
pub(super) mod run;
mod schedule;

use crate::error::Error;
use crate::output::listing::{Entry, Output};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use client::{Client, request};
use std::time::Duration;
use text::quantity::show_duration;
use text::words::printable;

/// List the locks that are held, with the leases of services
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Answer without a majority, from a copy that may be old
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    output: Output,
}

/// Take a lock away from its holder, whose command is then stopped
#[derive(Debug, Args)]
pub(crate) struct Break {
    /// Lock to break
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Break the lock only if it has this fencing token
    #[arg(long)]
    token: Option<u64>,
    /// Free the lock at once; the next holder may start while the command still runs
    #[arg(short, long)]
    force: bool,
}

pub(crate) fn ls(client: &Client, ls: &Ls) -> Result<(), Error> {
    let locks = client.call(&request::LockList { stale: ls.stale })?;
    ls.output.print(&["NAME", "KIND", "STATE", "TOKEN", "TTL", "NODE", "HOLDER"], &locks, |lock| Entry {
        id: lock.name.clone(),
        name: lock.name.clone(),
        cells: vec![
            printable(&lock.name),
            if lock.service { "service" } else { "command" }.to_owned(),
            if lock.broken { "broken" } else { "held" }.to_owned(),
            lock.token.to_string(),
            show_duration(Duration::from_millis(lock.ttl_ms)),
            printable(&lock.node),
            printable(&lock.holder),
        ],
    })
}

pub(crate) fn take_away(client: &Client, Break { name, token, force }: Break) -> Result<(), Error> {
    let lock = client.call(&request::LockBreak { name, token, force })?;
    println!("{}", lock.name);
    if !force {
        let ttl = show_duration(Duration::from_millis(lock.ttl_ms));
        eprintln!("the lock is free when its holder has stopped, or else in about {ttl}");
    }
    Ok(())
}
