//! Copies the artifacts that refer to an image: OCI referrers, and cosign's tags.
//!
//! The tag `sha256-HEX` lists the referrers of a manifest where there is no referrers API. Cosign
//! appends `.sig`, `.att` or `.sbom` to that name. The destination may have its own entries under
//! such a tag, so the lists are merged.

use super::source::{Source, place_error};
use super::{Collection, CopyError, MANIFESTS_MAX, Place, Transfer, gather, too_many};
use crate::progress::Event;
use crate::remote::client::{TagWrite, as_referrer, fallback_tag};
use oci::manifest::{ImageIndex, Manifest, media};
use oci::{Descriptor, Digest};
use std::collections::HashSet;

/// The suffixes of cosign's tags for signatures, attestations and an SBOM.
const COSIGN_SUFFIXES: [&str; 3] = [".sig", ".att", ".sbom"];

/// If `tag` relates artifacts to a manifest, returns the [`fallback_tag`] of that manifest.
pub(crate) fn subject_tag(tag: &str) -> Option<&str> {
    let stem = COSIGN_SUFFIXES.into_iter().find_map(|suffix| tag.strip_suffix(suffix)).unwrap_or(tag);
    let hex = stem.strip_prefix("sha256-").or_else(|| stem.strip_prefix("sha512-"))?;
    (hex.len() == 64 && hex.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(stem)
}

/// The artifacts that both sides of a mirror have had. A side that lacks one has deleted it.
pub(crate) trait History: Sync {
    /// Returns true if the mirror decides about this tag of cosign by itself.
    fn has_tag(&self, tag: &str) -> bool;

    /// Notes that a side lists `referrer`, and returns true if both sides have had it.
    fn recall(&self, referrer: &Digest) -> bool;

    /// Notes that both sides have `referrer`.
    fn remember(&self, referrer: &Digest);
}

impl Transfer<'_> {
    /// Copies all artifacts that refer to `manifests`, directly or through other artifacts.
    pub(super) async fn follow(&mut self, source: &Source, manifests: &[Manifest]) -> Result<(), CopyError> {
        let Some(from) = self.from else { return Ok(()) };
        let mut todo: Vec<Digest> = manifests.iter().map(|manifest| *manifest.digest()).collect();
        let Some(top) = manifests.first() else { return Ok(()) };
        // Another tag of the same image would merge the same lists.
        let batch = self.batch;
        let _turn = batch.subjects.lock(top.digest()).await;
        let mut seen: HashSet<Digest> = todo.iter().copied().collect();
        let mut listed = HashSet::new();
        while let Some(subject) = todo.pop() {
            let mut referrers = from.referrers(&subject).await?;
            // A manifest has one subject. Stale entries count too, because each costs a request.
            referrers.retain(|referrer| media::is_document(&referrer.media_type) && listed.insert(referrer.digest));
            if manifests.len() + listed.len() > MANIFESTS_MAX {
                return Err(too_many(source, "too many manifests refer to it"));
            }
            self.skip_stale(from, &mut referrers).await?;
            todo.extend(referrers.iter().map(|referrer| referrer.digest).filter(|digest| seen.insert(*digest)));
            if !referrers.is_empty() {
                self.copy_referrers(source, &subject, referrers).await?;
            }
            for suffix in COSIGN_SUFFIXES {
                let tag = fallback_tag(&subject) + suffix;
                if self.tags.is_none_or(|tags| tags.contains(&tag))
                    && (self.is_new || !self.history.is_some_and(|history| history.has_tag(&tag)))
                    && let Some(manifest) = from.manifest(&tag).await?
                {
                    self.copy_cosign_tag(source, &tag, manifest).await?;
                }
            }
        }
        self.followed.extend(seen.iter().map(fallback_tag));
        Ok(())
    }

    /// Returns the manifest of `tag` on one side. A list of referrers loses its stale entries.
    pub(super) async fn without_stale(
        &self,
        side: &Collection,
        tag: &str,
        list: Manifest,
    ) -> Result<Manifest, CopyError> {
        let Some(mut index) = list.index().cloned() else { return Ok(list) };
        let count = index.manifests.len();
        if count > MANIFESTS_MAX {
            return Err(place_error(tag, "it lists too many manifests"));
        }
        self.skip_stale(side, &mut index.manifests).await?;
        if index.manifests.len() == count { Ok(list) } else { document(tag, &index, list.media_type()) }
    }

    /// Returns the digest of the destination's `tag`, if merging `list` would not change it.
    pub(super) async fn settled(&self, tag: &str, list: &Manifest) -> Result<Option<Digest>, CopyError> {
        let Some(to) = self.to else { return Ok(None) };
        let Some(old) = to.manifest(tag).await? else { return Ok(None) };
        let digest = *old.digest();
        let old = self.without_stale(to, tag, old).await?;
        Ok((*old.digest() == digest && missing(list, &old).is_empty()).then_some(digest))
    }

    async fn skip_stale(&self, side: &Collection, referrers: &mut Vec<Descriptor>) -> Result<(), CopyError> {
        if let Some((first, others)) = side.remove_stale(referrers).await?.split_first() {
            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            let text = format!("skipping the referrer {first}{more}, which {} lists but no longer has", side.name());
            tracing::warn!("{text}");
            self.progress.event(Event::Message(&format!("WARNING: {text}")));
        }
        Ok(())
    }

    async fn copy_referrers(
        &mut self,
        source: &Source,
        subject: &Digest,
        mut referrers: Vec<Descriptor>,
    ) -> Result<(), CopyError> {
        let to = self.to.ok_or_else(|| unsupported(source))?;
        let tag = fallback_tag(subject);
        let mut listed = to.referrers(subject).await?;
        let mut wanted: HashSet<Digest> = referrers.iter().map(|referrer| referrer.digest).collect();
        listed.retain(|known| wanted.remove(&known.digest));
        to.remove_stale(&mut listed).await?;
        let mut known: HashSet<Digest> = listed.iter().map(|known| known.digest).collect();
        if let Some(history) = self.history {
            known.iter().for_each(|digest| history.remember(digest));
            referrers.retain(|referrer| !history.recall(&referrer.digest) || self.is_new);
        }
        referrers.retain(|referrer| known.insert(referrer.digest));
        if referrers.is_empty() {
            return Ok(());
        }
        let own = self.own_source(&tag).await?;
        let source = own.as_ref().unwrap_or(source);
        let sink = self.sink(&to.place(&tag)?).await?;
        for referrer in &mut referrers {
            let manifest = source.manifest(&referrer.digest.to_string(), Some(&referrer.media_type)).await?;
            *referrer = as_referrer(&manifest);
            let manifests = gather(source, manifest).await?;
            self.content(source, sink.as_ref(), &manifests, 0).await?;
            if let Some(history) = self.history {
                history.remember(&referrer.digest);
            }
        }
        // A registry has listed each referrer on its arrival.
        if !matches!(to, Collection::Registry(..)) {
            let index = document(&tag, &ImageIndex::new(referrers), media::OCI_INDEX)?;
            self.finish(sink, &merge(&tag, index, to.manifest(&tag).await?)?, TagWrite::default()).await?;
        }
        Ok(())
    }

    async fn copy_cosign_tag(&mut self, source: &Source, tag: &str, manifest: Manifest) -> Result<(), CopyError> {
        let to = self.to.ok_or_else(|| unsupported(source))?;
        let old = to.manifest(tag).await?;
        let before = old.as_ref().map(|old| *old.digest());
        let merged = merge(tag, manifest.clone(), old)?;
        if before == Some(*merged.digest()) {
            return Ok(());
        }
        let own = self.own_source(tag).await?;
        let source = own.as_ref().unwrap_or(source);
        let sink = self.sink(&to.place(tag)?).await?;
        self.content(source, sink.as_ref(), &gather(source, manifest).await?, 1).await?;
        self.finish(sink, &merged, TagWrite { replaces: Some(before), pushed: None }).await
    }

    /// Opens the source of `tag` if it does not share its blobs with the other tags.
    async fn own_source(&self, tag: &str) -> Result<Option<Source>, CopyError> {
        let Some(Collection::Folders(path)) = self.from else { return Ok(None) };
        Source::open(&self.store, &Place::Dir(path.join(tag)), None, self.options).await.map(Some)
    }
}

/// Returns a manifest with the entries of both `new` and `old`. If one of them has all entries, it
/// keeps its digest. Cosign allows only one SBOM, so that is replaced.
pub(super) fn merge(tag: &str, new: Manifest, old: Option<Manifest>) -> Result<Manifest, CopyError> {
    let Some(old) = old.filter(|_| !matches!(tag.split_once('.'), Some((_, "sbom")))) else { return Ok(new) };
    if missing(&old, &new).is_empty() {
        return Ok(new);
    }
    let added = missing(&new, &old);
    match (old.index().cloned(), old.image().cloned()) {
        _ if added.is_empty() => Ok(old),
        (Some(mut index), _) if new.index().is_some() => {
            index.manifests.extend(added);
            document(tag, &index, old.media_type())
        }
        (_, Some(mut image)) if new.image().is_some() => {
            image.layers.extend(added);
            document(tag, &image, old.media_type())
        }
        _ => Err(place_error(tag, "only one side has an index under this tag: remove the tag at the destination")),
    }
}

/// Returns the entries of `manifest` that `other` lacks.
fn missing(manifest: &Manifest, other: &Manifest) -> Vec<Descriptor> {
    let entries = |manifest: &Manifest| -> Vec<Descriptor> {
        manifest.image().map_or_else(|| manifest.children().cloned().collect(), |image| image.layers.clone())
    };
    // Signatures of one payload differ only in their annotations.
    let key = |entry: &Descriptor| (entry.digest, manifest.image().map(|_| entry.annotations.clone()));
    let known: HashSet<_> = entries(other).iter().map(key).collect();
    entries(manifest).into_iter().filter(|entry| !known.contains(&key(entry))).collect()
}

fn document(tag: &str, content: &impl serde::Serialize, media_type: &str) -> Result<Manifest, CopyError> {
    let raw = serde_json::to_vec(content).expect("a manifest has only string keys");
    Manifest::parse(raw, Some(media_type)).map_err(|error| place_error(tag, &error.to_string()))
}

fn unsupported(source: &Source) -> CopyError {
    let reason =
        "an archive or the store cannot hold its signatures and referrers: copy it to a registry, oci: or dir:";
    place_error(&source.to_string(), reason)
}
