//! Decodes JSON with the rules of Go's `encoding/json`, on which docker's clients rely.

use crate::error::ApiError;
use serde::de::DeserializeOwned;
use serde_json::Value;
use text::json::Dialect;

/// Decodes `value`. Fails with status 400 if a field has the wrong type.
pub(crate) fn decode<T: DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    Dialect::Docker.decode(value).map_err(invalid)
}

/// Reports a request body that is not the expected JSON.
pub(crate) fn invalid(error: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("invalid JSON: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::collections::BTreeMap;

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Example {
        image: String,
        ports: BTreeMap<String, Vec<Self>>,
        limit: Option<i64>,
    }

    #[test]
    fn names_match_in_any_case_and_null_is_the_zero_value() {
        let read: Example =
            decode(json!({"image": "a", "Limit": null, "PORTS": {"x": null, "X": [{"IMAGE": "b"}]}})).unwrap();
        let inner = Example { image: "b".into(), ..Example::default() };
        let ports = BTreeMap::from([("x".to_owned(), vec![]), ("X".to_owned(), vec![inner])]);
        assert_eq!(read, Example { image: "a".into(), ports, limit: None });
    }

    #[test]
    fn a_wrong_type_names_the_innermost_field() {
        let error = decode::<Example>(json!({"Ports": {"x": [{"Limit": "1"}]}})).unwrap_err();
        assert_eq!(error.message, "invalid JSON: field Limit: invalid type: string \"1\", expected i64");
        assert!(decode::<Example>(json!(["a"])).is_err());
    }
}
