//! A snapshot of a repository: its tags, its manifests and the references among them.

use image::repositories::Storage;
use kernel::sync::locked;
use oci::manifest::{MANIFEST_BYTES_MAX, Manifest};
use oci::{Descriptor, Digest};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};
use text::time::Nanos;

/// Maximum number of cached references, which take 20 MB. The cache starts anew when it is full.
const CACHED_MAX: usize = 250_000;

/// The references of a manifest.
#[derive(Debug, Default)]
pub(crate) struct References {
    /// The blobs and manifests that it needs, with their sizes.
    pub(crate) children: Vec<(Digest, u64)>,
    pub(crate) subject: Option<Digest>,
}

#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) descriptor: Descriptor,
    pub(crate) pushed: Nanos,
    pub(crate) references: Arc<References>,
}

#[derive(Debug)]
pub(crate) struct Tag {
    pub(crate) name: String,
    pub(crate) digest: Digest,
    pub(crate) pushed: Nanos,
}

#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub(crate) manifests: BTreeMap<Digest, Stored>,
    pub(crate) tags: Vec<Tag>,
    /// The manifests whose content this host lacks. Their references are unknown.
    pub(crate) missing: Vec<Digest>,
}

/// Reads snapshots, and remembers the references of manifests, which never change.
#[derive(Debug, Default)]
pub(crate) struct Reader(Mutex<Cache>);

#[derive(Debug, Default)]
struct Cache {
    references: HashMap<(Digest, String), Arc<References>>,
    count: usize,
}

impl Reader {
    pub(crate) fn read(&self, storage: &Storage, repository: &str) -> io::Result<Contents> {
        let mut contents = Contents::default();
        for (name, descriptor, pushed) in storage.dated_tags(repository)? {
            contents.tags.push(Tag { name, digest: descriptor.digest, pushed: nanos(pushed) });
        }
        for (descriptor, pushed) in storage.dated_manifests(repository)? {
            let references = self.references(storage, &descriptor)?;
            if references.is_none() {
                contents.missing.push(descriptor.digest);
            }
            let stored = Stored { descriptor, pushed: nanos(pushed), references: references.unwrap_or_default() };
            contents.manifests.insert(stored.descriptor.digest, stored);
        }
        Ok(contents)
    }

    /// Returns a manifest's references, or `None` if its content is missing or damaged.
    pub(crate) fn references(&self, storage: &Storage, descriptor: &Descriptor) -> io::Result<Option<Arc<References>>> {
        let key = (descriptor.digest, descriptor.media_type.clone());
        if let Some(known) = locked(&self.0).references.get(&key) {
            return Ok(Some(Arc::clone(known)));
        }
        let raw = image::source::read(&*storage.blobs, &key.0, MANIFEST_BYTES_MAX)?;
        let parsed = raw.and_then(|raw| Manifest::parse_with(raw, Some(&key.1), key.0.algorithm()).ok());
        let Some(manifest) = parsed.filter(|manifest| *manifest.digest() == key.0) else { return Ok(None) };
        let children = manifest.children().map(|child| (child.digest, child.size)).collect();
        let references = Arc::new(References { children, subject: manifest.subject().map(|subject| subject.digest) });
        let mut cache = locked(&self.0);
        if cache.count > CACHED_MAX {
            *cache = Cache::default();
        }
        cache.count += references.children.len() + 2;
        cache.references.insert(key, Arc::clone(&references));
        Ok(Some(references))
    }
}

fn nanos(time: SystemTime) -> Nanos {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}

/// Blobs and manifests with their sizes. Each counts once.
#[derive(Debug, Default)]
pub(crate) struct Sizes(pub(crate) HashMap<Digest, u64>);

impl Sizes {
    pub(crate) fn add(&mut self, blobs: impl IntoIterator<Item = (Digest, u64)>) {
        for (digest, size) in blobs {
            let known = self.0.entry(digest).or_default();
            *known = size.max(*known);
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.values().fold(0, |total, size| total.saturating_add(*size))
    }
}

impl Stored {
    /// Returns the manifest itself and its children, with their sizes.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (Digest, u64)> {
        self.references.children.iter().copied().chain([(self.descriptor.digest, self.descriptor.size)])
    }
}

impl Contents {
    /// Returns all manifests and the blobs that they need.
    pub(crate) fn sizes(&self) -> Sizes {
        let mut sizes = Sizes::default();
        sizes.add(self.manifests.values().flat_map(Stored::parts));
        sizes
    }

    /// Returns `roots` and everything that they need. `attached` leads from a manifest to further
    /// ones that belong to it.
    pub(crate) fn closure(
        &self,
        roots: impl IntoIterator<Item = Digest>,
        attached: &HashMap<Digest, Vec<Digest>>,
    ) -> BTreeSet<Digest> {
        let mut reached = BTreeSet::new();
        self.reach(roots.into_iter().collect(), attached, &mut reached);
        reached
    }

    /// Returns the position of the first image that is `part` or needs it. It visits each manifest
    /// once, however many images share it.
    pub(crate) fn first_needing(&self, mut images: impl Iterator<Item = Digest>, part: &Digest) -> Option<usize> {
        let mut reached = BTreeSet::new();
        images.position(|image| {
            self.reach(vec![image], &HashMap::new(), &mut reached);
            reached.contains(part)
        })
    }

    fn reach(&self, mut next: Vec<Digest>, attached: &HashMap<Digest, Vec<Digest>>, reached: &mut BTreeSet<Digest>) {
        while let Some(digest) = next.pop() {
            if reached.insert(digest) {
                next.extend(self.manifests.get(&digest).into_iter().flat_map(Stored::parts).map(|(child, _)| child));
                next.extend(attached.get(&digest).into_iter().flatten());
            }
        }
    }

    /// Returns the signatures and other attachments of each manifest: its referrers, and the
    /// manifests whose tag names it.
    pub(crate) fn attachments(&self) -> HashMap<Digest, Vec<Digest>> {
        let referrers = self.manifests.iter().filter_map(|(digest, own)| Some((own.references.subject?, *digest)));
        let tagged = self.tags.iter().filter_map(|tag| Some((tag.subject()?, tag.digest)));
        let mut attached: HashMap<Digest, Vec<Digest>> = HashMap::new();
        for (subject, digest) in referrers.chain(tagged) {
            attached.entry(subject).or_default().push(digest);
        }
        attached
    }

    /// Returns the names of the tags that point to a manifest.
    pub(crate) fn tags_of(&self, digest: &Digest) -> Vec<String> {
        self.tags.iter().filter(|tag| tag.digest == *digest).map(|tag| tag.name.clone()).collect()
    }
}

impl Tag {
    /// Returns the manifest that the tag's name attaches it to.
    pub(crate) fn subject(&self) -> Option<Digest> {
        tag_subject(&self.name)
    }
}

/// Returns the digest in a tag such as cosign's `sha256-HEX.sig`, or in `sha256-HEX`, under which
/// clients list referrers for registries that cannot.
pub(crate) fn tag_subject(tag: &str) -> Option<Digest> {
    tag.split('.').next()?.replacen('-', ":", 1).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_that_share_their_manifests_are_searched_together() {
        // A search for each image would take 100 million steps.
        let digests = Vec::from_iter((0..20_000_u32).map(|number| Digest::sha256(&number.to_be_bytes())));
        let mut contents = Contents::default();
        for pair in digests.windows(2) {
            let references = References { children: vec![(pair[0], 1)], subject: None }.into();
            let descriptor = Descriptor::new(String::new(), pair[1], 1);
            contents.manifests.insert(pair[1], Stored { descriptor, pushed: 0, references });
        }
        let first = |part: &Digest| contents.first_needing(digests.iter().copied().step_by(2), part);
        assert_eq!((first(&digests[5]), first(&digests[19_999])), (Some(3), None));
    }
}
