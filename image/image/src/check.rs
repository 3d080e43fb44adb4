//! Integrity check of a store.
//!
//! Verifies that blobs and layers match their digests, and that no tagged image or registry
//! manifest refers to a missing blob. The only write is the mark on a built layer that has changed.

use crate::store::built::SEAL_SUFFIX;
use crate::store::layers::Form;
use crate::store::record::{layer_name, names};
use crate::store::{Store, StoreError};
use oci::digest::{Algorithm, Hasher};
use oci::manifest::media;
use oci::{Descriptor, Digest};
use std::collections::HashSet;
use std::io::Read;

/// The result of [`Store::check`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Checked {
    /// Number of blobs checked.
    pub blobs: usize,
    /// Number of layers checked.
    pub layers: usize,
    /// A one-line description of each problem found.
    pub problems: Vec<String>,
}

impl Store {
    /// Verifies the whole store and returns the problems found.
    pub fn check(&self) -> Result<Checked, StoreError> {
        let mut checked = Checked::default();
        for algorithm in Algorithm::ALL {
            let dir = self.path().join("blobs").join(algorithm.name());
            for entry in std::fs::read_dir(&dir).map_err(StoreError::io("read the directory", &dir))? {
                let entry = entry.map_err(StoreError::io("read the directory", &dir))?;
                let name = entry.file_name().to_string_lossy().into_owned();
                match format!("{}:{name}", algorithm.name()).parse::<Digest>() {
                    Ok(digest) => {
                        checked.blobs += 1;
                        match self.verify_blob(&digest) {
                            Ok(true) => {}
                            Ok(false) => checked.problems.push(format!("blob {digest} is damaged")),
                            // Garbage collection deleted the blob after the directory was listed.
                            // That is not a problem, so just leave it out of the count.
                            Err(StoreError::Missing { .. }) => checked.blobs -= 1,
                            Err(error) => checked.problems.push(format!("blob {digest}: {error}")),
                        }
                    }
                    Err(_) => checked.problems.push(format!("{} is not a blob", entry.path().display())),
                }
            }
        }
        let mut seen = HashSet::new();
        for entry in self.layout().index()?.manifests {
            let name = entry.ref_name().map_or_else(|| entry.digest.to_string(), str::to_owned);
            if let Some(Ok(reference)) = entry.ref_name().map(str::parse::<oci::Reference>)
                && let Err(error) = crate::store::names::pinned(&reference, &entry.digest)
            {
                checked.problems.push(error.to_string());
            }
            self.check_tree(&entry, &name, &mut seen, &mut checked, true);
        }
        self.check_layers(&mut checked)?;
        self.check_built(&mut checked)?;
        let registry = self.path().join("registry");
        let read = |digest: &Digest| match self.read_blob(digest, oci::manifest::MANIFEST_BYTES_MAX) {
            Err(StoreError::Missing { .. }) => Ok(None),
            other => other.map(Some),
        };
        // Treat a blob as present if looking it up fails. An unreadable blob was already reported
        // by the digest check above, and must not be reported a second time as missing.
        let has = |digest: &Digest| self.has(digest).unwrap_or(true);
        let lost = crate::repositories::lost(&registry, &read, &has);
        checked.problems.extend(lost.map_err(StoreError::io("read the registry's folder", &registry))?);
        Ok(checked)
    }

    fn check_tree(
        &self,
        target: &Descriptor,
        name: &str,
        seen: &mut HashSet<Digest>,
        checked: &mut Checked,
        must_exist: bool,
    ) {
        if !seen.insert(target.digest) {
            return;
        }
        let declared = Some(target.media_type.as_str()).filter(|text| !text.is_empty());
        let manifest = match self.manifest(&target.digest, declared) {
            Ok(manifest) => manifest,
            Err(StoreError::Missing { .. }) if !must_exist => return,
            Err(error) => {
                checked.problems.push(format!("{name}: {error}"));
                return;
            }
        };
        let is_index = manifest.index().is_some();
        for child in manifest.children() {
            if media::is_document(&child.media_type) {
                self.check_tree(child, name, seen, checked, !is_index);
                continue;
            }
            match self.blob_size(&child.digest) {
                Ok(Some(size)) if size == child.size => {}
                Ok(Some(size)) => checked.problems.push(format!(
                    "{name}: blob {} has {size} bytes but its descriptor says {}",
                    child.digest, child.size
                )),
                Ok(None) if is_index || media::is_foreign_layer(&child.media_type) => {}
                Ok(None) => checked.problems.push(format!("{name}: blob {} is missing", child.digest)),
                Err(error) => checked.problems.push(format!("{name}: {error}")),
            }
        }
    }

    /// Verifies that the directory of each built layer still gives the tar that was hashed.
    fn check_built(&self, checked: &mut Checked) -> Result<(), StoreError> {
        for (_, name) in names(&self.path().join("layers"))? {
            let Some((digest, SEAL_SUFFIX)) = layer_name(&name) else { continue };
            let store = self.leased();
            store.hold(&digest)?;
            // A layer that is lost altogether is reported for the images that need it.
            let Some((seal, tree)) = store.recorded_tree(&digest)? else { continue };
            checked.layers += 1;
            match seal.matches(&tree) {
                Ok(true) => {}
                Ok(false) => checked.problems.push(StoreError::Changed { digest }.to_string()),
                Err(error) => checked.problems.push(format!("layer {digest}: {error}")),
            }
        }
        Ok(())
    }

    /// Verifies the digest of each layer that is stored as a tar file. Layers that were unpacked
    /// into directories are skipped, because a directory cannot be compared with a tar digest.
    fn check_layers(&self, checked: &mut Checked) -> Result<(), StoreError> {
        let dir = self.path().join("layers");
        for entry in std::fs::read_dir(&dir).map_err(StoreError::io("read the directory", &dir))? {
            let name = entry.map_err(StoreError::io("read the directory", &dir))?.file_name();
            let name = name.to_string_lossy();
            let Some(digest) = name.strip_suffix(".i").and_then(|stem| stem.replacen('-', ":", 1).parse().ok()) else {
                continue;
            };
            let digest: Digest = digest;
            if self.is_of_another_boot(&digest, Form::Index) {
                // Skip a layer that was not synced to disk before the last reboot. It may be
                // corrupt, but it will be rebuilt before its next use anyway.
                continue;
            }
            let Some(layer) = self.layer(&digest, Form::Index)? else {
                checked.problems.push(format!("layer {name} has no readable meta.json"));
                continue;
            };
            if layer.meta.below.needs.is_some() {
                // This layer depends on its lower layers, so it is only ever unpacked together with
                // them, into a separate directory. Its own directory holds just metadata, so there
                // is no tar to verify.
                continue;
            }
            checked.layers += 1;
            let path = layer.tar();
            let mut hasher = Hasher::new(digest.algorithm());
            let file = std::fs::File::open(&path).map_err(StoreError::io("open", &path))?;
            std::io::copy(&mut file.take(layer.meta.plain), &mut hasher).map_err(StoreError::io("read", &path))?;
            if hasher.finish() != digest {
                checked.problems.push(format!("layer {name} is damaged: remove its directory to have it rebuilt"));
            }
        }
        Ok(())
    }
}
