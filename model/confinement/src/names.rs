//! The names by which a project refers to objects, and those that its containers choose.

use crate::{Verdict, require};
use access::rights::owns;

/// The beginnings of the tags from which Traefik and Fabio make routes.
const PROXY_TAGS: [&str; 2] = ["traefik.", "urlprefix-"];

/// Returns `name` if the project owns it, and otherwise `PROJECT-NAME`.
pub fn own_name(project: &str, name: &str) -> String {
    if owns(project, name) { name.to_owned() } else { format!("{project}-{name}") }
}

/// The kind of object that a name refers to. `Itself` is the object that is being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reference {
    Itself,
    Stack,
    Job,
    Backend,
    Volume,
    File(service::FileKind),
    Repository,
    Network { is_overlay: bool },
    KeyPrefix,
    ConsulCheck,
}

/// Refuses a reference that leads out of `project`, whether or not such an object exists.
pub fn resolve(project: &str, reference: Reference, name: &str) -> Verdict {
    let is_own = owns(project, name);
    let checked_service = name.strip_prefix("service:").and_then(|rest| rest.split(':').next());
    let field = match reference {
        Reference::ConsulCheck if checked_service.is_some_and(|id| owns(project, id)) => return Ok(()),
        Reference::Itself | Reference::ConsulCheck => "name",
        Reference::Stack => "labels",
        Reference::Job => "schedule.after",
        Reference::Backend => "routes.service",
        Reference::Volume => "mounts",
        Reference::File(service::FileKind::Secret) => "secrets",
        Reference::File(service::FileKind::Config) => "configs",
        Reference::Repository => "image",
        Reference::Network { is_overlay } => {
            let advice = format_args!("create one with `shoal network create -d overlay {project}_NAME`");
            let reason = format_args!("{name} is not an overlay network of project {project}; {advice}");
            return require(is_own && is_overlay && name != container::overlay::NETWORK, "networks", reason);
        }
        // The project's own name is too short: `test` is also the beginning of `testing`.
        Reference::KeyPrefix => {
            let text = format_args!("{name:?} covers keys of other projects; use a prefix that begins with {project}/");
            return require(is_own && name != project, "configs.keys", text);
        }
    };
    let reason = format_args!("{name:?} is not a name of project {project}; use one that begins with {project}_");
    require(is_own, field, reason)
}

/// Returns true if a proxy that reads the catalog would make a route of this tag, for any host.
pub fn steers_proxy(tag: &str) -> bool {
    let tag = tag.trim().to_ascii_lowercase();
    PROXY_TAGS.iter().any(|start| tag.starts_with(start))
}
