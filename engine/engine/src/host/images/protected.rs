//! The list of the images that the services of a mesh need. The node writes it, and `image prune`
//! keeps these images even if no container on this host uses them.

use super::Images;
use crate::roots::Roots;
use image::StoreError;
use kernel::file::{absent, replace};
use oci::Digest;
use std::collections::BTreeSet;

/// The file in the data directory. Each line is the name of an image.
const FILE: &str = "service-images";

/// Replaces the list.
pub fn protect(roots: &Roots, names: &BTreeSet<String>) -> std::io::Result<()> {
    let lines: Vec<&str> = names.iter().map(String::as_str).collect();
    replace(&roots.data.join(FILE), lines.join("\n").as_bytes())
}

impl Images {
    /// Returns the ids of the listed images that are in the store.
    pub fn protected(&self) -> Result<BTreeSet<Digest>, StoreError> {
        let path = self.roots.data.join(FILE);
        let text =
            absent(std::fs::read_to_string(&path)).map_err(|source| StoreError::Io { step: "read", path, source })?;
        let mut ids = BTreeSet::new();
        for name in text.unwrap_or_default().lines() {
            match self.store.find(name) {
                Ok(image) => ids.extend([image.id]),
                Err(error @ StoreError::Io { .. }) => return Err(error),
                // The store has no usable image of this name.
                Err(_) => {}
            }
        }
        Ok(ids)
    }
}
