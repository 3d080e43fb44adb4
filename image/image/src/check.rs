//! Integrity check of a store.
//!
//! Verifies that blobs and layers match their digests, and that no tagged image or registry
//! manifest refers to a missing blob. Besides temporary files, it writes only the mark on a
//! built layer that has changed, and the seal of a layer that has no blob.

mod layer;

use crate::store::built::SEAL_SUFFIX;
use crate::store::layers::Form;
use crate::store::record::{layer_name, names};
use crate::store::{Store, StoreError, rootfs};
use layer::{Sources, Verdict};
use oci::digest::Algorithm;
use oci::manifest::media;
use oci::{Descriptor, Digest};
use std::collections::HashSet;

/// The result of [`Store::check`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Checked {
    /// Number of blobs checked.
    pub blobs: usize,
    /// Number of layers checked.
    pub layers: usize,
    /// A one-line description of each problem found.
    pub problems: Vec<String>,
    /// Number of layers that had neither a blob nor a checksum. Later checks compare them.
    pub sealed: usize,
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
        let mut visited = HashSet::new();
        for entry in self.layout().index()?.manifests {
            let name = entry.ref_name().map_or_else(|| entry.digest.to_string(), str::to_owned);
            if let Some(Ok(reference)) = entry.ref_name().map(str::parse::<oci::Reference>)
                && let Err(error) = crate::store::names::pinned(&reference, &entry.digest)
            {
                checked.problems.push(error.to_string());
            }
            self.check_tree(&entry, &name, &mut visited, &mut checked, true);
        }
        let mut seen: HashSet<Digest> = visited.into_iter().map(|(digest, _)| digest).collect();
        // A container keeps its image after the last name is gone.
        match rootfs::uses(self, false) {
            Ok(uses) => seen.extend(uses.into_iter().map(|(_, used)| used.manifest)),
            Err(error) => checked.problems.push(error.to_string()),
        }
        let hashed = self.check_built(&mut checked)?;
        let mut sources = layer::sources(self, &seen);
        layer::add_pinned(self, &mut sources)?;
        self.check_layers(&sources, &hashed, &mut checked)?;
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
        seen: &mut HashSet<(Digest, String)>,
        checked: &mut Checked,
        must_exist: bool,
    ) {
        if !seen.insert((target.digest, target.media_type.clone())) {
            return;
        }
        let declared = Some(target.media_type.as_str()).filter(|text| !text.is_empty());
        let manifest = match self.manifest(&target.digest, declared) {
            Ok(manifest) => manifest,
            Err(StoreError::Missing { .. }) if !must_exist => return,
            // An index can name any intact blob as the manifest of a platform that nobody pulls.
            Err(error) if !must_exist && error.is_no_manifest() => return,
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
    /// Returns the ids of those directories.
    fn check_built(&self, checked: &mut Checked) -> Result<HashSet<Digest>, StoreError> {
        let mut hashed = HashSet::new();
        for (_, name) in names(&self.path().join("layers"))? {
            let Some((digest, SEAL_SUFFIX)) = layer_name(&name) else { continue };
            let store = self.leased();
            store.hold(&digest)?;
            // A layer that is lost altogether is reported for the images that need it.
            let Some((seal, tree)) = store.recorded_tree(&digest)? else { continue };
            checked.layers += 1;
            hashed.insert(seal.tree);
            match seal.matches(&tree) {
                Ok(true) => {}
                Ok(false) => checked.problems.push(StoreError::Changed { digest }.to_string()),
                Err(error) => checked.problems.push(format!("layer {digest}: {error}")),
            }
        }
        Ok(hashed)
    }

    /// Verifies every layer directory but the built ones in `hashed`.
    fn check_layers(
        &self,
        sources: &Sources,
        hashed: &HashSet<Digest>,
        checked: &mut Checked,
    ) -> Result<(), StoreError> {
        for (path, name) in names(&self.path().join("layers"))? {
            let Some((id, suffix)) = layer_name(&name) else { continue };
            let Some(form) = Form::from_suffix(suffix) else { continue };
            let store = self.leased();
            store.hold(&id)?;
            // A layer that was not synced before the last reboot is rebuilt before its next use.
            if hashed.contains(&id) || !path.exists() || store.is_of_another_boot(&id, form) {
                continue;
            }
            let Some(layer) = store.unchecked_layer(&id, form)? else {
                checked.problems.push(format!("layer {name} has no readable meta.json"));
                continue;
            };
            // No image has this layer, and its mark already keeps builds from using it.
            if form == Form::Tree && layer.is_changed() {
                continue;
            }
            // The files of a layer that depends on lower layers exist only in a merged directory.
            // A layer that has files is verified, whatever its metadata claims.
            let has_files =
                matches!(form, Form::Tree | Form::Merged) || layer.tree().exists() || layer.index().exists();
            if !has_files && layer.meta.below.needs.is_some() {
                continue;
            }
            match layer::verify(&store, &layer, sources) {
                Verdict::Intact => checked.layers += 1,
                Verdict::Damaged(reason) => {
                    checked.layers += 1;
                    checked
                        .problems
                        .push(format!("layer {name} is damaged: {reason}; remove its directory to have it rebuilt"));
                }
                Verdict::Unknown(reason) => checked.problems.push(format!("layer {name} was not verified: {reason}")),
                Verdict::Sealed => checked.sealed += 1,
            }
        }
        Ok(())
    }
}
