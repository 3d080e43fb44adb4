//! Validates the names of services, their aliases and other objects of the mesh.

use thiserror::Error;

/// The domain under which every service of the mesh has its name.
pub const DOMAIN: &str = "mesh";
/// The label that holds the name of a service's stack, as in docker.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The container label that confines a service to the project that it names.
pub const PROJECT_LABEL: &str = container::overlay::PROJECT_LABEL;

/// An error from validating the name of a service, node or other mesh object.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NameError {
    /// The name has an invalid length or contains invalid characters.
    #[error("{name:?} is not a name (letters, digits, - _ and . between letters or digits, at most 63)")]
    Invalid { name: String },
    /// A new service cannot have a dot in its name.
    #[error(
        "{name:?} is not a name for a new service (letters, digits, - and _ between letters or digits, at most 63; a dot would \
         shadow a public DNS name)"
    )]
    Dotted { name: String },
    /// A new service cannot be called `localhost`.
    #[error("{name:?} is not a name for a new service: it is reserved for the local host")]
    Localhost { name: String },
    /// An alias is not a valid DNS name, or is one that the mesh reserves.
    #[error("{name:?} is not an alias: use a DNS name other than localhost, tasks.NAME and NAME.mesh")]
    Alias { name: String },
    /// Only a service of a stack can have an alias with a dot.
    #[error("{name:?} has a dot and would shadow a public DNS name; only a service of a stack can have such an alias")]
    DottedAlias { name: String },
}

/// Validates the name of a node, site, label, mirror, stack or existing service. A name has at most
/// 63 letters, digits, `-`, `_` or `.`, and starts and ends with a letter or digit. For a new
/// service, use [`check_new_name`].
pub fn check_name(name: &str) -> Result<(), NameError> {
    if is_name(name, 63) { Ok(()) } else { Err(NameError::Invalid { name: name.to_owned() }) }
}

/// Returns true if `name` has at most `bytes_max` letters, digits, `-`, `_` or `.`, and starts and
/// ends with a letter or digit.
pub(super) fn is_name(name: &str, bytes_max: usize) -> bool {
    let inner = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    let bytes = name.as_bytes();
    let ends = [bytes.first(), bytes.last()].into_iter().all(|b| b.is_some_and(u8::is_ascii_alphanumeric));
    bytes.len() <= bytes_max && ends && bytes.iter().copied().all(inner)
}

/// Validates the name of a new service. Service names become DNS names, so in addition to
/// [`check_name`], this rejects `localhost` and names with a dot, which could shadow a public
/// domain.
pub fn check_new_name(name: &str) -> Result<(), NameError> {
    check_name(name)?;
    if name.contains('.') {
        return Err(NameError::Dotted { name: name.to_owned() });
    }
    if name.eq_ignore_ascii_case("localhost") {
        return Err(NameError::Localhost { name: name.to_owned() });
    }
    Ok(())
}

/// Validates an additional DNS name of a service. Unlike a service name, it may contain dots,
/// because only the containers of the service's stack can resolve such an alias.
pub fn check_alias(name: &str) -> Result<(), NameError> {
    let lower = name.to_ascii_lowercase();
    let is_reserved = lower == "localhost"
        || lower.starts_with("tasks.")
        || lower.rsplit_once('.').is_some_and(|(_, last)| last == DOMAIN);
    if is_reserved || name.len() > 253 || name.split('.').any(|label| check_name(label).is_err()) {
        return Err(NameError::Alias { name: name.to_owned() });
    }
    Ok(())
}
