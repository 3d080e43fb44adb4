//! Removes and prunes images. The data stays on disk until the next garbage collection.

use super::{ImageError, ImageFilter, Images};
use image::{ImageRecord, StoreError};
use oci::{Digest, Reference};

/// One effect of removing an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removed {
    /// This name no longer refers to the image.
    Untagged(String),
    /// The image with this id is no longer in the store.
    Deleted(Digest),
}

/// An image to remove, as the user named it.
#[derive(Debug, Clone)]
pub struct Removal {
    pub image: ImageRecord,
    /// The name that the user gave, or `None` if the user gave the image's id.
    pub name: Option<Reference>,
}

impl Images {
    /// Looks up the image that the name or id `text` refers to, for [`Images::remove`].
    pub fn removal(&self, text: &str) -> Result<Removal, StoreError> {
        let image = self.store.find(text)?;
        let name = text.parse::<Reference>().ok().filter(|name| image.names.contains(name) || name.digest().is_some());
        Ok(Removal { image, name })
    }

    /// Removes one tag if the image has others, and the whole image otherwise.
    pub fn remove(&self, removal: &Removal, force: bool) -> Result<Vec<Removed>, ImageError> {
        let Removal { image, name } = removal;
        match name {
            Some(name) if image.names.len() > 1 && name.digest().is_none() => {
                self.store.untag(name)?;
                Ok(self.report(image, std::slice::from_ref(name), false))
            }
            // A digest stands for one repository, so the names in other repositories stay.
            Some(name) if name.digest().is_some() && image.names.iter().any(|tag| tag.name() != name.name()) => {
                let references = image.names.iter().chain(&image.digests);
                let own: Vec<Reference> = references.filter(|known| known.name() == name.name()).cloned().collect();
                for reference in &own {
                    self.store.untag(reference)?;
                }
                Ok(self.report(image, &own, false))
            }
            None if image.names.len() > 1 && !force => Err(ImageError::SeveralNames {
                id: image.id,
                names: image.names.iter().map(Reference::familiar).collect(),
            }),
            name => self.remove_all(image, name.is_none(), force),
        }
    }

    /// Removes `image` from the store, together with other stored manifests and indexes that have
    /// the same image ID.
    ///
    /// `by_id` is `true` if the user named the image by its ID. If the user gave a name instead,
    /// the other manifests and indexes are kept as long as a tag or digest reference points to
    /// them.
    fn remove_all(&self, image: &ImageRecord, by_id: bool, force: bool) -> Result<Vec<Removed>, ImageError> {
        let store = &self.store;
        let same = |other: &ImageRecord| other.id == image.id && other.target.digest != image.target.digest;
        let others: Vec<ImageRecord> = store.images()?.into_iter().filter(same).collect();
        let named = |other: &ImageRecord| !by_id && !is_dangling(other);
        let stays = others.iter().any(named);
        let users = if stays { Vec::new() } else { store.users(image)? };
        if users.is_empty() {
            // `forget_seen` removes only the tags that an image had when this command looked it up.
            // If another process has added a tag since then, that tag is kept.
            for other in others.iter().filter(|other| !named(other)) {
                store.forget_seen(other)?;
            }
            store.forget_seen(image)?;
        } else if force {
            // Keep the image without a name, because its containers look it up by id at each start.
            let records = others.iter().filter(|other| !named(other)).chain([image]);
            for name in records.flat_map(|record| record.names.iter().chain(&record.digests)) {
                store.untag(name)?;
            }
        } else {
            let containers = users.iter().map(|id| id.get(..12).unwrap_or(id).to_owned()).collect();
            return Err(ImageError::InUse { name: image.display_name(), containers });
        }
        Ok(self.report(image, &image.names, users.is_empty() && !stays))
    }

    /// Removes the unused images that match `filter`: those without a name, or all of them if `all`
    /// is set. Then collects garbage, and returns the effects and the number of bytes freed.
    pub fn prune(&self, all: bool, filter: &ImageFilter) -> Result<(Vec<Removed>, u64), StoreError> {
        let options = image::gc::Options { retained: true, ..Default::default() };
        let mut removed = Vec::new();
        let mut bytes = 0;
        let protected = self.protected()?;
        for (image, _) in self.list(filter)? {
            if (all || is_dangling(&image)) && !protected.contains(&image.id) && self.store.users(&image)?.is_empty() {
                match self.store.forget_seen(&image) {
                    // Another program has taken the space of the previous index.
                    Err(StoreError::NoSpace { .. }) => {
                        bytes += image::gc::run(&self.store, options)?.bytes;
                        self.store.forget_seen(&image)?;
                    }
                    forgotten => forgotten?,
                }
                removed.extend(self.report(&image, &image.names, true));
            }
        }
        Ok((removed, bytes + image::gc::run(&self.store, options)?.bytes))
    }

    /// Records the events of a removal and returns its effects.
    fn report(&self, image: &ImageRecord, untagged: &[Reference], deleted: bool) -> Vec<Removed> {
        let mut effects = Vec::new();
        for name in untagged {
            self.event("untag", image.id, image.id);
            effects.push(Removed::Untagged(name.familiar()));
        }
        if deleted {
            self.event("delete", image.id, image.id);
            effects.push(Removed::Deleted(image.id));
        }
        effects
    }
}

/// Returns true if neither a tag nor a digest reference points to the image.
fn is_dangling(image: &ImageRecord) -> bool {
    image.names.is_empty() && image.digests.is_empty()
}
