//! Copies snapshots from a repository in a local folder.
//!
//! The copy of `rustic_core` saves its snapshots before they can be checked, and loses twins.

use crate::backend::our_id;
use crate::lock::{Lock, Mode, PATIENCE};
use crate::repository::{Indexed, Repository, damage, damaged, walk};
use crate::{snapshots, verify};
use backup::store::{Kind, Name, Range};
use backup::{Error, ErrorKind, Filter, Key, Phase, Request, SnapshotInfo, Target};
use rustic_core::repofile::{BlobType, IndexBlob, SnapshotFile};
use rustic_core::{DataId, TreeId};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;

/// The size from which the copied blobs of one type are written as a pack.
const PACK_BYTES: usize = 8 << 20;

/// Copies those of the snapshots `ids` in the folder `from` that `target` lacks, and returns their
/// number. A damaged snapshot fails the request after the others were copied.
pub(crate) fn copy(
    target: &Repository,
    request: &Request,
    from: &Path,
    keys: &[Key],
    ids: &BTreeSet<String>,
) -> Result<usize, Error> {
    let source = open(target, request, from, keys)?;
    let _reading = Lock::take(&source, Mode::Shared, PATIENCE)?;
    let lock = Lock::take(target, Mode::Shared, PATIENCE)?;
    let filter = &Filter::default();
    // The id that each backup has in the target.
    let mut present: HashMap<String, String> =
        snapshots::list(target, filter)?.into_iter().map(|it| (identity(&it.info), it.info.id)).collect();
    let identities: HashMap<String, String> =
        snapshots::list(&source, filter)?.into_iter().map(|it| (it.info.id.clone(), identity(&it.info))).collect();
    // rustic_core sets the id of a snapshot only after its filter has seen it.
    let mut files = source.opened.get_matching_snapshots(|file| file.tags.contains("shoal")).map_err(damaged)?;
    files.retain(|file| {
        let info = snapshots::info(file);
        ids.contains(&info.id) && !present.contains_key(&identity(&info))
    });
    let indexed = source.indexed()?;
    let mut copier = Copier {
        source: &source,
        source_index: &indexed,
        target,
        target_index: target.indexed()?,
        seen: HashSet::new(),
        packs: Default::default(),
    };
    target.job.begin(Phase::Storing, 0);
    let mut failure = None;
    for file in &files {
        match copier.add_tree(file.tree) {
            Err(error) if error.kind == ErrorKind::Damaged => failure = Some(error),
            copied => copied?,
        }
    }
    copier.packs.iter_mut().try_for_each(|pack| pack.write(target))?;
    let indexed = target.indexed()?;
    let mut whole = HashSet::new();
    let count = files.len();
    files.sort_by_key(|file| file.time.timestamp());
    // A parent comes first whatever its date, because its child needs its new id.
    while let Some(at) = files.iter().position(|file| files.iter().all(|other| file.parent != Some(other.id))) {
        let file = files.remove(at);
        if let Err(error) = verify::check_tree(&indexed, file.tree, &mut whole) {
            failure = failure.or(Some(error));
            continue;
        }
        let info = snapshots::info(&file);
        let parent = info.parent.as_ref().and_then(|id| present.get(identities.get(id)?)?.parse().ok());
        let file = SnapshotFile { id: SnapshotFile::default().id, parent, parents: Vec::new(), ..file };
        lock.confirm()?;
        let name = target.backend.add(Kind::Snapshot, target.cipher.seal_json(&file)?)?;
        // If the write stalled, a prune may have taken the lock and missed the snapshot.
        lock.confirm().inspect_err(|_| target.backend.discard(name))?;
        present.insert(identity(&info), name.1.to_string());
    }
    failure.map_or(Ok(count), Err)
}

/// Opens the folder with the first of `keys` that fits.
fn open(target: &Repository, request: &Request, from: &Path, keys: &[Key]) -> Result<Repository, Error> {
    for key in keys {
        let request = Request { target: Target::Directory(from.to_owned()), key: key.clone(), ..request.clone() };
        match Repository::open(&request, &target.job, false) {
            Err(error) if error.kind == ErrorKind::WrongKey => {}
            opened => return opened,
        }
    }
    Err(Error::new(ErrorKind::Invalid, format!("none of the keys opens {}", from.display())))
}

/// Returns a text that all copies of a backup share. Their ids differ.
fn identity(info: &SnapshotInfo) -> String {
    let volumes: Vec<&str> = info.volumes.keys().map(String::as_str).collect();
    let run = info.run.clone().unwrap_or_else(|| format!("{}/{}", info.time_ms, volumes.join("/")));
    format!("{}/{run}", info.host)
}

/// The encrypted blobs that wait for their pack.
#[derive(Default)]
struct Pack {
    blobs: Vec<(IndexBlob, Vec<u8>)>,
    bytes: usize,
}

impl Pack {
    fn write(&mut self, target: &Repository) -> Result<(), Error> {
        let Self { blobs, bytes: _ } = std::mem::take(self);
        verify::add_pack(target, blobs.iter().map(|(blob, sealed)| (*blob, sealed.as_slice()))).map(drop)
    }
}

struct Copier<'a> {
    source: &'a Repository,
    source_index: &'a Indexed,
    target: &'a Repository,
    target_index: Indexed,
    /// The blobs so far, each with true if it is a tree.
    seen: HashSet<(bool, rustic_core::Id)>,
    /// The next pack of data, and the next pack of trees.
    packs: [Pack; 2],
}

impl Copier<'_> {
    fn add_tree(&mut self, root: TreeId) -> Result<(), Error> {
        if !self.add(BlobType::Tree, *root)? {
            return Ok(());
        }
        let indexed = self.source_index;
        walk(indexed, root, |_, _, node| {
            for id in node.content.iter().flatten() {
                self.add(BlobType::Data, **id)?;
            }
            node.subtree.map_or(Ok(false), |tree| self.add(BlobType::Tree, *tree))
        })
    }

    /// Copies a blob unless the target has it. Returns false if this request has met it before.
    fn add(&mut self, tpe: BlobType, id: rustic_core::Id) -> Result<bool, Error> {
        let is_tree = tpe == BlobType::Tree;
        if !self.seen.insert((is_tree, id)) {
            return Ok(false);
        }
        let find = |indexed: &Indexed| match is_tree {
            true => indexed.get_index_entry(&TreeId::from(id)).ok(),
            false => indexed.get_index_entry(&DataId::from(id)).ok(),
        };
        if find(&self.target_index).is_some() {
            return Ok(true);
        }
        let unreadable = || damage(format!("blob {id} of the source cannot be read"));
        let entry = find(self.source_index).ok_or_else(unreadable)?;
        let range = Range { offset: entry.location.offset, length: entry.location.length };
        let sealed = self.source.backend.fetch(Name(Kind::Pack, our_id(&entry.pack)), Some(range))?;
        let plain = sealed.and_then(|sealed| self.source.cipher.open(&sealed)).ok_or_else(unreadable)?;
        self.target.job.advance(plain.len());
        let pack = &mut self.packs[usize::from(is_tree)];
        pack.bytes += plain.len();
        pack.blobs.push((IndexBlob { id: id.into(), tpe, location: entry.location }, self.target.cipher.seal(&plain)?));
        if pack.bytes >= PACK_BYTES {
            pack.write(self.target)?;
        }
        Ok(true)
    }
}
