//! The priority of a service, which decides who gets capacity when the nodes are full.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use thiserror::Error;

const HIGHEST: u8 = 100;

/// A number from 0 to 100. A replica that fits nowhere preempts replicas of a lower priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "u8")]
pub struct Priority(u8);

/// A priority that is out of range or not a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("expected a priority from 0 to {HIGHEST}")]
pub struct PriorityError;

impl Priority {
    /// Returns true for the priority of a service that sets none.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for Priority {
    fn default() -> Self {
        Self(50)
    }
}

impl TryFrom<u8> for Priority {
    type Error = PriorityError;
    fn try_from(number: u8) -> Result<Self, PriorityError> {
        if number <= HIGHEST { Ok(Self(number)) } else { Err(PriorityError) }
    }
}

impl FromStr for Priority {
    type Err = PriorityError;
    fn from_str(text: &str) -> Result<Self, PriorityError> {
        text.parse::<u8>().map_err(|_| PriorityError)?.try_into()
    }
}

impl fmt::Display for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServiceSpec;

    #[test]
    fn a_priority_replaces_no_instance() {
        let plain = ServiceSpec::new("web", "a");
        let urgent = ServiceSpec { priority: "100".parse().unwrap(), ..plain.clone() };
        assert_eq!(plain.revision(), urgent.revision());
        assert!(serde_json::to_value(&plain).unwrap().get("priority").is_none());
        assert_eq!(serde_json::to_value(&urgent).unwrap()["priority"], 100);
    }

    #[test]
    fn numbers_out_of_range_are_refused() {
        for text in ["101", "-1", "1000", "high"] {
            assert_eq!(text.parse::<Priority>(), Err(PriorityError));
            assert!(serde_json::from_str::<Priority>(text).is_err());
        }
    }
}
