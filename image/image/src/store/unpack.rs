//! Unpacks a whole image into one directory, such as the rootfs of an OCI bundle.
//!
//! The directory must be empty or absent. On failure, the unpacked files are removed.

use crate::layer::extract::{Extractor, Options, Whiteouts};
use crate::layer::tar::Reader;
use crate::progress::Progress;
use crate::store::{ImageRecord, Store, StoreError};
use crate::sys;
use std::path::Path;

impl Store {
    /// Unpacks every layer of `image` into the directory `root`, starting with the base layer. When
    /// running as root, file owners, device nodes and xattrs are preserved. Otherwise all files
    /// belong to the current user and device nodes are skipped.
    pub fn unpack(&self, image: &ImageRecord, root: &Path, progress: &dyn Progress) -> Result<(), StoreError> {
        let diff_ids = self.diff_ids(image)?;
        let existed = root.exists();
        if existed {
            let mut entries = std::fs::read_dir(root).map_err(StoreError::io("read the directory", root))?;
            if entries.next().is_some() {
                let source = std::io::Error::from(std::io::ErrorKind::DirectoryNotEmpty);
                return Err(StoreError::Io { step: "unpack into", path: root.to_owned(), source });
            }
        }
        sys::create_dirs(root).map_err(StoreError::io("create", root))?;
        let unpacked = self.unpack_layers(image, &diff_ids, root, progress);
        if unpacked.is_err() {
            // Unpacking failed, so remove the files unpacked so far. Keep the destination directory
            // itself if it existed before.
            let _ = if existed { super::clear_tree(root) } else { super::remove_tree(root) };
        }
        unpacked
    }

    fn unpack_layers(
        &self,
        image: &ImageRecord,
        diff_ids: &[oci::Digest],
        root: &Path,
        progress: &dyn Progress,
    ) -> Result<(), StoreError> {
        let dir = sys::open_dir(root).map_err(StoreError::io("open", root))?;
        rustix::fs::fchmod(&dir, rustix::fs::Mode::from_raw_mode(0o755))
            .map_err(StoreError::errno("change the mode of", root))?;
        let owners = sys::keeps_owners();
        let mut extractor = Extractor::new(dir, Options { whiteouts: Whiteouts::Apply, owners });
        for (blob, diff_id) in image.layers.iter().zip(diff_ids) {
            self.read_layer(blob, diff_id, progress, |plain| {
                let mut reader = Reader::new(plain);
                extractor.layer(&mut reader)?;
                Ok(reader.drain()?)
            })?;
        }
        Ok(())
    }

    /// Returns the digests of the image's uncompressed layers, as listed in its config. Fails if
    /// the config and the manifest disagree on the number of layers.
    pub(crate) fn diff_ids(&self, image: &ImageRecord) -> Result<Vec<oci::Digest>, StoreError> {
        let diff_ids = self.config(image)?.rootfs.diff_ids;
        if diff_ids.len() == image.layers.len() {
            return Ok(diff_ids);
        }
        Err(StoreError::Invalid {
            name: image.display_name(),
            reason: format!("its manifest has {} layers but its config has {}", image.layers.len(), diff_ids.len()),
        })
    }

    /// Returns each layer's uncompressed size, base first, or `None` for a layer not yet built.
    pub fn plain_sizes(&self, image: &ImageRecord) -> Result<Vec<Option<u64>>, StoreError> {
        let diff_ids = self.config(image)?.rootfs.diff_ids;
        diff_ids
            .iter()
            .map(|diff_id| {
                for form in [crate::store::layers::Form::Index, crate::store::layers::Form::Directory] {
                    if let Some(layer) = self.layer(diff_id, form)? {
                        return Ok(Some(layer.meta.plain));
                    }
                }
                Ok(self.seal_record(diff_id)?.map(|seal| seal.size))
            })
            .collect()
    }

    /// Returns the ids of the containers that use this image.
    pub fn users(&self, image: &ImageRecord) -> Result<Vec<String>, StoreError> {
        let uses = crate::store::rootfs::uses(self, false)?;
        Ok(uses.into_iter().filter(|(_, used)| used.config == image.config.digest).map(|(id, _)| id).collect())
    }
}
