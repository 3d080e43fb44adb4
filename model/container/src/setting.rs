//! Parsed values that keep the text from which they came.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

/// A value of a container's configuration, together with the user's spelling of it.
///
/// Only the text is stored and compared. Hashes of configurations decide which containers are
/// replaced, so `80:80` must not turn into `80:80/tcp`. Invalid text is kept too, because a record
/// of a newer release has to load. The engine rejects it through [`Self::checked`].
#[derive(Clone)]
pub struct Setting<T> {
    text: String,
    value: Option<T>,
}

impl<T> Setting<T> {
    /// Returns the text as the user wrote it.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns true if the user gave no text.
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Returns the value, or `None` if the text is invalid. Code that applies the setting must use
    /// [`Self::checked`] instead.
    pub fn value(&self) -> Option<&T> {
        self.value.as_ref()
    }
}

impl<T: FromStr + Clone> Setting<T> {
    /// Returns the value, or the reason why the text is invalid.
    pub fn checked(&self) -> Result<T, T::Err> {
        self.value.clone().map_or_else(|| self.text.parse(), Ok)
    }
}

impl<T: fmt::Display> Setting<T> {
    /// Wraps a valid value, in its standard spelling.
    pub fn new(value: T) -> Self {
        Self { text: value.to_string(), value: Some(value) }
    }
}

impl<T: FromStr, S: AsRef<str>> From<S> for Setting<T> {
    fn from(text: S) -> Self {
        Self { text: text.as_ref().to_owned(), value: text.as_ref().parse().ok() }
    }
}

impl<T: FromStr> Default for Setting<T> {
    fn default() -> Self {
        Self::from("")
    }
}

impl<T> PartialEq for Setting<T> {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl<T> Eq for Setting<T> {}

impl<T> fmt::Debug for Setting<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

impl<T> fmt::Display for Setting<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl<T> Serialize for Setting<T> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(&self.text)
    }
}

impl<'de, T: FromStr> Deserialize<'de> for Setting<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        String::deserialize(input).map(Self::from)
    }
}

/// An invalid [`Setting`]. The message names the flag of `run` that takes it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    #[error("{flag} {text:?}: {hint}")]
    Value { flag: &'static str, text: String, hint: &'static str },
    #[error("--userns {text}: expected size=N")]
    UserNamespaceSize { text: String },
    #[error("invalid signal: {text}")]
    Signal { text: String },
}

impl SettingError {
    pub(crate) fn new(flag: &'static str, text: &str, hint: &'static str) -> Self {
        Self::Value { flag, text: text.to_owned(), hint }
    }
}

#[cfg(test)]
mod tests {
    use crate::{ContainerConfig, NamespaceMode, NetworkRef, Signal};
    use serde_json::{Value, json};

    const LISTS: [&str; 6] = ["networks", "publish", "expose", "ulimits", "hosts", "security_opt"];
    const SCALARS: [&str; 9] = ["ip", "ip6", "mac", "stop_signal", "pid", "ipc", "uts", "userns", "cgroupns"];
    /// Each text is valid in some fields and invalid in the others.
    const TEXTS: &str = "host Host none default private shareable container: container:a service:a pasta:-T,1 \
        80 080:80/TCP :80:80 0:80 [::1]::80-81/udp nofile=5 core=unlimited a=[::1] a:host-gateway FD00:0::1 \
        10.0.0.1 02-42-AC-11-00-02 sigterm 15 auto:size=010 keep-id:uid=1 no-new-privileges:true label:disable";

    fn stored(field: &str, value: Value) -> Value {
        let mut document = json!(ContainerConfig::default());
        document[field] = value;
        document
    }

    fn load(document: &Value) -> ContainerConfig {
        serde_json::from_value(document.clone()).unwrap()
    }

    #[test]
    fn any_text_in_any_field_loads_and_is_stored_unchanged() {
        for text in TEXTS.split(' ') {
            let lists = LISTS.map(|field| stored(field, json!([text, ""])));
            for document in lists.into_iter().chain(SCALARS.map(|field| stored(field, json!(text)))) {
                assert_eq!(json!(load(&document)), document);
            }
        }
    }

    #[test]
    fn empty_values_are_not_stored() {
        for field in ["stop_signal", "pid", "ipc", "uts", "userns", "cgroupns"] {
            assert_eq!(json!(load(&stored(field, json!("")))).get(field), None, "{field}");
        }
        assert_eq!(load(&stored("stop_signal", Value::Null)), ContainerConfig::default());
    }

    #[test]
    fn loading_parses_values_and_defers_errors() {
        let config = load(&json!({
            "image": "a", "networks": ["container:db"], "pid": "host", "stop_signal": "int", "hosts": ["db"],
        }));
        assert_eq!(config.networks, [NetworkRef::Container("db".to_owned())]);
        assert_eq!(config.pid, NamespaceMode::Host);
        assert_eq!(config.stop_signal.value(), Some(&Signal(2)));
        assert_eq!(config.hosts[0].checked().unwrap_err().to_string(), "--add-host \"db\": expected NAME:ADDRESS");
    }
}
