//! Enforces the image trust policy in `containers/policy.json`, including cosign signatures.
//!
//! Supports `insecureAcceptAnything`, `reject` and `sigstoreSigned` with a local key. Any other
//! requirement rejects the image. No transparency log or certificate authority is contacted.
//! Payloads use the "simple signing" format of containers/image.

use crate::remote::{self, client::Repository};
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use oci::manifest::{Manifest, media};
use oci::reference::Reference;
use ring::signature::{ECDSA_P256_SHA256_ASN1, ED25519, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Maximum size of a policy or key file, in bytes.
const FILE_MAX: u64 = 1 << 20;
/// Maximum size of a signed payload, in bytes.
const PAYLOAD_MAX: u64 = 1 << 20;
/// Maximum number of signatures checked per image.
const SIGNATURES_MAX: usize = 64;
/// cosign's layer type for a signed payload.
const PAYLOAD_TYPE: &str = "application/vnd.dev.cosign.simplesigning.v1+json";
/// cosign's artifact type when signatures are referrers.
const ARTIFACT_TYPE: &str = "application/vnd.dev.cosign.artifact.sig.v1+json";
/// The annotation that holds the base64-encoded signature.
const SIGNATURE: &str = "dev.cosignproject.cosign/signature";

/// A policy file.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    default: Vec<Requirement>,
    #[serde(default)]
    transports: BTreeMap<String, BTreeMap<String, Vec<Requirement>>>,
    #[serde(skip)]
    path: PathBuf,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Requirement {
    #[serde(rename = "type")]
    kind: String,
    key_path: Option<PathBuf>,
    key_paths: Option<Vec<PathBuf>>,
    key_data: Option<String>,
    signed_identity: Option<Identity>,
    /// Unrecognized JSON fields. If a signature requirement has such fields, the image is rejected,
    /// because ignoring them could weaken the policy.
    #[serde(flatten)]
    rest: BTreeMap<String, serde_json::Value>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Identity {
    #[serde(rename = "type")]
    kind: String,
    docker_reference: Option<String>,
    docker_repository: Option<String>,
    prefix: Option<String>,
    signed_prefix: Option<String>,
}

/// A policy violation, or an error from loading or evaluating the policy.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// The policy file or a key file is unreadable or invalid.
    #[error("failed to use {}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    /// A `reject` rule matches the image.
    #[error("{} rejects it (rule for {scope})", path.display())]
    Rejected {
        path: PathBuf,
        /// The scope of the policy rule that matched the image, such as a repository name.
        scope: String,
    },
    /// The matching rule has an unsupported requirement.
    #[error("{} asks for `{kind}` (rule for {scope}), which is not supported", path.display())]
    Unsupported {
        path: PathBuf,
        /// The scope of the policy rule that matched the image, such as a repository name.
        scope: String,
        /// The unsupported requirement type.
        kind: String,
    },
    /// No signature satisfies the rule.
    #[error("{digest} has no signature that {} accepts (rule for {scope}): {reason}", path.display())]
    Unsigned {
        digest: String,
        path: PathBuf,
        /// The scope of the policy rule that matched the image, such as a repository name.
        scope: String,
        reason: String,
    },
    /// Fetching the signatures from the registry failed.
    #[error("failed to fetch the signatures of {digest}")]
    Remote { digest: String, source: Box<remote::Error> },
}

impl Policy {
    /// Reads a policy file.
    pub fn read(path: &Path) -> Result<Self, PolicyError> {
        let text = read(path)?;
        let mut policy: Self = serde_json::from_str(&text)
            .map_err(|error| PolicyError::File { path: path.to_owned(), reason: error.to_string() })?;
        path.clone_into(&mut policy.path);
        if policy.default.is_empty() {
            return Err(PolicyError::File { path: path.to_owned(), reason: "`default` is empty".to_owned() });
        }
        Ok(policy)
    }

    /// Reads the user's or the host's policy (`containers/policy.json`); `None` when there is none.
    pub fn of_host(env: impl Fn(&str) -> Option<String>) -> Result<Option<Self>, PolicyError> {
        let home =
            env("XDG_CONFIG_HOME").map(PathBuf::from).or_else(|| env("HOME").map(|h| Path::new(&h).join(".config")));
        // `HOME` may be that of another user.
        let own = home.filter(|home| home.join("containers").is_dir()).map(|home| home.join("containers/policy.json"));
        let host = PathBuf::from("/etc/containers/policy.json");
        let found = own.into_iter().chain([host]).find(|path| path.try_exists().unwrap_or(true));
        found.map(|path| Self::read(&path)).transpose()
    }

    /// Returns the policy rule that applies to an image, and the name of that rule's scope.
    /// `scopes` lists the candidates from most to least specific, and the first one configured for
    /// `transport` is used. If none is configured, the policy's `default` rule applies.
    fn rule(&self, transport: &str, scopes: Vec<String>) -> (String, &[Requirement]) {
        if let Some(rules) = self.transports.get(transport) {
            for scope in scopes {
                if let Some(rule) = rules.get(&scope) {
                    return (if scope.is_empty() { transport.to_owned() } else { scope }, rule);
                }
            }
        }
        ("default".to_owned(), &self.default)
    }

    /// Checks an image from a local archive, directory or store against the policy. Signatures can
    /// only be fetched from a registry, so the image is rejected if its rule requires one.
    pub fn check_local(&self, local: Local<'_>) -> Result<(), PolicyError> {
        let (transport, scopes) = local.scopes();
        let (scope, rule) = self.rule(transport, scopes);
        for requirement in rule {
            match requirement.kind.as_str() {
                "insecureAcceptAnything" => {}
                "reject" => return Err(PolicyError::Rejected { path: self.path.clone(), scope }),
                kind => {
                    let kind = format!("{kind} for {transport}");
                    return Err(PolicyError::Unsupported { path: self.path.clone(), scope, kind });
                }
            }
        }
        if rule.is_empty() {
            return Err(PolicyError::Rejected { path: self.path.clone(), scope });
        }
        Ok(())
    }

    /// Returns `true` if the policy accepts this image unconditionally, so that no signatures have
    /// to be fetched from its registry.
    #[must_use]
    pub fn accepts_unconditionally(&self, reference: &Reference) -> bool {
        let (_, rule) = self.rule("docker", scopes_of(reference));
        !rule.is_empty() && rule.iter().all(|requirement| requirement.kind == "insecureAcceptAnything")
    }

    /// Checks that an image from `repository` meets every requirement of the matching rule.
    pub async fn check(
        &self,
        reference: &Reference,
        digest: &Digest,
        repository: &Repository,
    ) -> Result<(), PolicyError> {
        let (scope, rule) = self.rule("docker", scopes_of(reference));
        let mut signatures = None;
        for requirement in rule {
            match requirement.kind.as_str() {
                "insecureAcceptAnything" => {}
                "reject" => return Err(PolicyError::Rejected { path: self.path.clone(), scope }),
                "sigstoreSigned" if requirement.rest.is_empty() => {
                    if signatures.is_none() {
                        let found = signatures_of(digest, repository).await;
                        let digest = digest.to_string();
                        signatures =
                            Some(found.map_err(|source| PolicyError::Remote { digest, source: Box::new(source) })?);
                    }
                    let found = signatures.as_deref().unwrap_or_default();
                    requirement.judge(reference, digest, found)?.map_err(|reason| PolicyError::Unsigned {
                        digest: digest.to_string(),
                        path: self.path.clone(),
                        scope: scope.clone(),
                        reason,
                    })?;
                }
                kind => {
                    let parts: Vec<_> = requirement.rest.keys().map(String::as_str).collect();
                    let kind =
                        if parts.is_empty() { kind.to_owned() } else { format!("{kind} with {}", parts.join(", ")) };
                    return Err(PolicyError::Unsupported { path: self.path.clone(), scope, kind });
                }
            }
        }
        if rule.is_empty() {
            return Err(PolicyError::Rejected { path: self.path.clone(), scope });
        }
        Ok(())
    }
}

/// A local image source. Each variant is a transport of containers-policy.json(5).
#[derive(Debug, Clone, Copy)]
pub enum Local<'a> {
    /// `oci:DIRECTORY[:NAME]`.
    Layout(&'a Path, Option<&'a str>),
    /// `oci-archive:FILE[:NAME]`.
    OciArchive(&'a Path, Option<&'a str>),
    /// A docker archive. The policy has one rule for all docker archives and cannot select by path.
    DockerArchive,
    /// `dir:DIRECTORY`.
    Dir(&'a Path),
    /// The local store, with the image's name if it has one.
    Store(Option<&'a Reference>),
}

impl Local<'_> {
    /// Returns the keys under which `policy.json` may have a rule for this source: the transport
    /// name, and the candidate scopes from most to least specific.
    fn scopes(&self) -> (&'static str, Vec<String>) {
        let below = |path: &Path, name: Option<&str>| {
            // Canonicalize the path, because `policy.json` identifies local sources by absolute
            // paths without symlinks.
            let path =
                std::fs::canonicalize(path).or_else(|_| std::path::absolute(path)).unwrap_or_else(|_| path.to_owned());
            let named = name.map(|name| format!("{}:{name}", path.display()));
            let parents = path.ancestors().filter(|parent| parent.parent().is_some());
            let parents = parents.map(|parent| parent.display().to_string());
            named.into_iter().chain(parents).chain([String::new()]).collect()
        };
        match self {
            Self::Layout(path, name) => ("oci", below(path, *name)),
            Self::OciArchive(path, name) => ("oci-archive", below(path, *name)),
            Self::DockerArchive => ("docker-archive", vec![String::new()]),
            Self::Dir(path) => ("dir", below(path, None)),
            Self::Store(name) => ("containers-storage", name.map_or_else(|| vec![String::new()], scopes_of)),
        }
    }
}

/// An unverified image signature.
#[derive(Debug, Clone)]
pub(crate) struct Signature {
    payload: Vec<u8>,
    bytes: Vec<u8>,
}

impl Requirement {
    /// Checks that one of the signatures in `found` satisfies this policy requirement. The outer
    /// error means that a configured public key cannot be used. The inner error explains why no
    /// signature matched.
    fn judge(
        &self,
        reference: &Reference,
        digest: &Digest,
        found: &[Signature],
    ) -> Result<Result<(), String>, PolicyError> {
        let keys = self.keys()?;
        if found.is_empty() {
            return Ok(Err("it is not signed".to_owned()));
        }
        let mut reason = "no signature was made with the key".to_owned();
        for signature in found {
            if !keys.iter().any(|key| key.verifies(&signature.payload, &signature.bytes)) {
                continue;
            }
            match statement(&signature.payload) {
                Some((signed, _)) if signed != *digest => reason = format!("the signature is for {signed}"),
                Some((_, name)) if identity_fits(self.signed_identity.as_ref(), reference, &name) => return Ok(Ok(())),
                Some((_, name)) => reason = format!("the signature is for the name {name:.200}"),
                None => reason = "the signed statement is not valid".to_owned(),
            }
        }
        Ok(Err(reason))
    }

    fn keys(&self) -> Result<Vec<Key>, PolicyError> {
        let mut keys = Vec::new();
        for path in self.key_path.iter().chain(self.key_paths.iter().flatten()) {
            let bad = |reason: &str| PolicyError::File { path: path.clone(), reason: reason.to_owned() };
            keys.push(
                Key::parse(&read(path)?).ok_or_else(|| bad("it is not a PEM public key of ECDSA P-256 or Ed25519"))?,
            );
        }
        if let Some(data) = &self.key_data {
            let bad = || PolicyError::File {
                path: "keyData".into(),
                reason: "it is not a base64-encoded PEM public key".into(),
            };
            let pem = decode(data).and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(bad)?;
            keys.push(Key::parse(&pem).ok_or_else(bad)?);
        }
        if keys.is_empty() {
            let reason = "a sigstoreSigned rule needs keyPath, keyPaths or keyData".to_owned();
            return Err(PolicyError::File { path: "policy".into(), reason });
        }
        Ok(keys)
    }
}

/// A public key.
struct Key {
    algorithm: &'static dyn VerificationAlgorithm,
    point: Vec<u8>,
}

impl Key {
    /// Parses a PEM `PUBLIC KEY` (RFC 5280 SubjectPublicKeyInfo) for ECDSA P-256 or Ed25519. No
    /// ASN.1 parser is needed, because the DER encoding of each key type starts with a fixed
    /// prefix.
    fn parse(pem: &str) -> Option<Self> {
        const P256: &[u8] = &[
            0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48,
            0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
        ];
        const ED: &[u8] = &[0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
        let body = pem.split_once("-----BEGIN PUBLIC KEY-----")?.1.split_once("-----END PUBLIC KEY-----")?.0;
        let der = decode(&body.chars().filter(|c| !c.is_whitespace()).collect::<String>())?;
        match (der.strip_prefix(P256), der.strip_prefix(ED)) {
            (Some(point), _) if point.len() == 65 => {
                Some(Self { algorithm: &ECDSA_P256_SHA256_ASN1, point: point.to_vec() })
            }
            (_, Some(point)) if point.len() == 32 => Some(Self { algorithm: &ED25519, point: point.to_vec() }),
            _ => None,
        }
    }

    fn verifies(&self, payload: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(self.algorithm, &self.point).verify(payload, signature).is_ok()
    }
}

/// Extracts the manifest digest and image name from a signed payload.
fn statement(payload: &[u8]) -> Option<(Digest, String)> {
    let document: serde_json::Value = serde_json::from_slice(payload).ok()?;
    let critical = document.get("critical")?;
    if critical.get("type")?.as_str()? != "cosign container image signature" {
        return None;
    }
    let digest = critical.pointer("/image/docker-manifest-digest")?.as_str()?.parse().ok()?;
    Some((digest, critical.pointer("/identity/docker-reference")?.as_str()?.to_owned()))
}

/// Returns `true` if the signed name matches `reference` under the policy's `signedIdentity` rule,
/// which defaults to `matchRepoDigestOrExact`.
fn identity_fits(identity: Option<&Identity>, reference: &Reference, signed: &str) -> bool {
    let Ok(named) = signed.parse::<Reference>() else { return false };
    // The image name in the signature must include the requested tag. If the image was requested by
    // digest, a matching repository name is enough.
    let exact = |name: &str| has_tag(signed) && named.tag() == reference.tag() && named.name() == name;
    let digest_or_exact = |name: &str| match reference.digest() {
        Some(_) => named.name() == name,
        None => exact(name),
    };
    let name = reference.name();
    let Some(identity) = identity else { return digest_or_exact(&name) };
    match identity.kind.as_str() {
        "matchExact" => exact(&name),
        "matchRepoDigestOrExact" => digest_or_exact(&name),
        "matchRepository" => named.name() == name,
        "exactReference" => identity.docker_reference.as_deref() == Some(signed),
        "exactRepository" => {
            let wanted = identity.docker_repository.as_deref().and_then(|text| text.parse::<Reference>().ok());
            wanted.is_some_and(|wanted| wanted.name() == named.name())
        }
        // Replace `prefix` in the requested image name with `signed_prefix`, then compare the
        // result with the signed name as `matchRepoDigestOrExact` does.
        "remapIdentity" => {
            let (Some(prefix), Some(new)) = (&identity.prefix, &identity.signed_prefix) else { return false };
            let rest = name.strip_prefix(prefix.as_str()).filter(|rest| rest.is_empty() || rest.starts_with('/'));
            match rest {
                Some(rest) => digest_or_exact(&format!("{new}{rest}")),
                None => digest_or_exact(&name),
            }
        }
        _ => false,
    }
}

fn has_tag(signed: &str) -> bool {
    signed.rsplit('/').next().is_some_and(|last| last.split('@').next().is_some_and(|name| name.contains(':')))
}

/// Returns the policy scopes of a reference, most specific first: name with tag or digest,
/// repository, each namespace, host, and wildcard domains.
fn scopes_of(reference: &Reference) -> Vec<String> {
    let name = reference.name();
    let mut scopes = vec![format!("{name}:{}", reference.tag().unwrap_or_default())];
    scopes.extend(reference.digest().map(|digest| format!("{name}@{digest}")));
    let mut path = name.as_str();
    loop {
        scopes.push(path.to_owned());
        match path.rsplit_once('/') {
            Some((parent, _)) => path = parent,
            None => break,
        }
    }
    let host = reference.registry().split(':').next().unwrap_or_default();
    let mut rest = host;
    while let Some((_, parent)) = rest.split_once('.') {
        scopes.push(format!("*.{parent}"));
        rest = parent;
    }
    scopes.push(String::new());
    scopes
}

/// Fetches cosign signatures from the tag `ALG-HEX.sig` and from the image's referrers.
async fn signatures_of(digest: &Digest, repository: &Repository) -> remote::Result<Vec<Signature>> {
    let mut manifests = Vec::new();
    match repository.manifest(&format!("{}-{}.sig", digest.algorithm().name(), digest.hex())).await {
        Ok(manifest) => manifests.push(manifest),
        Err(error) if error.is_not_found() => {}
        Err(error) => return Err(error),
    }
    let fits =
        |one: &&Descriptor| one.artifact_type.as_deref() == Some(ARTIFACT_TYPE) && media::is_manifest(&one.media_type);
    // Treat a failed referrers request as "no referrers". Registries that lack the referrers API
    // may answer it with arbitrary errors.
    let referrers = repository.referrers(digest).await.unwrap_or_default();
    for referrer in referrers.iter().filter(fits).take(SIGNATURES_MAX) {
        manifests.push(repository.manifest(&referrer.digest.to_string()).await?);
    }
    let mut signatures = Vec::new();
    for layer in manifests.iter().filter_map(Manifest::image).flat_map(|image| &image.layers) {
        let Some(bytes) = layer.annotations.get(SIGNATURE).and_then(|text| decode(text)) else { continue };
        if layer.media_type != PAYLOAD_TYPE || layer.size > PAYLOAD_MAX || signatures.len() >= SIGNATURES_MAX {
            continue;
        }
        let payload = repository.small_blob(layer, PAYLOAD_MAX).await?.to_vec();
        signatures.push(Signature { payload, bytes });
    }
    Ok(signatures)
}

fn decode(text: &str) -> Option<Vec<u8>> {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.decode(text.trim()).ok()
}

fn read(path: &Path) -> Result<String, PolicyError> {
    let bad = |reason: String| PolicyError::File { path: path.to_owned(), reason };
    let size = std::fs::metadata(path).map_err(|error| bad(error.to_string()))?.len();
    if size > FILE_MAX {
        return Err(bad(format!("it is larger than {FILE_MAX} bytes")));
    }
    std::fs::read_to_string(path).map_err(|error| bad(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine as _;
    use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _};

    fn pem(prefix: &[u8], point: &[u8]) -> String {
        let der = [prefix, point].concat();
        let text = base64::engine::general_purpose::STANDARD.encode(der);
        format!("-----BEGIN PUBLIC KEY-----\n{text}\n-----END PUBLIC KEY-----\n")
    }

    fn payload(digest: &Digest, name: &str) -> Vec<u8> {
        serde_json::json!({"critical": {"identity": {"docker-reference": name}, "image": {"docker-manifest-digest": digest.to_string()},
            "type": "cosign container image signature"}, "optional": null})
        .to_string()
        .into_bytes()
    }

    fn requirement(pem: &str, identity: &str) -> Requirement {
        let data = base64::engine::general_purpose::STANDARD.encode(pem);
        serde_json::from_str(&format!(r#"{{"type":"sigstoreSigned","keyData":"{data}"{identity}}}"#)).unwrap()
    }

    const REPOSITORY: &str = r#","signedIdentity":{"type":"matchRepository"}"#;

    #[test]
    fn signatures_of_both_algorithms_are_verified() {
        let random = ring::rand::SystemRandom::new();
        let digest = Digest::sha256(b"image");
        let reference: Reference = "r.example/a/b:1".parse().unwrap();
        let claim = payload(&digest, "r.example/a/b");
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random).unwrap();
        let ecdsa = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, pkcs8.as_ref(), &random).unwrap();
        let prefix = [
            0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48,
            0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
        ];
        let key = pem(&prefix, ecdsa.public_key().as_ref());
        let good = Signature { payload: claim.clone(), bytes: ecdsa.sign(&random, &claim).unwrap().as_ref().to_vec() };
        let judge =
            |rule: &Requirement, digest: &Digest, all: &[Signature]| rule.judge(&reference, digest, all).unwrap();
        let rule = requirement(&key, REPOSITORY);
        assert_eq!(judge(&rule, &digest, std::slice::from_ref(&good)), Ok(()));
        assert!(
            judge(&rule, &Digest::sha256(b"other"), std::slice::from_ref(&good)).unwrap_err().contains("is for sha256")
        );
        assert!(judge(&rule, &digest, &[]).unwrap_err().contains("not signed"));
        // By default, the image name in a signature must include the tag. This signature names only
        // the repository, as those made by cosign do, so it must be rejected.
        assert!(
            judge(&requirement(&key, ""), &digest, std::slice::from_ref(&good)).unwrap_err().contains("for the name")
        );
        let mut forged = good.clone();
        forged.payload = payload(&digest, "r.example/a/c");
        assert!(judge(&rule, &digest, &[forged]).unwrap_err().contains("no signature was made with the key"));

        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&random).unwrap();
        let ed = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).unwrap();
        let key =
            pem(&[0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00], ed.public_key().as_ref());
        let signed = Signature { payload: claim.clone(), bytes: ed.sign(&claim).as_ref().to_vec() };
        assert_eq!(judge(&requirement(&key, REPOSITORY), &digest, &[good, signed]), Ok(()));
    }

    #[test]
    fn the_most_specific_scope_decides() {
        let policy: Policy = serde_json::from_str(
            r#"{"default":[{"type":"reject"}],"transports":{"docker":{"r.example/a":[{"type":"insecureAcceptAnything"}],
                "*.corp.example":[{"type":"insecureAcceptAnything"}],"r.example/a/x:1":[{"type":"signedBy","keyType":"GPGKeys"}]}}}"#,
        )
        .unwrap();
        let scope = |text: &str| policy.rule("docker", scopes_of(&text.parse().unwrap())).0;
        assert_eq!(scope("r.example/a/b/c"), "r.example/a");
        assert_eq!(scope("r.example/a/x:1"), "r.example/a/x:1");
        assert_eq!(scope("r.example/b"), "default");
        assert_eq!(scope("x.y.corp.example:5000/b"), "*.corp.example");
    }

    #[test]
    fn a_remapped_name_still_needs_a_signed_tag() {
        let identity: Identity =
            serde_json::from_str(r#"{"type":"remapIdentity","prefix":"mirror.example/x","signedPrefix":"r.example"}"#)
                .unwrap();
        let fits = |requested: &str, signed: &str| identity_fits(Some(&identity), &requested.parse().unwrap(), signed);
        assert!(fits("mirror.example/x/a:2", "r.example/a:2"));
        assert!(!fits("mirror.example/x/a:2", "r.example/a:1"), "an old tag's signature");
        assert!(!fits("mirror.example/x/a:2", "r.example/a"));
        let digest = format!("mirror.example/x/a@{}", Digest::sha256(b"a"));
        assert!(fits(&digest, "r.example/a:1"));
        assert!(!fits(&digest, "r.example/b:1"));
        assert!(fits("other.example/a:2", "other.example/a:2"));
        assert!(!fits("other.example/a:2", "other.example/a:1"));
    }

    #[test]
    fn an_unusable_policy_is_refused() {
        assert!(serde_json::from_str::<Policy>(r#"{"default":[{"type":"reject"}],"surprise":1}"#).is_err());
        assert!(Key::parse("-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----").is_none());
    }
}
