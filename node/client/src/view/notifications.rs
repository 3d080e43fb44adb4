//! The request and response types for receivers and silences. No response contains a credential.

use alerts::notify::{Delivery, Inhibition, Matcher, Notice, Receiver, RouteOptions, Silence, SilenceState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A request to add a receiver. It has either `url` or `url_secret`.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the URL and the password must not be printed")]
pub struct ReceiverAsk {
    pub name: String,
    /// `smtp://`, `smtps://`, `http://` or `https://`. A prefix such as `ntfy+` selects the format.
    #[serde(default)]
    pub url: Option<String>,
    /// The name of a secret whose current value is the URL.
    #[serde(default)]
    pub url_secret: Option<String>,
    /// The password for the user in the URL. Without a user, it is sent as a bearer token.
    #[serde(default)]
    pub password: Option<String>,
    /// Certificates in PEM, which replace the roots of the system.
    #[serde(default)]
    pub ca: Option<String>,
    /// Accept a URL that sends a password without TLS.
    #[serde(default)]
    pub allow_plaintext: bool,
    #[serde(default)]
    pub route: RouteOptions,
}

/// A receiver and its state.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ReceiverView {
    #[serde(flatten)]
    pub receiver: Receiver,
    /// True if at least three attempts in a row have failed.
    pub failing: bool,
    /// The latest attempt.
    pub last: Option<Delivery>,
}

/// A firing alert, and what happens to its notifications.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct FiringView {
    pub alert: Notice,
    pub fingerprint: String,
    /// True if another program has posted the alert.
    pub posted: bool,
    /// The names of the receivers whose routes accept it.
    pub receivers: Vec<String>,
    /// The ids of the silences that cover it.
    pub silenced_by: Vec<String>,
    /// The fingerprints of alerts that inhibit it.
    pub inhibited_by: Vec<String>,
}

/// A request to create or change a silence. It has either `duration_ms` or `ends_ms`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SilenceAsk {
    /// The silence to change.
    pub id: Option<String>,
    #[serde(deserialize_with = "bounded_matchers")]
    pub matchers: Vec<Matcher>,
    /// In ms since 1970. The default is now.
    pub starts_ms: Option<u64>,
    pub ends_ms: Option<u64>,
    pub duration_ms: Option<u64>,
    /// The default is the caller's name in the audit log.
    pub created_by: Option<String>,
    pub comment: String,
}

/// Compiles only enough matchers for the node to refuse their number, because each can be costly.
fn bounded_matchers<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<Matcher>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    let first = texts.iter().take(alerts::notify::MATCHERS_MAX + 1);
    Matcher::bounded(first.map(|text| text.parse())).map_err(serde::de::Error::custom)
}

/// A silence and its state.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct SilenceView {
    #[serde(flatten)]
    pub silence: Silence,
    pub state: SilenceState,
    /// The number of firing alerts that its matchers select.
    pub alerts: usize,
}

/// An inhibition rule.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct InhibitionView {
    #[serde(flatten)]
    pub rule: Inhibition,
    pub built_in: bool,
}
