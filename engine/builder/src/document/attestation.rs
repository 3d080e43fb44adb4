//! Attestations in BuildKit's layout: an extra manifest in the index, whose layers are in-toto
//! statements about one image.

use super::provenance::digest_set;
use super::{purl, to_json};
use oci::config::ImageConfig;
use oci::{Descriptor, Digest, Platform, Reference};
use serde_json::{Value, json};

/// The media type of a statement.
pub const MEDIA_TYPE: &str = "application/vnd.in-toto+json";
/// The annotation of a statement's descriptor that names its predicate type.
pub const PREDICATE_ANNOTATION: &str = "in-toto.io/predicate-type";
/// The operating system and architecture of an attestation manifest, which no host selects.
const UNKNOWN: &str = "unknown";

/// A claim about the result for one platform.
#[derive(Debug, Clone)]
pub struct Attestation {
    pub predicate_type: &'static str,
    pub predicate: Value,
    /// The name of the statement in a `local` or `tar` output.
    pub file_name: &'static str,
}

impl Attestation {
    /// Returns the in-toto statement.
    #[must_use]
    pub fn statement(&self, subjects: &[Value]) -> Vec<u8> {
        to_json(&json!({
            "_type": "https://in-toto.io/Statement/v0.1",
            "predicateType": self.predicate_type,
            "subject": subjects,
            "predicate": self.predicate,
        }))
    }
}

/// Returns the subjects for a manifest: one for each name, or one called `_`.
#[must_use]
pub fn subjects(names: &[Reference], platform: &Platform, manifest: &Digest) -> Vec<Value> {
    let names = names.iter().map(|name| purl::image(name, platform)).chain(names.is_empty().then(|| "_".to_owned()));
    names.map(|name| subject(&name, manifest)).collect()
}

/// Returns one subject of a statement: an image or a file.
#[must_use]
pub fn subject(name: &str, digest: &Digest) -> Value {
    json!({"name": name, "digest": digest_set(digest)})
}

/// Returns the configuration of an attestation manifest.
#[must_use]
pub fn config(statements: &[Descriptor]) -> ImageConfig {
    let mut config = ImageConfig { architecture: UNKNOWN.into(), os: UNKNOWN.into(), ..ImageConfig::default() };
    config.rootfs.diff_ids = statements.iter().map(|statement| statement.digest).collect();
    config
}

/// Returns the index entry of the attestation manifest for the image manifest `subject`.
#[must_use]
pub fn index_entry(manifest: Descriptor, subject: &Digest) -> Descriptor {
    let annotations = [
        ("vnd.docker.reference.type".to_owned(), "attestation-manifest".to_owned()),
        ("vnd.docker.reference.digest".to_owned(), subject.to_string()),
    ];
    Descriptor { platform: Some(Platform::new(UNKNOWN, UNKNOWN, None)), annotations: annotations.into(), ..manifest }
}
