//! `linux.sysctl`, a JSON object whose order matters.

use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::document::Empty;

/// The names and values of kernel parameters, in the order in which they are written. One parameter
/// can overwrite another, or limit its values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sysctls(pub Vec<(String, String)>);

impl Empty for Sysctls {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Serialize for Sysctls {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.0.iter().map(|entry| (&entry.0, &entry.1)))
    }
}

impl<'de> Deserialize<'de> for Sysctls {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(InOrder)
    }
}

struct InOrder;

impl<'de> Visitor<'de> for InOrder {
    type Value = Sysctls;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Sysctls, A::Error> {
        let mut all = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            all.push(entry);
        }
        Ok(Sysctls(all))
    }
}
