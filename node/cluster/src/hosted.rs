//! The rows of the table `registry`, which name the images that the mesh's own registry hosts.
//!
//! The row `settings` is a [`Settings`]. The rows `REPOSITORY:TAG` and `REPOSITORY:@DIGEST` are
//! each an [`Entry`]. Blobs have no rows, because the members that hold them are asked instead.

use base::tables::{Format, Ids, Owner, Record, require};
use oci::{Descriptor, Digest, Reference};
use p2p::Mesh;
use p2p::mesh::Error;
use p2p::table::{Key, Table};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use text::time::Nanos;

/// The version of all rows of the table.
pub const VERSION: u32 = 1;
/// The id of the only row of [`SETTINGS`].
pub const SETTINGS_ID: &str = "settings";

/// The host name that the registry always has in the names of images. It is in no DNS.
pub const OWN_HOST: &str = "images.mesh";

/// The settings of the registry.
pub static SETTINGS: Record<Settings> = Record {
    table: Table::REGISTRY,
    ids: Ids::Matching(|id| id == SETTINGS_ID),
    format: Format::JSON,
    check: |_, row| require(row.v == VERSION, "it has another version"),
    owner: Owner::User,
};

/// The tags and manifests, by [`tag_id`] and [`manifest_id`].
pub static ENTRIES: Record<Entry> = Record {
    table: Table::REGISTRY,
    ids: Ids::Matching(|id| id.contains(':')),
    format: Format::JSON,
    check: |_, row| require(row.v == VERSION, "it has another version"),
    owner: Owner::User,
};

/// The settings of the registry. They outlast `registry disable`, because its images do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub v: u32,
    pub host: String,
    /// The earlier host names, which services may still have in the names of their images.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_hosts: BTreeSet<String>,
    pub is_enabled: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheSettings>,
}

/// The settings of each member's pull-through cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheSettings {
    pub origins: Vec<String>,
    pub bytes: u64,
}

impl Settings {
    /// Returns the settings, or `None` if the registry was neither enabled nor used by a deploy.
    pub async fn read(mesh: &Mesh) -> Result<Option<Self>, Error> {
        SETTINGS.get(mesh, SETTINGS_ID).await
    }

    /// Returns true if `registry`, as `HOST[:PORT]`, is this one.
    pub fn is_host(&self, registry: &str) -> bool {
        names_host(registry, &self.host)
    }
}

/// Returns the repository of an image that has a present or former host name of the registry.
pub fn repository_of(settings: Option<&Settings>, image: &Reference) -> Option<String> {
    let chosen = settings.into_iter().flat_map(|own| own.former_hosts.iter().chain([&own.host]));
    let mut hosts = chosen.map(String::as_str).chain([OWN_HOST]);
    hosts.any(|host| names_host(image.registry(), host)).then(|| image.repository().to_owned())
}

fn names_host(registry: &str, host: &str) -> bool {
    registry.to_ascii_lowercase().strip_prefix(host).is_some_and(|port| matches!(port, "" | ":80" | ":443"))
}

/// A manifest of a repository. The row of a tag lists its manifest too, so that a tag survives a
/// concurrent deletion of the manifest's own row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub v: u32,
    pub digest: Digest,
    pub media_type: String,
    pub size: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Digest>,
    pub pushed: Nanos,
}

impl Entry {
    /// Returns the descriptor of the manifest.
    pub fn descriptor(&self) -> Descriptor {
        Descriptor::new(self.media_type.clone(), self.digest, self.size)
    }
}

/// Returns the id of a tag's row.
pub fn tag_id(repository: &str, tag: &str) -> String {
    format!("{repository}:{tag}")
}

/// Returns the id of a manifest's row.
pub fn manifest_id(repository: &str, digest: &Digest) -> String {
    tag_id(repository, &format!("@{digest}"))
}

/// Returns the repository that a row belongs to.
pub fn repository_in(key: &Key) -> Option<&str> {
    ENTRIES.id(key)?.split_once(':').map(|(repository, _)| repository)
}

/// The place of an image whose name has the registry's host name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hosted {
    pub repository: String,
    /// The manifest, unless the repository lacks the tag or digest.
    pub target: Option<Descriptor>,
}

/// Looks an image up in this node's rows. Returns `None` if it belongs to another registry.
pub async fn find(mesh: &Mesh, image: &str) -> Result<Option<Hosted>, Error> {
    let Ok(image) = image.parse::<Reference>() else { return Ok(None) };
    let repository = repository_of(Settings::read(mesh).await?.as_ref(), &image);
    let Some(repository) = repository else { return Ok(None) };
    let by_digest = image.digest().map(|digest| manifest_id(&repository, digest));
    let mut target = None;
    for id in by_digest.into_iter().chain([tag_id(&repository, image.tag().unwrap_or("latest"))]) {
        let entry = ENTRIES.get(mesh, &id).await?;
        let is_wanted = |entry: &Entry| image.digest().is_none_or(|own| *own == entry.digest);
        target = target.or_else(|| entry.filter(is_wanted).map(|entry| entry.descriptor()));
    }
    Ok(Some(Hosted { repository, target }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_name_with_a_port_of_the_route_means_the_registry() {
        let former_hosts = ["old.test".to_owned()].into();
        let settings = Settings { v: VERSION, host: "r.test".to_owned(), former_hosts, is_enabled: true, cache: None };
        let repository = |image: &str| repository_of(Some(&settings), &image.parse().unwrap());
        for image in ["r.test/a/b", "r.test:443/a/b:1", "r.test:80/a/b", "old.test/a/b", "images.mesh/a/b"] {
            assert_eq!(repository(image).as_deref(), Some("a/b"), "{image}");
        }
        for image in ["a/b", "r.test:5000/a/b", "r.test.example/a/b", "other.test/r.test/a"] {
            assert_eq!(repository(image), None, "{image}");
        }
    }
}
