//! Guesses which of a receiver's layers a new layer resembles. These functions do no I/O.

use oci::manifest::media;
use oci::{Descriptor, Digest, Platform};
use serde::{Deserialize, Serialize};

/// Maximum number of bases of one delta. Both sides expand each of them.
pub const BASES_MAX: usize = 2;
/// Maximum number of earlier images that are tried for one layer. Each costs requests.
pub(crate) const IMAGES_MAX: usize = 3;
/// The smallest layer that travels as a delta. A smaller one takes less time than those requests.
pub(crate) const LAYER_BYTES_MIN: u64 = 128 << 10;
/// A base has at most this many times the size of its layer, and at least that part of it. A larger
/// one takes too long to expand, and a smaller one saves too little.
const SIZE_RATIO_MAX: u64 = 16;

/// The blob of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    pub digest: Digest,
    /// The size in bytes.
    pub size: u64,
}

impl From<&Descriptor> for Layer {
    fn from(blob: &Descriptor) -> Self {
        Self { digest: blob.digest, size: blob.size }
    }
}

/// An image that the receiver has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Earlier {
    /// The platform, if an index names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// The layers, base first.
    pub layers: Vec<Layer>,
}

/// Returns true if `blob` is a layer for which a delta can be faster.
pub fn is_worthwhile(blob: &Descriptor) -> bool {
    blob.size >= LAYER_BYTES_MIN && media::is_layer(&blob.media_type) && !media::is_foreign_layer(&blob.media_type)
}

/// Returns sets of bases for the layer at `position` in `layers`, the best first. Each is from one
/// of the `earlier` images. An image with more shared layers is better, and then an earlier entry.
pub(crate) fn candidates(
    earlier: &[Earlier],
    platform: Option<&Platform>,
    layers: &[Layer],
    position: usize,
) -> Vec<Vec<Layer>> {
    let fits = |image: &&Earlier| platform.zip(image.platform.as_ref()).is_none_or(|(new, old)| new == old);
    let mut images = Vec::from_iter(earlier.iter().filter(fits));
    images.sort_by_cached_key(|image| layers.iter().filter(|layer| !image.layers.contains(layer)).count());
    let mut sets = Vec::new();
    for bases in images.into_iter().map(|image| similar(&image.layers, layers, position)) {
        if !bases.is_empty() && !sets.contains(&bases) && sets.len() < IMAGES_MAX {
            sets.push(bases);
        }
    }
    sets
}

/// Returns the replaced layer at the same position, and the one whose size is nearest.
fn similar(old: &[Layer], new: &[Layer], position: usize) -> Vec<Layer> {
    let size = new[position].size;
    let is_near = |layer: &&Layer| layer.size.max(size) / SIZE_RATIO_MAX <= layer.size.min(size);
    let is_replaced = |layer: &&Layer| !new.contains(layer);
    let opposite = old.get(position).filter(is_near).filter(is_replaced);
    // An added layer may resemble one that stays, as that of `apt-get upgrade` does.
    let nearest = old.iter().filter(is_near).min_by_key(|layer| (!is_replaced(layer), layer.size.abs_diff(size)));
    let mut bases = Vec::from_iter(opposite.into_iter().chain(nearest).copied());
    bases.dedup();
    bases
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layers(sizes: &[u64]) -> Vec<Layer> {
        sizes.iter().map(|size| Layer { digest: Digest::sha256(&size.to_le_bytes()), size: *size }).collect()
    }

    fn sizes(earlier: &[(Option<&str>, &[u64])], platform: Option<&str>, new: &[u64], at: usize) -> Vec<Vec<u64>> {
        let of = |architecture: Option<&str>| architecture.map(|name| Platform::new("linux", name, None));
        let image =
            |(platform, sizes): &(Option<&str>, &[u64])| Earlier { platform: of(*platform), layers: layers(sizes) };
        let sets = candidates(&Vec::from_iter(earlier.iter().map(image)), of(platform).as_ref(), &layers(new), at);
        sets.iter().map(|bases| bases.iter().map(|base| base.size).collect()).collect()
    }

    #[test]
    fn the_base_is_the_layer_that_was_replaced() {
        let old = [(None, &[900, 500, 100][..])];
        assert_eq!(sizes(&old, None, &[900, 880, 100], 1), [[500]]);
        assert_eq!(sizes(&old, None, &[900, 7, 510, 101], 2), [[100, 500]], "a step was inserted");
        assert_eq!(sizes(&old, None, &[900, 500, 100, 800], 3), [[900]], "a layer was added");
        assert!(sizes(&old, None, &[900, 500, 2], 2).is_empty(), "all are much larger");
    }

    #[test]
    fn images_of_the_same_platform_and_variant_come_first() {
        let old = [(Some("arm64"), &[901, 400][..]), (Some("amd64"), &[50, 410]), (None, &[900, 420])];
        assert_eq!(sizes(&old, Some("amd64"), &[900, 430], 1), [[420], [410]]);
    }
}
