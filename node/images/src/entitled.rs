//! Decides which images and blobs a worker may fetch: those of the instances that it was given.

use host::traits::Images;
use oci::Platform;
use oci::manifest::ImageIndex;
use serde_json::Value;
use std::io::{BufReader, Read as _};

/// Maximum size of a manifest or an index.
const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of manifests and indexes that are read for one image.
const MANIFESTS_MAX: usize = 256;

/// Returns true if the blob `digest` is a part of one of the stored images `names`. Each name
/// comes with true if all entries of its index count.
pub(crate) fn has_blob(images: &dyn Images, names: &[(String, bool)], digest: &str) -> bool {
    let read = |digest: &str| {
        let file = images.blob(&digest.parse().ok()?).ok()??;
        serde_json::from_reader::<_, Value>(BufReader::new(file.take(MANIFEST_BYTES_MAX))).ok()
    };
    names.iter().any(|(name, is_trusted)| {
        let target = images.holds(name).and_then(|text| serde_json::from_str::<Value>(&text).ok()).unwrap_or_default();
        leads_to(&target, digest, |next| if *is_trusted { read(next) } else { read(next).and_then(checked_part) })
    })
}

/// Reduces an index to this host's entry. Its other entries can name another project's image.
fn checked_part(document: Value) -> Option<Value> {
    if document["manifests"].is_null() {
        return Some(document);
    }
    // The pull may have read such a document as an image, and checked no entry.
    if !document["config"].is_null() {
        return None;
    }
    let index: ImageIndex = serde_json::from_value(document).ok()?;
    let own = image::platform::select(&index, &Platform::host())?;
    Some(serde_json::json!({"manifests": [own]}))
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

    #[test]
    fn only_the_entry_of_this_host_counts_as_checked() {
        let entry = |digit: &str, platform: Platform| {
            let digest = format!("sha256:{}", digit.repeat(64));
            json!({"mediaType": oci::manifest::media::OCI_MANIFEST, "digest": digest, "size": 1, "platform": platform})
        };
        let entries = [entry("1", Platform::new("linux", "mips64le", None)), entry("2", Platform::base())];
        let part = checked_part(json!({"schemaVersion": 2, "manifests": entries})).unwrap();
        assert_eq!(part["manifests"][0]["digest"], entries[1]["digest"]);
        assert!(part["manifests"][1].is_null());
    }
}
