//! The STATUS column of `ps`.

use super::Container;
use super::record::Status;
use container::HealthStatus;
use std::time::Duration;
use text::quantity::show_age;
use text::time::Nanos;

impl Container {
    /// Formats docker's STATUS column, such as `Up 5 seconds (healthy)`.
    pub fn status_text(&self, now: Nanos) -> String {
        let state = &self.state;
        let ago = |then: Nanos| show_age(Duration::from_nanos(now.saturating_sub(then)));
        match state.status {
            Status::Created => "Created".to_owned(),
            Status::Running => {
                let health = state.health.as_ref().map_or(String::new(), |health| match health.status {
                    HealthStatus::Starting => " (health: starting)".to_owned(),
                    other => format!(" ({})", other.as_str()),
                });
                let alone = if self.monitored { "" } else { " (monitor killed)" };
                format!("Up {}{health}{alone}", ago(state.started))
            }
            Status::Paused => format!("Up {} (Paused)", ago(state.started)),
            Status::Restarting => format!("Restarting ({}) {} ago", state.exit_code, ago(state.finished)),
            Status::Removing => "Removal In Progress".to_owned(),
            Status::Dead => "Dead".to_owned(),
            Status::Exited if state.finished == 0 => format!("Exited ({})", state.exit_code),
            Status::Exited => format!("Exited ({}) {} ago", state.exit_code, ago(state.finished)),
        }
    }
}
