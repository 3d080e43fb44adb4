//! Messages that name other objects than their subject, such as the holder of a port.

use crate::Rights;

/// A name that no project owns. It stands for a host's programs, containers and settings.
const HOST: &str = "";

/// A text with references to objects. It has no `Display` and no `Serialize`, because each reader
/// gets only the names that the reader may see.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Message(Vec<Part>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(String),
    Services(Vec<String>),
    About { objects: Vec<String>, text: String, otherwise: String },
}

impl From<String> for Message {
    fn from(text: String) -> Self {
        Self(vec![Part::Text(text)])
    }
}

impl From<&str> for Message {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl Message {
    /// Reads `text` for those who see all `objects`, and `otherwise` for all others.
    pub fn about(objects: impl IntoIterator<Item = impl ToString>, text: String, otherwise: &str) -> Self {
        let objects = objects.into_iter().map(|name| name.to_string()).collect();
        Self(vec![Part::About { objects, text, otherwise: otherwise.to_owned() }])
    }

    /// Reads `text` for those who see the whole mesh, and `otherwise` for the members of projects.
    pub fn about_host(text: String, otherwise: &str) -> Self {
        Self::about([HOST], text, otherwise)
    }

    /// Reads `KIND NAME`, or `another KIND`.
    pub fn object(kind: &str, name: &str) -> Self {
        Self::about([name], format!("{kind} {name}"), &format!("another {kind}"))
    }

    /// Lists services. The text does not tell the number of the hidden ones.
    pub fn services(names: impl IntoIterator<Item = impl ToString>) -> Self {
        Self(vec![Part::Services(names.into_iter().map(|name| name.to_string()).collect())])
    }

    /// Appends a text or a message.
    pub fn and(mut self, next: impl Into<Self>) -> Self {
        self.0.extend(next.into().0);
        self
    }

    /// Returns the text for a reader with `rights`. Never store it where others can read it.
    pub fn render(&self, rights: &Rights) -> String {
        let render = |part: &Part| match part {
            Part::Text(text) => text.clone(),
            Part::About { objects, text, .. } if objects.iter().all(|name| rights.sees(name)) => text.clone(),
            Part::About { otherwise, .. } => otherwise.clone(),
            Part::Services(names) => {
                let mut shown: Vec<&str> = names.iter().map(String::as_str).filter(|name| rights.sees(name)).collect();
                if shown.len() < names.len() {
                    shown.push("another service");
                }
                shown.join(", ")
            }
        };
        self.0.iter().map(render).collect()
    }

    /// Returns the text without any name, for a row or an event whose readers are unknown.
    pub fn anonymous(&self) -> String {
        self.render(&Rights::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ProjectRole, Role};

    #[test]
    fn each_reader_gets_only_visible_names() {
        let message = Message::services(["prod_a", "test_b", "prod_c"])
            .and("; ")
            .and(Message::object("network", "prod_net"))
            .and("; ")
            .and(Message::about_host("test_tool".to_owned(), "a container"));
        let member = Rights { projects: [("test".to_owned(), ProjectRole::Viewer)].into(), ..Rights::default() };
        assert_eq!(message.render(&Rights::of(Role::Reader)), "prod_a, test_b, prod_c; network prod_net; test_tool");
        assert_eq!(message.render(&member), "test_b, another service; another network; a container");
        assert_eq!(message.anonymous(), "another service; another network; a container");
    }
}
