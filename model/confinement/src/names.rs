//! Names that a project's containers choose for themselves, and prefixes of keys.

use access::rights::owns;

/// The beginnings of the tags from which Traefik and Fabio make routes.
const PROXY_TAGS: [&str; 2] = ["traefik.", "urlprefix-"];

/// Returns `name` if the project owns it, and otherwise `PROJECT-NAME`.
pub fn own_name(project: &str, name: &str) -> String {
    if owns(project, name) { name.to_owned() } else { format!("{project}-{name}") }
}

/// Returns true if the project owns every name that begins with `prefix`. That is not so for the
/// project's own name: `test` is also the beginning of `testing`.
pub fn owns_prefix(project: &str, prefix: &str) -> bool {
    prefix != project && owns(project, prefix)
}

/// Returns true if the project owns the id of a check in Consul's catalog.
pub fn owns_check(project: &str, id: &str) -> bool {
    owns(project, id) || id.strip_prefix("service:").is_some_and(|id| owns(project, id.split(':').next().unwrap_or(id)))
}

/// Returns true if a proxy that reads the catalog would make a route of this tag, for any host.
pub fn steers_proxy(tag: &str) -> bool {
    let tag = tag.trim().to_ascii_lowercase();
    PROXY_TAGS.iter().any(|start| tag.starts_with(start))
}
