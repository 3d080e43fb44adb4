//! The list of the images that a node has fetched for projects. Each counts for its project's share
//! of the disk. Members cannot prune a host, so the node removes these images when it lacks space.

use super::Images;
use image::{ImageRecord, Store, StoreError};
use kernel::file::{absent, replace};
use kernel::sync::locked;
use oci::{Digest, Reference};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

/// The file in the data directory. Each line is an [`Entry`], with spaces between the fields.
const FILE: &str = "project-images";

/// Serializes changes of [`FILE`], which only the node writes.
static TURN: Mutex<()> = Mutex::new(());

/// A name under which an image was fetched.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    target: Digest,
    /// The result of [`key`].
    name: String,
    project: String,
}

impl Entry {
    fn parse(line: &str) -> Option<Self> {
        let (target, rest) = line.split_once(' ')?;
        let (name, project) = rest.split_once(' ')?;
        Some(Self { target: target.parse().ok()?, name: name.to_owned(), project: project.to_owned() })
    }

    /// Returns the image as `REPOSITORY@DIGEST`.
    fn source(&self) -> Option<String> {
        self.name.parse::<Reference>().ok().map(|name| format!("{}@{}", name.name(), self.target))
    }
}

/// Returns the repository of a name with a digest, and the repository and tag of any other.
fn key(name: &Reference) -> String {
    match name.digest() {
        Some(_) => name.name(),
        None => format!("{}:{}", name.name(), name.tag().unwrap_or("latest")),
    }
}

impl Images {
    /// Returns a handle with its own lease that writes only within the share of `project`.
    pub fn store_for(&self, project: &str) -> Result<Store, StoreError> {
        let own = self.entries()?.into_iter().filter(|entry| entry.project == project);
        let memory = crate::host::process::memory_share(&self.roots.run, &format!("images of {project}"));
        let step = "find the project's share of memory in";
        let memory = memory.map_err(|source| StoreError::Io { step, path: self.roots.run.clone(), source })?;
        Ok(self.store.leased().within_share(project, own.map(|entry| entry.target).collect(), memory))
    }

    /// Lists the image `target`, which was just fetched as `name`. An image that the store had
    /// before stays with its owner.
    pub fn charge(&self, project: &str, name: &Reference, target: &Digest, is_new: bool) -> Result<(), StoreError> {
        let _turn = locked(&TURN);
        let mut entries = self.entries()?;
        if is_new || entries.iter().any(|entry| entry.target == *target && entry.project == project) {
            let entry = |name: Reference| Entry { target: *target, name: key(&name), project: project.to_owned() };
            entries.extend([name.with_digest(*target), name.without_digest()].map(entry));
            self.save_entries(&entries)?;
        }
        Ok(())
    }

    /// Removes a new image again and fails if it has taken `project` beyond its share. A transfer
    /// can do that by resuming earlier ones.
    pub fn keep_within_share(&self, project: &str, name: &Reference, target: &Digest) -> Result<(), StoreError> {
        if let Err(refusal) = self.store_for(project)?.check_reserve(0) {
            self.store.untag(name)?;
            let is_bare = |image: &ImageRecord| image.target.digest == *target && image.names.is_empty();
            if let Some(image) = self.store.images()?.into_iter().find(is_bare) {
                self.store.forget_seen(&image)?;
            }
            return Err(refusal);
        }
        Ok(())
    }

    /// Returns the listed images that no service and no container has as `REPOSITORY@DIGEST`, by
    /// their projects.
    pub fn evictable(&self) -> Result<BTreeMap<String, BTreeSet<String>>, StoreError> {
        let mut sources = BTreeMap::<String, BTreeSet<String>>::new();
        for entry in self.unused(&self.entries()?)?.into_iter().flat_map(|(_, own)| own) {
            sources.entry(entry.project.clone()).or_default().extend(entry.source());
        }
        Ok(sources)
    }

    /// Removes the data of failed transfers, and those [`Self::evictable`] images that their
    /// registries still have. `confirmed` names them. Any other image may be the last copy.
    pub fn evict(&self, confirmed: &BTreeSet<String>) -> Result<(), StoreError> {
        let turn = locked(&TURN);
        let mut entries = self.entries()?;
        for (image, own) in self.unused(&entries)? {
            if own.iter().all(|entry| entry.source().is_some_and(|source| confirmed.contains(&source))) {
                self.store.forget_seen(&image)?;
                self.event("delete", image.id, image.id);
            }
        }
        let stored: BTreeSet<Digest> = self.store.layout().index()?.manifests.iter().map(|own| own.digest).collect();
        let count = entries.len();
        entries.retain(|entry| stored.contains(&entry.target));
        if entries.len() < count {
            // A full disk must not prevent the collection. The next call drops the lines.
            let _ = self.save_entries(&entries);
        }
        drop(turn);
        image::gc::run(&self.store, image::gc::Options { partial: true, ..Default::default() }).map(drop)
    }

    /// Returns the listed images that have no user and no unlisted name, each with its entries.
    fn unused(&self, entries: &BTreeSet<Entry>) -> Result<Vec<(ImageRecord, Vec<Entry>)>, StoreError> {
        let protected = self.protected()?;
        let mut unused = Vec::new();
        for image in self.store.images()?.into_iter().filter(|image| !protected.contains(&image.id)) {
            let own: Vec<Entry> = entries.iter().filter(|entry| entry.target == image.target.digest).cloned().collect();
            let is_listed = |name: &Reference| own.iter().any(|entry| entry.name == key(name));
            let has_only_listed = image.names.iter().chain(&image.digests).all(is_listed);
            if !own.is_empty() && has_only_listed && self.store.users(&image)?.is_empty() {
                unused.push((image, own));
            }
        }
        Ok(unused)
    }

    fn entries(&self) -> Result<BTreeSet<Entry>, StoreError> {
        let path = self.roots.data.join(FILE);
        let text =
            absent(std::fs::read_to_string(&path)).map_err(|source| StoreError::Io { step: "read", path, source })?;
        Ok(text.unwrap_or_default().lines().filter_map(Entry::parse).collect())
    }

    fn save_entries(&self, entries: &BTreeSet<Entry>) -> Result<(), StoreError> {
        let path = self.roots.data.join(FILE);
        let lines = entries.iter().map(|Entry { target, name, project }| format!("{target} {name} {project}"));
        let text = Vec::from_iter(lines).join("\n");
        replace(&path, text.as_bytes()).map_err(|source| StoreError::Io { step: "write", path, source })
    }
}
