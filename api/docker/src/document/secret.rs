//! Converts secrets and configs to docker's JSON schema.

use super::service::time;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use node::api::view::FileView;
use serde_json::{Value, json};

/// Returns the document of `docker secret inspect`, or that of `docker config inspect` if `data`
/// holds the value of a config.
pub fn secret(view: &FileView, data: Option<&[u8]>) -> Value {
    let mut spec = json!({"Name": view.name, "Labels": view.labels});
    if view.templated {
        spec["Templating"] = json!({"Name": "golang"});
    }
    if let Some(data) = data {
        spec["Data"] = BASE64.encode(data).into();
    }
    json!({
        "ID": view.id,
        "Version": {"Index": view.generation},
        "CreatedAt": time(view.created_ms),
        "UpdatedAt": time(view.updated_ms),
        "Spec": spec,
    })
}
