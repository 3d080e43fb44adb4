//! The version and the [`Level`] of a service row, which keep nodes from acting on options that
//! they do not know.

use super::ServiceRow;
use crate::level::Level;
use crate::spec::{Service, ServiceError};
use thiserror::Error;

/// The version of the rows that this build writes.
const VERSION: u32 = 1;
/// Backups also hold rows of this version, which differs only in an unused field.
const VERSION_IN_BACKUPS: u32 = 2;
/// Fields of rows in backups that have no meaning, and are not preserved.
const UNUSED_FIELDS: [&str; 2] = ["features", "signed"];

/// The reason why this node does not act on a service row.
#[derive(Debug, Clone, PartialEq, Error)]
pub enum RowError {
    #[error("unsupported row version {version}, expected {VERSION}")]
    Version { version: u32 },
    #[error("the service needs level {level}, and this node has level {own}; upgrade shoal on it", own = Level::OWN)]
    Level { level: Level },
    #[error(transparent)]
    Spec(#[from] ServiceError),
}

impl ServiceRow {
    /// Sets `v` and `level`. Call this before writing a changed row. The level covers the previous
    /// spec too, because any node may restore it in a rollback.
    pub fn set_version(&mut self) {
        self.v = VERSION;
        self.extra.retain(|field, _| !UNUSED_FIELDS.contains(&field.as_str()));
        self.level = self.previous.iter().map(|spec| spec.level()).fold(self.spec.level(), Level::max);
    }

    /// Checks that this build understands the whole row, and validates the current spec.
    pub fn accept(&self) -> Result<Service, RowError> {
        if !matches!(self.v, VERSION | VERSION_IN_BACKUPS) {
            return Err(RowError::Version { version: self.v });
        }
        if self.level > Level::OWN {
            return Err(RowError::Level { level: self.level });
        }
        Ok(self.spec.clone().accept()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::history::RevisionOutcome;
    use crate::row::tests::service;

    #[test]
    fn a_row_of_a_higher_version_or_level_is_rejected() {
        let level = Level(Level::OWN.0 + 1);
        assert_eq!(ServiceRow { level, ..service("db") }.accept(), Err(RowError::Level { level }));
        assert_eq!(ServiceRow { v: 3, ..service("db") }.accept(), Err(RowError::Version { version: 3 }));
    }

    #[test]
    fn a_row_of_version_2_from_a_backup_is_accepted_and_can_be_rolled_back() {
        let saved = r#"{
            "v": 2, "features": ["aliases", "port-address"], "id": "sid", "generation": 2,
            "created_ms": 1, "updated_ms": 2, "seen_alive": 3, "signed": {"generation": 2, "at_ms": 2},
            "spec": {"name": "db", "template": {"image": "a:2"}, "ports": [{"target": 80, "host_ip": "127.0.0.1"}]},
            "previous": {"name": "db", "template": {"image": "a:1"}, "aliases": ["sql"]},
            "history": {"current": {"number": 2, "created_ms": 2}, "template_hash": "0", "past": [{
                "number": 1, "created_ms": 1, "outcome": "healthy", "features": ["aliases"],
                "spec": {"name": "db", "template": {"image": "a:1"}, "aliases": ["sql"]}
            }]}
        }"#;
        let row: ServiceRow = serde_json::from_str(saved).unwrap();
        assert_eq!(row.accept().unwrap().spec.ports[0].host_ip, "127.0.0.1".parse().ok());
        let back = row.restored(row.rollback_target(Some(1)).unwrap(), RevisionOutcome::Healthy, 3);
        assert_eq!(back.accept().unwrap().spec.aliases, ["sql"]);
        assert_eq!((back.v, back.level), (VERSION, Level::FIRST));
        assert!(back.extra.is_empty());
    }
}
