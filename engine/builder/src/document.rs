//! The documents that a build exports: image configurations, manifests, attestations and caches.

pub mod annotation;
pub mod attestation;
pub mod cache;
pub mod config;
pub mod packages;
pub mod provenance;
mod purl;
pub mod spdx;

/// The last second of the year 2500. Later times do not fit into 64 bits of nanoseconds for long.
const SECONDS_MAX: u64 = 16_756_761_599;

/// Formats seconds since 1970 as `2006-01-02T15:04:05Z`.
#[must_use]
pub fn timestamp(seconds: i64) -> String {
    let seconds = u64::try_from(seconds).unwrap_or(0).min(SECONDS_MAX);
    text::time::timestamp(seconds * 1_000_000_000).to_string()
}

/// Serializes a document that has only string keys.
pub(crate) fn to_json(document: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(document).expect("documents have only string keys")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_cover_the_epoch_and_clamp_extremes() {
        assert_eq!(timestamp(0), "1970-01-01T00:00:00Z");
        assert_eq!(timestamp(-5), "1970-01-01T00:00:00Z");
        assert_eq!(timestamp(1_700_000_000), "2023-11-14T22:13:20Z");
        assert_eq!(timestamp(i64::MAX), "2500-12-31T23:59:59Z");
    }
}
