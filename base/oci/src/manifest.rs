//! OCI and docker schema 2 manifests and indexes.
//!
//! A [`Manifest`] holds a parsed document together with its original bytes, so pushing or saving it
//! never changes its digest. Documents of ambiguous type are rejected.

use crate::descriptor::Descriptor;
use crate::digest::{Algorithm, Digest};
use crate::null::null_is_default;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Maximum size of a manifest or index in bytes. distribution-spec expects registries to accept at
/// least this size.
pub const MANIFEST_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Maximum [`weight`] of a manifest or index. It admits 5,000 descriptors with annotations.
pub const MANIFEST_WEIGHT_MAX: usize = 131_072;
/// The weight of a list or an object that is not empty. It allocates memory for several entries.
const COLLECTION_WEIGHT: usize = 8;
/// The memory that one unit of [`weight`] can take when parsed.
const WEIGHT_BYTES: usize = 80;

/// Media type constants.
pub mod media {
    /// OCI image manifest.
    pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
    /// OCI image index.
    pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
    /// OCI image config.
    pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
    /// OCI layer, plain tar.
    pub const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
    /// OCI layer, gzip.
    pub const OCI_LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
    /// OCI layer, zstd.
    pub const OCI_LAYER_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";
    /// OCI non-distributable layer (hosted outside the registry), plain tar.
    pub const OCI_LAYER_FOREIGN: &str = "application/vnd.oci.image.layer.nondistributable.v1.tar";
    /// OCI non-distributable layer (hosted outside the registry), gzip.
    pub const OCI_LAYER_FOREIGN_GZIP: &str = "application/vnd.oci.image.layer.nondistributable.v1.tar+gzip";
    /// OCI non-distributable layer (hosted outside the registry), zstd.
    pub const OCI_LAYER_FOREIGN_ZSTD: &str = "application/vnd.oci.image.layer.nondistributable.v1.tar+zstd";
    /// The empty JSON object.
    pub const OCI_EMPTY: &str = "application/vnd.oci.empty.v1+json";
    /// Docker manifest, schema 2.
    pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
    /// Docker manifest list.
    pub const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
    /// Docker image config.
    pub const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
    /// Docker layer, gzip.
    pub const DOCKER_LAYER_GZIP: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
    /// Docker layer, plain tar.
    pub const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar";
    /// Docker layer, zstd.
    pub const DOCKER_LAYER_ZSTD: &str = "application/vnd.docker.image.rootfs.diff.tar.zstd";
    /// Docker foreign layer (hosted outside the registry), gzip.
    pub const DOCKER_LAYER_FOREIGN_GZIP: &str = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip";
    /// Docker foreign layer (hosted outside the registry), plain tar.
    pub const DOCKER_LAYER_FOREIGN: &str = "application/vnd.docker.image.rootfs.foreign.diff.tar";

    /// Returns true for the manifest of a single image or artifact.
    #[must_use]
    pub fn is_manifest(media_type: &str) -> bool {
        matches!(media_type, OCI_MANIFEST | DOCKER_MANIFEST)
    }

    /// Returns true for an index or a manifest list.
    #[must_use]
    pub fn is_index(media_type: &str) -> bool {
        matches!(media_type, OCI_INDEX | DOCKER_LIST)
    }

    /// Returns true for types that registries serve as manifests rather than as blobs.
    #[must_use]
    pub fn is_document(media_type: &str) -> bool {
        is_manifest(media_type) || is_index(media_type)
    }

    /// Returns true for file system layers that shoal can unpack.
    #[must_use]
    pub fn is_layer(media_type: &str) -> bool {
        matches!(
            media_type,
            OCI_LAYER | OCI_LAYER_GZIP | OCI_LAYER_ZSTD | DOCKER_LAYER | DOCKER_LAYER_GZIP | DOCKER_LAYER_ZSTD
        ) || is_foreign_layer(media_type)
    }

    /// Returns true for foreign layers, which may be hosted at their own URLs and need not be
    /// pushed.
    #[must_use]
    pub fn is_foreign_layer(media_type: &str) -> bool {
        matches!(
            media_type,
            OCI_LAYER_FOREIGN
                | OCI_LAYER_FOREIGN_GZIP
                | OCI_LAYER_FOREIGN_ZSTD
                | DOCKER_LAYER_FOREIGN
                | DOCKER_LAYER_FOREIGN_GZIP
        )
    }

    /// Returns true for an image config.
    #[must_use]
    pub fn is_image_config(media_type: &str) -> bool {
        matches!(media_type, OCI_CONFIG | DOCKER_CONFIG)
    }
}

/// An error parsing a manifest or index.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// Larger than [`MANIFEST_BYTES_MAX`].
    #[error("manifest has {bytes} bytes, more than the {MANIFEST_BYTES_MAX} that are accepted")]
    TooLarge { bytes: u64 },
    /// Heavier than [`MANIFEST_WEIGHT_MAX`].
    #[error("manifest {digest} has more than the {MANIFEST_WEIGHT_MAX} JSON entries that are accepted")]
    TooManyEntries { digest: Digest },
    /// The document is not valid JSON or does not match its schema.
    #[error("manifest {digest} is not valid")]
    Json { digest: Digest, source: serde_json::Error },
    /// The schema version is unsupported.
    #[error(
        "manifest {digest} has schemaVersion {version}: only 2 is supported (docker schema 1 images must be re-pushed by a current tool)"
    )]
    Schema { digest: Digest, version: String },
    /// The declared media type differs from the one in the document.
    #[error("manifest {digest} was declared as {declared} but says it is {embedded}")]
    TypeMismatch {
        digest: Digest,
        /// The type from an HTTP header or a descriptor.
        declared: String,
        /// The type in the document.
        embedded: String,
    },
    /// The document has fields of two different document types.
    #[error("manifest {digest} has both \"{first}\" and \"{second}\": its type is ambiguous")]
    Ambiguous { digest: Digest, first: &'static str, second: &'static str },
    /// The media type is neither that of a manifest nor that of an index.
    #[error("manifest {digest} has the media type \"{media_type}\", which is neither an image manifest nor an index")]
    UnknownType { digest: Digest, media_type: String },
    /// A descriptor inside the manifest or index has no media type.
    #[error("manifest {digest} has a descriptor without mediaType ({child})")]
    UntypedChild {
        digest: Digest,
        /// The digest in the descriptor.
        child: String,
    },
}

/// The manifest of a single image or artifact, which lists its config and layers. It is defined in
/// image-spec manifest.md. Docker's schema 2 manifest has the same structure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageManifest {
    /// Always 2.
    pub schema_version: u32,
    /// The media type embedded in the document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    /// The kind of artifact, when it is not an image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    pub config: Descriptor,
    /// The layers, base first.
    #[serde(deserialize_with = "null_is_default")]
    pub layers: Vec<Descriptor>,
    /// The manifest that this one refers to, such as the image that a signature covers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Descriptor>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Unknown fields, preserved on serialization.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// A list of manifests, usually one per platform. See image-spec image-index.md; docker's manifest
/// list has the same structure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageIndex {
    /// Always 2.
    pub schema_version: u32,
    /// The media type embedded in the document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    /// The kind of artifact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    /// The manifests, in the publisher's order of preference.
    #[serde(deserialize_with = "null_is_default")]
    pub manifests: Vec<Descriptor>,
    /// The manifest that this index refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Descriptor>,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Unknown fields, preserved on serialization.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

impl ImageIndex {
    /// Creates an OCI index of `manifests`.
    #[must_use]
    pub fn new(manifests: Vec<Descriptor>) -> Self {
        Self {
            schema_version: 2,
            media_type: Some(media::OCI_INDEX.to_owned()),
            artifact_type: None,
            manifests,
            subject: None,
            annotations: BTreeMap::new(),
            extra: Map::new(),
        }
    }

    /// Returns the entry that best matches `platform`. Skips attestations (platform
    /// `unknown/unknown`) and entries that are neither manifests nor indexes.
    #[must_use]
    pub fn select(&self, platform: &crate::Platform) -> Option<&Descriptor> {
        let candidates: Vec<&Descriptor> =
            self.manifests.iter().filter(|child| media::is_document(&child.media_type)).collect();
        platform.best(candidates.iter().map(|child| child.platform.as_ref())).map(|index| candidates[index])
    }
}

impl ImageManifest {
    /// Creates an image manifest from a config and layers.
    #[must_use]
    pub fn new(config: Descriptor, layers: Vec<Descriptor>) -> Self {
        let docker = config.media_type == media::DOCKER_CONFIG;
        Self {
            schema_version: 2,
            media_type: Some(if docker { media::DOCKER_MANIFEST } else { media::OCI_MANIFEST }.to_owned()),
            artifact_type: None,
            config,
            layers,
            subject: None,
            annotations: BTreeMap::new(),
            extra: Map::new(),
        }
    }

    /// Returns true if this is a container image rather than another artifact.
    #[must_use]
    pub fn is_image(&self) -> bool {
        media::is_image_config(&self.config.media_type)
    }
}

/// A parsed manifest or index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Document {
    /// One image or artifact.
    Manifest(Box<ImageManifest>),
    /// A list of manifests.
    Index(Box<ImageIndex>),
}

/// A parsed manifest or index, together with its original bytes, digest and media type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    raw: Vec<u8>,
    digest: Digest,
    media_type: String,
    document: Document,
}

impl Manifest {
    /// Parses a manifest or index. `declared` is the media type from the `Content-Type` header or
    /// from a descriptor, if known. Parsing fails if it contradicts the document's own `mediaType`.
    pub fn parse(raw: Vec<u8>, declared: Option<&str>) -> Result<Self, ManifestError> {
        Self::parse_with(raw, declared, Algorithm::Sha256)
    }

    /// Like [`Self::parse`], but computes the digest with `algorithm`.
    pub fn parse_with(raw: Vec<u8>, declared: Option<&str>, algorithm: Algorithm) -> Result<Self, ManifestError> {
        if raw.len() as u64 > MANIFEST_BYTES_MAX {
            return Err(ManifestError::TooLarge { bytes: raw.len() as u64 });
        }
        let digest = Digest::of(algorithm, &raw);
        if weight(&raw) > MANIFEST_WEIGHT_MAX {
            return Err(ManifestError::TooManyEntries { digest });
        }
        let json = |source| ManifestError::Json { digest, source };
        let shape: Shape = serde_json::from_slice(&raw).map_err(json)?;
        if shape.schema_version != 2 {
            return Err(ManifestError::Schema { digest, version: shape.schema_version.to_string() });
        }
        shape.refuse_two_readings(digest)?;
        // Strip parameters such as `; charset=utf-8` from the declared media type, which may come
        // from a `Content-Type` header.
        let declared = declared.map(|text| text.split(';').next().unwrap_or_default().trim()).filter(|t| !t.is_empty());
        let declared = declared.filter(|text| media::is_document(text));
        let media_type = match (declared, shape.media_type.as_deref().filter(|text| !text.is_empty())) {
            (Some(declared), Some(embedded)) if declared != embedded => {
                return Err(ManifestError::TypeMismatch {
                    digest,
                    declared: declared.to_owned(),
                    embedded: embedded.to_owned(),
                });
            }
            (_, Some(text)) | (Some(text), None) => text.to_owned(),
            // No media type was given, so infer it from the document's fields. image-spec only
            // recommends `mediaType`, and early OCI documents omit it.
            (None, None) if shape.manifests.is_some() => media::OCI_INDEX.to_owned(),
            (None, None) => media::OCI_MANIFEST.to_owned(),
        };
        let document = if media::is_manifest(&media_type) {
            Document::Manifest(serde_json::from_slice(&raw).map_err(json)?)
        } else if media::is_index(&media_type) {
            Document::Index(Box::new(serde_json::from_slice(&raw).map_err(json)?))
        } else {
            return Err(ManifestError::UnknownType { digest, media_type });
        };
        let manifest = Self { raw, digest, media_type, document };
        let untyped =
            manifest.children().find(|child| child.media_type.is_empty()).map(|child| child.digest.to_string());
        match untyped {
            Some(child) => Err(ManifestError::UntypedChild { digest, child }),
            None => Ok(manifest),
        }
    }

    /// Returns the original bytes.
    #[must_use]
    pub fn raw(&self) -> &[u8] {
        &self.raw
    }

    /// Estimates the memory of the original bytes and the parsed entries.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.raw.len() + weight(&self.raw) * WEIGHT_BYTES
    }

    /// Returns the digest of the original bytes.
    #[must_use]
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns the media type.
    #[must_use]
    pub fn media_type(&self) -> &str {
        &self.media_type
    }

    /// Returns the parsed document.
    #[must_use]
    pub fn document(&self) -> &Document {
        &self.document
    }

    /// Returns the image manifest, or `None` for an index.
    #[must_use]
    pub fn image(&self) -> Option<&ImageManifest> {
        match &self.document {
            Document::Manifest(manifest) => Some(manifest),
            Document::Index(_) => None,
        }
    }

    /// Returns the index, or `None` for an image manifest.
    #[must_use]
    pub fn index(&self) -> Option<&ImageIndex> {
        match &self.document {
            Document::Index(index) => Some(index),
            Document::Manifest(_) => None,
        }
    }

    /// Returns the document's `subject` descriptor.
    #[must_use]
    pub fn subject(&self) -> Option<&Descriptor> {
        match &self.document {
            Document::Manifest(manifest) => manifest.subject.as_ref(),
            Document::Index(index) => index.subject.as_ref(),
        }
    }

    /// Returns the artifact type as the referrers API reports it: `artifactType`, or else the
    /// config's media type.
    #[must_use]
    pub fn artifact_type(&self) -> Option<&str> {
        match &self.document {
            Document::Manifest(manifest) => {
                Some(manifest.artifact_type.as_deref().unwrap_or(&manifest.config.media_type))
            }
            Document::Index(index) => index.artifact_type.as_deref(),
        }
    }

    /// Returns the document's annotations.
    #[must_use]
    pub fn annotations(&self) -> &BTreeMap<String, String> {
        match &self.document {
            Document::Manifest(manifest) => &manifest.annotations,
            Document::Index(index) => &index.annotations,
        }
    }

    /// Returns a manifest's config and layers, or an index's manifests. Excludes the subject.
    pub fn children(&self) -> impl Iterator<Item = &Descriptor> {
        let (config, rest) = match &self.document {
            Document::Manifest(manifest) => (Some(&manifest.config), &manifest.layers),
            Document::Index(index) => (None, &index.manifests),
        };
        config.into_iter().chain(rest)
    }

    /// Returns a descriptor for this document.
    #[must_use]
    pub fn descriptor(&self) -> Descriptor {
        Descriptor::new(self.media_type.clone(), self.digest, self.raw.len() as u64)
    }
}

/// Estimates the number of entries for which parsing a JSON document allocates memory.
#[must_use]
pub fn weight(json: &[u8]) -> usize {
    let mut total = 0;
    let mut in_string = false;
    let mut bytes = json.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        match (byte, in_string) {
            (b'"', _) => in_string = !in_string,
            (b'\\', true) => {
                bytes.next();
            }
            (b',', false) => total += 1,
            (b'[' | b'{', false) if !matches!(bytes.peek(), Some(b']' | b'}')) => total += COLLECTION_WEIGHT,
            _ => {}
        }
    }
    total
}

/// The fields used to detect a document's type.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Shape {
    #[serde(default)]
    schema_version: Value,
    #[serde(default)]
    media_type: Option<String>,
    config: Option<Value>,
    layers: Option<Value>,
    manifests: Option<Value>,
    fs_layers: Option<Value>,
}

impl Shape {
    /// Rejects documents that different clients could interpret as different types
    /// (CVE-2021-41190).
    fn refuse_two_readings(&self, digest: Digest) -> Result<(), ManifestError> {
        let pairs = [
            ("manifests", &self.manifests, "config", &self.config),
            ("manifests", &self.manifests, "layers", &self.layers),
            ("fsLayers", &self.fs_layers, "layers", &self.layers),
            ("fsLayers", &self.fs_layers, "manifests", &self.manifests),
        ];
        for (first, a, second, b) in pairs {
            if a.is_some() && b.is_some() {
                return Err(ManifestError::Ambiguous { digest, first, second });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = r#"{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"sha256:b5b2b2c507a0944348e0303114d8d93aaaa081732b86451d9bce1f432a537bc7","size":7023}"#;
    const LAYER: &str = r#"{"mediaType":"application/vnd.oci.image.layer.v1.tar+gzip","digest":"sha256:9834876dcfb05cb167a5c24953eba58c4ac89b1adf57f28f2f9d09af107ee8f0","size":32654}"#;

    fn manifest(extra: &str) -> Vec<u8> {
        format!(r#"{{"schemaVersion":2,{extra}"config":{CONFIG},"layers":[{LAYER}]}}"#).into_bytes()
    }

    #[test]
    fn manifest_preserves_bytes_and_exposes_children() {
        let raw = manifest(r#""mediaType":"application/vnd.oci.image.manifest.v1+json", "unknown": [1],"#);
        let parsed = Manifest::parse(raw.clone(), Some(media::OCI_MANIFEST)).unwrap();
        assert_eq!(parsed.raw(), raw);
        assert_eq!(parsed.digest(), &Digest::sha256(&raw));
        assert_eq!(parsed.children().count(), 2);
        assert!(parsed.image().unwrap().is_image());
        assert_eq!(parsed.artifact_type(), Some(media::OCI_CONFIG));
        assert_eq!(parsed.descriptor().size, raw.len() as u64);
    }

    #[test]
    fn the_entries_of_a_manifest_are_bounded_before_it_is_parsed() {
        let parse = |count| Manifest::parse(manifest(&format!(r#""x":[{}0],"#, r#"{"":0},"#.repeat(count))), None);
        assert!(parse(1000).unwrap().memory_bytes() > 500_000);
        assert!(matches!(parse(MANIFEST_WEIGHT_MAX / 9), Err(ManifestError::TooManyEntries { .. })));
    }

    #[test]
    fn missing_media_type_is_inferred_from_fields() {
        assert_eq!(Manifest::parse(manifest(""), None).unwrap().media_type(), media::OCI_MANIFEST);
        assert_eq!(Manifest::parse(manifest(""), Some("application/json")).unwrap().media_type(), media::OCI_MANIFEST);
        let index = br#"{"schemaVersion":2,"manifests":null}"#.to_vec();
        assert_eq!(Manifest::parse(index.clone(), Some(media::DOCKER_LIST)).unwrap().media_type(), media::DOCKER_LIST);
        let index = br#"{"schemaVersion":2,"manifests":[]}"#.to_vec();
        assert_eq!(Manifest::parse(index, None).unwrap().media_type(), media::OCI_INDEX);
    }

    #[test]
    fn type_confusion_is_refused() {
        let both = format!(r#"{{"schemaVersion":2,"config":{CONFIG},"layers":[],"manifests":[]}}"#).into_bytes();
        assert!(matches!(Manifest::parse(both, None), Err(ManifestError::Ambiguous { .. })));
        let old = br#"{"schemaVersion":2,"manifests":[],"fsLayers":[]}"#.to_vec();
        assert!(matches!(Manifest::parse(old, None), Err(ManifestError::Ambiguous { .. })));
        assert!(matches!(
            Manifest::parse(manifest(r#""mediaType":"application/vnd.oci.image.index.v1+json","#), None),
            Err(ManifestError::Json { .. })
        ));
        assert!(matches!(
            Manifest::parse(
                manifest(r#""mediaType":"application/vnd.oci.image.manifest.v1+json","#),
                Some(media::DOCKER_MANIFEST)
            ),
            Err(ManifestError::TypeMismatch { .. })
        ));
        assert!(matches!(
            Manifest::parse(manifest(r#""mediaType":"text/plain","#), None),
            Err(ManifestError::UnknownType { .. })
        ));
        let twice = manifest(r#""config":{},"#);
        assert!(Manifest::parse(twice, None).is_err());
        let schema1 = br#"{"schemaVersion":1,"fsLayers":[]}"#.to_vec();
        assert!(matches!(Manifest::parse(schema1, None), Err(ManifestError::Schema { .. })));
        let huge = vec![b' '; usize::try_from(MANIFEST_BYTES_MAX).unwrap() + 1];
        assert!(matches!(Manifest::parse(huge, None), Err(ManifestError::TooLarge { .. })));
    }

    #[test]
    fn an_index_selects_by_platform_and_passes_over_attestations() {
        let child = |hex: char, platform: &str| {
            let digest = format!("sha256:{}", hex.to_string().repeat(64)).parse().unwrap();
            let mut descriptor = Descriptor::new(media::OCI_MANIFEST, digest, 1);
            descriptor.platform = Some(serde_json::from_str(platform).unwrap());
            descriptor
        };
        let index = ImageIndex::new(vec![
            child('a', r#"{"os":"unknown","architecture":"unknown"}"#),
            child('b', r#"{"os":"linux","architecture":"arm64","variant":"v8"}"#),
            child('c', r#"{"os":"linux","architecture":"amd64"}"#),
        ]);
        let pick = |text: &str| index.select(&text.parse().unwrap()).map(|child| child.digest.short());
        assert_eq!(pick("linux/amd64").as_deref(), Some("cccccccccccc"));
        assert_eq!(pick("linux/arm64").as_deref(), Some("bbbbbbbbbbbb"));
        assert_eq!(pick("linux/s390x"), None);
    }

    proptest::proptest! {
        #![proptest_config(proptest::prelude::ProptestConfig::with_cases(512))]
        #[test]
        fn corrupted_documents_parse_unambiguously_or_fail(
            which in 0usize..2,
            damage in proptest::collection::vec(
                (proptest::prelude::any::<proptest::sample::Index>(), proptest::sample::select(b"{}[]\",:019aAs-/ nul\\".to_vec())), 0..6),
            declared in proptest::option::of(proptest::sample::select(vec![
                media::OCI_MANIFEST,
                media::OCI_INDEX,
                media::DOCKER_MANIFEST,
                media::DOCKER_LIST,
            ])),
        ) {
            let digest = Digest::sha256(b"x");
            let blob = |kind: &str| format!(r#"{{"mediaType":"{kind}","digest":"{digest}","size":7}}"#);
            let mut raw = match which {
                0 => format!(
                    r#"{{"schemaVersion":2,"mediaType":"{}","config":{},"layers":[{}]}}"#,
                    media::OCI_MANIFEST, blob(media::OCI_CONFIG), blob(media::OCI_LAYER_GZIP)
                ),
                _ => format!(
                    r#"{{"schemaVersion":2,"mediaType":"{}","manifests":[{}]}}"#,
                    media::OCI_INDEX, blob(media::OCI_MANIFEST)
                ),
            }
            .into_bytes();
            for (place, byte) in damage {
                let place = place.index(raw.len());
                raw[place] = byte;
            }
            if let Ok(manifest) = Manifest::parse(raw.clone(), declared) {
                proptest::prop_assert_eq!(manifest.raw(), raw.as_slice());
                proptest::prop_assert!(manifest.digest().matches(&raw));
                proptest::prop_assert_ne!(manifest.image().is_some(), manifest.index().is_some());
                if let Some(declared) = declared {
                    proptest::prop_assert_eq!(manifest.media_type(), declared);
                }
            }
        }
    }
}
