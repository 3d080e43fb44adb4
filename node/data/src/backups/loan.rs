//! Lets another member use a folder of this node as a repository, for as long as a command runs.
//!
//! A stream to a store begins with a [`LoanId`]. A member thus never names a path.

use super::{Backups, Repository};
use kernel::sync::locked;
use service::{BackupTarget, NodeId};
use std::path::PathBuf;

/// A random number that stands for a lent folder.
pub(super) type LoanId = [u8; 16];
/// Stands for the node's own store.
pub(super) const NO_LOAN: LoanId = [0; 16];

/// Ends the loan when it is dropped.
#[derive(Debug)]
pub(super) struct Loan(Backups, LoanId);

impl Drop for Loan {
    fn drop(&mut self) {
        locked(&self.0.shared.loans).remove(&self.1);
    }
}

impl Backups {
    /// Returns the repository as `node` reaches it.
    pub(super) fn lend(&self, repository: Repository, node: &NodeId) -> (Repository, Option<Loan>) {
        let BackupTarget::Directory(path) = &repository.destination.target else { return (repository, None) };
        if *node == self.me {
            return (repository, None);
        }
        let id = rand::random();
        locked(&self.shared.loans).insert(id, path.into());
        (Repository { store: Some(self.me.clone()), loan: Some(id), ..repository }, Some(Loan(self.clone(), id)))
    }

    /// Returns the folder that a stream asks for.
    pub(super) fn folder_for(&self, id: LoanId) -> Option<PathBuf> {
        if id == NO_LOAN { self.folder().ok() } else { locked(&self.shared.loans).get(&id).cloned() }
    }
}
