//! Converts the bodies of requests and responses from and to bytes.

use crate::problem::Problem;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::{Value, json};

/// The media type of documents.
pub const JSON: &str = "application/json";
/// The media type of server-sent events.
pub const EVENTS: &str = "text/event-stream";

/// The type of a body: a JSON document, [`Binary`], [`Text`] or [`Stream`].
pub trait Payload: Sized + Send + 'static {
    /// The value of the `Content-Type` header.
    const MEDIA_TYPE: &'static str = "application/octet-stream";
    /// The bytes that stand for an optional body that was not sent.
    const EMPTY: &'static [u8] = b"";
    /// Maximum size of a response that a client reads into memory.
    const RESPONSE_BYTES_MAX: u64 = 256 << 20;

    /// Returns the OpenAPI `content` object.
    fn content(_: &mut SchemaGenerator) -> Value {
        Self::MEDIA_TYPE.split(';').take(1).map(|name| (name, json!({}))).collect()
    }

    /// Encodes the body.
    fn to_bytes(&self) -> Vec<u8>;

    /// Decodes a response. Unknown fields are ignored, because the node may be newer.
    fn from_response(bytes: Vec<u8>) -> serde_json::Result<Self>;

    /// Decodes a request. Unknown fields are rejected, so that a typo is not silently ignored.
    fn from_request(bytes: &[u8]) -> Result<Self, Problem> {
        Self::from_response(bytes.to_vec()).map_err(invalid)
    }
}

impl<T: Serialize + DeserializeOwned + JsonSchema + Send + 'static> Payload for T {
    const MEDIA_TYPE: &'static str = JSON;
    const EMPTY: &'static [u8] = b"{}";

    fn content(generator: &mut SchemaGenerator) -> Value {
        document(generator.subschema_for::<T>().to_value())
    }

    fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the value serializes to JSON")
    }

    fn from_response(bytes: Vec<u8>) -> serde_json::Result<Self> {
        serde_json::from_slice(&bytes)
    }

    fn from_request(bytes: &[u8]) -> Result<Self, Problem> {
        parse(bytes, |_| true)
    }
}

/// A body of arbitrary bytes.
#[derive(Debug)]
pub struct Binary(pub Vec<u8>);

impl Payload for Binary {
    /// A backup grows with the table, which has no limit for all projects together.
    const RESPONSE_BYTES_MAX: u64 = u64::MAX;

    fn to_bytes(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn from_response(bytes: Vec<u8>) -> serde_json::Result<Self> {
        Ok(Self(bytes))
    }
}

/// A page of metrics in the text format of Prometheus.
#[derive(Debug)]
pub struct Text(pub String);

impl Payload for Text {
    const MEDIA_TYPE: &'static str = text::prometheus::CONTENT_TYPE;

    fn to_bytes(&self) -> Vec<u8> {
        self.0.clone().into_bytes()
    }

    fn from_response(bytes: Vec<u8>) -> serde_json::Result<Self> {
        String::from_utf8(bytes).map(Self).map_err(serde_json::Error::custom)
    }
}

/// The response of an endpoint that only sends events or upgrades the connection.
#[derive(Debug)]
pub enum Stream {}

impl Payload for Stream {
    fn content(_: &mut SchemaGenerator) -> Value {
        json!({})
    }

    fn to_bytes(&self) -> Vec<u8> {
        match *self {}
    }

    fn from_response(_: Vec<u8>) -> serde_json::Result<Self> {
        Err(serde_json::Error::custom("the endpoint answers with a stream"))
    }
}

/// Parses a request body, and rejects the unknown fields whose path `is_refused` selects.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8], is_refused: fn(&String) -> bool) -> Result<T, Problem> {
    let mut unknown = Vec::new();
    let mut text = serde_json::Deserializer::from_slice(bytes);
    // One type of callback lets all bodies share the code for their common field types.
    let record: &mut dyn FnMut(serde_ignored::Path<'_>) = &mut |path| unknown.push(path.to_string());
    let value = serde_ignored::deserialize(&mut text, record).map_err(invalid)?;
    text.end().map_err(invalid)?;
    unknown.retain(is_refused);
    if unknown.is_empty() {
        Ok(value)
    } else {
        Err(Problem::refused(format!("unknown field `{}`", unknown.join("`, `"))))
    }
}

fn invalid(error: serde_json::Error) -> Problem {
    Problem::bad_request(format!("invalid request body: {error}"))
}

fn document(schema: Value) -> Value {
    json!({JSON: {"schema": schema}})
}
