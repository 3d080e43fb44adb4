//! `rename` and `update`.

use super::each;
use super::flags::UpdatableLimits;
use crate::error::Error;
use container::Limits;
use engine::Engine;
use std::process::ExitCode;

/// Rename a container
#[derive(Debug, clap::Args)]
pub(crate) struct RenameArgs {
    /// Container name or ID
    container: String,
    /// New name of the container
    name: String,
}

/// Update the resource limits and restart policy of containers
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    limits: UpdatableLimits,
    /// Restart policy: no, on-failure[:N], always or unless-stopped
    #[arg(long, value_name = "POLICY")]
    restart: Option<container::RestartPolicy>,
    /// Container names or IDs
    #[arg(required = true)]
    containers: Vec<String>,
}

pub(crate) fn rename(engine: &Engine, args: &RenameArgs) -> Result<(), Error> {
    engine.rename(&args.container, &args.name)?;
    Ok(())
}

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<ExitCode, Error> {
    let change = |limits: &mut Limits| args.limits.apply(limits);
    let mut changed = Limits::default();
    change(&mut changed);
    if changed == Limits::default() && args.restart.is_none() {
        return Err(Error::new("nothing to update").hint("pass a limit, such as `--memory 1g`, or `--restart`"));
    }
    each(&args.containers, |name| {
        crate::output::warn(&engine.update(name, &change, args.restart)?);
        Ok(Some(name.to_owned()))
    })
}
