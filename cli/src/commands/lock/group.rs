//! `shoal lock status` and `shoal lock recover`.

use crate::error::Error;
use crate::output::listing::{Form, print_document};
use crate::output::prompt::confirmed;
use crate::output::table::aligned;
use clap::Args;
use client::{Client, request};
use locks::{GroupStatus, RecoveredGroup};
use std::process::ExitCode;
use text::quantity::parse_duration_ms;
use text::words::printable;

/// Show the voters and the leader of the group for locks; exit with 1 if it does not work
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    output: Form,
}

/// Start the group for locks anew after a majority of its voters is lost for good
#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// Grant no lock for this long [default: the longest lifetime of a lease, at least 1m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    wait: Option<u64>,
    /// If no voter with a current copy answers, continue from an outdated copy or without any key
    #[arg(long)]
    accept_loss: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) fn status(client: &Client, args: &Status) -> Result<ExitCode, Error> {
    let status = client.call(&request::LockStatus)?;
    match args.output {
        Form::Table => print!("{}", describe(&status)),
        Form::Name => status.voters.iter().for_each(|voter| println!("{}", printable(&voter.name))),
        form => print_document(form, &status)?,
    }
    let Some(problem) = &status.problem else { return Ok(ExitCode::SUCCESS) };
    eprintln!("shoal: {}", printable(problem));
    Ok(ExitCode::FAILURE)
}

fn describe(GroupStatus { generation, leader, voters, fence_seconds, problem: _ }: &GroupStatus) -> String {
    if *generation == 0 {
        return "There is no group yet. The first lock or consistent key forms it.\n".to_owned();
    }
    let mut text =
        format!("Generation: {generation}\nLeader:     {}\n", printable(leader.as_deref().unwrap_or("none")));
    if let Some(seconds) = fence_seconds {
        text += &format!("Recovering: no lock is granted until the leader has led for {seconds} s\n");
    }
    let mut rows = vec![["NODE", "SITE", "ROLE", "LAG"].map(str::to_owned).to_vec()];
    for voter in voters {
        let lag = voter.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string());
        rows.push(vec![printable(&voter.name), printable(&voter.site), voter.role.name().to_owned(), lag]);
    }
    format!("{text}\n{}", aligned(&rows))
}

pub(crate) fn recover(client: &Client, &Recover { wait, accept_loss, yes }: &Recover) -> Result<(), Error> {
    let question = "This ends all sessions and locks, and may lose the latest writes. If the missing voters still \
                    run behind a partition, a lock can have two holders. Are they switched off?";
    confirmed(question, yes)?;
    let RecoveredGroup { generation, source, keys, ended, fence_seconds, lost } =
        client.call(&request::LockRecover { wait_ms: wait, accept_loss })?;
    println!("Generation {generation} continues from the copy on {}, with {keys} keys.", printable(&source));
    println!("Sessions and locks that have ended: {ended}. No lock is granted for {fence_seconds} s.");
    for node in lost {
        println!("Unless it comes back, remove the lost voter: shoal node rm {}", printable(&node));
    }
    Ok(())
}
