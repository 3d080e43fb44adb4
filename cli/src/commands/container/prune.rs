//! `container prune`, `container cleanup` and `container scrape`.

use crate::commands::Global;
use crate::error::Error;
use crate::output::prompt::warned;
use engine::{Engine, Roots};
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use text::quantity::show_total;

/// Remove all stopped containers
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Remove only containers that match a filter (keys: label, until)
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
}

/// Release the resources of an exited container
#[derive(Debug, clap::Args)]
pub(crate) struct CleanupArgs {
    /// Repeat a failed restart until it succeeds or the container is stopped
    #[arg(long)]
    retry: bool,
    /// Container ID
    container: String,
}

/// Store the metrics that a container's program serves, until standard input ends
#[derive(Debug, clap::Args)]
pub(crate) struct ScrapeArgs {
    /// Container ID
    container: String,
    /// Record first that the previous scraper of this container has died
    #[arg(long)]
    restarted: bool,
}

pub(crate) fn run(engine: &Engine, args: &PruneArgs) -> Result<ExitCode, Error> {
    if !args.force && !warned("This will remove all stopped containers.")? {
        return Ok(ExitCode::FAILURE);
    }
    let pruned = prune(engine, &args.filter)?;
    println!("Total reclaimed space: {}", show_total(pruned.bytes));
    Ok(pruned.code)
}

pub(crate) fn cleanup(engine: &Engine, args: &CleanupArgs) -> Result<(), Error> {
    if args.retry {
        engine.retry_restart(&args.container)?;
    } else if let Err(error) = engine.cleanup(&args.container) {
        engine.spawn_retries(&args.container)?;
        return Err(error.into());
    }
    Ok(())
}

pub(crate) fn scrape(global: &Global, args: &ScrapeArgs) -> Result<(), Error> {
    let host = observe::Host::open_existing(&Roots::from_option(global.root.as_deref())?);
    // The container's monitor holds the other end of standard input, so this process ends with it.
    let (sender, ended) = mpsc::sync_channel::<()>(0);
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        drop(sender);
    });
    let pause = |time| ended.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
    host.scrape(&args.container, args.restarted, pause)?;
    Ok(())
}

/// The result of pruning stopped containers.
pub(crate) struct Pruned {
    /// Disk space reclaimed.
    pub(crate) bytes: u64,
    /// A failure code if any container could not be removed. The errors have already been printed.
    pub(crate) code: ExitCode,
}

/// Removes the stopped containers that match `filters` and prints their IDs.
pub(crate) fn prune(engine: &Engine, filters: &[String]) -> Result<Pruned, Error> {
    let engine::Pruned { removed, bytes, failures } = engine.prune(filters)?;
    let code = failures.into_iter().fold(ExitCode::SUCCESS, |_, error| Error::from(error).report());
    if !removed.is_empty() {
        println!("Deleted Containers:\n{}\n", removed.join("\n"));
    }
    Ok(Pruned { bytes, code })
}
