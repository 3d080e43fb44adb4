//! The `system prune`, `generate` and `boot` commands.

pub(super) mod compact;
pub(super) mod df;
pub(super) mod events;
mod generate_compose;
pub(super) mod info;
pub(super) mod service;

use crate::commands::Global;
use crate::commands::container::prune::{self, confirmed};
use crate::commands::container::{explain, open};
use crate::error::Error;
use ::container::{FOREVER, RestartPolicy};
use engine::container::record::Status;
use std::path::Path;
use std::process::ExitCode;
use text::quantity::show_total;

/// Remove stopped containers, unused networks, unused images and unused build cache
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Remove all unused images, not only untagged ones
    #[arg(short, long)]
    all: bool,
    /// Also remove unused anonymous volumes
    #[arg(long)]
    volumes: bool,
    /// Also remove stored metrics, archived logs and the logs of removed containers
    #[arg(long, conflicts_with = "filter")]
    history: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Remove only objects that match a filter: label=KEY[=VALUE], label!=KEY[=VALUE] or until=TIME
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
}

/// Print the default AppArmor profile for containers; load it with `apparmor_parser -r`
#[derive(Debug, clap::Args)]
pub(crate) struct ApparmorArgs {}

/// Generate a compose file from existing containers
#[derive(Debug, clap::Args)]
pub(crate) struct ComposeArgs {
    /// Container names or IDs
    #[arg(required = true)]
    containers: Vec<String>,
}

/// Generate a systemd unit for a container or for this host's mesh node
#[derive(Debug, clap::Args)]
pub(crate) struct SystemdArgs {
    /// Container name or ID
    #[arg(required_unless_present = "mesh", conflicts_with = "mesh")]
    container: Option<String>,
    /// Generate a unit for the node that was set up with `mesh up` or `mesh join`
    #[arg(long)]
    mesh: bool,
}

/// Start containers that should be running, after a reboot or after their monitor was killed
#[derive(Debug, clap::Args)]
pub(crate) struct BootArgs {}

pub(crate) fn prune(global: &Global, args: &PruneArgs) -> Result<ExitCode, Error> {
    let engine = &open(global)?;
    if args.volumes && args.filter.iter().any(|filter| filter.starts_with("until=")) {
        return Err(Error::new("the \"until\" filter is not supported with \"--volumes\"").code(2));
    }
    if let Some(filter) =
        args.filter.iter().find(|text| !["label=", "label!=", "until="].iter().any(|known| text.starts_with(known)))
    {
        return Err(Error::new(format!("invalid filter '{filter}'"))
            .hint("supported filters: label=, label!= and until=")
            .code(2));
    }
    let mut what =
        "This will remove:\n  - all stopped containers\n  - all networks not used by at least one container\n"
            .to_owned();
    if args.volumes {
        what.push_str("  - all anonymous volumes not used by at least one container\n");
    }
    if args.history {
        what.push_str("  - all stored metrics, archived logs and logs of removed containers\n");
    }
    what.push_str(if args.all {
        "  - all images without at least one container associated to them\n  - all build cache\n"
    } else {
        "  - all dangling images\n  - unused build cache\n"
    });
    for filter in &args.filter {
        what.push_str(&format!("\n  Items to be pruned will be filtered with: {filter}\n"));
    }
    if !args.force && !confirmed(&what)? {
        return Ok(ExitCode::FAILURE);
    }
    let mut pruned = prune::prune(engine, &args.filter)?;
    crate::commands::network::prune_networks(engine, &args.filter)?;
    if args.volumes {
        pruned.bytes += crate::commands::network::prune_volumes(engine, &args.filter)?;
    }
    if args.history {
        pruned.bytes += observe::Host::open_existing(engine.roots()).prune_history()?;
    }
    pruned.bytes += crate::commands::image::prune_for_system(global, args.all, &args.filter)?;
    pruned.bytes += crate::commands::build::cache::prune_for_system(engine, args.all, &args.filter)?;
    // A filter may have kept the entries of an image that was removed.
    crate::commands::build::cache::enforce_limit(global);
    println!("Total reclaimed space: {}", show_total(pruned.bytes));
    Ok(pruned.code)
}

pub(crate) fn apparmor(_global: &Global, _args: &ApparmorArgs) -> Result<ExitCode, Error> {
    print!("{}", engine::container::apparmor::PROFILE);
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn systemd(global: &Global, args: &SystemdArgs) -> Result<ExitCode, Error> {
    let engine = open(global)?;
    let own = engine::host::program::shoal()?;
    let Some(container) = &args.container else {
        let root = global.root.as_ref().map_or(String::new(), |root| format!(" --root {}", root.display()));
        print!("{}", node_unit(&own, &root, &engine.roots().data));
        return Ok(ExitCode::SUCCESS);
    };
    let container = engine.find(container).map_err(explain)?;
    let policy = match container.record.config.restart_policy {
        RestartPolicy::No => "no",
        RestartPolicy::OnFailure { .. } => "on-failure",
        RestartPolicy::Always | RestartPolicy::UnlessStopped => "always",
    };
    let (program, name) = (own.display(), container.name());
    let root = format!(" {}", global.local_flags().join(" ".as_ref()).display());
    let (wait, patience) = match container.record.config.stop_grace_ms {
        Some(FOREVER) => ("-1".to_owned(), "infinity".to_owned()),
        grace => {
            let seconds = grace.map_or(engine::container::stop::STOP_TIMEOUT_S, |ms| ms.div_ceil(1000));
            (seconds.to_string(), seconds.saturating_add(60).to_string())
        }
    };
    print!(
        "# container-{name}.service\n[Unit]\nDescription=shoal container {name}\nWants=network-online.target\nAfter=network-online.target\nRequiresMountsFor={}\n\n[Service]\nType=simple\nRestart={policy}\n# Exit codes of a container that was stopped by SIGKILL or SIGTERM.\nSuccessExitStatus=137 143\nRestartForceExitStatus=137 143\n# Keep the container's monitor running when the attached client restarts.\nKillMode=process\nTimeoutStopSec={patience}\nExecStart={program}{root} start --attach {name}\nExecStop={program}{root} stop -t {wait} {name}\n\n[Install]\nWantedBy=default.target\n",
        engine.roots().data.display(),
    );
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn compose(global: &Global, args: &ComposeArgs) -> Result<ExitCode, Error> {
    let engine = open(global)?;
    let find = |name: &String| engine.find(name).map(|container| *container.record).map_err(explain);
    let (document, left) =
        generate_compose::document(&args.containers.iter().map(find).collect::<Result<Vec<_>, _>>()?);
    crate::commands::container::warn(&left);
    print!("{}", yaml::to_string(&document)?);
    Ok(ExitCode::SUCCESS)
}

/// Returns a systemd unit that runs this host's mesh node. The unit runs `mesh up` without flags,
/// because the node reuses the settings that it saved on an earlier start.
fn node_unit(program: &Path, root: &str, data: &Path) -> String {
    let (program, data) = (program.display(), data.display());
    format!(
        "# shoal-node.service\n[Unit]\nDescription=Node of a shoal mesh\nWants=network-online.target\nAfter=network-online.target\nRequiresMountsFor={data}\n\n[Service]\nType=simple\nExecStart={program}{root} mesh up\n# Keep service containers running while the node restarts.\nKillMode=process\nRestart=on-failure\nRestartSec=1\nLimitNOFILE=65536\n\n[Install]\nWantedBy=multi-user.target\n"
    )
}

pub(crate) fn boot(global: &Global, _args: &BootArgs) -> Result<ExitCode, Error> {
    let engine = open(global)?;
    let (containers, damaged) = engine.all().map_err(explain)?;
    for container in damaged {
        eprintln!("WARNING: container {container}");
    }
    let (mut failed, mut pending) = (false, Vec::new());
    for container in containers.iter().rev() {
        let state = &container.state;
        if container.abandoned {
            // The container's supervising `shoal-monitor` process was killed, so run the cleanup
            // that it missed. Cleanup may restart the container; if so, print the container's name.
            match engine.cleanup(container.id()).and_then(|()| Ok(engine.load(container.id())?.monitored)) {
                Ok(true) => println!("{}", container.name()),
                Ok(false) | Err(engine::EngineError::NoSuchContainer { .. }) => {}
                Err(error) => {
                    explain(error).report();
                    failed = true;
                }
            }
            continue;
        }
        let wanted = match container.record.config.restart_policy {
            RestartPolicy::Always => true,
            RestartPolicy::UnlessStopped => !state.stopped_by_hand,
            // Like Docker, do not start containers with the restart policy `no` or `on-failure` at
            // boot. A host reboot does not count as a failure of the container.
            RestartPolicy::OnFailure { .. } | RestartPolicy::No => false,
        };
        if container.record.config.remove && state.status == Status::Exited {
            // Remove this exited `--rm` container now, because its monitor process died before
            // removing it.
            if let Err(error) = engine.cleanup(container.id()) {
                explain(error).report();
                failed = true;
            }
            continue;
        }
        if wanted && !state.status.is_active() && state.started != 0 {
            pending.push(container);
        }
    }
    for error in start_all(&engine, pending) {
        explain(error).report();
        failed = true;
    }
    Ok(ExitCode::from(u8::from(failed)))
}

/// Starts containers in order, prints their names, and returns the errors.
///
/// A container that links to a newer one, or joins its namespaces, fails until that one runs. Such
/// containers are tried again as long as others succeed.
fn start_all(engine: &engine::Engine, mut pending: Vec<&engine::Container>) -> Vec<engine::EngineError> {
    let mut errors = Vec::new();
    loop {
        let (count, mut blocked) = (pending.len(), Vec::new());
        for container in pending {
            match engine.start(container.id()) {
                Ok(warnings) => {
                    crate::commands::container::warn(&warnings);
                    println!("{}", container.name());
                }
                Err(error @ engine::EngineError::State { .. }) => blocked.push((container, error)),
                Err(error) => errors.push(error),
            }
        }
        if blocked.len() == count {
            errors.extend(blocked.into_iter().map(|(_, error)| error));
            return errors;
        }
        pending = blocked.into_iter().map(|(container, _)| container).collect();
    }
}
