//! Merges the repeated keys of a JSON document. runc accepts them, because Go decodes each
//! occurrence into the same field.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// The fields whose keys are data and not field names, so their case matters.
const MAPS: [&str; 6] = ["annotations", "netdevices", "rdma", "sysctl", "timeoffsets", "unified"];

/// Returns the document with each key once, and with field names in lower case. Objects are merged,
/// and of other values the last one counts.
pub(super) fn merge(text: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut reader = serde_json::Deserializer::from_slice(text);
    let merged = Merge::default().deserialize(&mut reader)?;
    reader.end()?;
    serde_json::to_vec(&merged)
}

/// Reads a value on top of the earlier value of its key.
#[derive(Default)]
struct Merge {
    earlier: Value,
    is_map: bool,
}

impl<'de> DeserializeSeed<'de> for Merge {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Merge {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut object = if let Value::Object(object) = self.earlier { object } else { Map::new() };
        while let Some(mut key) = entries.next_key::<String>()? {
            let mut inner = Self::default();
            if !self.is_map {
                key.make_ascii_lowercase();
                inner = Self { earlier: object.remove(&key).unwrap_or_default(), is_map: MAPS.contains(&key.as_str()) };
            }
            object.insert(key, entries.next_value_seed(inner)?);
        }
        Ok(Value::Object(object))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element_seed(Self::default()).transpose()).collect()
    }

    /// `null` clears an object or a list, and leaves other values as they are.
    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(if self.earlier.is_object() || self.earlier.is_array() { Value::Null } else { self.earlier })
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }
}
