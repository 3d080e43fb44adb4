//! Deletes the files that a host must not keep after it has left its mesh.

use engine::{Engine, Roots};
use host::error::Cause;
use std::path::Path;

/// A part of the mesh's state that is still on the host.
#[derive(Debug, thiserror::Error)]
#[error("failed to {step}: {}", text::error::chain(&**cause))]
pub struct ForgetError {
    step: &'static str,
    cause: Cause,
}

/// Deletes the registrations, the log of locks and the keys for secrets in the mesh's directory
/// `folder`. With `roots`, also deletes the mesh's passwords and its part in the host's DNS, and
/// renames its store of backups. The node's tasks must not run. Continues after a failure, and
/// returns all failures.
#[must_use]
pub fn forget_mesh(folder: &Path, roots: Option<&Roots>) -> Vec<ForgetError> {
    let mut failures = Vec::new();
    let mut note = |step: &'static str, result: Result<(), Cause>| {
        failures.extend(result.err().map(|cause| ForgetError { step, cause }));
    };
    note("delete the registrations", discovery::registrations::store::forget(folder).map_err(Cause::from));
    note("delete the log of locks", cluster::locks::forget(folder).map_err(Cause::from));
    note("delete the keys for secrets", secrets::forget_keys(folder).map_err(Cause::from));
    if let Some(roots) = roots {
        note("delete the passwords of the mesh", cluster::accounts::forget(&roots.data).map_err(Cause::from));
        let undelegated = Engine::open_existing(roots).networks().delegate_consul(None);
        note("delete the delegation of *.consul", undelegated.map_err(Cause::from));
        note("move the folder backup-store away", data::backups::set_store_aside(roots).map_err(Cause::from));
    }
    failures
}
