//! The list of the images that the services of a mesh need. The node writes it, and `image prune`
//! keeps these images even if no container on this host uses them.

use super::Images;
use crate::roots::Roots;
use kernel::file::replace;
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
    pub(super) fn protected(&self) -> BTreeSet<Digest> {
        let text = std::fs::read_to_string(self.roots.data.join(FILE)).unwrap_or_default();
        text.lines().filter_map(|name| self.store.find(name).ok()).map(|image| image.id).collect()
    }
}
