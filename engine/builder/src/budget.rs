//! The size limit of the build cache: the table `[build-cache]` of `config.toml`.

use toml::de::DeValue;

/// The name of the table in `config.toml`.
pub const SETTINGS_TABLE: &str = "build-cache";
/// The most items that the cache keeps. A build that adds one reads them all to check the limit.
const ITEMS_MAX: usize = 10_000;
/// An eviction frees one part in this many beyond the excess, so that the next builds need none.
const SLACK_PARTS: u8 = 10;

/// The disk space that the build cache may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    Bytes(u64),
    /// A share of the file system that holds the data directory.
    Percent(u8),
}

/// An invalid entry of `[build-cache]`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error("[build-cache] has no setting {key:?}; the only setting is limit")]
    Key { key: String },
    #[error("[build-cache] limit: expected a size such as \"20GB\", or a share of the disk such as \"10%\"")]
    Value,
}

impl Default for Limit {
    fn default() -> Self {
        Self::Percent(10)
    }
}

impl Limit {
    /// Parses one entry of `[build-cache]`.
    pub fn from_setting(key: &str, value: &DeValue<'_>) -> Result<Self, SettingsError> {
        if key != "limit" {
            return Err(SettingsError::Key { key: key.to_owned() });
        }
        let number = value.as_integer().filter(|number| number.radix() == 10).map(|number| number.as_str());
        value.as_str().or(number).and_then(Self::parse).ok_or(SettingsError::Value)
    }

    fn parse(text: &str) -> Option<Self> {
        match text.strip_suffix('%') {
            Some(share) => share.trim().parse().ok().filter(|share| *share <= 100).map(Self::Percent),
            None => text::quantity::parse_bytes(text).ok().map(Self::Bytes),
        }
    }

    /// Returns the limit in bytes on a file system of `disk` bytes.
    #[must_use]
    pub fn bytes(self, disk: u64) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Percent(share) => disk / 100 * u64::from(share),
        }
    }
}

/// Returns the indices of the items to evict. `items` has the size of each item and whether it is
/// in use, least recently used first.
#[must_use]
pub fn evictions(items: &[(u64, bool)], limit: u64) -> Vec<usize> {
    let mut bytes = items.iter().fold(0, |sum: u64, (size, _)| sum.saturating_add(*size));
    let mut evicted = Vec::new();
    if bytes <= limit && items.len() <= ITEMS_MAX {
        return evicted;
    }
    let bytes_max = limit - limit / u64::from(SLACK_PARTS);
    let count_max = ITEMS_MAX - ITEMS_MAX / usize::from(SLACK_PARTS);
    for (index, (size, _)) in items.iter().enumerate().filter(|(_, (_, in_use))| !in_use) {
        if bytes <= bytes_max && items.len() - evicted.len() <= count_max {
            break;
        }
        bytes = bytes.saturating_sub(*size);
        evicted.push(index);
    }
    evicted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_idle_items_go_until_there_is_some_slack() {
        let items = [(10, false), (50, true), (5, false), (10, false), (30, false)];
        assert_eq!(evictions(&items, 105), [0; 0]);
        assert_eq!(evictions(&items, 100), [0, 2]);
        assert_eq!(evictions(&items, 0), [0, 2, 3, 4]);
        assert_eq!(evictions(&vec![(0, false); ITEMS_MAX + 1], 1).len(), ITEMS_MAX / 10 + 1);
    }

    #[test]
    fn a_limit_is_a_size_or_a_share() {
        assert_eq!(Limit::parse("2MB").map(|limit| limit.bytes(1000)), Some(2 << 20));
        assert_eq!(Limit::parse("25%").map(|limit| limit.bytes(1000)), Some(250));
        for text in ["101%", "-1", "%", "much"] {
            assert_eq!(Limit::parse(text), None, "{text}");
        }
    }
}
