//! Reads the current users and projects.

use access::directory::{Directory, Refusal};
use client::Problem;
use fleet::Fleet;
use identity::StoreError;
use std::sync::Arc;

/// Returns the directory with all changes that this node has received.
pub async fn current(fleet: &Fleet) -> Result<Arc<Directory>, Problem> {
    fleet.identity().refresh().await.map_err(store_problem)
}

/// Converts an error of the store of accounts.
pub fn store_problem(error: StoreError) -> Problem {
    match error {
        StoreError::Refused(refusal) => refused(refusal),
        StoreError::Failed(detail) => Problem::failed(detail),
    }
}

/// Converts the reason why the directory refused a change.
pub fn refused(refusal: Refusal) -> Problem {
    match refusal {
        Refusal::Invalid(detail) => Problem::refused(detail),
        Refusal::NotFound(detail) => Problem::not_found(detail),
        Refusal::Conflict(detail) => Problem::conflict(detail),
    }
}
