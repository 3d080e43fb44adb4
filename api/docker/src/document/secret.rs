//! Converts secrets and configs to docker's JSON schema.

use super::model::{labels, time, version};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bollard_stubs::models::{Driver, Secret, SecretSpec};
use client::view::FileView;
use serde_json::{Value, json};

/// Returns the document of `docker secret inspect`, or that of `docker config inspect` if `data`
/// holds the value of a config.
pub fn secret(view: &FileView, data: Option<&[u8]>) -> Value {
    json!(Secret {
        id: Some(view.id.clone()),
        version: version(view.generation),
        created_at: Some(time(view.created_ms)),
        updated_at: Some(time(view.updated_ms)),
        spec: Some(SecretSpec {
            name: Some(view.name.clone()),
            labels: labels(&view.labels),
            data: data.map(|data| BASE64.encode(data)),
            driver: None,
            templating: view.templated.then(|| Driver { name: "golang".into(), options: None })
        })
    })
}
