//! Parses docker's template variables, such as `{{.Node.Hostname}}`. The module
//! The scheduler expands them.

use super::Template;
use thiserror::Error;

/// The valid variable names, for error messages.
const KNOWN: &str = ".Service.ID, .Service.Name, .Service.Labels.KEY, .Node.ID, .Node.Hostname, .Node.Platform.OS, \
    .Node.Platform.Architecture, .Task.ID, .Task.Name, .Task.Slot";

/// A template variable, such as `{{.Service.Name}}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placeholder<'a> {
    ServiceId,
    ServiceName,
    ServiceLabel(&'a str),
    NodeId,
    NodeHostname,
    NodeOs,
    NodeArchitecture,
    TaskId,
    TaskName,
    TaskSlot,
}

/// An error from parsing the template variables in a string.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PlaceholderError {
    /// A `{{` has no matching `}}`.
    #[error("{{{{ without }}}} after it")]
    Open,
    /// No placeholder has this name.
    #[error("the placeholder {{{{{name}}}}} is not known; expected one of {known}", known = KNOWN)]
    Unknown {
        /// Text between `{{` and `}}`.
        name: String,
    },
}

/// Validates the `{{…}}` variables in the environment, host name and mounts of a service template.
/// On failure, returns the field's name and an error message.
pub(super) fn check(template: &Template) -> Result<(), (&'static str, String)> {
    let nothing = |_: &str, _: Option<Placeholder<'_>>| {};
    for text in &template.container.env {
        walk_placeholders(text, nothing).map_err(|reason| ("env", format!("{text}: {reason}")))?;
    }
    let text = &template.container.hostname;
    walk_placeholders(text, nothing).map_err(|reason| ("hostname", format!("{text}: {reason}")))?;
    let mounts = template.container.mounts.iter();
    for text in
        mounts.flat_map(|mount| [&mount.source, &mount.target, &mount.subpath].into_iter().chain(&mount.driver_options))
    {
        walk_placeholders(text, nothing).map_err(|reason| ("mounts", format!("{text}: {reason}")))?;
    }
    Ok(())
}

/// Splits `text` and calls `each` with every literal part and the variable that follows it, if any.
pub fn walk_placeholders(
    text: &str,
    mut each: impl FnMut(&str, Option<Placeholder<'_>>),
) -> Result<(), PlaceholderError> {
    let mut rest = text;
    while let Some((literal, after)) = rest.split_once("{{") {
        let (inner, after) = after.split_once("}}").ok_or(PlaceholderError::Open)?;
        let placeholder = named(inner.trim()).ok_or_else(|| PlaceholderError::Unknown { name: inner.to_owned() })?;
        each(literal, Some(placeholder));
        rest = after;
    }
    each(rest, None);
    Ok(())
}

fn named(name: &str) -> Option<Placeholder<'_>> {
    Some(match name {
        ".Service.ID" => Placeholder::ServiceId,
        ".Service.Name" => Placeholder::ServiceName,
        ".Node.ID" => Placeholder::NodeId,
        ".Node.Hostname" => Placeholder::NodeHostname,
        ".Node.Platform.OS" => Placeholder::NodeOs,
        ".Node.Platform.Architecture" => Placeholder::NodeArchitecture,
        ".Task.ID" => Placeholder::TaskId,
        ".Task.Name" => Placeholder::TaskName,
        ".Task.Slot" => Placeholder::TaskSlot,
        _ => {
            let plain = name.strip_prefix(".Service.Labels.");
            let plain = plain.filter(|key| !key.is_empty() && !key.contains(|c: char| c == '.' || c.is_whitespace()));
            // Keys with dots or spaces use the form `index .Service.Labels "com.example.tier"`.
            let indexed = || {
                let quoted = name.strip_prefix("index ")?.trim().strip_prefix(".Service.Labels")?.trim();
                quoted.strip_prefix('"')?.strip_suffix('"').filter(|key| !key.contains('"'))
            };
            Placeholder::ServiceLabel(plain.or_else(indexed)?)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_field_with_an_unknown_placeholder_is_named() {
        let mut template = Template::default();
        template.container.hostname = "{{.Node.Name}}".to_owned();
        assert_eq!(check(&template).unwrap_err().0, "hostname");
        template.container.hostname.clear();
        template.container.env = vec!["A={{.Task.Slot}}".to_owned(), "B={{.Nope}}".to_owned()];
        assert_eq!(check(&template).unwrap_err().0, "env");
    }
}
