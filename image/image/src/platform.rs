//! Selects the best manifest for a platform from an image index.
//!
//! The order of preference is containerd's: the newest variant that the CPU supports, then older
//! variants, then the 32-bit architecture if this host can run it.

use oci::manifest::ImageIndex;
use oci::{Descriptor, Platform};

/// Maximum number of platforms listed in an error message.
const SHOWN_MAX: usize = 20;

/// Returns the manifest in `index` that best matches `wanted`, or `None` if none is compatible.
#[must_use]
pub fn select<'a>(index: &'a ImageIndex, wanted: &Platform) -> Option<&'a Descriptor> {
    let narrower = || wanted.narrower().filter(|_| *wanted == Platform::host() && kernel::machine::runs_32_bit());
    index.select(wanted).or_else(|| index.select(&narrower()?))
}

/// Formats the platforms of an index as a list for error messages.
#[must_use]
pub fn available(index: &ImageIndex) -> String {
    let platforms = index.manifests.iter().filter_map(|child| child.platform.as_ref());
    let mut names: Vec<_> = platforms.map(ToString::to_string).filter(|name| name != "unknown/unknown").collect();
    names.sort();
    names.dedup();
    names.truncate(SHOWN_MAX);
    if names.is_empty() { "none with a platform".to_owned() } else { names.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(platforms: &[&str]) -> ImageIndex {
        let child = |text: &&str| Descriptor {
            platform: Some(text.parse().unwrap()),
            ..Descriptor::new(oci::manifest::media::OCI_MANIFEST, oci::Digest::sha256(text.as_bytes()), 1)
        };
        ImageIndex::new(platforms.iter().map(child).collect())
    }

    fn chosen(platforms: &[&str], wanted: &Platform) -> Option<String> {
        let index = index(platforms);
        select(&index, wanted).map(|child| child.platform.as_ref().unwrap().to_string())
    }

    #[test]
    fn the_32_bit_fallback_comes_last_and_applies_only_to_the_host() {
        let host = Platform::host();
        let own = Platform::base().to_string();
        let narrower = host.narrower().map(|platform| platform.to_string());
        let Some(narrower) = narrower else { return testkit::skip("32-bit-platform") };
        assert_eq!(chosen(&[&narrower, &own], &host), Some(own.clone()));
        assert_eq!(chosen(&[&narrower], &host), kernel::machine::runs_32_bit().then(|| narrower.clone()));
        assert_eq!(chosen(&[&narrower], &Platform::new("linux", "riscv64", None)), None);
    }
}
