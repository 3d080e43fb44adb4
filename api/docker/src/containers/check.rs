//! Validates names, signals and filters with the engine's parsers, and reports mistakes with
//! docker's texts.

use crate::error::ApiError;
use engine::Filter;

/// Validates a container name, and returns it without the leading slash that docker allows.
pub(super) fn name(text: &str) -> Result<&str, ApiError> {
    let name = text.strip_prefix('/').unwrap_or(text);
    let message = || format!("Invalid container name ({text}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed");
    engine::container::name::check(name).map(|()| name).map_err(|_| ApiError::bad_request(message()))
}

/// Validates a signal's name or number, and returns it unchanged.
pub(super) fn signal(text: &str) -> Result<&str, ApiError> {
    let invalid = |_| ApiError::bad_request(format!("invalid signal: {text}"));
    engine::container::stop::signal(text).map(|_| text).map_err(invalid)
}

/// Parses the `KEY=VALUE` conditions of the list of containers.
pub(super) fn filter(conditions: &[String]) -> Result<Filter, ApiError> {
    if let Some(wrong) = conditions.iter().find(|one| Filter::parse(std::slice::from_ref(one)).is_err()) {
        let key = wrong.split('=').next().unwrap_or_default();
        // Parsing checks the value only for these two keys. For any other, the key itself is wrong.
        return Err(invalid_filter(if matches!(key, "status" | "health") { wrong } else { key }));
    }
    Ok(Filter::parse(conditions)?)
}

pub(super) fn invalid_filter(text: &str) -> ApiError {
    ApiError::bad_request(format!("invalid filter '{text}'"))
}
