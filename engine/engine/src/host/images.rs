//! Image commands that the command line and the Docker API share: list, tag, remove, prune, load,
//! save and import. Each command records its events.

mod evictable;
mod filter;
mod metadata;
mod protected;
mod remove;

pub use filter::ImageFilter;
pub use metadata::{blob_sizes, created, history, parse_created, size};
pub use protected::protect;
pub use remove::{Removal, Removed};

use crate::filter::FilterError;
use crate::host::events;
use crate::roots::Roots;
use image::archive::{self, ImportOptions, Loaded};
use image::{ImageRecord, Store, StoreError};
use oci::config::{ExecutionConfig, ImageConfig};
use oci::{Digest, Platform, Reference};
use std::fmt::Display;
use std::io::Read;
use text::time;

/// An error from an image command.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// Reading or writing the image store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A filter condition is invalid.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// An image with several tags was named by its id, and the removal was not forced.
    #[error("image {} has several names: {}", id.short(), names.join(", "))]
    SeveralNames { id: Digest, names: Vec<String> },
    /// Containers use the image, and the removal was not forced.
    #[error("image {name} is used by {}", containers.join(", "))]
    InUse {
        name: String,
        /// The short ids of the containers.
        containers: Vec<String>,
    },
}

/// The image store together with the event log of its engine.
#[derive(Debug, Clone)]
pub struct Images {
    /// Blobs written through this handle are safe from garbage collection until it is dropped.
    pub store: Store,
    roots: Roots,
}

/// Images to save, each with the names to save it under.
pub type Selection = Vec<(ImageRecord, Vec<Reference>)>;

impl Images {
    /// Opens the image store in the data directory, creating it if needed.
    pub fn open(roots: &Roots) -> Result<Self, StoreError> {
        Ok(Self { store: Store::open(&roots.data.join("images"))?, roots: roots.clone() })
    }

    /// Lists the images that match `filter` with their configs, newest first.
    pub fn list(&self, filter: &ImageFilter) -> Result<Vec<(ImageRecord, ImageConfig)>, StoreError> {
        let mut images = Vec::new();
        for image in self.store.images()? {
            match self.store.config(&image) {
                Ok(config) if filter.fits(&image, &config) => images.push((image, config)),
                // A missing config means that another process has just removed the image.
                Ok(_) | Err(StoreError::Missing { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        images.sort_by_cached_key(|(image, config)| (std::cmp::Reverse(created(config)), image.id));
        Ok(images)
    }

    /// Gives the image `source` the additional name `target`.
    pub fn tag(&self, source: &str, target: &Reference) -> Result<(), StoreError> {
        let image = self.store.find(source)?;
        self.store.tag(target, &image.target)?;
        self.event("tag", image.id, target.familiar());
        Ok(())
    }

    /// Returns every tag in the repository of `name`, each with its image.
    pub fn tags_of(&self, name: &Reference) -> Result<Vec<(ImageRecord, Reference)>, StoreError> {
        let mut tags = Vec::new();
        for image in self.store.images()? {
            let own = image.names.iter().filter(|tag| tag.name() == name.name());
            tags.extend(own.map(|tag| (image.clone(), tag.clone())));
        }
        Ok(tags)
    }

    /// Looks up images for `save`. Each is returned once, with all the names it was requested by.
    pub fn select(&self, texts: &[String], platform: &Platform) -> Result<Selection, StoreError> {
        let mut images = Selection::new();
        for text in texts {
            let image = self.store.find_for(text, platform)?;
            let name: Vec<Reference> = text.parse().into_iter().filter(|name| image.names.contains(name)).collect();
            match images.iter_mut().find(|(other, _)| other.target.digest == image.target.digest) {
                Some((_, names)) => names.extend(name),
                None => images.push((image, name)),
            }
        }
        Ok(images)
    }

    /// Records that images were saved to an archive.
    pub fn saved(&self, images: &Selection) {
        images.iter().for_each(|(image, _)| self.event("save", image.id, image.id));
    }

    /// Records that an image was loaded from an archive, and returns docker's messages about it.
    pub fn loaded(&self, image: &Loaded) -> Vec<String> {
        let id = image.id.unwrap_or(image.target.digest);
        self.event("load", id, id);
        if image.names.is_empty() {
            return vec![format!("Loaded image ID: {id}")];
        }
        image.names.iter().map(|name| format!("Loaded image: {}", name.familiar())).collect()
    }

    /// Records that an image was pulled or pushed. `action` is `pull` or `push`.
    pub fn transferred(&self, action: &str, name: &Reference) {
        self.event(action, name.familiar(), name.familiar_name());
    }

    /// Creates an image from a tar archive of a root file system and returns the image's id.
    /// `message` is the comment in the image's history.
    pub fn import(
        &self,
        archive: impl Read + Send,
        name: Option<&Reference>,
        config: ExecutionConfig,
        message: String,
        platform: Option<Platform>,
    ) -> Result<Digest, StoreError> {
        let created = Some(time::rfc3339(kernel::time::now()));
        let options = ImportOptions { config, message: Some(message), created, platform };
        let target = archive::import(&self.store, archive, options)?;
        match name {
            Some(name) => self.store.tag(name, &target)?,
            None => self.store.keep(&target)?,
        }
        let id = self.store.record(&target, &Platform::host())?.id;
        self.event("import", id, id);
        Ok(id)
    }

    fn event(&self, action: &str, id: impl Display, name: impl Display) {
        events::image(&self.roots, action, &id.to_string(), &name.to_string());
    }
}
