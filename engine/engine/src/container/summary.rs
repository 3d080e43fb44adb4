//! The few fields of a container that the default table of `ps` shows.

use super::Container;
use super::record::Status;
use container::HealthStatus;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use text::quantity::show_age;
use text::time::Nanos;

/// The fields of a container that the default table of `ps` shows, except for its ports.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// The full container id.
    pub id: String,
    pub name: String,
    /// The image reference as the user typed it.
    pub image: String,
    /// The entrypoint and its arguments, joined by spaces.
    pub command: String,
    pub created: Nanos,
    pub condition: Condition,
}

/// The parts of a container's state that make up docker's STATUS column.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Condition {
    status: Status,
    health: Option<HealthStatus>,
    monitored: bool,
    exit_code: i32,
    started: Nanos,
    finished: Nanos,
}

impl Container {
    /// Returns the container's summary.
    pub fn summary(&self) -> Summary {
        let record = &self.record;
        let (entrypoint, arguments) = record.command();
        Summary {
            id: record.id.clone(),
            name: record.name.clone(),
            image: record.image.clone(),
            command: [entrypoint, arguments].concat().join(" "),
            created: record.created,
            condition: self.condition(),
        }
    }

    /// Formats docker's STATUS column, such as `Up 5 seconds (healthy)`.
    pub fn status_text(&self, now: Nanos) -> String {
        self.condition().text(now)
    }

    fn condition(&self) -> Condition {
        let state = &self.state;
        Condition {
            status: state.status,
            health: state.health.as_ref().map(|health| health.status),
            monitored: self.monitored,
            exit_code: state.exit_code,
            started: state.started,
            finished: state.finished,
        }
    }
}

impl Condition {
    /// Formats docker's STATUS column, such as `Up 5 seconds (healthy)`.
    pub fn text(&self, now: Nanos) -> String {
        let ago = |then: Nanos| show_age(Duration::from_nanos(now.saturating_sub(then)));
        match self.status {
            Status::Created => "Created".to_owned(),
            Status::Running => {
                let health = self.health.map_or(String::new(), |health| match health {
                    HealthStatus::Starting => " (health: starting)".to_owned(),
                    other => format!(" ({})", other.as_str()),
                });
                let alone = if self.monitored { "" } else { " (monitor killed)" };
                format!("Up {}{health}{alone}", ago(self.started))
            }
            Status::Paused => format!("Up {} (Paused)", ago(self.started)),
            Status::Restarting => format!("Restarting ({}) {} ago", self.exit_code, ago(self.finished)),
            Status::Removing => "Removal In Progress".to_owned(),
            Status::Dead => "Dead".to_owned(),
            Status::Exited if self.finished == 0 => format!("Exited ({})", self.exit_code),
            Status::Exited => format!("Exited ({}) {} ago", self.exit_code, ago(self.finished)),
        }
    }
}
