//! Finds damage in a repository, and repairs it so far that the next backup is whole.
//!
//! A backup never stores a blob that the index has. A repair therefore takes lost blobs out of the
//! index. It cannot bring them back, but the next backup does if a volume still has them.

use crate::backend::{TRANSFERS, our_id};
use crate::lock::{Lock, Mode, PATIENCE};
use crate::repository::{Indexed, Repository, damage, damaged, from_key_files, has_content, walk};
use backup::store::{Id, Kind, Name};
use backup::{Error, ErrorKind, Key, Phase, Verified};
use kernel::sync::locked;
use rustic_core::repofile::{BlobType, IndexBlob, IndexFile, IndexPack};
use rustic_core::{RepairIndexOptions, TreeId};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Mutex;

/// The number of damaged snapshots that an error names.
const NAMED_MAX: usize = 8;

/// The state of the packs that the index names.
pub(crate) struct Survey {
    /// The packs of the right size, with that size.
    present: Vec<(Id, u32)>,
    /// Missing packs, packs of the wrong size, and corrupt indexes and snapshots.
    pub(crate) bad: BTreeSet<Name>,
}

/// Compares the index with the listing of the packs. The caller holds a lock.
pub(crate) fn survey(repository: &Repository) -> Result<Survey, Error> {
    let mut indexed = HashMap::new();
    for file in repository.opened.stream_files::<IndexFile>().map_err(damaged)? {
        indexed.extend(file.map_err(damaged)?.1.packs.iter().map(|pack| (our_id(&pack.id), pack.pack_size())));
    }
    let stored: HashMap<_, _> = repository.backend.files(Kind::Pack)?.into_iter().collect();
    let (present, bad): (Vec<_>, _) = indexed.into_iter().partition(|(id, size)| stored.get(id) == Some(size));
    let bad = bad.into_iter().map(|(id, _)| Name(Kind::Pack, id)).chain(repository.backend.corrupt());
    Ok(Survey { present, bad: bad.collect() })
}

/// Removes the `bad` files after saving their sound blobs, and rebuilds the index.
pub(crate) fn repair(repository: &Repository, bad: &BTreeSet<Name>) -> Result<(), Error> {
    let Repository { backend, job, opened, .. } = repository;
    let _lock = Lock::take(repository, Mode::Exclusive, PATIENCE)?;
    job.begin(Phase::Repairing, 0);
    let mut blobs = HashMap::new();
    for file in opened.stream_files::<IndexFile>().map_err(damaged)? {
        let packs = file.map_err(damaged)?.1.packs.into_iter();
        let named = packs.map(|pack| (Name(Kind::Pack, our_id(&pack.id)), pack.blobs));
        blobs.extend(named.filter(|(name, _)| bad.contains(name)));
    }
    for name in bad {
        // Read again, because the first reading may have been at fault.
        let bytes = backend.fetch(*name, None)?;
        if bytes.as_ref().is_some_and(|bytes| Id::of(bytes) == name.1) {
            continue;
        }
        job.warn(format!("{name} was {}", if bytes.is_some() { "corrupt" } else { "missing" }));
        // A file that could not be read may be sound, and so is never removed.
        let Some(bytes) = bytes else { continue };
        if let Some(blobs) = blobs.get(name) {
            let sealed =
                |blob: &IndexBlob| bytes.get(blob.location.offset as usize..)?.get(..blob.location.length as usize);
            add_pack(repository, blobs.iter().filter_map(|blob| Some((*blob, sealed(blob)?))))?;
        }
        backend.delete(*name)?;
    }
    opened.repair_index(&RepairIndexOptions::default(), false).map_err(damaged)
}

/// Writes the sound ones of the encrypted blobs as a pack with an index. Returns false if none is.
pub(crate) fn add_pack<'a>(
    repository: &Repository,
    blobs: impl IntoIterator<Item = (IndexBlob, &'a [u8])>,
) -> Result<bool, Error> {
    let Repository { backend, cipher, .. } = repository;
    let mut pack = Vec::new();
    let mut header = Vec::new();
    let mut index = IndexPack::default();
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    for (mut blob, sealed) in blobs.into_iter().filter(|(_, sealed)| cipher.open(sealed).is_some()) {
        blob.location.offset = length(&pack);
        pack.extend_from_slice(sealed);
        let plain_length = blob.location.uncompressed_length;
        header.push(u8::from(blob.tpe == BlobType::Tree) + 2 * u8::from(plain_length.is_some()));
        header.extend(blob.location.length.to_le_bytes());
        header.extend(plain_length.into_iter().flat_map(|length| length.get().to_le_bytes()));
        header.extend(our_id(&blob.id).0);
        index.blobs.push(blob);
    }
    if pack.is_empty() {
        return Ok(false);
    }
    let header = cipher.seal(&header)?;
    pack.extend_from_slice(&header);
    pack.extend(length(&header).to_le_bytes());
    index.id = rustic_core::Id::new(backend.add(Kind::Pack, pack)?.1.0).into();
    backend.add(Kind::Index, cipher.seal_json(&IndexFile { packs: vec![index], ..IndexFile::default() })?).map(|_| true)
}

/// Checks that the index has everything below `root`. Skips the trees in `whole`, and adds to it.
pub(crate) fn check_tree(indexed: &Indexed, root: TreeId, whole: &mut HashSet<TreeId>) -> Result<(), Error> {
    let mut seen = HashSet::new();
    walk(indexed, root, |_, path, node| {
        if !has_content(indexed, node) {
            return Err(damage(format!("a part of /{} is missing", path.escape_ascii())));
        }
        Ok(node.subtree.is_none_or(|tree| !whole.contains(&tree) && seen.insert(tree)))
    })?;
    whole.extend(seen);
    Ok(())
}

/// Reads files, and returns those whose content does not match their name.
fn read(repository: &Repository, kind: Kind, files: Vec<(Id, u32)>) -> Result<Vec<Name>, Error> {
    let corrupt = Mutex::new(Vec::new());
    kernel::parallel::for_each(files.into_iter(), TRANSFERS, |(id, size)| {
        if let Ok(bytes) = repository.backend.fetch(Name(kind, id), None) {
            locked(&corrupt).extend(bytes.is_none_or(|bytes| Id::of(&bytes) != id).then_some(Name(kind, id)));
            repository.job.advance(size as usize);
        }
    });
    repository.job.check().map(|()| std::mem::take(&mut *locked(&corrupt)))
}

pub(crate) fn verify(repository: &Repository, key: &Key, round: u64, parts: u32) -> Result<Verified, Error> {
    let Repository { backend, job, opened, .. } = repository;
    let mut lock = Lock::take(repository, Mode::Shared, PATIENCE)?;
    // This listing finds the corrupt snapshots.
    opened.get_all_snapshots().map_err(damaged)?;
    let Survey { present: mut packs, mut bad } = survey(repository)?;
    let size = |packs: &[(Id, u32)]| packs.iter().map(|(_, size)| u64::from(*size)).sum();
    let stored_bytes = size(&packs);
    let parts = u64::from(parts.max(1));
    packs.retain(|(id, _)| u64::from(u16::from_be_bytes([id.0[0], id.0[1]])) % parts == round % parts);
    let read_bytes = size(&packs);
    job.begin(Phase::Verifying, read_bytes);
    bad.extend(read(repository, Kind::Pack, packs)?);
    bad.extend(read(repository, Kind::Key, backend.files(Kind::Key)?)?);
    if from_key_files(backend, key)?.as_ref() != Some(&repository.cipher) {
        job.warn("restic could not have opened the repository, so its key file was written again".to_owned());
        repository.add_key_file(key)?;
    }
    let files = opened.get_all_snapshots().map_err(damaged)?;
    let mut broken = incomplete(repository, &files)?;
    // An index may be lost whose packs are still there.
    if !bad.is_empty() || !broken.is_empty() {
        drop(lock);
        repair(repository, &bad)?;
        lock = Lock::take(repository, Mode::Shared, PATIENCE)?;
        broken = incomplete(repository, &opened.get_all_snapshots().map_err(damaged)?)?;
    }
    drop(lock);
    if let Some(Name(_, id)) = bad.iter().find(|name| name.0 == Kind::Snapshot).filter(|_| broken.is_empty()) {
        return Err(Error::new(ErrorKind::Damaged, format!("snapshot {id:.8} was corrupt and is lost; back up again")));
    }
    if !broken.is_empty() {
        return Err(lost(&broken, files.len()));
    }
    Ok(Verified { snapshots: files.len(), read_bytes, stored_bytes, repaired: bad.len() })
}

/// Returns the short ids of the snapshots that lack data.
fn incomplete(repository: &Repository, files: &[rustic_core::repofile::SnapshotFile]) -> Result<Vec<String>, Error> {
    let indexed = repository.indexed()?;
    let mut whole = HashSet::new();
    let broken = files.iter().filter(|file| check_tree(&indexed, file.tree, &mut whole).is_err());
    let ids = broken.map(|file| file.id.to_string()).collect();
    repository.job.check().map(|()| ids)
}

fn lost(broken: &[String], total: usize) -> Error {
    let message = format!(
        "{} of {total} snapshots have lost data. The next backup is whole, and may complete them too: back up and \
         verify again. Remove those that stay damaged with `shoal backup rm {}`",
        broken.len(),
        broken[..broken.len().min(NAMED_MAX)].join(" "),
    );
    Error::new(ErrorKind::Damaged, message)
}
