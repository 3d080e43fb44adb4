//! Mirrors the tags of one repository.

use super::ledger::{self, Entries, Entry, Ledger, Rules, Side, Step, decide, intent_key, referrer_key, tag_in};
use super::order;
use crate::copy::{Batch, Collection, Copied, CopyError, CopyOptions, History, Pushed, Transfer, subject_tag};
use crate::delta_transfer::lacks_bases;
use crate::progress::{Event, Progress};
use crate::remote::client::{TagState, TagWrite};
use crate::store::Store;
use futures::StreamExt as _;
use kernel::sync::locked;
use oci::Digest;
use oci::reference::is_tag;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::sync::Mutex;
use text::error::chain;
use tokio::sync::{OnceCell, Semaphore};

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
    /// The run repeats unattended, so it must not undo a later change at the destination.
    pub is_continuous: bool,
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
            Self::Copied(side, _, Copied { blobs, bytes, saved, .. }) => {
                write!(f, "{blobs} blobs, {bytes} bytes{}", back(side))?;
                if *saved > 0 { write!(f, ", {saved} bytes saved by deltas") } else { Ok(()) }
            }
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

/// The state of a tag at the source and at the destination.
#[derive(Clone, Copy)]
struct States(TagState, TagState);

impl States {
    /// Returns the state on the other side, and then that on the side `to`.
    fn towards(&self, to: Side) -> (&TagState, &TagState) {
        if to == Side::Source { (&self.1, &self.0) } else { (&self.0, &self.1) }
    }
}

/// The mirroring of one repository.
pub(super) struct Pair<'a> {
    run: &'a Run<'a>,
    /// The text before a tag in the outcomes: nothing, or the repository and a colon.
    label: String,
    source: Listed,
    destination: Listed,
    /// The ledger, and the repository's name in it.
    ledger: Option<(&'a dyn Ledger, &'a str)>,
    /// The entries at the start of the run.
    known: Entries,
    entries: Mutex<Entries>,
    /// The keys of the referrers that a side has listed in this run.
    referrers: Mutex<HashSet<String>>,
    /// The [`subject_tag`] of each manifest whose artifacts were copied.
    followed: Mutex<HashSet<String>>,
    /// The tag that is copied alone, if one is.
    first: OnceCell<Option<String>>,
    /// The tags that wait for `first`, or `None` once that is over.
    deferred: Mutex<Option<Vec<String>>>,
}

impl History for Pair<'_> {
    fn has_tag(&self, tag: &str) -> bool {
        self.known.contains_key(tag)
    }

    fn recall(&self, referrer: &Digest) -> bool {
        let key = referrer_key(referrer);
        let is_known = self.known.contains_key(&key);
        locked(&self.referrers).insert(key);
        is_known
    }

    fn remember(&self, referrer: &Digest) {
        let key = referrer_key(referrer);
        self.set(&key, Some(Entry::default()));
        locked(&self.referrers).insert(key);
    }
}

impl<'a> Pair<'a> {
    pub(super) fn new(
        run: &'a Run<'a>,
        label: String,
        source: Listed,
        destination: Listed,
        known: Entries,
        ledger: Option<(&'a dyn Ledger, &'a str)>,
    ) -> Self {
        let entries = Mutex::new(known.clone());
        Self {
            run,
            label,
            source,
            destination,
            ledger,
            known,
            entries,
            referrers: Mutex::default(),
            followed: Mutex::default(),
            first: OnceCell::new(),
            deferred: Mutex::new(Some(Vec::new())),
        }
    }

    /// Mirrors the selected tags and updates the ledger.
    pub(super) async fn mirror(&self) -> Result<Vec<(String, Outcome)>, CopyError> {
        let options = self.run.options;
        let mut tags: BTreeSet<String> = self.known.keys().filter_map(|key| tag_in(key)).map(str::to_owned).collect();
        tags.extend(self.source.tags.iter().flatten().cloned());
        tags.extend(self.destination.tags.iter().flatten().filter(|_| options.rules.two_way).cloned());
        let is_wanted = |tag: &str| wanted(tag, &options.include, &options.exclude);
        // Images come first, because they may bring the tags of their signatures along.
        let (mut images, mut related): (Vec<_>, Vec<_>) = tags.into_iter().partition(|tag| subject_tag(tag).is_none());
        images.retain(|tag| is_wanted(tag));
        // The ledger must also know cosign's tags, or a deleted one would come back.
        let comes_along = |tag: &str| self.ledger.is_some() && options.copy.referrers && tag.contains('.');
        let agreed = self.plan(images.clone()).await;
        let is_new = |tag: &str| is_wanted(tag) && !self.has_tag(tag) && (comes_along(tag) || !options.copy.referrers);
        let is_signed =
            |tag: &str| comes_along(tag) && !self.has_tag(tag) && ledger::has_subject(&locked(&self.entries), tag);
        self.plan(related.iter().filter(|tag| is_new(tag) || is_signed(tag)).cloned().collect()).await;
        let saved = self.save(&self.known).await?;
        let mut outcomes = self.all(images, &agreed).await;
        let deferred = locked(&self.deferred).take().unwrap_or_default();
        outcomes.extend(self.all(deferred, &HashMap::new()).await);
        outcomes.sort_by(|one, other| one.0.cmp(&other.0));
        let recorded: HashSet<&str> = self.known.keys().filter_map(|key| tag_in(key)).collect();
        related.retain(|tag| match comes_along(tag) {
            true => is_wanted(tag) || self.is_followed(tag) || recorded.contains(tag.as_str()),
            false => is_wanted(tag) && !self.is_followed(tag),
        });
        outcomes.extend(self.all(related, &HashMap::new()).await);
        if options.copy.referrers && !outcomes.iter().any(|(_, outcome)| matches!(outcome, Outcome::Failed(_))) {
            let listed = locked(&self.referrers);
            locked(&self.entries).retain(|key, _| tag_in(key).is_some() || listed.contains(key));
        }
        self.save(&saved).await?;
        Ok(outcomes)
    }

    /// Writes the entries unless they equal `saved`, and returns them.
    async fn save(&self, saved: &Entries) -> Result<Entries, CopyError> {
        let entries = locked(&self.entries).clone();
        if let Some((records, name)) = self.ledger.filter(|_| entries != *saved && !self.run.options.dry_run) {
            let written = ledger::save(records, name, entries.clone()).await;
            written.map_err(|source| CopyError::Ledger { step: "write", source })?;
        }
        Ok(entries)
    }

    /// Notes the intended copies for the ledger, and returns the tags on which both sides agree.
    /// The others are read again at their turn, which also reports their errors.
    async fn plan(&self, tags: Vec<String>) -> HashMap<String, States> {
        if self.ledger.is_none() {
            return HashMap::new();
        }
        let one = |tag: String| async move {
            let _permit = self.run.tags.acquire().await;
            let states = self.states(&tag).await.ok()?;
            let is_agreed = matches!(self.step(&tag, &states).0, Step::Agree(_));
            is_agreed.then_some((tag, states))
        };
        let agreed: Vec<_> = futures::stream::iter(tags).map(one).buffer_unordered(TAGS_IN_FLIGHT_MAX).collect().await;
        agreed.into_iter().flatten().collect()
    }

    /// Reads a tag on both sides. A listing may be incomplete, so only these answers count.
    async fn states(&self, tag: &str) -> Result<States, CopyError> {
        let (source, destination) =
            futures::try_join!(self.source.collection.state(tag), self.destination.collection.state(tag))?;
        Ok(States(source, destination))
    }

    /// Settles the earlier intent for a tag, and notes the next. Returns the step and the entry.
    fn step(&self, tag: &str, states: &States) -> (Step, Option<Entry>) {
        let mut entries = locked(&self.entries);
        for side in [Side::Source, Side::Destination] {
            let has_arrived = |intent: &Entry| states.towards(side).1.digest.is_some_and(|digest| intent.is(&digest));
            if let Some(intent) = entries.remove(&intent_key(side, tag)).filter(has_arrived) {
                entries.insert(tag.to_owned(), intent);
            }
        }
        let entry = entries.get(tag).cloned();
        let step = decide(self.run.options.rules, states.0.digest, states.1.digest, entry.as_ref());
        let to = match step {
            Step::CopyTo(side) => side,
            Step::Overrule(_) => Side::Destination,
            Step::Agree(_) | Step::DeleteAt(..) | Step::Leave | Step::Forget => return (step, entry),
        };
        entries.extend(states.towards(to).0.digest.map(|digest| (intent_key(to, tag), Entry::new(&digest, true))));
        (step, entry)
    }

    fn is_followed(&self, tag: &str) -> bool {
        subject_tag(tag).is_some_and(|subject| locked(&self.followed).contains(subject))
    }

    async fn all(&self, tags: Vec<String>, agreed: &HashMap<String, States>) -> Vec<(String, Outcome)> {
        let one = |tag: String| async move {
            let _permit = self.run.tags.acquire().await;
            let outcome = self
                .tag(&tag, agreed.get(&tag).copied())
                .await
                .unwrap_or_else(|error| Some(Outcome::Failed(chain(&error))))?;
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

    /// Mirrors one tag. Returns `None` if the tag is none of the mirror's business, or is deferred.
    async fn tag(&self, tag: &str, agreed: Option<States>) -> Result<Option<Outcome>, CopyError> {
        if !is_tag(tag) {
            // An OCI layout allows any name, and one such as `../x` could escape from the
            // destination directory.
            let reason = "its name is not a valid tag: use `shoal image copy` for this image";
            return Ok(Some(Outcome::Failed(reason.to_owned())));
        }
        let states = &match agreed {
            Some(states) => states,
            None => self.states(tag).await?,
        };
        let (step, entry) = self.step(tag, states);
        Ok(Some(match step {
            Step::Agree(digest) => {
                let is_new = |side: &Listed| !side.tags.as_ref().is_some_and(|tags| tags.contains(tag));
                let came_along = self.is_followed(tag) && (is_new(&self.source) || is_new(&self.destination));
                self.set(tag, Some(Entry::new(&digest, came_along || entry.is_some_and(|entry| entry.1))));
                self.artifacts(tag, digest, states).await?
            }
            Step::CopyTo(side) => {
                let (from, to) = states.towards(side);
                if let Some(reason) = self.objection(tag, from, to) {
                    return Ok(Some(Outcome::Failed(reason.to_owned())));
                }
                if self.defers(tag, side).await {
                    return Ok(None);
                }
                let old = to.digest;
                let outdated = old.filter(|_| self.run.options.rules.two_way && !order::undoes_push(from, to));
                match self.copy(tag, side, states, outdated).await? {
                    (digest, copied) if old == Some(digest) && copied.bytes == 0 => Outcome::Equal(digest),
                    (digest, copied) => Outcome::Copied(side, digest, copied),
                }
            }
            Step::Overrule(replaced) => match self.copy(tag, Side::Destination, states, None).await? {
                // The lists of signatures are merged, so nothing is lost.
                (digest, copied) if subject_tag(tag).is_some() => Outcome::Copied(Side::Destination, digest, copied),
                (digest, copied) => Outcome::Conflict { digest, replaced, copied },
            },
            Step::DeleteAt(side, digest) => self.delete(tag, side, digest, states).await?,
            Step::Leave => return Ok(None),
            Step::Forget => {
                self.set(tag, None);
                let is_listed = self.source.tags.as_ref().is_some_and(|tags| tags.contains(tag));
                let reason = "the source lists this tag, but has no manifest for it";
                return Ok((is_listed && entry.is_none()).then(|| Outcome::Failed(reason.to_owned())));
            }
        }))
    }

    /// Returns true if the copy of `tag` must wait for another, whose image is its base for deltas.
    /// That is the first copy into an empty repository.
    async fn defers(&self, tag: &str, side: Side) -> bool {
        let options = self.run.options;
        let (from, to) = self.towards(side);
        let has_several = from.tags.as_ref().is_some_and(|tags| tags.len() > 1);
        let Some(to) = to.collection.repository().filter(|_| has_several && !options.dry_run) else { return false };
        let choose = || async {
            lacks_bases(from.collection.repository(), to, options.is_continuous).await.then(|| tag.to_owned())
        };
        let is_later = self.first.get_or_init(choose).await.as_ref().is_some_and(|first| first != tag);
        locked(&self.deferred).as_mut().filter(|_| is_later).map(|tags| tags.push(tag.to_owned())).is_some()
    }

    /// Returns the reason not to copy a tag, if a member is behind or mirrors form a ring.
    fn objection(&self, tag: &str, from: &TagState, to: &TagState) -> Option<&'static str> {
        let options = self.run.options;
        if options.is_continuous && order::undoes_deletion(from, to) {
            return Some(
                "not copied, because it is a copy of the tag that the other side has deleted: \
                 delete it or push it again, and replace opposite mirrors with one that has --two-way",
            );
        }
        // Lists of signatures are merged, which undoes no push.
        let keeps_pushes = (options.is_continuous || options.rules.two_way) && subject_tag(tag).is_none();
        (keeps_pushes && order::undoes_push(from, to)).then_some(
            "not copied, because the other side has a later push: \
             push the right image again, and replace opposite mirrors with one that has --two-way",
        )
    }

    fn transfer(&self, to: Side, states: &States) -> Transfer<'_> {
        let is_conditional = states.towards(to).1.pushed.is_some();
        let Run { store, options, progress, batch, .. } = self.run;
        let (from, to) = self.towards(to);
        let sides = (Some(&from.collection), Some(&to.collection));
        let mut transfer = Transfer::new(store, sides, &options.copy, batch, *progress);
        transfer.dry_run = options.dry_run;
        transfer.saves_bytes = options.is_continuous;
        transfer.tags = from.tags.as_ref();
        transfer.is_conditional = is_conditional;
        if options.rules.two_way {
            transfer.history = Some(self);
        }
        transfer
    }

    /// Copies a tag to `side`. See [`Transfer::outdated`].
    async fn copy(
        &self,
        tag: &str,
        side: Side,
        states: &States,
        outdated: Option<Digest>,
    ) -> Result<(Digest, Copied), CopyError> {
        let options = self.run.options;
        let (new, old) = states.towards(side);
        let mut transfer = self.transfer(side, states);
        let is_guarded = options.rules.two_way || (options.is_continuous && transfer.is_conditional);
        transfer.replaces = is_guarded.then_some(old.digest);
        transfer.outdated = outdated;
        // A tag that has appeared since the last run is new, even if its image is old. Retention
        // could otherwise delete it, and the way back its original.
        let is_recent = old.digest.is_some() || (options.rules.two_way && self.known.keys().any(|key| is_tag(key)));
        transfer.pushed = match order::time_of_copy(new, old) {
            _ if old.pushed.is_none() => Pushed::Now,
            Some(time) => Pushed::At(time),
            None if is_recent => Pushed::Now,
            None => Pushed::AtBuild,
        };
        let (from, to) = self.towards(side);
        if let Some(image) = new.digest.filter(|_| options.rules.two_way && options.copy.referrers) {
            transfer.is_new = to.collection.digest(&image.to_string()).await?.is_none();
        }
        let done = transfer.image(&from.collection.place(tag)?, &to.collection.place(tag)?, Some(tag)).await;
        locked(&self.followed).extend(transfer.followed);
        let digest = done?;
        // A merged list of signatures counts as a change of the side that has it.
        let agreed = new.digest.filter(|_| subject_tag(tag).is_some()).unwrap_or(digest);
        self.set(tag, Some(Entry::new(&agreed, true)));
        self.set(&intent_key(side, tag), None);
        Ok((digest, transfer.copied))
    }

    /// Copies the new artifacts of an image that both sides have. It writes nothing otherwise,
    /// because each write would wake the mirrors that read this side.
    async fn artifacts(&self, tag: &str, digest: Digest, states: &States) -> Result<Outcome, CopyError> {
        let options = self.run.options;
        let mut outcome = Outcome::Equal(digest);
        let sides = [(Side::Destination, true), (Side::Source, options.rules.two_way)];
        for (side, _) in sides.into_iter().filter(|(_, is_written)| *is_written && options.copy.referrers) {
            let mut transfer = self.transfer(side, states);
            transfer.artifacts(&self.towards(side).0.collection.place(tag)?, tag).await?;
            locked(&self.followed).extend(transfer.followed);
            if transfer.copied.manifests > 0 {
                outcome = Outcome::Copied(side, digest, transfer.copied);
            }
        }
        Ok(outcome)
    }

    async fn delete(&self, tag: &str, side: Side, digest: Digest, states: &States) -> Result<Outcome, CopyError> {
        let (other, own) = self.towards(side);
        let (missing, kept) = states.towards(side);
        let is_deleted = match order::is_deleted(missing, kept) {
            Some(is_deleted) => is_deleted,
            None => self.seems_deleted(tag, other, own).await?,
        };
        if !is_deleted {
            let reason = "not deleted, because the other registry may be behind or have lost the tag: \
                          if this lasts, push it there again, or delete the copy yourself";
            return Ok(Outcome::Failed(reason.to_owned()));
        }
        if other.tags.as_ref().is_some_and(|tags| tags.contains(tag)) {
            return Ok(Outcome::Failed("not deleted, because the other registry still lists it".to_owned()));
        }
        if !self.run.options.dry_run {
            own.collection.delete(tag, TagWrite { replaces: kept.pushed.map(|_| kept.digest), pushed: None }).await?;
            self.set(tag, None);
        }
        Ok(Outcome::Deleted(side, digest))
    }

    /// Returns true if `other`, which reports no deletions, shows no sign of having lost `tag`.
    async fn seems_deleted(&self, tag: &str, other: &Listed, own: &Listed) -> Result<bool, CopyError> {
        if !other.is_intact {
            return Ok(false);
        }
        let left = other.tags.iter().flatten().filter(|tag| self.has_tag(tag)).count();
        if 2 * left > self.known.keys().filter(|key| is_tag(key)).count() {
            return Ok(true);
        }
        let Some(image) = own.collection.manifest(tag).await? else { return Ok(true) };
        other.collection.has_remains(&image).await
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
