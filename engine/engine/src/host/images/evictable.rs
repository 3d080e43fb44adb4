//! The list of the images that a node has fetched for projects. Members cannot prune a host, so the
//! node removes these images when it lacks space. An operator's image may have no other copy.

use super::Images;
use image::{ImageRecord, StoreError};
use kernel::file::{absent, replace};
use kernel::sync::locked;
use oci::{Digest, Reference};
use std::collections::BTreeSet;
use std::sync::Mutex;

/// The file in the data directory. Each line has the digest and a repository or tag of an image.
const FILE: &str = "project-images";

/// Serializes changes of [`FILE`], which only the node writes.
static TURN: Mutex<()> = Mutex::new(());

fn line(target: &Digest, name: &Reference) -> String {
    match name.digest() {
        Some(_) => format!("{target} {}", name.name()),
        None => format!("{target} {}:{}", name.name(), name.tag().unwrap_or("latest")),
    }
}

impl Images {
    /// Allows [`Self::evict`] to remove the image `target`, which was fetched as `name`.
    pub fn allow_eviction(&self, name: &Reference, target: &Digest) -> Result<(), StoreError> {
        let _turn = locked(&TURN);
        let mut lines = self.evictable()?;
        let count = lines.len();
        lines.extend([line(target, &name.with_digest(*target)), line(target, &name.without_digest())]);
        if lines.len() > count { self.save_evictable(lines) } else { Ok(()) }
    }

    /// Removes the listed images that no service and no container has, and the data of failed
    /// transfers. Returns the number of bytes freed.
    pub fn evict(&self) -> Result<u64, StoreError> {
        let turn = locked(&TURN);
        let lines = self.evictable()?;
        let protected = self.protected()?;
        let mut kept = BTreeSet::new();
        for image in self.store.images()? {
            let digest = image.target.digest.to_string();
            let own: Vec<String> =
                lines.range(digest.clone()..).take_while(|text| text.starts_with(&digest)).cloned().collect();
            if has_only(&image, &own) && !protected.contains(&image.id) && self.store.users(&image)?.is_empty() {
                self.store.forget_seen(&image)?;
                self.event("delete", image.id, image.id);
            } else {
                kept.extend(own);
            }
        }
        if kept != lines {
            // A full disk must not prevent the collection. The next call drops the lines.
            let _ = self.save_evictable(kept);
        }
        drop(turn);
        Ok(image::gc::run(&self.store, image::gc::Options { partial: true, ..Default::default() })?.bytes)
    }

    fn evictable(&self) -> Result<BTreeSet<String>, StoreError> {
        let path = self.roots.data.join(FILE);
        let text =
            absent(std::fs::read_to_string(&path)).map_err(|source| StoreError::Io { step: "read", path, source })?;
        Ok(text.unwrap_or_default().lines().map(str::to_owned).collect())
    }

    fn save_evictable(&self, lines: BTreeSet<String>) -> Result<(), StoreError> {
        let path = self.roots.data.join(FILE);
        let text = Vec::from_iter(lines).join("\n");
        replace(&path, text.as_bytes()).map_err(|source| StoreError::Io { step: "write", path, source })
    }
}

/// Returns true if the image is listed, and has no name that `lines` lacks.
fn has_only(image: &ImageRecord, lines: &[String]) -> bool {
    let mut names = image.names.iter().chain(&image.digests);
    !lines.is_empty() && names.all(|name| lines.contains(&line(&image.target.digest, name)))
}
