//! Download planning: the blobs to fetch, retry backoff and byte ranges.
//!
//! These functions do no I/O. Callers pass in the time and random numbers.

use crate::progress::Content;
use oci::descriptor::Descriptor;
use oci::manifest::{Manifest, media};
use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

/// Backoff after the first failure. It doubles with each further failure.
const PAUSE_FIRST: Duration = Duration::from_millis(200);
/// Upper limit of the exponential backoff.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// The longest `Retry-After` delay that the client honours. If a server asks for a longer delay,
/// the request fails instead of being retried.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);
/// Number of consecutive attempts without progress after which a transfer fails.
pub const ATTEMPTS_MAX: u32 = 6;
/// Size of one range request in a parallel download. Large enough to amortize the request overhead,
/// and small enough that all connections finish at about the same time.
pub const RANGE_BYTES: u64 = 16 << 20;
/// Maximum number of parallel range requests per blob.
pub const RANGES_IN_FLIGHT_MAX: usize = 4;
/// Maximum number of blobs of one image transferred in parallel.
pub const BLOBS_IN_FLIGHT_MAX: usize = 6;

/// Returns the delay before retry number `attempt`, counted from 1.
///
/// The delay is an exponential backoff with jitter from `random`, or `retry_after` if that is
/// longer. Returns `None` if `retry_after` exceeds [`RETRY_AFTER_MAX`].
#[must_use]
pub fn pause(attempt: u32, random: u64, retry_after: Option<Duration>) -> Option<Duration> {
    let ceiling = text::backoff::doubled(PAUSE_FIRST, attempt.saturating_sub(1), PAUSE_MAX);
    let millis = u64::try_from(ceiling.as_millis()).unwrap_or(u64::MAX);
    // Pick a random delay between half of the current backoff limit and the full limit. Jitter that
    // went down to zero would let clients hammer a failing server.
    let own = Duration::from_millis(millis / 2 + random % (millis / 2 + 1));
    match retry_after {
        Some(requested) if requested > RETRY_AFTER_MAX => None,
        Some(requested) => Some(requested.max(own)),
        None => Some(own),
    }
}

/// Parses a `Retry-After` header into a delay. The value is either a number of seconds or an HTTP
/// date. `now_unix` is the current Unix time.
#[must_use]
pub fn retry_after(value: &str, now_unix: u64) -> Option<Duration> {
    let value = value.trim();
    if let Ok(seconds) = value.parse::<u64>() {
        return Some(Duration::from_secs(seconds));
    }
    Some(Duration::from_secs(http_date(value)?.saturating_sub(now_unix)))
}

/// Reads an HTTP date (`Sun, 06 Nov 1994 08:49:37 GMT`) as seconds since 1970.
#[must_use]
pub fn http_date(text: &str) -> Option<u64> {
    Some(httpdate::parse_http_date(text).ok()?.duration_since(std::time::UNIX_EPOCH).ok()?.as_secs())
}

/// Returns the byte ranges of a `size`-byte blob that still have to be downloaded. `have` lists the
/// ranges already received, and may be unsorted or overlapping.
#[must_use]
pub fn missing(size: u64, have: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut have: Vec<_> = have.iter().filter(|r| r.start < r.end).cloned().collect();
    have.sort_by_key(|range| range.start);
    let mut gaps = Vec::new();
    let mut at = 0;
    for range in have {
        if range.start > at {
            gaps.push(at..range.start.min(size));
        }
        at = at.max(range.end);
        if at >= size {
            return gaps;
        }
    }
    if at < size {
        gaps.push(at..size);
    }
    gaps
}

/// Splits the byte ranges in `gaps` into consecutive ranges that are each at most `bytes` long.
///
/// The ranges are generated lazily. A malicious registry could claim a huge blob size, and
/// collecting all ranges would then exhaust memory.
pub fn cut(gaps: &[Range<u64>], bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let bytes = bytes.max(1);
    gaps.iter().flat_map(move |gap| {
        let mut at = gap.start;
        let end = gap.end;
        std::iter::from_fn(move || {
            let piece = at..end.min(at.saturating_add(bytes));
            at = piece.end;
            (!piece.is_empty()).then_some(piece)
        })
    })
}

/// Returns the deduplicated blobs that `manifests` reference, excluding child manifests.
#[must_use]
pub(crate) fn blobs<'a>(manifests: impl IntoIterator<Item = &'a Manifest>) -> Vec<(&'a Descriptor, Content)> {
    let mut seen = HashSet::new();
    let mut blobs = Vec::new();
    for manifest in manifests {
        // Decide which children are blobs and which are manifests. Only an index can list
        // manifests. Every child of an image manifest counts as a blob, even if its media type
        // claims otherwise.
        let is_blob = |child: &&Descriptor| manifest.index().is_none() || !media::is_document(&child.media_type);
        blobs.extend(manifest.children().filter(is_blob).filter(|child| seen.insert(child.digest)));
    }
    blobs.into_iter().map(|blob| (blob, content(&blob.media_type))).collect()
}

fn content(media_type: &str) -> Content {
    if media::is_layer(media_type) {
        Content::Layer
    } else if media::is_image_config(media_type) {
        Content::Config
    } else {
        Content::Other
    }
}

/// Parses `Content-Range: bytes a-b/total` into `(a, b, total)`. The total is `None` for `*`.
#[must_use]
pub fn content_range(value: &str) -> Option<(u64, u64, Option<u64>)> {
    let (range, total) = value.trim().strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let first = first.parse().ok()?;
    let last = last.parse().ok()?;
    let total = if total == "*" { None } else { Some(total.parse().ok()?) };
    (first <= last && total.is_none_or(|total| last < total)).then_some((first, last, total))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn pauses_double_up_to_the_ceiling_and_obey_the_server() {
        assert_eq!(pause(1, 0, None), Some(Duration::from_millis(100)));
        assert_eq!(pause(3, 0, None), Some(Duration::from_millis(400)));
        assert_eq!(pause(40, 0, None), Some(Duration::from_secs(10)));
        assert_eq!(pause(1, 7, Some(Duration::from_secs(3))), Some(Duration::from_secs(3)));
        assert_eq!(pause(1, 7, Some(Duration::from_secs(3600))), None);
    }

    #[test]
    fn retry_after_is_read_as_seconds_and_as_a_date() {
        assert_eq!(retry_after("7", 0), Some(Duration::from_secs(7)));
        assert_eq!(retry_after("Sun, 06 Nov 1994 08:49:37 GMT", 784_111_770), Some(Duration::from_secs(7)));
        assert_eq!(retry_after("Thu, 01 Jan 1970 00:00:01 GMT", 0), Some(Duration::from_secs(1)));
        assert_eq!(retry_after("soon", 0), None);
    }

    #[test]
    fn content_ranges_are_read_strictly() {
        assert_eq!(content_range("bytes 0-4/10"), Some((0, 4, Some(10))));
        assert_eq!(content_range("bytes 5-9/*"), Some((5, 9, None)));
        for bad in ["bytes 5-4/10", "bytes 0-10/10", "0-4/10", "bytes -4/10", "bytes 0-4"] {
            assert_eq!(content_range(bad), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn present_and_missing_ranges_cover_each_byte_once(
            size in 0u64..300,
            have in proptest::collection::vec((0u64..300, 0u64..80), 0..8),
            piece in 1u64..40,
        ) {
            let have: Vec<_> = have.into_iter().map(|(at, len)| at..at + len).collect();
            let pieces: Vec<_> = cut(&missing(size, &have), piece).collect();
            for byte in 0..size {
                let is_present = have.iter().any(|r| r.contains(&byte));
                let requested = pieces.iter().filter(|r| r.contains(&byte)).count();
                prop_assert_eq!(requested, usize::from(!is_present));
            }
            prop_assert!(pieces.iter().all(|r| r.end <= size && r.end - r.start <= piece));
        }

        #[test]
        fn ranges_of_huge_blobs_are_generated_lazily(size in any::<u64>()) {
            prop_assert_eq!(cut(std::slice::from_ref(&(0..size)), RANGE_BYTES).next(), (size > 0).then(|| 0..size.min(RANGE_BYTES)));
        }

        #[test]
        fn any_retry_after_is_read_without_a_panic(text in "\\PC{0,40}", now in any::<u64>()) {
            let _ = retry_after(&text, now);
            let _ = content_range(&text);
        }
    }
}
