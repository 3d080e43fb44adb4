//! The data that a template can ask for, and the syntax in which it asks.

use catalog::Topic;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use text::template::TemplateError;

/// The states by which `service` can filter.
const STATUSES: [&str; 5] = ["any", "passing", "warning", "critical", "maintenance"];

/// One query of a template.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[schemars(rename = "TemplateRead", extend("x-public" = true))]
pub enum Read {
    /// The instances of a service that have one of the given states.
    Service {
        name: String,
        tag: Option<String>,
        datacenter: Option<String>,
        near: Option<String>,
        statuses: BTreeSet<String>,
    },
    /// The names and tags of all services.
    Services { datacenter: Option<String> },
    /// The nodes of a data centre.
    Nodes { datacenter: Option<String>, near: Option<String> },
    /// A node with its instances. An empty name means the node that answers.
    Node { name: String },
    /// The names of the data centres.
    Datacenters,
    /// A consistent key.
    Key { path: String },
    /// The consistent keys that start with a prefix.
    Keys { prefix: String },
    /// A key of the replicated table.
    MeshKey { path: String },
}

/// The place that answers a [`Read`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Catalog(Topic),
    Keys,
    Table,
}

impl Read {
    /// Returns the place whose changes can change the answer.
    #[must_use]
    pub fn source(&self) -> Source {
        match self {
            Self::Service { name, .. } => Source::Catalog(Topic::service(name)),
            Self::Services { .. } => Source::Catalog(Topic::Services),
            Self::Nodes { .. } | Self::Datacenters => Source::Catalog(Topic::Nodes),
            Self::Node { .. } => Source::Catalog(Topic::All),
            Self::Key { .. } | Self::Keys { .. } => Source::Keys,
            Self::MeshKey { .. } => Source::Table,
        }
    }

    /// Returns the data centre that the query names.
    #[must_use]
    pub fn datacenter(&self) -> Option<&str> {
        match self {
            Self::Service { datacenter, .. } | Self::Services { datacenter } | Self::Nodes { datacenter, .. } => {
                datacenter.as_deref()
            }
            Self::Node { .. } | Self::Datacenters | Self::Key { .. } | Self::Keys { .. } | Self::MeshKey { .. } => None,
        }
    }

    /// Parses `TAG.NAME@DC~NEAR|STATUS,STATUS`, of which only the name is required.
    pub(crate) fn service(query: &str) -> Result<Self, TemplateError> {
        let (rest, filter) = query.split_once('|').unwrap_or((query, ""));
        let Place { subject, datacenter, near } = Place::parse(rest)?;
        let (tag, name) = subject.rsplit_once('.').map_or((None, subject), |(tag, name)| (Some(tag.to_owned()), name));
        let words = filter.split(',').map(str::trim).filter(|word| !word.is_empty());
        let mut statuses: BTreeSet<String> = words.map(str::to_owned).collect();
        if let Some(word) = statuses.iter().find(|word| !STATUSES.contains(&word.as_str())) {
            return Err(TemplateError(format!("unknown filter {word:?}; expected {}", STATUSES.join(", "))));
        }
        if name.is_empty() {
            return Err(TemplateError(format!("{query:?} names no service")));
        }
        if statuses.is_empty() {
            statuses.insert("passing".to_owned());
        }
        Ok(Self::Service { name: name.to_owned(), tag, datacenter, near, statuses })
    }
}

/// The parts of `SUBJECT@DC~NEAR`.
pub(crate) struct Place<'a> {
    pub(crate) subject: &'a str,
    pub(crate) datacenter: Option<String>,
    pub(crate) near: Option<String>,
}

impl<'a> Place<'a> {
    pub(crate) fn parse(query: &'a str) -> Result<Self, TemplateError> {
        if query.contains('?') {
            return Err(TemplateError(format!("{query:?}: shoal has no namespaces, partitions or peers")));
        }
        let split = |text: &'a str, mark| match text.split_once(mark) {
            Some((before, after)) => (before, Some(after.to_owned()).filter(|after| !after.is_empty())),
            None => (text, None),
        };
        let (rest, near) = split(query, '~');
        let (subject, datacenter) = split(rest, '@');
        Ok(Self { subject, datacenter, near })
    }
}

/// Returns the path in `PATH@DC`. All data centres share their keys.
pub(crate) fn key_path(query: &str) -> &str {
    let path = query.split_once('@').map_or(query, |(path, _)| path);
    path.strip_prefix('/').unwrap_or(path)
}
