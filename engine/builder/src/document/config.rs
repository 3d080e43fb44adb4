//! Completes the planned image configuration with diff ids and times.
//!
//! Every time comes from a step, from the base image or from `SOURCE_DATE_EPOCH`, and none from the
//! clock. A fully cached build therefore gives the image id of the build that filled the cache.

use super::timestamp;
use oci::config::ImageConfig;
use oci::manifest::media;
use oci::{Descriptor, Digest};

/// Returns the final configuration. `layers` has each diff id, base first, with the time of the
/// step that made it; base layers have none. `epoch` replaces the time of every new history entry.
#[must_use]
pub fn complete(planned: &ImageConfig, layers: &[(Digest, Option<i64>)], epoch: Option<i64>) -> ImageConfig {
    let mut config = planned.clone();
    // Unknown top-level fields, such as an inline cache, describe the base image only.
    config.extra.clear();
    config.rootfs.diff_ids = layers.iter().map(|(diff_id, _)| *diff_id).collect();
    let first_new = config.history.iter().rposition(|entry| entry.created.is_some()).map_or(0, |at| at + 1);
    let (old, new) = config.history.split_at_mut(first_new);
    // Count from the end, because the history of a base image may not match its layers.
    let mut times = layers.iter().rev().map(|(_, created)| *created);
    for entry in new.iter_mut().rev() {
        let own = if entry.empty_layer { None } else { times.next().flatten() };
        entry.created = epoch.or(own).map(timestamp);
    }
    let mut latest = old.last().and_then(|entry| entry.created.clone()).or_else(|| planned.created.clone());
    for entry in new {
        latest = entry.created.take().or(latest);
        entry.created.clone_from(&latest);
    }
    config.created = epoch.map(timestamp).or(latest);
    config
}

/// The media types that OCI and docker have for the same content.
const MEDIA_TYPES: [(&str, &str); 8] = [
    (media::OCI_INDEX, media::DOCKER_LIST),
    (media::OCI_MANIFEST, media::DOCKER_MANIFEST),
    (media::OCI_CONFIG, media::DOCKER_CONFIG),
    (media::OCI_LAYER, media::DOCKER_LAYER),
    (media::OCI_LAYER_GZIP, media::DOCKER_LAYER_GZIP),
    (media::OCI_LAYER_ZSTD, media::DOCKER_LAYER_ZSTD),
    (media::OCI_LAYER_FOREIGN, media::DOCKER_LAYER_FOREIGN),
    (media::OCI_LAYER_FOREIGN_GZIP, media::DOCKER_LAYER_FOREIGN_GZIP),
];

/// The family of an image's media types. Some tools refuse a manifest that mixes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MediaTypes {
    Oci,
    Docker,
}

impl MediaTypes {
    /// Returns this family's name for a media type of either family.
    #[must_use]
    pub fn name(self, media_type: &str) -> &str {
        match (MEDIA_TYPES.iter().find(|(oci, docker)| [*oci, *docker].contains(&media_type)), self) {
            (Some((oci, _)), Self::Oci) => oci,
            (Some((_, docker)), Self::Docker) => docker,
            (None, _) => media_type,
        }
    }

    /// Returns the descriptor with a media type of this family.
    #[must_use]
    pub fn convert(self, blob: Descriptor) -> Descriptor {
        Descriptor { media_type: self.name(&blob.media_type).to_owned(), ..blob }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use oci::config::History;

    fn times(epoch: Option<i64>) -> Vec<String> {
        let entry = |created: Option<i64>, empty_layer| History {
            created: created.map(timestamp),
            empty_layer,
            ..History::default()
        };
        let history = vec![entry(Some(1), false), entry(None, true), entry(None, false), entry(None, true)];
        let layers = [None, None, Some(5)].map(|created| (Digest::sha256(b""), created));
        let config = complete(&ImageConfig { history, ..ImageConfig::default() }, &layers, epoch);
        let times = config.history.into_iter().map(|entry| entry.created).chain([config.created]);
        times.map(|time| time.unwrap()[17..19].to_owned()).collect()
    }

    #[test]
    fn an_entry_without_a_layer_takes_the_time_before_it() {
        assert_eq!(times(None), ["01", "01", "05", "05", "05"]);
    }

    #[test]
    fn the_epoch_replaces_the_times_of_new_entries_only() {
        assert_eq!(times(Some(9)), ["01", "09", "09", "09", "09"]);
    }
}
