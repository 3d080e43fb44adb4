//! Limits the stored data that a project's backup may reuse to that of the project's snapshots.
//!
//! A backup that skipped a foreign blob would be faster, and so confirm a guess of its content. The
//! format allows duplicates, and a prune removes them.

use crate::backend::our_id;
use crate::job::Job;
use crate::repository::{Indexed, Repository, damaged, walk_within};
use backup::Error;
use backup::store::Id;
use bytes::Bytes;
use kernel::sync::locked;
use rustic_core::TreeId;
use rustic_core::repofile::{BlobType, IndexFile};
use std::collections::{HashMap, HashSet};

/// The first byte of a compressed file.
const COMPRESSED: u8 = 2;

/// The data blobs that a backup need not store again.
#[derive(Default)]
pub(crate) struct Reusable {
    roots: HashSet<TreeId>,
    blobs: HashSet<Id>,
}

impl Reusable {
    /// Adds the content of the files below `root`.
    pub(crate) fn add(&mut self, job: &Job, indexed: &Indexed, root: TreeId) -> Result<(), Error> {
        if !self.roots.insert(root) {
            return Ok(());
        }
        walk_within(job, indexed, root, |_, node| {
            for id in node.content.iter().flatten() {
                if self.blobs.insert(our_id(id)) {
                    job.keep_memory(size_of::<Id>());
                }
            }
            Ok(true)
        })
    }

    /// Loads the index without all other data. Trees stay, because they hold times of change, which
    /// a member cannot set.
    pub(crate) fn indexed(&self, repository: &Repository) -> Result<Indexed, Error> {
        let mut files = HashMap::new();
        for file in repository.opened.stream_files::<IndexFile>().map_err(damaged)? {
            let mut packs = file.map_err(damaged)?.1.packs;
            packs.retain_mut(|pack| {
                pack.blobs.retain(|blob| blob.tpe == BlobType::Tree || self.blobs.contains(&our_id(&blob.id)));
                !pack.blobs.is_empty()
            });
            let plain = encode(&IndexFile { packs, ..IndexFile::default() });
            let sealed = repository.cipher.seal(&plain.map_err(|error| Error::failed("encode an index", &error))?)?;
            files.insert(Id::of(&sealed), Bytes::from(sealed));
        }
        *locked(&repository.backend.substitute_indexes) = Some(files);
        let indexed = repository.indexed();
        *locked(&repository.backend.substitute_indexes) = None;
        indexed
    }
}

fn encode(file: &IndexFile) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![COMPRESSED];
    zstd::stream::copy_encode(serde_json::to_vec(file)?.as_slice(), &mut bytes, 1)?;
    Ok(bytes)
}
