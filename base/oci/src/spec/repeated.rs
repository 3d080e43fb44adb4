//! Merges the repeated keys of a JSON document. runc accepts them, because Go decodes each
//! occurrence into the same field.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Serialize, Serializer};
use serde_json::Value;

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

/// A JSON value whose objects keep the order of their keys, which matters for sysctls.
#[derive(Default)]
enum Merged {
    #[default]
    Null,
    Scalar(Value),
    List(Vec<Self>),
    /// Each entry has the position of its last occurrence. `count` is the next position.
    Object {
        entries: BTreeMap<String, (usize, Self)>,
        count: usize,
    },
}

impl Serialize for Merged {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => to.serialize_unit(),
            Self::Scalar(value) => value.serialize(to),
            Self::List(items) => to.collect_seq(items),
            Self::Object { entries, .. } => {
                let mut ordered: Vec<_> = entries.iter().collect();
                ordered.sort_unstable_by_key(|(_, entry)| entry.0);
                to.collect_map(ordered.into_iter().map(|(key, entry)| (key, &entry.1)))
            }
        }
    }
}

/// Reads a value on top of the earlier value of its key.
#[derive(Default)]
struct Merge {
    earlier: Merged,
    is_map: bool,
}

impl<'de> DeserializeSeed<'de> for Merge {
    type Value = Merged;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Merged, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Merge {
    type Value = Merged;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Merged, A::Error> {
        let (mut object, mut count) = match self.earlier {
            Merged::Object { entries, count } => (entries, count),
            _ => (BTreeMap::new(), 0),
        };
        while let Some(mut key) = entries.next_key::<String>()? {
            let mut inner = Self::default();
            if !self.is_map {
                key.make_ascii_lowercase();
                let (_, earlier) = object.remove(&key).unwrap_or_default();
                inner = Self { earlier, is_map: MAPS.contains(&key.as_str()) };
            }
            object.insert(key, (count, entries.next_value_seed(inner)?));
            count += 1;
        }
        Ok(Merged::Object { entries: object, count })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Merged, A::Error> {
        let all = std::iter::from_fn(|| items.next_element_seed(Self::default()).transpose());
        all.collect::<Result<_, _>>().map(Merged::List)
    }

    /// `null` clears an object or a list, and leaves other values as they are.
    fn visit_unit<E>(self) -> Result<Merged, E> {
        Ok(if matches!(self.earlier, Merged::Scalar(_)) { self.earlier } else { Merged::Null })
    }

    fn visit_bool<E>(self, value: bool) -> Result<Merged, E> {
        Ok(Merged::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Merged, E> {
        Ok(Merged::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Merged, E> {
        Ok(Merged::Scalar(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Merged, E> {
        Ok(Merged::Scalar(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Merged, E> {
        Ok(Merged::Scalar(value.into()))
    }
}
