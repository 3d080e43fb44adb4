//! Applies [`crate::public`] to the responses and events of one endpoint. A project's viewers get
//! what readers get. Its developers see the objects in full whose type names their owner.

use crate::endpoint::Endpoint;
use crate::payload::{EVENTS, Payload as _};
use crate::public::{MARK, Types, public_fields};
use crate::{Text, request};
use access::{ProjectRole, Rights};
use schemars::SchemaGenerator;
use serde_json::{Value, json};
use service::{FloatingAddress, InstanceRow, NodeFacts, NodePolicy, RolloutRow, ServiceRow, VolumeHome};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The schemas of the endpoints that readers have called.
static SCHEMAS: Mutex<BTreeMap<&str, Arc<Schemas>>> = Mutex::new(BTreeMap::new());

/// The schemas of one endpoint.
#[derive(Debug)]
pub struct Schemas {
    pub types: Types,
    /// The OpenAPI `content` of the response, including the data of its events.
    pub content: Value,
}

impl Schemas {
    /// Generates the schemas. Those of rows are left out unless the response has a row.
    pub fn of(endpoint: &Endpoint) -> Self {
        let mut generator = SchemaGenerator::default();
        let mut content = (endpoint.response)(&mut generator);
        if let Some(describe) = endpoint.events {
            content[EVENTS]["schema"] = describe(&mut generator);
        }
        let needs_rows = has_row(&content) || generator.definitions().values().any(has_row);
        let rows = if needs_rows { rows(&mut generator) } else { Value::Null };
        Self { types: Types { definitions: generator.take_definitions(true), rows }, content }
    }
}

fn has_row(schema: &Value) -> bool {
    match schema {
        Value::Object(fields) => schema[MARK] == "row" || fields.values().any(has_row),
        Value::Array(items) => items.iter().any(has_row),
        _ => false,
    }
}

fn rows(generator: &mut SchemaGenerator) -> Value {
    json!({
        "service": generator.subschema_for::<ServiceRow>(),
        "rollout": generator.subschema_for::<RolloutRow>(),
        "rebalance": generator.subschema_for::<service::RebalanceRow>(),
        "instance": generator.subschema_for::<InstanceRow>(),
        "node-facts": generator.subschema_for::<NodeFacts>(),
        "node-policy": generator.subschema_for::<NodePolicy>(),
        "volume-home": generator.subschema_for::<VolumeHome>(),
        "volume-standby": generator.subschema_for::<service::StandbyRow>(),
        "loss": generator.subschema_for::<service::LossRow>(),
        "address": generator.subschema_for::<FloatingAddress>(),
        "audit": public_fields(&["at_ms", "who", "from", "what"]),
        "kv": {MARK: "all"},
    })
}

/// The reduction of an endpoint's responses for one caller.
#[derive(Debug)]
pub struct Filter {
    endpoint: &'static Endpoint,
    rights: Rights,
}

impl Filter {
    /// Returns `None` for an operator, and for an endpoint that is not declared for readers.
    pub fn new(endpoint: &'static Endpoint, rights: &Rights) -> Option<Self> {
        let applies = !rights.is_operator() && endpoint.permission.is_for_readers();
        applies.then(|| Self { endpoint, rights: rights.clone() })
    }

    /// Reduces the body of a response. Metrics and the values of keys are public.
    pub fn body(&self, media_type: &str, bytes: Vec<u8>) -> Vec<u8> {
        let is_value = self.endpoint.is::<request::KvGet>() || self.endpoint.is::<request::ConsistentGet>();
        if is_value || media_type == Text::MEDIA_TYPE { bytes } else { self.document(media_type, &bytes).into_bytes() }
    }

    /// Reduces the data of an event.
    pub fn event(&self, json: &str) -> String {
        self.document(EVENTS, json.as_bytes())
    }

    /// Reduces a JSON document. Any other content becomes `null`.
    fn document(&self, media_type: &str, bytes: &[u8]) -> String {
        let generate = || Arc::new(Schemas::of(self.endpoint));
        let schemas = Arc::clone(kernel::sync::locked(&SCHEMAS).entry(self.endpoint.name).or_insert_with(generate));
        let mut value: Value = serde_json::from_slice(bytes).unwrap_or_default();
        let is_own = |owner: &str| self.rights.allows(ProjectRole::Developer, owner);
        schemas.types.reduce(&mut value, &schemas.content[media_type]["schema"], &is_own);
        value.to_string()
    }
}
