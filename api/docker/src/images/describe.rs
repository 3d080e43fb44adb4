//! The details and the history of one image.

use super::names;
use crate::context::Context;
use crate::document::image::{self as document, add_missing, familiar};
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use crate::version::Version;
use engine::host::images;
use serde_json::{Value, json};

/// Handles `GET /images/{name}/json`.
pub(super) fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let store = context.images()?.store;
    let image = names::find(&store, request.name(), names::platform(request)?.as_ref())?;
    let mut document = document::inspect(&store, &image, &store.config(&image)?);
    adapt(&mut document, request.version);
    Ok(Response::json(&document))
}

/// Adds the members that an older API version has, and removes those that it lacks.
fn adapt(document: &mut Value, version: Version) {
    let unused = json!({
        "Hostname": "", "Domainname": "", "Image": "", "AttachStdin": false, "AttachStdout": false,
        "AttachStderr": false, "Tty": false, "OpenStdin": false, "StdinOnce": false,
    });
    if version < Version::v1(50) {
        add_missing(&mut document["Config"], unused);
    }
    // docker dropped `ContainerConfig` in version 1.45. docker-compose 1.29 asks for the server's
    // newest version, but cannot replace a container without reading the image's volumes there.
    document["ContainerConfig"] = document["Config"].clone();
    if version < Version::v1(45) {
        document["Container"] = "".into();
    }
    if version < Version::v1(44) {
        document["VirtualSize"] = document["Size"].clone();
        if document["Created"].is_null() {
            document["Created"] = text::time::rfc3339(0).into();
        }
    }
    if let Value::Object(members) = document {
        members.retain(|key, value| match key.as_str() {
            "Created" => !value.is_null(),
            "Variant" => value != "",
            "Descriptor" => version >= Version::v1(48),
            _ => true,
        });
    }
}

/// Handles `GET /images/{name}/history`.
pub(super) fn history(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let store = context.images()?.store;
    let image = names::find(&store, request.name(), names::platform(request)?.as_ref())?;
    let step = |(step, size): (oci::config::History, u64)| {
        json!({
            "Id": "<missing>",
            "Created": images::parse_created(step.created.as_deref()) / 1_000_000_000,
            "CreatedBy": step.created_by.unwrap_or_default(),
            "Tags": null,
            "Size": size,
            "Comment": step.comment.unwrap_or_default(),
        })
    };
    let mut steps: Vec<Value> = images::history(&store, &image)?.into_iter().map(step).collect();
    if let Some(newest) = steps.first_mut() {
        newest["Id"] = json!(image.id);
        newest["Tags"] = json!(familiar(&image.names));
    }
    Ok(Response::json(&steps))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_versions_get_the_members_that_docker_has_since_removed() {
        let adapted = |minor| {
            let mut document = json!({"Config": {"Volumes": {"/data": {}}}, "Size": 5, "Created": null});
            adapt(&mut document, Version::v1(minor));
            document
        };
        let old = adapted(41);
        assert_eq!(old["ContainerConfig"]["Volumes"], json!({"/data": {}}));
        assert_eq!(
            (&old["VirtualSize"], &old["Created"], &old["Config"]["Tty"]),
            (&json!(5), &json!("0001-01-01T00:00:00Z"), &json!(false))
        );
        let config = json!({"Volumes": {"/data": {}}});
        assert_eq!(adapted(50), json!({"Config": config, "ContainerConfig": config, "Size": 5}));
    }
}
