//! Package URLs, which name packages and images in attestations.

use super::packages::{Distribution, Package};
use oci::{Platform, Reference};

/// Returns the URL of an installed package, such as `pkg:deb/debian/bash@5.2?arch=amd64`.
#[must_use]
pub(super) fn package(package: &Package, distribution: &Distribution) -> String {
    let Distribution { id, version: release } = distribution;
    let namespace = match (id.as_str(), package.kind) {
        ("", "deb") => "debian",
        ("", "apk") => "alpine",
        ("", _) => "unknown",
        ("rhel", _) => "redhat",
        (id, _) => id,
    };
    let distro = if release.is_empty() { id.clone() } else { format!("{id}-{release}") };
    let epoch = package.epoch.map(|epoch| epoch.to_string()).unwrap_or_default();
    let upstream = if package.source == package.name { "" } else { &package.source };
    let qualifiers =
        [("arch", package.architecture.as_str()), ("distro", &distro), ("epoch", &epoch), ("upstream", upstream)];
    url(package.kind, &[&namespace.to_lowercase(), &package.name], &package.version, &qualifiers)
}

/// Returns the URL of an image as BuildKit writes it: `pkg:docker/NAME@TAG?platform=…`.
#[must_use]
pub(super) fn image(name: &Reference, platform: &Platform) -> String {
    let digest = name.digest().map(ToString::to_string).unwrap_or_default();
    let qualifiers = [("digest", digest.as_str()), ("platform", &platform.to_string())];
    url("docker", &name.familiar_name().split('/').collect::<Vec<_>>(), name.tag().unwrap_or_default(), &qualifiers)
}

/// `qualifiers` are sorted by key. Empty ones are left out, like an empty version.
fn url(kind: &str, path: &[&str], version: &str, qualifiers: &[(&str, &str)]) -> String {
    let path: Vec<_> = path.iter().map(|part| encode(part)).collect();
    let mut url = format!("pkg:{kind}/{}", path.join("/"));
    if !version.is_empty() {
        url += &format!("@{}", encode(version));
    }
    for (index, (key, value)) in qualifiers.iter().filter(|(_, value)| !value.is_empty()).enumerate() {
        url += &format!("{}{key}={}", if index == 0 { '?' } else { '&' }, encode(value));
    }
    url
}

fn encode(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_~:".contains(&byte);
    text.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
