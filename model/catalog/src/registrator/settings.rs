//! Collects the `SERVICE_*` variables and labels of a container, and forgets all others.

use std::collections::BTreeMap;

const PREFIX: &str = "SERVICE_";
/// A variable whose name contains one of these texts never becomes meta.
const SECRET_WORDS: [&str; 16] = [
    "auth", "base64", "cert", "cookie", "cred", "dsn", "hex", "jwt", "key", "pass", "private", "pw", "salt", "secret",
    "token", "user",
];

/// The settings of one container. Each call of `with_…` overrides the earlier ones.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Settings(BTreeMap<(Option<u16>, String), Value>);

#[derive(Clone, PartialEq, Eq)]
struct Value {
    text: String,
    is_label: bool,
    is_of_image: bool,
}

impl std::fmt::Debug for Settings {
    /// Omits the values, which may be credentials.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Settings {
    /// Returns the settings of an image. An image must not declare routes, so its tags for Traefik
    /// are dropped.
    pub fn of_image(variables: &[String], labels: &BTreeMap<String, String>) -> Self {
        let mut settings = Self::default().with_variables(variables).with_labels(labels);
        settings.0.values_mut().for_each(|value| value.is_of_image = true);
        for (_, value) in settings.0.iter_mut().filter(|((_, key), _)| key == "tags") {
            let tags = split_tags(&value.text).into_iter();
            let tags = tags.filter(|tag| !tag.to_ascii_lowercase().starts_with("traefik.") && !tag.ends_with('\\'));
            value.text = tags.map(|tag| tag.replace(',', "\\,")).collect::<Vec<_>>().join(",");
        }
        settings
    }

    /// Adds the entries of an environment, each as `NAME=VALUE`.
    pub fn with_variables(mut self, variables: &[String]) -> Self {
        for entry in variables {
            let (name, text) = entry.split_once('=').unwrap_or((entry, ""));
            self.insert(name, text, false);
        }
        self
    }

    /// Adds the labels of a container, a service or an image.
    pub fn with_labels(mut self, labels: &BTreeMap<String, String>) -> Self {
        labels.iter().for_each(|(name, text)| self.insert(name, text, true));
        self
    }

    /// Adds all of `other`.
    pub fn with(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    /// Replaces each variable's value with the result of `fill`.
    pub fn filled(mut self, fill: impl Fn(&str) -> Option<String>) -> Self {
        for value in self.0.values_mut().filter(|value| !value.is_label) {
            value.text = fill(&value.text).unwrap_or_default();
        }
        self
    }

    /// Returns true if the container itself, and not its image, asks for `name` or for its stem.
    pub fn chooses_name(&self, name: &str) -> bool {
        let stem = name.rsplit_once('-').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(name, |(stem, _)| stem);
        let mut own = self.0.iter().filter(|((_, key), value)| key == "name" && !value.is_of_image);
        own.any(|(_, value)| value.text == name || value.text == stem)
    }

    /// Returns the ports that `SERVICE_<port>_NAME` names.
    pub fn named_ports(&self) -> impl Iterator<Item = u16> {
        self.0.iter().filter(|((_, key), value)| key == "name" && !value.text.is_empty()).filter_map(|(key, _)| key.0)
    }

    fn insert(&mut self, name: &str, text: &str, is_label: bool) {
        let Some(key) = name.strip_prefix(PREFIX) else { return };
        let of_port = key.split_once('_').and_then(|(port, key)| Some((Some(port.parse().ok()?), key)));
        let (port, key) = of_port.unwrap_or((None, key));
        self.0.insert((port, key.to_ascii_lowercase()), Value { text: text.to_owned(), is_label, is_of_image: false });
    }

    /// Returns the value of `key` for `port`, or else for all ports. An empty value is no value.
    pub(super) fn get(&self, port: u16, key: &str) -> Option<&str> {
        let value = [Some(port), None].into_iter().find_map(|port| self.0.get(&(port, key.to_owned())))?;
        Some(value.text.as_str()).filter(|text| !text.is_empty())
    }

    /// Returns true if `port` must not be registered. An image's setting for one port cannot undo
    /// the container's `SERVICE_IGNORE`.
    pub(super) fn ignores(&self, port: u16) -> bool {
        let values = [Some(port), None].into_iter().filter_map(|port| self.0.get(&(port, "ignore".to_owned())));
        values.min_by_key(|value| value.is_of_image).is_some_and(|value| !value.text.is_empty())
    }

    /// Returns true if `key` is set for `port` in particular.
    pub(super) fn is_for_port(&self, port: u16, key: &str) -> bool {
        self.0.contains_key(&(Some(port), key.to_owned()))
    }

    /// Returns the name of the setting that [`Self::get`] reads, for messages.
    pub(super) fn name(&self, port: u16, key: &str) -> String {
        let port = if self.is_for_port(port, key) { format!("{port}_") } else { String::new() };
        format!("{PREFIX}{port}{}", key.to_ascii_uppercase())
    }

    /// Returns the keys that apply to `port`, with their values and whether each is a label.
    pub(super) fn all(&self, port: u16) -> BTreeMap<&str, (&str, bool)> {
        let own = self.0.iter().filter(|((of, _), _)| of.is_none_or(|of| of == port));
        let mut all: BTreeMap<_, _> =
            own.map(|((_, key), value)| (key.as_str(), (value.text.as_str(), value.is_label))).collect();
        all.retain(|_, (text, _)| !text.is_empty());
        all
    }
}

/// Returns true if a variable may hold a credential, by its key in lower case or by its value.
pub(super) fn may_be_secret(key: &str, text: &str) -> bool {
    SECRET_WORDS.iter().any(|word| key.contains(word)) || text.contains(['@', '=', '?', '\n']) || text.contains("://")
}

/// Splits at each comma that no backslash precedes.
pub(super) fn split_tags(text: &str) -> Vec<String> {
    let mut tags: Vec<String> = Vec::new();
    for part in text.split(',') {
        match tags.last_mut().filter(|last| last.ends_with('\\')) {
            Some(last) => last.replace_range(last.len() - 1.., &format!(",{part}")),
            None => tags.push(part.to_owned()),
        }
    }
    tags.iter().map(|tag| tag.trim().to_owned()).filter(|tag| !tag.is_empty()).collect()
}
