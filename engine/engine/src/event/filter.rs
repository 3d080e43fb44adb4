//! Selects events by docker's filters, such as `container=web` or `event=die`.

use super::Event;
use std::collections::BTreeMap;

/// A set of filters. An event must match one value of each key, and all values of `label`.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    values: BTreeMap<String, Vec<String>>,
}

impl Filter {
    /// Builds a filter from (key, value) pairs. As in docker, unknown keys have no effect.
    pub fn new<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut filter = Self::default();
        for (key, value) in pairs {
            filter.values.entry(key.to_owned()).or_default().push(value.to_owned());
        }
        filter
    }

    /// Returns true if the event passes all filters.
    pub fn fits(&self, event: &Event) -> bool {
        self.values.iter().all(|(key, values)| {
            let mut results = values.iter().map(|value| matches(event, key, value));
            if key == "label" { results.all(|fits| fits) } else { results.any(|fits| fits) }
        })
    }
}

fn matches(event: &Event, key: &str, value: &str) -> bool {
    let attribute = |name: &str| event.attributes.get(name).map(String::as_str);
    let is_image = |name: &str| name == value || without_tag(name) == value;
    match key {
        "type" => event.kind == value,
        "scope" => value == event.scope(),
        // Actions such as `exec_start: sh` also match by the part before the colon.
        "event" => event.action == value || event.action.split(':').next() == Some(value),
        "label" => match value.split_once('=') {
            Some((name, wanted)) => attribute(name) == Some(wanted),
            None => attribute(value).is_some(),
        },
        "image" if event.kind == "image" => event.id == value || attribute("name").is_some_and(is_image),
        "image" => attribute("image").is_some_and(is_image),
        "container" | "network" | "volume" | "daemon" | "plugin" | "node" | "service" | "secret" | "config" => {
            event.kind == key && (event.id.starts_with(value) || attribute("name") == Some(value))
        }
        _ => true,
    }
}

/// Returns an image name without its tag. A colon before a slash belongs to a registry's port.
fn without_tag(name: &str) -> &str {
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_one_key_are_alternatives_except_for_labels() {
        let attributes = [("name", "web"), ("image", "host:5000/app:1"), ("a", "1")];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let kind = "container".into();
        let action = "health_status: healthy".into();
        let id = "abc123".into();
        let event = Event { kind, action, id, attributes, ..Event::default() };
        let fits = |texts: &str| Filter::new(texts.split(',').filter_map(|text| text.split_once('='))).fits(&event);
        for texts in ["event=die,event=health_status", "container=abc,label=a=1", "image=host:5000/app", "x=y"] {
            assert!(fits(texts), "{texts}");
        }
        for texts in ["label=a,label=b", "container=web,type=image", "network=web", "image=host", "scope=swarm"] {
            assert!(!fits(texts), "{texts}");
        }
    }
}
