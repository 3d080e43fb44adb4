//! The list of images, and the disk space that they use.

use crate::context::Context;
use crate::document::image::familiar;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use crate::version::Version;
use engine::Container;
use engine::host::images::{ImageFilter, Images, blob_sizes, created};
use image::ImageRecord;
use oci::config::ImageConfig;
use oci::{Digest, Reference};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// An image with the names of all stored manifests that have its id.
struct Row {
    image: ImageRecord,
    config: ImageConfig,
    /// The digest and size of each blob that counts towards the image's size.
    blobs: Vec<(Digest, u64)>,
}

/// Maps the digest and size of a blob to the number of images that contain it.
type BlobUsers = BTreeMap<(Digest, u64), usize>;

/// Handles `GET /images/json`. The parameters `all` and `digests` change nothing, because shoal has
/// no intermediate images and digests are always listed.
pub(super) fn list(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let images = context.images()?;
    let mut conditions = request.filters()?;
    if request.version < Version::v1(41) {
        conditions.extend(request.query("filter").map(|pattern| format!("reference={pattern}")));
    }
    let found = rows(&images, &ImageFilter::parse(&images.store, &conditions)?)?;
    let users = match request.version >= Version::v1(42) && request.flag("shared-size") {
        true => Some(blob_users(&rows(&images, &ImageFilter::default())?)),
        false => None,
    };
    let documents: Value = found.iter().map(|row| summary(row, users.as_ref(), request.version)).collect();
    Ok(Response::json(&documents))
}

/// Returns the members `Images` and `LayersSize` of `GET /system/df`.
pub(crate) fn disk_usage(
    context: &Context,
    containers: &[Container],
    version: Version,
) -> Result<(Value, u64), ApiError> {
    let rows = rows(&context.images()?, &ImageFilter::default())?;
    let users = blob_users(&rows);
    let documents = rows.iter().map(|row| {
        let mut document = summary(row, Some(&users), version);
        let id = row.image.id.to_string();
        document["Containers"] = containers.iter().filter(|container| container.record.image_id == id).count().into();
        document
    });
    Ok((documents.collect(), users.keys().map(|(_, size)| size).sum()))
}

/// Lists the images that match `filter`, each id once and with only the names that match.
fn rows(images: &Images, filter: &ImageFilter) -> Result<Vec<Row>, ApiError> {
    let mut rows: Vec<Row> = Vec::new();
    for (mut image, config) in images.list(filter)? {
        let named: Vec<String> =
            image.names.iter().filter(|name| filter.matches_name(name)).map(Reference::name).collect();
        image.names.retain(|name| filter.matches_name(name));
        image.digests.retain(|digest| filter.matches_name(digest) || named.contains(&digest.name()));
        // The list is sorted by creation time and id, so records with the same id are adjacent.
        match rows.last_mut().filter(|last| last.image.id == image.id) {
            Some(last) => {
                last.image.names.extend(image.names);
                last.image.digests.extend(image.digests);
            }
            None => rows.push(Row { blobs: blob_sizes(&images.store, &image), image, config }),
        }
    }
    Ok(rows)
}

fn blob_users(rows: &[Row]) -> BlobUsers {
    let mut users = BlobUsers::new();
    for blob in rows.iter().flat_map(|row| row.blobs.iter().collect::<BTreeSet<_>>()) {
        *users.entry(*blob).or_default() += 1;
    }
    users
}

/// Returns an element of the list. Without `users`, the shared size is reported as unknown.
fn summary(row: &Row, users: Option<&BlobUsers>, version: Version) -> Value {
    let Row { image, config, blobs } = row;
    let size: u64 = blobs.iter().map(|(_, size)| size).sum();
    let shared = users.map(|users| {
        let shared = blobs.iter().filter(|blob| users.get(blob).is_some_and(|count| *count > 1));
        shared.map(|(_, size)| size).sum::<u64>()
    });
    let mut document = json!({
        "Id": image.id,
        "ParentId": "",
        "RepoTags": familiar(&image.names),
        "RepoDigests": familiar(&image.digests),
        "Created": created(config) / 1_000_000_000,
        "Size": size,
        "SharedSize": shared.map_or_else(|| json!(-1), Value::from),
        "Labels": config.config.labels,
        "Containers": -1,
    });
    if version < Version::v1(43) && image.names.is_empty() && image.digests.is_empty() {
        document["RepoTags"] = json!(["<none>:<none>"]);
        document["RepoDigests"] = json!(["<none>@<none>"]);
    }
    if version < Version::v1(44) {
        document["VirtualSize"] = size.into();
    }
    if version >= Version::v1(48) {
        document["Descriptor"] = json!(image.target);
    }
    document
}
