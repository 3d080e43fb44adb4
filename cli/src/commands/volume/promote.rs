//! `shoal volume failover`: starts a replica on the standby copy of its volumes.

use crate::error::Error;
use crate::output::prompt::accepted;
use clap::Args;
use client::view::LostWrites;
use client::{Client, ProblemKind, request};
use service::NodeLiveness;
use std::time::Duration;
use text::quantity::show_duration;
use text::time::rfc3339;

/// Start a replica on the standby copy of its volumes, and give up the writes since that copy
#[derive(Debug, Args)]
pub(crate) struct Promote {
    /// Number of the replica, if several replicas have lost their own volume
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replica: Option<u32>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// One of the replica's volumes; the others are promoted with it
    volume: String,
}

pub(crate) fn run(client: &Client, args: &Promote) -> Result<(), Error> {
    let replica = args.replica.map(u64::from);
    let request = |dry_run| request::VolumePromote { volume: args.volume.clone(), replica, dry_run };
    let mut promotion = client.call(&request(true))?;
    if let Some(lost) = &promotion.gives_up {
        // If the home cannot be looked up, the description allows for a partition.
        let home = client.call(&request::NodeGet { node: lost.home.clone() });
        let answers = home.is_ok_and(|home| home.liveness == NodeLiveness::Alive && home.absence.is_none());
        eprintln!("{}", describe(lost, answers));
        accepted(&format!("Start on the standby on {}?", promotion.node), args.force)?;
        promotion = loop {
            match client.call(&request(false)) {
                // A lease can last longer than one request may.
                Err(error) if error.status() == Some(ProblemKind::TooEarly as u16) => eprintln!("waiting: {error}"),
                answer => break answer?,
            }
        };
        eprintln!("a loss is recorded; recover what you need, then: shoal mesh acknowledge LOSS");
        eprintln!("to see the names of the open losses: shoal mesh acknowledge {}", args.volume);
    } else {
        let node = &promotion.node;
        eprintln!("nothing was changed: the standby was promoted on {node} before, and has its data");
        eprintln!("an operator can move the volume without a loss: shoal volume move {node}:{}", args.volume);
    }
    promotion.volumes.iter().for_each(|volume| println!("{}:{volume}", promotion.node));
    Ok(())
}

fn describe(lost: &LostWrites, home_answers: bool) -> String {
    let LostWrites { home, from_ms, until_ms, overrun_ms } = lost;
    let time = |at_ms: u64| format!("{}Z", rfc3339(at_ms.saturating_mul(1_000_000)).get(..19).unwrap_or_default());
    let span = |time_ms: u64| show_duration(Duration::from_secs(time_ms.div_ceil(1_000)));
    let overrun = match overrun_ms {
        Some(lease_ms) => format!("it wrote until its lease ended, up to {} longer", span(*lease_ms)),
        None => "its replica runs on until it is reconnected, and those writes are given up too".to_owned(),
    };
    let later = if home_answers {
        format!("{home} answers, but its data is missing or unusable. Any further writes there are given up too.")
    } else {
        format!("If {home} is only cut off, {overrun}.")
    };
    format!(
        "This gives up the writes from {} to {} ({}), when {home} was last known to run.\n\
         {later}\n\
         The data on {home} is kept under another name. The recorded loss ends at the promotion.",
        time(*from_ms),
        time(until_ms.saturating_add(999)),
        span(until_ms.saturating_sub(*from_ms)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_period_is_rounded_outwards() {
        let lost = LostWrites { home: "n1".to_owned(), from_ms: 1_900, until_ms: 61_100, overrun_ms: Some(15_000) };
        let text = describe(&lost, false);
        assert!(text.contains("from 1970-01-01T00:00:01Z to 1970-01-01T00:01:02Z (1m"), "{text}");
        assert!(text.contains("up to 15s longer"), "{text}");
        assert!(!describe(&lost, true).contains("cut off"));
    }
}
