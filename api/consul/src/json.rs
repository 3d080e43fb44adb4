//! Reads JSON as Consul does: the names of fields match in any case and with underscores, and
//! `null` is an absent field. The keys of maps stay as they are.

use serde::Deserialize;
use serde::de::{self, DeserializeOwned, Deserializer};
use serde_json::{Error, Value};
use text::json::Dialect;

/// Parses a request body. An empty body is an empty object. `#[serde(flatten)]` hides the names of
/// a struct's fields, so they must match exactly there.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    let body = if body.trim_ascii().is_empty() { b"{}" } else { body };
    Dialect::Consul.decode(serde_json::from_slice(body)?)
}

/// A duration in a body: a text such as `15.0s`, or a number of nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct GoDuration(pub(crate) std::time::Duration);

impl<'de> Deserialize<'de> for GoDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let nanos = match Value::deserialize(deserializer)? {
            Value::String(text) if text.is_empty() => 0,
            Value::String(text) => text::quantity::parse_duration_nanos(&text).map_err(de::Error::custom)?,
            other => other.as_u64().ok_or_else(|| de::Error::custom("expected a duration such as \"10s\""))?,
        };
        Ok(Self(std::time::Duration::from_nanos(nanos)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Body {
        lock_delay: Option<GoDuration>,
        meta: BTreeMap<String, String>,
        checks: Vec<Self>,
    }

    #[test]
    fn fields_match_in_any_case_and_keys_of_maps_are_kept() {
        let body: Body = parse(br#"{"checks": [{"lock_delay": "1.5s", "META": {"aB": "c"}}], "Meta": null}"#).unwrap();
        assert_eq!(body.checks[0].lock_delay.unwrap().0.as_millis(), 1500);
        assert_eq!(body.checks[0].meta["aB"], "c");
        assert_eq!(parse::<Body>(br#"{"lockdelay": 7}"#).unwrap().lock_delay.unwrap().0.as_nanos(), 7);
        assert_eq!(parse::<Body>(b"").unwrap(), Body::default());
        assert!(parse::<Body>(b"[]").is_err());
    }
}
