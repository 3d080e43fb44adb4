//! The containers of a project, as identified by their `com.docker.compose.*` labels.

use crate::error::Error;
use crate::frontend::Frontend;
use compose::labels;
use engine::container::record::Status;
use engine::{Container, Engine};

/// The exit code that stands for a container that never ran: 128 + SIGKILL.
pub(crate) const KILLED: i32 = 137;

/// A container that belongs to a project.
#[derive(Debug, Clone)]
pub struct Member {
    pub container: Container,
    pub project: String,
    pub service: String,
    /// The replica number, from 1. `None` for a one-off container, which `compose run` creates.
    pub number: Option<u32>,
}

impl Member {
    /// Reads a container's compose labels. Returns `None` if it belongs to no project. Labels
    /// inherited from the image are ignored, because an image could name any project in them.
    pub(crate) fn of(container: Container) -> Option<Self> {
        let label = |key: &str| container.record.config.labels.get(key).cloned();
        let project = label(labels::PROJECT)?;
        let service = label(labels::SERVICE)?;
        let number = match label(labels::ONE_OFF).as_deref() {
            Some("True") => None,
            _ => Some(label(labels::NUMBER)?.parse().ok()?),
        };
        Some(Self { container, project, service, number })
    }

    /// Returns the containers of all projects, sorted by service and replica number.
    pub fn all(engine: &Engine, frontend: &dyn Frontend) -> Result<Vec<Self>, Error> {
        let (containers, damaged) = engine.all()?;
        damaged.iter().for_each(|text| frontend.warn(&format!("container {text}")));
        let mut members: Vec<Self> = containers.into_iter().filter_map(Self::of).collect();
        members.sort_by_cached_key(|member| (member.service.clone(), member.is_one_off(), member.number));
        Ok(members)
    }

    /// Returns the container's id.
    pub fn id(&self) -> &str {
        self.container.id()
    }

    /// Returns the container's name.
    pub fn name(&self) -> &str {
        self.container.name()
    }

    /// Returns the name that prefixes log lines: `web-1` for the container `app-web-1`.
    pub fn short_name(&self) -> &str {
        let rest = self.name().strip_prefix(&self.project).and_then(|rest| rest.strip_prefix(['-', '_']));
        rest.filter(|rest| rest.starts_with(&self.service)).unwrap_or_else(|| self.name())
    }

    /// Returns the value of a label, or an empty string if it is not set.
    pub fn label(&self, key: &str) -> &str {
        self.container.record.config.labels.get(key).map_or("", String::as_str)
    }

    /// Returns the container's status at the time when it was listed.
    pub fn status(&self) -> Status {
        self.container.state.status
    }

    /// Returns true if the container is running, paused or waiting for a restart.
    pub fn is_active(&self) -> bool {
        self.status().is_active()
    }

    /// Returns true if the container is running or restarting and its monitor process is alive.
    /// Such a container does not need to be started.
    pub(crate) fn is_up(&self) -> bool {
        self.container.monitored && matches!(self.status(), Status::Running | Status::Restarting)
    }

    /// Returns true if the container still runs although `stop` or `kill` has signalled it to exit.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_up() && self.container.state.stopped_by_hand
    }

    /// Returns true if `compose run` created the container.
    pub fn is_one_off(&self) -> bool {
        self.number.is_none()
    }
}

/// Returns the members that belong to `service`.
pub(crate) fn of_service<'a>(members: &'a [Member], service: &str) -> Vec<&'a Member> {
    members.iter().filter(|member| member.service == service).collect()
}
