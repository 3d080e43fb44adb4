//! Copies images from Docker into the image store.
//!
//! Images are requested by id, so the archive has no names and loading it moves no tag. The tags
//! are added afterwards, unless shoal already uses them for other images.

use super::docker::{Docker, Image, Inventory};
use super::plan::Row;
use crate::error::Error;
use crate::frontend::Frontend;
use engine::host::images::Images;
use image::store::ImageRecord;
use image::{Store, archive};
use oci::{Digest, Reference};
use std::collections::BTreeSet;
use std::path::Path;

/// Maximum number of images in one request, which keeps the URL far below Docker's limit of 1 MiB.
/// Docker sends a layer once per request, however many images share it.
const IMAGES_PER_REQUEST: usize = 1_000;

/// The migration of one image.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    pub(super) row: Row,
    pub(super) image: &'a Image,
    /// True if shoal has the image's content.
    is_stored: bool,
    /// The tags that shoal lacks.
    new_tags: Vec<Reference>,
}

/// Plans the migration of the images with the ids in `selected`.
pub(super) fn plan<'a>(
    store: &Store,
    inventory: &'a Inventory,
    selected: &BTreeSet<Digest>,
) -> Result<Vec<Plan<'a>>, Error> {
    let stored = store.images()?;
    let images = inventory.images.iter().filter(|image| selected.contains(&image.id));
    Ok(images.map(|image| Plan::new(image, &stored)).collect())
}

impl<'a> Plan<'a> {
    fn new(image: &'a Image, stored: &[ImageRecord]) -> Self {
        let tags = image.tags();
        let name = tags.iter().map(Reference::familiar).collect::<Vec<_>>().join(", ");
        let mut row = Row::new("image", &if name.is_empty() { image.id.short() } else { name });
        row.bytes = u64::try_from(image.size).ok();
        let mut new_tags = Vec::new();
        for tag in tags {
            match stored.iter().find(|record| record.names.contains(&tag)) {
                None => new_tags.push(tag),
                Some(record) if is_same(record, image) => {}
                Some(record) => row.fail(tag_taken(&tag, record, image)),
            }
        }
        let is_stored = stored.iter().any(|record| is_same(record, image));
        if !is_stored {
            row.describe("copy");
        } else if !new_tags.is_empty() {
            row.describe("add tags");
        }
        Self { row, image, is_stored, new_tags }
    }
}

fn is_same(record: &ImageRecord, image: &Image) -> bool {
    [record.id, record.target.digest, record.manifest.digest].contains(&image.id)
}

fn tag_taken(tag: &Reference, ours: &ImageRecord, theirs: &Image) -> Error {
    let tag = tag.familiar();
    let ours = ours.id.short();
    let theirs = theirs.id.short();
    Error::new(format!("the tag {tag} names image {ours} in shoal, but image {theirs} in Docker"))
        .hint(format!("to use Docker's image, run `shoal tag {theirs} {tag}` after the migration, and migrate again"))
}

/// Copies and tags the images. An image of which one tag is taken is still copied, and gets its
/// other tags.
pub(super) fn copy(frontend: &dyn Frontend, docker: &Docker, ours: &Images, plans: &mut [Plan<'_>]) {
    let mut missing: Vec<&mut Plan<'_>> = plans.iter_mut().filter(|plan| !plan.is_stored).collect();
    for batch in missing.chunks_mut(IMAGES_PER_REQUEST) {
        load(docker, ours, batch);
    }
    let stored = ours.store.images();
    for plan in plans.iter_mut().filter(|plan| !plan.is_stored || !plan.new_tags.is_empty()) {
        let tagged = stored
            .as_ref()
            .map_err(|error| Error::new(text::error::chain(error)))
            .and_then(|stored| add_tags(ours, stored, plan));
        plan.row.record(frontend, if plan.is_stored { "Tagged" } else { "Copied" }, tagged);
    }
}

/// Loads the images of `batch` from one archive. If that fails, loads them one by one, so that a
/// damaged image does not keep the others from being copied.
fn load(docker: &Docker, ours: &Images, batch: &mut [&mut Plan<'_>]) {
    let ids: Vec<Digest> = batch.iter().map(|plan| plan.image.id).collect();
    let loaded = image::policy::Policy::of_host(image::remote::environment).map_err(Error::other).and_then(|policy| {
        archive::load_with_policy(&ours.store, docker.save(&ids)?, None, policy.as_ref(), Path::new("-"))
            .map_err(Error::other)
    });
    match (loaded, batch) {
        (Ok(loaded), _) => loaded.iter().for_each(|image| drop(ours.loaded(image))),
        (Err(error), [only]) => only.row.fail(error),
        (Err(_), batch) => batch.chunks_mut(1).for_each(|one| load(docker, ours, one)),
    }
}

fn add_tags(ours: &Images, stored: &[ImageRecord], plan: &Plan<'_>) -> Result<(), Error> {
    let record = stored.iter().find(|record| is_same(record, plan.image));
    let record = record.ok_or_else(|| Error::new("the archive that Docker sent does not contain the image"))?;
    for tag in &plan.new_tags {
        // Another command may have taken the tag while the images were being copied.
        if let Some(other) = ours.store.image(tag)?.filter(|other| !is_same(other, plan.image)) {
            return Err(tag_taken(tag, &other, plan.image));
        }
        ours.tag(&record.target.digest.to_string(), tag).map_err(Error::other)?;
    }
    Ok(())
}
