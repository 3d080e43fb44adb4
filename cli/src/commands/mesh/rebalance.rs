//! `shoal mesh rebalance`: prints the plan, starts or stops the moves, and follows them.

use crate::error::Error;
use crate::output::table;
use clap::Args;
use client::{Client, request};
use scheduler::core::rebalance::{MoveState, RebalanceMove, RebalancePlan};
use service::RebalanceState;
use std::collections::BTreeSet;
use std::time::Duration;

/// Interval for polling the progress.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// Move stateless replicas to less loaded nodes, one at a time
///
/// Each replica serves until its replacement is ready. The mesh continues if this command is
/// interrupted, and running it again shows the progress.
#[derive(Debug, Args)]
pub(crate) struct Rebalance {
    /// Print the plan without moving anything
    #[arg(long, conflicts_with_all = ["detach", "stop"])]
    dry_run: bool,
    /// Exit after printing the plan, without waiting for the moves
    #[arg(short, long, conflicts_with = "stop")]
    detach: bool,
    /// Stop the running rebalance, and the automatic moves that are due after an outage
    #[arg(long)]
    stop: bool,
}

pub(crate) fn run(client: &Client, args: &Rebalance) -> Result<(), Error> {
    if args.stop {
        client.call(&request::RebalanceStop)?;
        println!("Stopped. The replicas stay where they are.");
        return Ok(());
    }
    let plan =
        if args.dry_run { client.call(&request::RebalanceGet)? } else { client.call(&request::RebalanceStart)? };
    print!("{}", describe(&plan));
    if args.dry_run || args.detach || !plan.moves.iter().any(is_open) {
        return Ok(());
    }
    println!("\nThe moves continue if this command is interrupted. To end them: shoal mesh rebalance --stop");
    follow(client, plan)
}

fn is_open(step: &RebalanceMove) -> bool {
    matches!(step.state, MoveState::Moving | MoveState::Planned)
}

fn describe(plan: &RebalancePlan) -> String {
    let mut rows = vec![["REPLICA", "FROM", "TO", "STATE"].map(str::to_owned).to_vec()];
    for step in plan.moves.iter().filter(|step| is_open(step)) {
        let state = if step.state == MoveState::Moving { "moving" } else { "planned" };
        rows.push(vec![step.replica.clone(), step.from.clone(), step.to.clone(), state.to_owned()]);
    }
    let mut text = if rows.len() > 1 { table::aligned(&rows) } else { "No replica needs to move.\n".to_owned() };
    if plan.is_partial {
        text.push_str("More moves may follow.\n");
    }
    if !plan.stays.is_empty() {
        text.push_str("\nThese services stay:\n");
        text.extend(plan.stays.iter().map(|stay| format!("  {}: {}\n", stay.service, stay.reason)));
    }
    text
}

/// Prints each step of each move until the request has ended.
fn follow(client: &Client, mut plan: RebalancePlan) -> Result<(), Error> {
    let mut printed = BTreeSet::new();
    loop {
        for RebalanceMove { replica, instance, from, to, state, failure } in &plan.moves {
            match state {
                _ if !printed.insert((instance.clone(), *state)) => {}
                MoveState::Planned => {}
                MoveState::Moving => println!("{replica}: starting a replacement on {to}"),
                MoveState::Moved => println!("{replica}: moved from {from} to {to}"),
                MoveState::Failed => println!("{replica}: stays on {from}: {}", failure.as_deref().unwrap_or_default()),
            }
        }
        let count = |wanted| printed.iter().filter(|(_, state)| *state == wanted).count();
        let outcome = format!("{} moved, {} failed", count(MoveState::Moved), count(MoveState::Failed));
        match plan.request.map(|request| request.state) {
            Some(RebalanceState::Running) => std::thread::sleep(POLL_EVERY),
            Some(RebalanceState::Completed) if count(MoveState::Failed) == 0 => {
                println!("Completed: {outcome}");
                return Ok(());
            }
            Some(RebalanceState::Completed) => {
                return Err(Error::new(format!("{outcome}; `shoal service explain` has the details")));
            }
            Some(RebalanceState::Stopped) | None => {
                return Err(Error::new(format!("the rebalance was stopped: {outcome}")));
            }
        }
        plan = client.call(&request::RebalanceGet)?;
    }
}
