//! The questions that other features ask about backups. The crate `data` lies above them all.

use client::view::BackupStatus;
use futures::future::BoxFuture;
use service::ServiceSpec;

/// The state of the scheduled backups.
pub trait BackupReports: std::fmt::Debug + Send + Sync {
    /// Returns the status of each scheduled backup for metrics, or `None` if it cannot be read.
    fn statuses(&self) -> BoxFuture<'_, Option<Vec<BackupStatus>>>;

    /// Returns the statuses for the views of services and volumes.
    fn shown_statuses(&self) -> BoxFuture<'_, Vec<BackupStatus>>;

    /// Returns a warning if the backups of `spec` would lack a store.
    fn store_warning<'a>(&'a self, spec: &'a ServiceSpec) -> BoxFuture<'a, Option<String>>;
}
