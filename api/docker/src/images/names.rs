//! Reads image names and platforms from requests.
//!
//! A name always refers to a stored image or to a registry. The local transports of `shoal image
//! copy`, such as `oci:PATH`, cannot be reached from here.

use crate::error::ApiError;
use crate::json;
use crate::request::Request;
use image::{ImageRecord, Store};
use oci::{Platform, Reference};

/// Combines a name with the parameter `tag`, which holds a tag or a digest and replaces the one in
/// the name.
pub(super) fn with_tag(name: &str, tag: Option<&str>) -> Result<Reference, ApiError> {
    let reference: Reference = name.parse()?;
    Ok(match tag {
        Some(tag) => match tag.parse() {
            Ok(digest) => reference.pinned(digest),
            Err(_) => reference.without_digest().with_tag(tag)?,
        },
        None => reference,
    })
}

/// Returns true if `name` has neither a tag nor a digest. For pull, push and save, such a name
/// stands for all tags of the repository.
pub(super) fn is_repository(name: &str) -> bool {
    !name.rsplit('/').next().unwrap_or(name).contains([':', '@'])
}

/// Reads the name to give to an image from the parameters `repo` and `tag`.
pub(super) fn new_name(request: &Request) -> Result<Option<Reference>, ApiError> {
    let name = request.query("repo").map(|name| with_tag(name, request.query("tag"))).transpose()?;
    if name.as_ref().is_some_and(|name| name.digest().is_some()) {
        return Err(ApiError::bad_request("refusing to create a tag with a digest reference"));
    }
    Ok(name)
}

/// Reads the parameter `platform`. Pull and import write it as `os/arch[/variant]`, and the other
/// endpoints as a JSON object.
pub(super) fn platform(request: &Request) -> Result<Option<Platform>, ApiError> {
    let Some(text) = request.query("platform") else { return Ok(None) };
    let invalid = |error: &dyn std::error::Error| ApiError::bad_request(format!("invalid platform: {error}"));
    if text.starts_with('{') {
        return json::decode(serde_json::from_str(text).map_err(|error| invalid(&error))?).map(Some);
    }
    text.parse().map(Some).map_err(|error| invalid(&error))
}

/// Finds a stored image. With a `platform`, the result refers only to the manifest for that
/// platform, and an image for another platform counts as missing.
pub(super) fn find(store: &Store, name: &str, platform: Option<&Platform>) -> Result<ImageRecord, ApiError> {
    let Some(platform) = platform else { return Ok(store.find(name)?) };
    let image = store.find_for(name, platform)?;
    if store.platform(&image)?.is_some_and(|own| platform.rank(&own).is_none()) {
        return Err(ApiError::not_found(format!("image {name} was found but does not provide platform {platform}")));
    }
    Ok(ImageRecord { target: image.manifest.clone(), ..image })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_parameter_replaces_the_tag_in_the_name() {
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!(with_tag("app:1", Some("2")).unwrap().familiar(), "app:2");
        assert_eq!(with_tag("app:1", None).unwrap().familiar(), "app:1");
        assert_eq!(with_tag("app:1", Some(&digest)).unwrap().familiar(), format!("app@{digest}"));
        assert!(with_tag("app", Some("-")).is_err());
    }

    #[test]
    fn local_transports_are_not_names() {
        for name in ["oci:/tmp/layout", "docker-archive:/tmp/a.tar", "oci-archive:./a.tar", "dir:../x", "/tmp/a"] {
            assert_eq!(with_tag(name, None).unwrap_err().status, 400, "{name}");
        }
    }

    #[test]
    fn a_port_is_not_a_tag() {
        assert!(is_repository("host:5000/app"));
        assert!(!is_repository("host:5000/app:1") && !is_repository("app@sha256:0"));
    }
}
