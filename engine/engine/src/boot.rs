//! Brings containers back after a reboot of the host, directly or through systemd units.

use crate::container::record::Status;
use crate::{Container, Engine, EngineError};
use container::{FOREVER, RestartPolicy};
use std::path::Path;

/// Receives a container that was started, and the warnings of its start.
pub type OnStart<'a> = &'a dyn Fn(&Container, &[String]);

/// Starts the `containers` whose restart policy asks for it, and finishes interrupted cleanups.
/// The list begins with the newest container. Continues after errors, and returns them.
/// A background process tries each failed start again.
pub fn resume(engine: &Engine, containers: &[Container], on_start: OnStart<'_>) -> Vec<EngineError> {
    let mut errors = Vec::new();
    let mut pending = Vec::new();
    for container in containers.iter().rev() {
        let state = &container.state;
        if engine.remove_leftover(container) {
            continue;
        }
        if container.abandoned {
            // The container's supervising `shoal-monitor` process was killed, so run the cleanup
            // that it missed. Cleanup may restart the container.
            match engine.cleanup(container.id()).and_then(|()| Ok(engine.load(container.id())?.monitored)) {
                Ok(true) => on_start(container, &[]),
                Ok(false) | Err(EngineError::NoSuchContainer { .. }) => {}
                Err(error) => {
                    errors.push(error);
                    errors.extend(engine.spawn_retries(container.id()).err());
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
            errors.extend(engine.cleanup(container.id()).err());
            continue;
        }
        if wanted && !state.status.is_active() && state.started != 0 && !engine.has_lost_lease(container) {
            pending.push(container);
        }
    }
    for (container, error) in start_all(engine, pending, on_start) {
        errors.push(error);
        errors.extend(engine.restart_later(container.id()).err());
    }
    errors
}

/// Returns true if an error or a reboot keeps a container down that should always run.
pub fn is_down(container: &Container) -> bool {
    let state = &container.state;
    matches!(container.record.config.restart_policy, RestartPolicy::Always | RestartPolicy::UnlessStopped)
        && matches!(state.status, Status::Exited | Status::Restarting)
        && !state.stopped_by_hand
        && !state.error.is_empty()
        && container.record.lease().is_none()
}

/// Starts containers in order, and returns those that have failed.
///
/// A container that links to a newer one, or joins its namespaces, fails until that one runs. Such
/// containers are tried again as long as others succeed.
fn start_all<'a>(
    engine: &Engine,
    mut pending: Vec<&'a Container>,
    on_start: OnStart<'_>,
) -> Vec<(&'a Container, EngineError)> {
    let mut errors = Vec::new();
    loop {
        let count = pending.len();
        let mut blocked = Vec::new();
        for container in pending {
            match engine.start_at_boot(container.id()) {
                Ok(warnings) => on_start(container, &warnings),
                Err(error @ EngineError::State { .. }) => blocked.push((container, error)),
                Err(error) => errors.push((container, error)),
            }
        }
        if blocked.len() == count {
            errors.extend(blocked);
            return errors;
        }
        pending = blocked.into_iter().map(|(container, _)| container).collect();
    }
}
/// Returns a systemd unit that runs `container`. `root` is the text after `program`: global flags,
/// each with a leading space.
pub fn container_unit(container: &Container, program: &Path, root: &str, data: &Path) -> String {
    let policy = match container.record.config.restart_policy {
        RestartPolicy::No => "no",
        RestartPolicy::OnFailure { .. } => "on-failure",
        RestartPolicy::Always | RestartPolicy::UnlessStopped => "always",
    };
    let program = program.display();
    let name = container.name();
    let (wait, patience) = match container.record.config.stop_grace_ms {
        Some(FOREVER) => ("-1".to_owned(), "infinity".to_owned()),
        grace => {
            let seconds = grace.map_or(crate::container::stop::STOP_TIMEOUT_S, |ms| ms.div_ceil(1000));
            (seconds.to_string(), seconds.saturating_add(60).to_string())
        }
    };
    format!(
        "# container-{name}.service\n[Unit]\nDescription=shoal container {name}\nWants=network-online.target\nAfter=network-online.target\nRequiresMountsFor={}\n\n[Service]\nType=simple\nRestart={policy}\n# Exit codes of a container that was stopped by SIGKILL or SIGTERM.\nSuccessExitStatus=137 143\nRestartForceExitStatus=137 143\n# Keep the container's monitor running when the attached client restarts.\nKillMode=process\nTimeoutStopSec={patience}\nExecStart={program}{root} start --attach {name}\nExecStop={program}{root} stop -t {wait} {name}\n\n[Install]\nWantedBy=default.target\n",
        data.display(),
    )
}

/// Returns a systemd unit that runs this host's mesh node. The unit runs `mesh up` without flags,
/// because the node reuses the settings that it saved on an earlier start.
pub fn node_unit(program: &Path, root: &str, data: &Path) -> String {
    let program = program.display();
    let data = data.display();
    format!(
        "# shoal-node.service\n[Unit]\nDescription=Node of a shoal mesh\nWants=network-online.target\nAfter=network-online.target\nRequiresMountsFor={data}\n\n[Service]\nType=simple\nExecStart={program}{root} mesh up\n# Keep service containers running while the node restarts.\nKillMode=process\nRestart=on-failure\nRestartSec=1\nLimitNOFILE=65536\n\n[Install]\nWantedBy=multi-user.target\n"
    )
}
