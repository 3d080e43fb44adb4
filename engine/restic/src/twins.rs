//! Handles *twins*: a tree and a part of a file that have the same bytes, and so the same id.
//!
//! The format keeps them apart by their type, but `rustic_core` takes them for duplicates. Its
//! archiver may store only one, and its prune keeps only one.

use crate::backend::our_id;
use crate::repository::{Indexed, Repository, damaged, walk};
use crate::verify::add_pack;
use backup::Error;
use backup::store::{Id, Kind, Name, Range};
use rustic_core::repofile::{BlobType, IndexBlob, IndexFile};
use rustic_core::{DataId, TreeId};
use std::collections::{BTreeSet, HashMap};

/// Stores the blobs below `root` that the index has only as their twins. Returns false if there
/// were none. A further call looks into the trees that this one has stored.
pub(crate) fn complete(repository: &Repository, indexed: &Indexed, root: TreeId) -> Result<bool, Error> {
    let as_data = |id| indexed.get_index_entry(&DataId::from(id)).ok();
    let as_tree = |id| indexed.get_index_entry(&TreeId::from(id)).ok();
    let mut missing = HashMap::new();
    walk(indexed, root, |_, _, node| {
        for id in node.content.iter().flatten().map(|id| **id).filter(|id| as_data(*id).is_none()) {
            missing.extend(as_tree(id).map(|twin| (id, (BlobType::Data, twin))));
        }
        let tree = node.subtree.map(|id| *id).filter(|id| as_tree(*id).is_none());
        missing.extend(tree.and_then(|id| Some((id, (BlobType::Tree, as_data(id)?)))));
        Ok(tree.is_none())
    })?;
    let mut has_added = false;
    for (id, (tpe, twin)) in missing {
        let range = Range { offset: twin.location.offset, length: twin.location.length };
        let sealed = repository.backend.fetch(Name(Kind::Pack, our_id(&twin.pack)), Some(range))?.unwrap_or_default();
        has_added |= add_pack(repository, [(IndexBlob { id: id.into(), tpe, location: twin.location }, &sealed[..])])?;
    }
    Ok(has_added)
}

/// Returns packs that hold both blobs of all twins. A prune must spare them.
pub(crate) fn packs(repository: &Repository) -> Result<BTreeSet<Id>, Error> {
    let mut trees = HashMap::new();
    let mut packs = BTreeSet::new();
    for kind in [BlobType::Tree, BlobType::Data] {
        for file in repository.opened.stream_files::<IndexFile>().map_err(damaged)? {
            for pack in file.map_err(damaged)?.1.packs {
                for blob in pack.blobs.iter().filter(|blob| blob.tpe == kind) {
                    if kind == BlobType::Tree {
                        trees.insert(blob.id, pack.id);
                    } else if let Some(other) = trees.remove(&blob.id) {
                        packs.extend([our_id(&pack.id), our_id(&other)]);
                    }
                }
            }
        }
    }
    Ok(packs)
}
