//! The `stop`, `restart`, `kill`, `pause`, `unpause`, `rm` and `wait` commands.

use super::{each, each_at_once};
use crate::error::Error;
use crate::output::warn;
use engine::{Engine, EngineError};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

/// Stop containers, killing them if they do not exit in time
#[derive(Debug, clap::Args)]
pub(crate) struct StopArgs {
    /// Signal to send instead of the container's stop signal
    #[arg(short, long)]
    signal: Option<String>,
    /// Seconds to wait before killing the container (-1 waits indefinitely)
    #[arg(short, long, visible_alias = "time", value_name = "SECONDS", allow_hyphen_values = true)]
    timeout: Option<i64>,
    /// Container names or IDs
    #[arg(required = true)]
    containers: Vec<String>,
}

/// Send a signal to containers
#[derive(Debug, clap::Args)]
pub(crate) struct KillArgs {
    /// Signal to send to the containers
    #[arg(short, long, default_value = "KILL")]
    signal: String,
    /// Container names or IDs
    #[arg(required = true)]
    containers: Vec<String>,
}

/// Arguments of the commands that take only containers.
#[derive(Debug, clap::Args)]
pub(crate) struct Names {
    /// Container names or IDs
    #[arg(required = true)]
    containers: Vec<String>,
}

/// Remove containers
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Kill running containers first, and do not fail if a container does not exist
    #[arg(short, long)]
    force: bool,
    /// Also remove the containers' anonymous volumes
    #[arg(short, long)]
    volumes: bool,
    /// Container names or IDs
    #[arg(required = true)]
    containers: Vec<String>,
}

pub(crate) fn stop(engine: &Engine, args: &StopArgs) -> Result<ExitCode, Error> {
    each_at_once(&args.containers, |name| {
        engine.stop(name, args.signal.as_deref(), args.timeout)?;
        Ok(Some(name.to_owned()))
    })
}

pub(crate) fn restart(engine: &Engine, args: &StopArgs) -> Result<ExitCode, Error> {
    // Restart sequentially, because one container may share the namespaces of another.
    each(&args.containers, |name| {
        warn(&engine.restart(name, args.signal.as_deref(), args.timeout)?);
        Ok(Some(name.to_owned()))
    })
}

pub(crate) fn kill(engine: &Engine, args: &KillArgs) -> Result<ExitCode, Error> {
    each_at_once(&args.containers, |name| {
        engine.kill(name, &args.signal)?;
        Ok(Some(name.to_owned()))
    })
}

pub(crate) fn pause(engine: &Engine, args: &Names) -> Result<ExitCode, Error> {
    each_at_once(&args.containers, |name| {
        engine.pause(name)?;
        Ok(Some(name.to_owned()))
    })
}

pub(crate) fn unpause(engine: &Engine, args: &Names) -> Result<ExitCode, Error> {
    each_at_once(&args.containers, |name| {
        engine.unpause(name)?;
        Ok(Some(name.to_owned()))
    })
}

/// After a successful `rm -f`, shoal looks for leftover container directories only if at most this
/// many containers remain. The search visits every container and would be too slow on larger hosts,
/// where `container prune` does this cleanup instead.
const SWEPT_ALONG_MAX: usize = 16;

pub(crate) fn rm(engine: &Engine, args: &RmArgs) -> Result<ExitCode, Error> {
    let whole = AtomicBool::new(true);
    let code = each_at_once(&args.containers, |name| match engine.remove(name, args.force, args.volumes) {
        Err(error) => {
            whole.store(false, Ordering::Relaxed);
            if args.force && matches!(error, EngineError::NoSuchContainer { .. }) {
                // With `--force`, a missing container is not a failure. Like docker, print the
                // error but exit with code 0.
                Error::from(error).report();
                Ok(None)
            } else {
                Err(error)
            }
        }
        Ok(()) => Ok(Some(name.to_owned())),
    })?;
    // `rm -f` also searches for leftover container directories, but only if a removal failed or few
    // containers remain. The search visits every container, so running it every time would make N
    // separate `rm -f` commands take O(N²) time.
    if args.force && (!whole.load(Ordering::Relaxed) || engine.ids()?.len() <= SWEPT_ALONG_MAX) {
        // Remove orphaned container directories left by killed commands.
        engine.sweep_folders()?;
    }
    Ok(code)
}

pub(crate) fn wait(engine: &Engine, args: &Names) -> Result<ExitCode, Error> {
    each_at_once(&args.containers, |name| Ok(Some(engine.wait(name)?.to_string())))
}
