//! `compose pull` and `push`, and the flags that control pulls and builds.

use super::console;
use super::lifecycle::Services;
use crate::commands::Global;
use crate::error::Error;
use project::Policy;
use project::images::{self, Builds};

/// Flags that control how `up`, `create` and `run` get images.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct Pull {
    /// When to pull images [default: the service's pull_policy]
    #[arg(long, value_name = "POLICY", value_parser = ["always", "missing", "never", "policy"])]
    pull: Option<String>,
    /// Do not print the progress of pulls
    #[arg(long)]
    quiet_pull: bool,
    /// Build the images of services that have a `build` section, even if they exist
    #[arg(long)]
    build: bool,
    /// Do not build images, even if they are missing
    #[arg(long, conflicts_with = "build")]
    no_build: bool,
    /// Do not print the progress of builds
    #[arg(long)]
    quiet_build: bool,
}

impl Pull {
    pub(super) fn options(&self) -> images::Pull {
        let builds = match (self.build, self.no_build) {
            (true, _) => Builds::Always,
            (false, true) => Builds::Never,
            (false, false) => Builds::IfNeeded,
        };
        let policy = self.pull.as_deref().filter(|text| *text != "policy").map(Policy::parse);
        images::Pull { policy, builds, quiet_pull: self.quiet_pull, quiet_build: self.quiet_build }
    }
}

/// Download the images of services
#[derive(Debug, clap::Args)]
pub(crate) struct PullArgs {
    /// Skip services that have a `build` section
    #[arg(long)]
    ignore_buildable: bool,
    /// Succeed even if some images cannot be downloaded
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Also download the images of the services that the named ones depend on
    #[arg(long)]
    include_deps: bool,
    /// Download every image (always) or only those that are not stored locally (missing)
    #[arg(long, value_parser = ["always", "missing"])]
    policy: Option<String>,
    /// Do not print progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    names: Services,
}

/// Upload the images of services that have both `build` and `image`
#[derive(Debug, clap::Args)]
pub(crate) struct PushArgs {
    /// Succeed even if some images cannot be uploaded
    #[arg(long)]
    ignore_push_failures: bool,
    /// Also upload the images of the services that the named ones depend on
    #[arg(long)]
    include_deps: bool,
    /// Do not print progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    names: Services,
}

pub(crate) fn pull(global: &Global, args: &PullArgs) -> Result<(), Error> {
    let mut session = console::load(global, &args.names.services)?;
    session.progress.quiet = args.quiet;
    let graph = session.selection(&args.names.services, !args.include_deps);
    let policy = args.policy.as_deref().map(Policy::parse);
    images::pull(&session, &graph, policy, args.ignore_buildable, args.ignore_pull_failures)?;
    Ok(())
}

pub(crate) fn push(global: &Global, args: &PushArgs) -> Result<(), Error> {
    let mut session = console::load(global, &args.names.services)?;
    session.progress.quiet = args.quiet;
    let graph = session.selection(&args.names.services, !args.include_deps);
    images::push(&session, &graph, args.ignore_push_failures)?;
    Ok(())
}
