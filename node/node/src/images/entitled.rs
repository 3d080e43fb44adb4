//! Decides which images and blobs a worker may fetch: those of the instances that it was given.

use crate::host::traits::Images;
use serde_json::Value;
use std::collections::BTreeSet;

/// Maximum size of a manifest or an index.
const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of manifests and indexes that are read for one image.
const MANIFESTS_MAX: usize = 256;

/// Returns true if the blob `digest` is a part of one of the stored images `names`.
pub(super) fn has_blob(images: &dyn Images, names: &BTreeSet<String>, digest: &str) -> bool {
    let read = |digest: &str| serde_json::from_slice(&images.blob(digest, 0, MANIFEST_BYTES_MAX).ok()?).ok();
    let mut targets = names.iter().filter_map(|name| serde_json::from_str(&images.holds(name)?).ok());
    targets.any(|target| leads_to(&target, digest, read))
}

/// Returns true if the descriptor `target` is `wanted`, or if its manifests name that digest.
fn leads_to(target: &Value, wanted: &str, read: impl Fn(&str) -> Option<Value>) -> bool {
    let digest = |descriptor: &Value| descriptor["digest"].as_str().map(str::to_owned);
    let mut manifests = Vec::from_iter(digest(target));
    for _ in 0..MANIFESTS_MAX {
        let Some(next) = manifests.pop() else { return false };
        let manifest = read(&next).unwrap_or_default();
        let list = |field: &str| manifest[field].as_array().into_iter().flatten();
        if next == wanted || list("layers").chain([&manifest["config"]]).any(|blob| blob["digest"] == wanted) {
            return true;
        }
        manifests.extend(list("manifests").filter_map(digest));
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_parts_of_an_image_are_found() {
        let read = |digest: &str| match digest {
            "index" => Some(json!({"manifests": [{"digest": "absent"}, {"digest": "manifest"}, {"digest": "absent"}]})),
            "manifest" => Some(json!({"config": {"digest": "config"}, "layers": [{"digest": "layer"}]})),
            "layer" => Some(json!({"layers": [{"digest": "foreign"}]})),
            _ => None,
        };
        let is_found = |wanted| leads_to(&json!({"digest": "index"}), wanted, read);
        assert!(["index", "manifest", "config", "layer"].into_iter().all(is_found));
        assert!(!is_found("foreign"));
    }
}
