//! Layers that a build or a commit makes by renaming a directory.
//!
//! ```text
//! let stacker = store.stacker(run_layers)?;     once for a build
//! let stack = stacker.stack(&layers, progress)?;
//! let draft = store.draft()?;
//! let mounted = stack.mount(&draft, None)?;     or write into draft.tree() directly
//! drop(mounted);
//! let layer = draft.freeze()?;                  usable in the next stack at once
//! let sealed = store.seal(&layer, None)?;       on any thread, only for layers of an image
//! store.pin(key, &layers)?;                     keeps them after the process has ended
//! ```
//!
//! A frozen draft lies in `layers/ALG-ID.t/fs/` and never moves again. Sealing adds the record
//! `layers/ALG-HEX.b`, which says that the blob `ALG:HEX` is the tar of that directory.
//!
//! Everything that a [`Store`] handle freezes, seals, stacks or holds is safe from garbage
//! collection until the handle and its clones are dropped.

mod draft;
mod generate;
mod pins;
mod seal;
mod stacker;

pub use super::layer_ref::{Layer, Sealed};
pub use draft::{Draft, opaque_xattr};
pub(crate) use generate::Generated;
pub(crate) use seal::SEAL_SUFFIX;
pub use stacker::{Mounted, Stack, Stacker};

use crate::store::layers::Form;
use crate::store::{ImageRecord, Store, StoreError, usage};
use std::collections::HashSet;
use std::path::{Path, PathBuf};

impl Store {
    /// Returns the layers of an image, base first, and holds them.
    pub fn layers_of(&self, image: &ImageRecord) -> Result<Vec<Layer>, StoreError> {
        let pairs = image.layers.iter().cloned().zip(self.diff_ids(image)?);
        let layers: Vec<Layer> = pairs.map(|(blob, diff_id)| Layer::blob(blob, diff_id)).collect();
        layers.iter().flat_map(Layer::digests).try_for_each(|digest| self.hold(&digest))?;
        Ok(layers)
    }

    /// Protects a layer like [`Store::hold`], and returns `false` if it is gone, changed or lost
    /// in a crash. Call this before trusting a cache entry.
    pub fn hold_layer(&self, layer: &Layer) -> Result<bool, StoreError> {
        layer.digests().try_for_each(|digest| self.hold(&digest))?;
        match layer {
            Layer::Blob(sealed) => self.has(&sealed.blob.digest),
            Layer::Tree(id) => Ok(self.layer(id, Form::Tree)?.is_some_and(|tree| !tree.is_changed())),
        }
    }

    /// Returns the directory of a frozen draft, for example to hard-link files from it. Returns
    /// `None` for a blob, and if the layer is gone. The layer is held.
    pub fn tree_of(&self, layer: &Layer) -> Result<Option<PathBuf>, StoreError> {
        let Layer::Tree(id) = layer else { return Ok(None) };
        self.hold(id)?;
        Ok(self.layer(id, Form::Tree)?.filter(|tree| !tree.is_changed()).map(|tree| tree.tree()))
    }

    /// Returns the bytes that `layers` take on disk, as `du` counts them: each inode once.
    #[must_use]
    pub fn layer_bytes(&self, layers: &[Layer]) -> u64 {
        let paths = layers.iter().flat_map(|layer| match layer {
            Layer::Tree(id) => vec![self.layer_path(id, Form::Tree)],
            Layer::Blob(sealed) => {
                let forms = [Form::Index, Form::Directory].map(|form| self.layer_path(&sealed.diff_id, form));
                let seal = self.seal_record(&sealed.diff_id).ok().flatten();
                let tree = seal.map(|seal| self.layer_path(&seal.tree, Form::Tree));
                forms.into_iter().chain(tree).chain([self.layout().blob_path(&sealed.blob.digest)]).collect()
            }
        });
        usage::of(paths.collect::<HashSet<_>>()).total
    }
}

/// Removes the mounts that a killed build left for `path`, an unlocked entry of `tmp/`.
pub(crate) fn release_abandoned(path: &Path) -> Result<(), StoreError> {
    draft::unmount_abandoned(path)?;
    stacker::release_abandoned(path)
}

#[cfg(test)]
mod tests;
