//! Reads the `null` values in documents that Go programs write.

use serde::{Deserialize, Deserializer};

/// Deserializes `null` as the default value, since Go writes `null` for nil slices and maps.
pub fn null_is_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(from)?.unwrap_or_default())
}
