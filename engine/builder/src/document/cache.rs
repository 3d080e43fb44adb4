//! The format of an exported build cache.
//!
//! A cache is an OCI image manifest whose configuration is a [`Cache`] and whose layers are the
//! layers of the steps. An inline cache is the same document in a field of an image's
//! configuration, and refers to that image's layers.

use crate::record::Record;
use oci::config::ImageConfig;
use oci::manifest::{ImageManifest, media};
use oci::{Descriptor, Digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{HashMap, HashSet};

/// The media type of a cache's configuration.
pub const CONFIG_TYPE: &str = "application/vnd.shoal.build.cache.v1+json";
/// The field of an image's configuration that holds an inline cache.
pub const INLINE_FIELD: &str = "shoal.build.cache";
const VERSION: u64 = 1;
/// The media type of the configuration of BuildKit's caches.
pub const BUILDKIT_CONFIG_TYPE: &str = "application/vnd.buildkit.cacheconfig.v0";
const BUILDKIT_INLINE_FIELD: &str = "moby.buildkit.cache.v0";

/// The records of a cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cache {
    version: u64,
    records: Vec<Record>,
    /// The diff id of each layer of the manifest.
    layers: Vec<Digest>,
    /// The limit of file times with which the layers of the steps were written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    epoch: Option<i64>,
}

/// The reason why a cache is not used.
#[derive(Debug, thiserror::Error)]
pub enum Unusable {
    #[error("it was written by BuildKit, whose keys shoal cannot use")]
    BuildKit,
    #[error("it has no cache records")]
    NoRecords,
    #[error("its format has version {0}, and this shoal reads version {VERSION}")]
    Version(Value),
    #[error("its records are invalid")]
    Json(#[from] serde_json::Error),
    #[error("its records do not match the layers of its manifest")]
    Layers,
}

/// The checked content of a cache.
#[derive(Debug, Default)]
pub struct Contents {
    /// The records by key. Every layer that they name is in `blobs`.
    pub records: HashMap<Digest, Record>,
    /// The blobs by diff id.
    pub blobs: HashMap<Digest, Descriptor>,
    epoch: Option<i64>,
}

impl Cache {
    /// Creates a cache for a manifest whose layers have the diff ids `layers`. Records keep no
    /// reference to any other layer.
    #[must_use]
    pub fn new(records: impl Iterator<Item = Record>, layers: Vec<Digest>, epoch: Option<i64>) -> Self {
        let held: HashSet<_> = layers.iter().collect();
        let limited = |record: Record| Record { layer: record.layer.filter(|id| held.contains(id)), ..record };
        let mut records: Vec<_> = records.map(limited).collect();
        records.sort_by_key(|record| (record.key, record.layer.is_none()));
        records.dedup_by_key(|record| record.key);
        Self { version: VERSION, records, layers, epoch }
    }
}

/// Fails unless a configuration of this media type can hold records.
pub fn check_type(media_type: &str) -> Result<(), Unusable> {
    match media_type {
        BUILDKIT_CONFIG_TYPE => Err(Unusable::BuildKit),
        _ if media_type == CONFIG_TYPE || media::is_image_config(media_type) => Ok(()),
        _ => Err(Unusable::NoRecords),
    }
}

impl Contents {
    /// Reads a cache, or an image with an inline cache. `config` is the manifest's configuration.
    pub fn parse(manifest: &ImageManifest, config: &[u8]) -> Result<Self, Unusable> {
        let document = if manifest.is_image() { inline(config)? } else { serde_json::from_slice(config)? };
        if document["version"] != VERSION {
            return Err(Unusable::Version(document["version"].as_u64().into()));
        }
        let cache: Cache = serde_json::from_value(document)?;
        if cache.layers.len() != manifest.layers.len() {
            return Err(Unusable::Layers);
        }
        // A foreign layer would make the build download from any URL that the cache names.
        let blobs: HashMap<_, _> = (cache.layers.into_iter().zip(&manifest.layers))
            .filter(|(_, blob)| media::is_layer(&blob.media_type) && !media::is_foreign_layer(&blob.media_type))
            .map(|(diff_id, blob)| (diff_id, Descriptor::new(&blob.media_type, blob.digest, blob.size)))
            .collect();
        let limited = |record: Record| Record { layer: record.layer.filter(|id| blobs.contains_key(id)), ..record };
        let records = cache.records.into_iter().map(|record| (record.key, limited(record))).collect();
        Ok(Self { records, blobs, epoch: cache.epoch })
    }

    /// Forgets the steps whose layers may have files later than `epoch`, because an imported layer
    /// enters the image unchanged. Returns their number.
    pub fn limit_to(&mut self, epoch: i64) -> usize {
        let before = self.records.len();
        if self.epoch.is_none_or(|own| own > epoch) {
            self.records.retain(|_, record| record.layer.is_none() || record.created <= epoch);
        }
        before - self.records.len()
    }
}

fn inline(config: &[u8]) -> Result<Value, Unusable> {
    let mut fields = ImageConfig::parse(config)?.extra;
    match fields.remove(INLINE_FIELD) {
        Some(document) => Ok(document),
        None if fields.contains_key(BUILDKIT_INLINE_FIELD) => Err(Unusable::BuildKit),
        None => Err(Unusable::NoRecords),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::to_json;

    fn parse(layer_types: &[&str], config: &[u8]) -> Result<Contents, Unusable> {
        let layers = layer_types.iter().map(|kind| Descriptor::of(*kind, b"blob")).collect();
        Contents::parse(&ImageManifest::new(Descriptor::of(CONFIG_TYPE, config), layers), config)
    }

    #[test]
    fn a_record_keeps_only_a_layer_that_the_cache_itself_holds() {
        let id = Digest::sha256(b"");
        let record = Record { key: id, value: id, created: 1, layer: Some(id) };
        let config = to_json(&Cache::new([record].into_iter(), vec![id], None));
        assert_eq!(parse(&[media::OCI_LAYER], &config).unwrap().records[&id].layer, Some(id));
        for kind in [media::OCI_LAYER_FOREIGN, media::OCI_MANIFEST] {
            assert_eq!(parse(&[kind], &config).unwrap().records[&id].layer, None);
        }
        assert!(matches!(parse(&[], &config), Err(Unusable::Layers)));
    }

    #[test]
    fn layers_with_times_after_the_epoch_are_forgotten() {
        let id = Digest::sha256(b"");
        let forgotten = |written, wanted| {
            let record = Record { key: id, value: id, created: 10, layer: Some(id) };
            let config = to_json(&Cache::new([record].into_iter(), vec![id], written));
            parse(&[media::OCI_LAYER], &config).unwrap().limit_to(wanted)
        };
        assert_eq!([forgotten(None, 5), forgotten(Some(6), 5)], [1, 1]);
        assert_eq!([forgotten(None, 10), forgotten(Some(5), 5), forgotten(Some(4), 5)], [0, 0, 0]);
    }

    #[test]
    fn other_versions_and_shapes_are_refused() {
        assert!(matches!(parse(&[], br#"{"version":2}"#), Err(Unusable::Version(_))));
        for config in ["", "[]", "7", r#"{"version":1}"#, r#"{"version":1,"records":[{}],"layers":[]}"#] {
            assert!(parse(&[], config.as_bytes()).is_err(), "{config}");
        }
    }
}
