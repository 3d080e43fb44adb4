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
pub(super) mod serve;
pub(crate) mod show;
pub(super) mod tag;
pub(super) mod unpack;

pub(crate) use maintain::prune_for_system;

use crate::commands::Global;
use crate::error::Error;

/// Records an image event for `shoal events`.
pub(super) fn happened(global: &Global, action: &str, id: impl std::fmt::Display, name: impl std::fmt::Display) {
    if let Ok(roots) = engine::Roots::from_option(global.root.as_deref()) {
        engine::host::events::image(&roots, action, &id.to_string(), &name.to_string());
    }
}

/// Opens the image store in the data directory.
pub(crate) fn open_store(global: &Global) -> Result<image::Store, Error> {
    let roots = engine::Roots::from_option(global.root.as_deref())?;
    Ok(image::Store::open(&roots.data.join("images"))?)
}
