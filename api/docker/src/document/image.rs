//! Docker's document for an image.

use engine::host::images::size;
use image::{ImageRecord, Store};
use oci::Reference;
use oci::config::ImageConfig;
use serde_json::{Value, json};

/// Returns docker's inspect JSON for an image, in the form of the newest API version.
pub fn inspect(store: &Store, image: &ImageRecord, config: &ImageConfig) -> Value {
    let mut run = json!(config.config);
    // Add these fields if the image config lacks them, because `docker image inspect` prints them
    // even when they are empty.
    let empty = json!({
        "User": "", "Env": [], "Cmd": null, "Entrypoint": null, "WorkingDir": "", "Volumes": null, "Labels": null,
        "OnBuild": null,
    });
    add_missing(&mut run, empty);
    let comment = config.history.last().and_then(|step| step.comment.as_deref());
    json!({
        "Id": image.id,
        "RepoTags": familiar(&image.names),
        "RepoDigests": familiar(&image.digests),
        "Parent": "",
        "Comment": comment.unwrap_or_default(),
        "Created": config.created,
        "DockerVersion": config.extra.get("docker_version").and_then(Value::as_str).unwrap_or_default(),
        "Author": config.author.as_deref().unwrap_or_default(),
        "Config": run,
        "Architecture": config.architecture,
        "Variant": config.variant.as_deref().unwrap_or_default(),
        "Os": config.os,
        "Size": size(store, image),
        "GraphDriver": {"Name": "overlay2", "Data": null},
        "RootFS": {"Type": "layers", "Layers": config.rootfs.diff_ids},
        "Metadata": {"LastTagTime": text::time::rfc3339(0)},
        "Descriptor": image.target,
    })
}

/// Returns references in their short form, such as `busybox:latest`.
pub(crate) fn familiar(names: &[Reference]) -> Vec<String> {
    names.iter().map(Reference::familiar).collect()
}

/// Copies the members of the object `defaults` that the object `target` lacks.
pub(crate) fn add_missing(target: &mut Value, defaults: Value) {
    if let (Value::Object(target), Value::Object(defaults)) = (target, defaults) {
        for (key, value) in defaults {
            target.entry(key).or_insert(value);
        }
    }
}
