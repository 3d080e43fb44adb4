//! Image commands.

pub(super) mod copy;
pub(super) mod import;
pub(super) mod list;
pub(super) mod load;
pub(super) mod login;
pub(super) mod logout;
pub(super) mod maintain;
pub(super) mod mirror;
pub(super) mod mount;
pub(super) mod pull;
pub(super) mod push;
pub(crate) mod registry_args;
pub(super) mod rmi;
pub(super) mod save;
pub(super) mod search;
pub(super) mod serve;
pub(crate) mod show;
pub(super) mod tag;
pub(super) mod unpack;

pub(crate) use maintain::prune_for_system;

use crate::commands::Global;
use crate::error::Error;
use engine::host::images::{ImageError, Images};

/// Opens the image store in the data directory, together with the event log.
fn open(global: &Global) -> Result<Images, Error> {
    Ok(Images::open(&engine::Roots::from_option(global.root.as_deref())?)?)
}

/// Opens the image store in the data directory.
pub(crate) fn open_store(global: &Global) -> Result<image::Store, Error> {
    Ok(open(global)?.store)
}

/// Converts the error of an image command, adding its exit code and a hint.
fn explain(error: ImageError) -> Error {
    let (hint, code) = match &error {
        ImageError::Store(_) => (None, 1),
        ImageError::Filter(_) => (None, 2),
        ImageError::SeveralNames { id, names } => {
            (Some(format!("shoal rmi {} removes one, shoal rmi -f {} removes all", names[0], id.short())), 5)
        }
        ImageError::InUse { .. } => {
            let hint =
                "remove the containers first, or add -f to untag the image; its data is kept while containers use it";
            (Some(hint.to_owned()), 5)
        }
    };
    Error::from(error).maybe_hint(hint).code(code)
}

/// Enforces the build cache's limit after images were removed. A failure does not undo the removal.
pub(crate) fn limit_build_cache(global: &Global) {
    // Where the engine cannot be opened, no build has run.
    let engine = crate::commands::connection::roots(global).and_then(|roots| Ok(engine::Engine::open(&roots)?));
    if let Ok(Err(error)) = engine.map(|engine| builder::host::cache::enforce_limit(&engine)) {
        crate::output::warn(&[error.with_causes()]);
    }
}
