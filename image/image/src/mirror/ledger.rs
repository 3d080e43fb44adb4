//! The ledger of a mirror, and the decision about one tag.
//!
//! Two digests alone do not show which side has changed, or whether a tag is new or was deleted. A
//! mirror that deletes or runs in both directions therefore records the digest on which both sides
//! last agreed. Without an entry it deletes nothing.

use crate::store::Store;
use futures::future::BoxFuture;
use kernel::file::absent;
use oci::Digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

/// The format version of a [`Record`]. Version 1 has only the entries of tags.
const VERSION: u32 = 2;
/// Number of hex digits that an entry keeps of a digest. They are only compared with the other
/// digests of the same tag, and a record must fit into a row of the mesh's table.
const DIGITS: usize = 16;

/// Stores the records of one mirror.
pub trait Ledger: Sync {
    /// Returns all records, as JSON.
    fn load(&self) -> BoxFuture<'_, io::Result<Vec<Vec<u8>>>>;

    /// Replaces the record under `key`, which consists of hex digits. `None` removes it.
    fn save(&self, key: String, record: Option<Vec<u8>>) -> BoxFuture<'_, io::Result<()>>;
}

/// A ledger in the image store, with one file for each repository.
#[derive(Debug)]
pub struct LedgerFiles(PathBuf);

impl LedgerFiles {
    /// Names the ledger of the mirror from `from` to `to`. The first record creates it.
    #[must_use]
    pub fn new(store: &Store, from: &str, to: &str) -> Self {
        Self(store.path().join("ledgers").join(key(&format!("{from} {to}"))))
    }

    fn read(&self) -> io::Result<Vec<Vec<u8>>> {
        let mut records = Vec::new();
        for entry in absent(std::fs::read_dir(&self.0))?.into_iter().flatten() {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                records.push(std::fs::read(path)?);
            }
        }
        Ok(records)
    }
}

impl Ledger for LedgerFiles {
    fn load(&self) -> BoxFuture<'_, io::Result<Vec<Vec<u8>>>> {
        Box::pin(async { self.read() })
    }

    fn save(&self, key: String, record: Option<Vec<u8>>) -> BoxFuture<'_, io::Result<()>> {
        let path = self.0.join(key + ".json");
        Box::pin(async move {
            let Some(record) = record else { return absent(std::fs::remove_file(path)).map(drop) };
            std::fs::create_dir_all(&self.0)?;
            kernel::file::replace(&path, &record)
        })
    }
}

fn key(name: &str) -> String {
    Digest::sha256(name.as_bytes()).hex()
}

/// The shortened digest on which both sides of a tag last agreed, and whether the mirror has ever
/// copied the tag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry(String, pub(super) bool);

impl Entry {
    pub(super) fn new(digest: &Digest, is_copied: bool) -> Self {
        Self(digest.hex().chars().take(DIGITS).collect(), is_copied)
    }

    /// Returns true if this is the entry of `digest`.
    pub(super) fn is(&self, digest: &Digest) -> bool {
        digest.hex().get(..DIGITS) == Some(&self.0)
    }
}

/// The entries of one repository, by tag, [`intent_key`] or [`referrer_key`].
pub(super) type Entries = BTreeMap<String, Entry>;

/// Returns the key of an entry that counts only once the side `to` has its digest. It is saved
/// before a copy, because the mirror may be killed right after it.
pub(super) fn intent_key(to: Side, tag: &str) -> String {
    format!("{}{tag}", if to == Side::Source { '<' } else { '>' })
}

/// Returns the key of a referrer that both sides have had.
pub(super) fn referrer_key(referrer: &Digest) -> String {
    format!("@{}", Entry::new(referrer, false).0)
}

/// Returns true if an entry has the image that a tag such as `sha256-HEX.sig` names.
pub(super) fn has_subject(entries: &Entries, tag: &str) -> bool {
    let digits = tag.split_once('-').and_then(|(_, hex)| hex.get(..DIGITS));
    entries.values().any(|entry| Some(entry.0.as_str()) == digits)
}

/// Returns the tag that a key is about, or `None` for a referrer.
pub(super) fn tag_in(key: &str) -> Option<&str> {
    (!key.starts_with('@')).then(|| key.trim_start_matches(['<', '>']))
}

/// The stored form of a repository's entries.
#[derive(Serialize, Deserialize)]
struct Record {
    v: u32,
    /// The part of the repository's name that `*` stands for.
    repository: String,
    tags: Entries,
}

/// Reads the entries of all repositories.
pub(super) async fn load(ledger: &dyn Ledger) -> io::Result<BTreeMap<String, Entries>> {
    let parse = |bytes: Vec<u8>| match serde_json::from_slice::<Record>(&bytes)? {
        Record { v: 1..=VERSION, repository, tags } => Ok((repository, tags)),
        Record { v, .. } => Err(io::Error::other(format!("it has version {v}, which needs a newer shoal"))),
    };
    ledger.load().await?.into_iter().map(parse).collect()
}

/// Replaces the entries of one repository.
pub(super) async fn save(ledger: &dyn Ledger, repository: &str, tags: Entries) -> io::Result<()> {
    let record = (!tags.is_empty()).then(|| Record { v: VERSION, repository: repository.to_owned(), tags });
    ledger.save(key(repository), record.as_ref().map(serde_json::to_vec).transpose()?).await
}

/// One of the two sides of a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Source,
    Destination,
}

/// The action for one tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Both sides have this digest.
    Agree(Digest),
    /// Copy the image to this side.
    CopyTo(Side),
    /// Both sides have changed the tag. The source's image replaces this one.
    Overrule(Digest),
    /// Delete the tag, which has this digest, on this side.
    DeleteAt(Side, Digest),
    /// One side has deleted the tag. The entry stays, so that the tag does not come back.
    Leave,
    /// The tag needs no entry.
    Forget,
}

/// The options that [`decide`] depends on.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rules {
    /// Also copy the destination's changes to the source.
    pub two_way: bool,
    /// Delete a tag that the mirror has copied once the other side has deleted it.
    pub delete: bool,
}

/// Decides about a tag from its digests on both sides and its entry.
pub(super) fn decide(rules: Rules, source: Option<Digest>, destination: Option<Digest>, entry: Option<&Entry>) -> Step {
    let is_old = |digest: &Digest| entry.is_some_and(|entry| entry.is(digest));
    let deletes = rules.delete && entry.is_some_and(|entry| entry.1);
    let remove = |side, digest| if deletes { Step::DeleteAt(side, digest) } else { Step::Leave };
    match (source, destination) {
        (None, None) => Step::Forget,
        (Some(source), Some(destination)) if source == destination => Step::Agree(source),
        (None, Some(destination)) if is_old(&destination) => remove(Side::Destination, destination),
        (None, Some(_)) if rules.two_way => Step::CopyTo(Side::Source),
        (None, Some(_)) => Step::Forget,
        (Some(_), _) if !rules.two_way => Step::CopyTo(Side::Destination),
        (Some(source), None) if is_old(&source) => remove(Side::Source, source),
        (Some(source), Some(_)) if is_old(&source) => Step::CopyTo(Side::Source),
        (Some(_), Some(destination)) if !is_old(&destination) => Step::Overrule(destination),
        (Some(_), _) => Step::CopyTo(Side::Destination),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_damaged_record_fails_the_whole_ledger() {
        let folder = tempfile::tempdir().unwrap();
        let ledger = LedgerFiles(folder.path().to_owned());
        ledger.save(key("a"), Some(br#"{"v": 2, "repository": "a", "tags": {}}"#.to_vec())).await.unwrap();
        assert_eq!(load(&ledger).await.unwrap().len(), 1);
        ledger.save(key("b"), Some(b"[".to_vec())).await.unwrap();
        assert!(load(&ledger).await.is_err());
    }

    /// Applies a step to the digests of both sides and to the entry.
    fn apply(step: Step, sides: &mut [Option<Digest>; 2], entry: &mut Option<Entry>) {
        match step {
            Step::Agree(digest) => *entry = Some(Entry::new(&digest, entry.as_ref().is_some_and(|entry| entry.1))),
            Step::CopyTo(_) | Step::Overrule(_) => {
                *sides = [sides[usize::from(step == Step::CopyTo(Side::Source))]; 2];
                *entry = Some(Entry::new(&sides[0].unwrap(), true));
            }
            Step::DeleteAt(side, _) => (sides[side as usize], *entry) = (None, None),
            Step::Leave => {}
            Step::Forget => *entry = None,
        }
    }

    #[test]
    fn every_state_settles_in_one_pass_and_loses_no_change() {
        let old = Digest::sha256(b"old");
        let values = [None, Some(old), Some(Digest::sha256(b"a")), Some(Digest::sha256(b"b"))];
        let entries = [None, Some(Entry::new(&old, false)), Some(Entry::new(&old, true))];
        for case in 0..4 * 4 * 4 * 3 {
            let rules = Rules { two_way: case & 1 > 0, delete: case & 2 > 0 };
            let before = [values[case / 4 % 4], values[case / 16 % 4]];
            let known = &entries[case / 64];
            let mut sides = before;
            let mut entry = known.clone();
            let step = decide(rules, sides[0], sides[1], entry.as_ref());
            apply(step, &mut sides, &mut entry);
            let again = decide(rules, sides[0], sides[1], entry.as_ref());
            assert!(matches!(again, Step::Agree(_) | Step::Leave | Step::Forget), "{case}: {again:?}");
            assert!(rules.two_way || sides[0] == before[0], "{case}: the source was changed");
            if let Step::DeleteAt(_, digest) = step {
                assert!(rules.delete && digest == old && *known == entries[2], "{case}: it was not copied");
            }
            if rules.two_way && known.is_some() {
                let is_deleted = before.contains(&None) && before.contains(&Some(old));
                assert!(!is_deleted || sides.contains(&None), "{case}: a deleted tag came back");
                let change = before.into_iter().flatten().find(|digest| *digest != old);
                assert!(change.is_none() || sides == [change; 2], "{case}: a change was lost");
            }
        }
    }
}
