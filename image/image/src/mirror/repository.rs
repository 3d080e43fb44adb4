//! Mirrors the tags of one repository.

use super::ledger::{Entries, Entry, Rules, Side, Step, decide};
use crate::copy::{Batch, Collection, Copied, CopyError, CopyOptions, Transfer, subject_tag};
use crate::progress::{Event, Progress};
use crate::store::Store;
use futures::StreamExt as _;
use kernel::sync::locked;
use oci::Digest;
use oci::reference::is_tag;
use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::sync::Mutex;
use text::error::chain;
use tokio::sync::Semaphore;

/// Maximum number of tags in work, in all repositories together. Each takes a connection.
pub(super) const TAGS_IN_FLIGHT_MAX: usize = 32;

/// Options for a mirror run.
#[derive(Debug, Clone, Default)]
pub struct MirrorOptions {
    /// Options for copying each image.
    pub copy: CopyOptions,
    /// Mirror only tags that match one of these globs, or all tags if empty.
    pub include: Vec<String>,
    /// Skip tags that match any of these globs.
    pub exclude: Vec<String>,
    /// Report the transfers without performing them.
    pub dry_run: bool,
    /// Deletions and the way back, which work only between registries.
    pub rules: Rules,
}

/// The result of mirroring one tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The destination tag already has the same digest as the source tag.
    Equal(Digest),
    /// The image was copied to this side, or would be in a dry run.
    Copied(Side, Digest, Copied),
    /// Both sides had changed the tag, and the source's image has replaced the destination's.
    Conflict { digest: Digest, replaced: Digest, copied: Copied },
    /// The tag was deleted on this side, or would be in a dry run.
    Deleted(Side, Digest),
    /// The copy failed with this message. Other tags are still mirrored.
    Failed(String),
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let back = |side: &Side| if *side == Side::Source { " at the source" } else { "" };
        match self {
            Self::Equal(_) => f.write_str("up to date"),
            Self::Copied(side, _, copied) => write!(f, "{} blobs, {} bytes{}", copied.blobs, copied.bytes, back(side)),
            Self::Conflict { replaced, .. } => write!(f, "changed on both sides: replaced {replaced}"),
            Self::Deleted(side, _) => write!(f, "deleted{}", back(side)),
            Self::Failed(reason) => write!(f, "failed: {reason}"),
        }
    }
}

/// The state that all repositories of a run share.
pub(super) struct Run<'a> {
    pub(super) store: &'a Store,
    pub(super) options: &'a MirrorOptions,
    pub(super) progress: &'a dyn Progress,
    pub(super) batch: Batch,
    pub(super) tags: Semaphore,
}

/// One side of a repository.
pub(super) struct Listed {
    pub(super) collection: Collection,
    /// The tags, or `None` if the repository does not exist or was not listed.
    pub(super) tags: Option<BTreeSet<String>>,
    /// False if a missing tag may mean that the registry has lost its data.
    pub(super) is_intact: bool,
}

/// The mirroring of one repository.
pub(super) struct Pair<'a> {
    pub(super) run: &'a Run<'a>,
    /// The text before a tag in the outcomes: nothing, or the repository and a colon.
    pub(super) label: String,
    pub(super) source: Listed,
    pub(super) destination: Listed,
    pub(super) entries: Mutex<Entries>,
    /// The [`subject_tag`] of each manifest whose artifacts were copied.
    pub(super) followed: Mutex<HashSet<String>>,
}

impl Pair<'_> {
    /// Mirrors the selected tags and updates `entries`.
    pub(super) async fn mirror(&self) -> Vec<(String, Outcome)> {
        let options = self.run.options;
        let mut tags: BTreeSet<String> = locked(&self.entries).keys().cloned().collect();
        tags.extend(self.source.tags.iter().flatten().cloned());
        tags.extend(self.destination.tags.iter().flatten().filter(|_| options.rules.two_way).cloned());
        tags.retain(|tag| wanted(tag, &options.include, &options.exclude));
        // Images come first, because they may bring the tags of their signatures along.
        let (images, mut related): (Vec<_>, Vec<_>) = tags.into_iter().partition(|tag| subject_tag(tag).is_none());
        let mut outcomes = self.all(images).await;
        // The ledger must also know cosign's tags, or a deleted one would come back.
        let needs_entry = |tag: &str| (options.rules.delete || options.rules.two_way) && tag.contains('.');
        related.retain(|tag| needs_entry(tag) || !self.is_followed(tag));
        outcomes.extend(self.all(related).await);
        outcomes
    }

    fn is_followed(&self, tag: &str) -> bool {
        subject_tag(tag).is_some_and(|subject| locked(&self.followed).contains(subject))
    }

    async fn all(&self, tags: Vec<String>) -> Vec<(String, Outcome)> {
        let one = |tag: String| async move {
            let _permit = self.run.tags.acquire().await;
            let outcome = self.tag(&tag).await.unwrap_or_else(|error| Some(Outcome::Failed(chain(&error))))?;
            let name = format!("{}{tag}", self.label);
            self.run.progress.event(Event::Message(&format!("{name}: {outcome}")));
            Some((name, outcome))
        };
        let outcomes: Vec<_> =
            futures::stream::iter(tags).map(one).buffer_unordered(TAGS_IN_FLIGHT_MAX).collect().await;
        let mut outcomes: Vec<_> = outcomes.into_iter().flatten().collect();
        outcomes.sort_by(|one, other| one.0.cmp(&other.0));
        outcomes
    }

    /// Returns the other side, and then the side `to`.
    fn towards(&self, to: Side) -> (&Listed, &Listed) {
        if to == Side::Source { (&self.destination, &self.source) } else { (&self.source, &self.destination) }
    }

    fn set(&self, tag: &str, entry: Option<Entry>) {
        let mut entries = locked(&self.entries);
        match entry {
            Some(entry) => entries.insert(tag.to_owned(), entry),
            None => entries.remove(tag),
        };
    }

    /// Mirrors one tag. Returns `None` if the tag is none of the mirror's business.
    async fn tag(&self, tag: &str) -> Result<Option<Outcome>, CopyError> {
        if !is_tag(tag) {
            // An OCI layout allows any name, and one such as `../x` could escape from the
            // destination directory.
            let reason = "its name is not a valid tag: use `shoal image copy` for this image";
            return Ok(Some(Outcome::Failed(reason.to_owned())));
        }
        // A listing may be incomplete, so only the answer about the tag itself counts.
        let (source, destination) =
            futures::try_join!(self.source.collection.digest(tag), self.destination.collection.digest(tag))?;
        let entry = locked(&self.entries).get(tag).cloned();
        let rules = self.run.options.rules;
        Ok(Some(match decide(rules, source, destination, entry.as_ref()) {
            Step::Agree(digest) => {
                let is_new = |side: &Listed| !side.tags.as_ref().is_some_and(|tags| tags.contains(tag));
                let came_along = self.is_followed(tag) && (is_new(&self.source) || is_new(&self.destination));
                self.set(tag, Some(Entry::new(&digest, came_along || entry.is_some_and(|entry| entry.1))));
                self.artifacts(tag, digest).await?
            }
            Step::CopyTo(side) => {
                let (new, old) = if side == Side::Source { (destination, source) } else { (source, destination) };
                match self.copy(tag, side, new, old).await? {
                    (digest, copied) if old == Some(digest) && copied.bytes == 0 => Outcome::Equal(digest),
                    (digest, copied) => Outcome::Copied(side, digest, copied),
                }
            }
            Step::Overrule(replaced) => match self.copy(tag, Side::Destination, source, destination).await? {
                // The lists of signatures are merged, so nothing is lost.
                (digest, copied) if subject_tag(tag).is_some() => Outcome::Copied(Side::Destination, digest, copied),
                (digest, copied) => Outcome::Conflict { digest, replaced, copied },
            },
            Step::DeleteAt(side, digest) => self.delete(tag, side, digest).await?,
            Step::Leave => return Ok(None),
            Step::Forget => {
                self.set(tag, None);
                let is_listed = self.source.tags.as_ref().is_some_and(|tags| tags.contains(tag));
                let reason = "the source lists this tag, but has no manifest for it";
                return Ok((is_listed && entry.is_none()).then(|| Outcome::Failed(reason.to_owned())));
            }
        }))
    }

    fn transfer(&self, to: Side) -> Transfer<'_> {
        let Run { store, options, progress, batch, .. } = self.run;
        let (from, to) = self.towards(to);
        let sides = (Some(&from.collection), Some(&to.collection));
        let mut transfer = Transfer::new(store, sides, &options.copy, batch, *progress);
        transfer.dry_run = options.dry_run;
        transfer.tags = from.tags.as_ref();
        transfer
    }

    /// Copies the image `new` to the side `to`, where the tag has the digest `old`.
    async fn copy(
        &self,
        tag: &str,
        to: Side,
        new: Option<Digest>,
        old: Option<Digest>,
    ) -> Result<(Digest, Copied), CopyError> {
        let mut transfer = self.transfer(to);
        transfer.replaces = self.run.options.rules.two_way.then_some(old);
        let (from, to) = self.towards(to);
        let done = transfer.image(&from.collection.place(tag)?, &to.collection.place(tag)?, Some(tag)).await;
        locked(&self.followed).extend(transfer.followed);
        let digest = done?;
        // A merged list of signatures counts as a change of the side that has it.
        let agreed = new.filter(|_| subject_tag(tag).is_some()).unwrap_or(digest);
        self.set(tag, Some(Entry::new(&agreed, true)));
        Ok((digest, transfer.copied))
    }

    /// Copies the new artifacts of an image that both sides have. It writes nothing otherwise,
    /// because each write would wake the mirrors that read this side.
    async fn artifacts(&self, tag: &str, digest: Digest) -> Result<Outcome, CopyError> {
        let options = self.run.options;
        let mut outcome = Outcome::Equal(digest);
        let sides = [(Side::Destination, true), (Side::Source, options.rules.two_way)];
        for (side, _) in sides.into_iter().filter(|(_, is_written)| *is_written && options.copy.referrers) {
            let mut transfer = self.transfer(side);
            transfer.artifacts(&self.towards(side).0.collection.place(tag)?, tag).await?;
            locked(&self.followed).extend(transfer.followed);
            if transfer.copied.manifests > 0 {
                outcome = Outcome::Copied(side, digest, transfer.copied);
            }
        }
        Ok(outcome)
    }

    async fn delete(&self, tag: &str, side: Side, digest: Digest) -> Result<Outcome, CopyError> {
        let (other, own) = self.towards(side);
        if !other.is_intact {
            let reason = "not deleted, because the other registry lacks more than half of the repositories: \
                          restore them, or delete the copies yourself";
            return Ok(Outcome::Failed(reason.to_owned()));
        }
        if other.tags.as_ref().is_some_and(|tags| tags.contains(tag)) {
            return Ok(Outcome::Failed("not deleted, because the other registry still lists it".to_owned()));
        }
        if !self.run.options.dry_run {
            own.collection.delete(tag).await?;
            self.set(tag, None);
        }
        Ok(Outcome::Deleted(side, digest))
    }
}

fn wanted(tag: &str, include: &[String], exclude: &[String]) -> bool {
    let matches = |globs: &[String]| globs.iter().any(|glob| text::wildcard::matches(glob, tag));
    (include.is_empty() || matches(include)) && !matches(exclude)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_choose_tags() {
        assert!(wanted("v1", &["v[0-9]".into()], &[]));
        assert!(wanted("v1", &[], &[]));
        assert!(!wanted("v1", &["v2*".into()], &[]));
        assert!(!wanted("v1", &["v*".into()], &["v1".into()]));
    }
}
