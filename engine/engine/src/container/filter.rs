//! Filters for `ps`, compatible with docker's.

use super::Container;
use super::record::Status;
use crate::error::EngineError;
use container::{PortRange, Setting};
use network::Attachment;
use oci::Digest;
use std::collections::HashMap;
use text::time::Nanos;

/// A set of `--filter KEY=VALUE` conditions. Every key must match. Several values of one key are
/// alternatives, except for labels, which must all match.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Filter {
    conditions: Vec<(String, String)>,
}

/// Provides the data about images, containers and networks that some filter conditions need. The
/// methods are called only if such a condition is present.
pub(crate) trait Lookup {
    /// Returns the layers of an image, bottom first, or `None` if the image is not stored locally.
    fn layers_of(&self, image: &str) -> Result<Option<Vec<Digest>>, EngineError>;
    /// Returns the creation time of a container.
    fn created(&self, container: &str) -> Result<Nanos, EngineError>;
    /// Returns the current network attachments of a container.
    fn networks_of(&self, container: &Container) -> Vec<Attachment>;
}

const KEYS: [&str; 16] = [
    "id",
    "name",
    "label",
    "label!",
    "exited",
    "status",
    "ancestor",
    "before",
    "since",
    "volume",
    "network",
    "publish",
    "expose",
    "health",
    "is-task",
    "restart-policy",
];

/// Filter keys that accept only a fixed set of values.
const VALUES: [(&str, &[&str]); 2] = [
    ("status", &["created", "restarting", "running", "removing", "paused", "exited", "dead"]),
    ("health", &["starting", "healthy", "unhealthy", "none"]),
];

impl Filter {
    /// Parses the conditions. Rejects unknown keys and invalid `status` or `health` values.
    pub fn parse(texts: &[String]) -> Result<Self, EngineError> {
        let conditions = texts
            .iter()
            .map(|text| {
                let (key, value) = text
                    .split_once('=')
                    .ok_or_else(|| EngineError::Invalid(format!("invalid filter {text:?}: expected KEY=VALUE")))?;
                if !KEYS.contains(&key) {
                    return Err(EngineError::Invalid(format!(
                        "invalid filter {key:?}: expected one of {}",
                        KEYS.join(", ")
                    )));
                }
                if let Some((_, values)) = VALUES.iter().find(|(known, _)| *known == key)
                    && !values.contains(&value)
                {
                    let known = values.join(", ");
                    return Err(EngineError::Invalid(format!("invalid filter {text:?}: {key} must be one of {known}")));
                }
                Ok((key.to_owned(), value.to_owned()))
            })
            .collect::<Result<_, _>>()?;
        Ok(Self { conditions })
    }

    /// Returns true if a list includes stopped containers: with `--all`, with `--last`, and with a
    /// `status=` or `exited=` condition.
    pub(crate) fn includes_stopped(&self, all: bool, last: Option<usize>) -> bool {
        all || last.is_some() || self.conditions.iter().any(|(key, _)| matches!(key.as_str(), "status" | "exited"))
    }

    /// Compiles the patterns of `name=` conditions and looks up the images of `ancestor=`
    /// conditions, so that this work is not repeated for each container.
    pub(crate) fn known(&self, host: &dyn Lookup) -> Result<Known, EngineError> {
        let mut known = Known::default();
        for (key, value) in &self.conditions {
            match key.as_str() {
                "name" => {
                    let name = regex_lite::Regex::new(value.strip_prefix('/').unwrap_or(value))
                        .map_err(|error| EngineError::Invalid(format!("filter name={value}: {error}")))?;
                    known.names.insert(value.clone(), name);
                }
                "ancestor" => {
                    known.ancestors.insert(value.clone(), host.layers_of(value)?);
                }
                _ => {}
            }
        }
        Ok(known)
    }

    pub(crate) fn fits(
        &self,
        host: &dyn Lookup,
        known: &mut Known,
        container: &Container,
    ) -> Result<bool, EngineError> {
        for key in KEYS {
            let mut values =
                self.conditions.iter().filter(|(known, _)| known == key).map(|(_, value)| value).peekable();
            if values.peek().is_none() {
                continue;
            }
            let all = matches!(key, "label" | "label!");
            let mut any = false;
            for value in values {
                let fits = one(host, known, container, key, value)?;
                any |= fits;
                if all && !fits {
                    return Ok(false);
                }
            }
            if !any {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Compiled patterns and image lookups, cached while a list is filtered.
#[derive(Debug, Default)]
pub(crate) struct Known {
    names: HashMap<String, regex_lite::Regex>,
    /// The layers of each image named in an `ancestor=` condition, base layer first. `None` if the
    /// image is not stored locally.
    ancestors: HashMap<String, Option<Vec<Digest>>>,
    /// A cache that maps an image id to the layers of that image.
    images: HashMap<String, Option<Vec<Digest>>>,
}

impl Known {
    /// Evaluates an `ancestor=` condition. Returns true if `value` is the name or id of the
    /// container's image, or of an image on which that image is built.
    fn descends(&mut self, host: &dyn Lookup, container: &Container, value: &str) -> Result<bool, EngineError> {
        let record = &container.record;
        if let Some(Some(below)) = self.ancestors.get(value) {
            let own = match self.images.get(&record.image_id) {
                Some(own) => own,
                None => {
                    let own = host.layers_of(&record.image_id)?;
                    self.images.entry(record.image_id.clone()).or_insert(own)
                }
            };
            if own.as_ref().is_some_and(|own| own.starts_with(below)) {
                return Ok(true);
            }
        }
        let tagged = |name: &str| name == value || name.rsplit_once(':').is_some_and(|(base, _)| base == value);
        let id = record.image_id.trim_start_matches("sha256:");
        Ok(tagged(&record.image)
            || record.image.ends_with(&format!("/{value}"))
            || !id.is_empty() && id.starts_with(value.trim_start_matches("sha256:")))
    }
}

/// Parses the value of a `publish=` or `expose=` condition: `PORT[-LAST][/PROTOCOL]`.
fn ports(key: &str, value: &str) -> Result<PortRange, EngineError> {
    value.parse().map_err(|error| EngineError::Invalid(format!("filter {key}={value}: {error}")))
}

fn one(
    host: &dyn Lookup,
    known: &mut Known,
    container: &Container,
    key: &str,
    value: &str,
) -> Result<bool, EngineError> {
    let record = &container.record;
    let state = &container.state;
    Ok(match key {
        "id" => record.id.starts_with(value),
        // docker's API shows a container named `web` as `/web`, and users write patterns for either
        // form. Match the pattern against both.
        "name" => known
            .names
            .get(value)
            .is_some_and(|name| name.is_match(&record.name) || name.is_match(&format!("/{}", record.name))),
        "label!" => !one(host, known, container, "label", value)?,
        "label" => match value.split_once('=') {
            Some((name, wanted)) => record.label(name) == Some(wanted),
            None => record.label(value).is_some(),
        },
        "exited" => {
            let code = value
                .parse::<i32>()
                .map_err(|_| EngineError::Invalid(format!("filter exited={value}: expected a number")))?;
            state.status == Status::Exited && state.exit_code == code
        }
        "status" => state.status.as_str() == value,
        "ancestor" => known.descends(host, container, value)?,
        "before" => record.created < host.created(value)?,
        "since" => record.created > host.created(value)?,
        "volume" => record.config.mounts.iter().any(|mount| mount.source == value || mount.target == value),
        "network" => {
            host.networks_of(container)
                .iter()
                .any(|attachment| attachment.network == value || attachment.network_id.starts_with(value))
                || record.config.networks.contains(&value.into())
                || record.config.networks.is_empty() && value == "bridge"
        }
        "publish" => {
            let wanted = ports(key, value)?;
            let attachments = host.networks_of(container);
            let mut published = attachments.iter().flat_map(|attachment| &attachment.ports);
            published
                .any(|port| port.protocol == wanted.protocol && (wanted.first..=wanted.last).contains(&port.host_port))
                || record.config.publish.iter().filter_map(Setting::value).any(|given| {
                    [given.host_ports, Some((given.container.first, given.container.last))]
                        .contains(&Some((wanted.first, wanted.last)))
                })
        }
        "expose" => {
            let exposed = record.exposed();
            ports(key, value)?.ports().any(|port| exposed.contains(&port))
        }
        "health" => state.health.as_ref().map_or("none", |health| health.status.as_str()) == value,
        "is-task" => record.label(crate::volume::SERVICE).is_some() == matches!(value, "true" | "1"),
        "restart-policy" => record.config.restart_policy.name() == value,
        _ => false,
    })
}
