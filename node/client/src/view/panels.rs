//! The saved panels of the web page.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A graph of a PromQL expression.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Panel {
    /// The title, which also identifies the panel.
    pub title: String,
    /// The expression. `$__rate_interval` stands for a duration that suits the time range.
    pub query: String,
    #[serde(default)]
    pub unit: PanelUnit,
}

/// The unit in which a panel shows its values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PanelUnit {
    #[default]
    Number,
    PerSecond,
    /// A share of a whole: 1 is shown as 100 %.
    Percent,
    Seconds,
    Bytes,
    BytesPerSecond,
}
