//! Opens and creates repositories, and reads their trees and blobs.

use crate::backend::{Backend, our_id};
use crate::cipher::Cipher;
use crate::job::Job;
use backup::store::{Id, Kind, Name};
use backup::{Error, ErrorKind, Event, Identity, Key, Request};
use bytes::Bytes;
use rustic_core::repofile::{BlobType, Node, Tree};
use rustic_core::{
    ConfigOptions, IndexedFullStatus, KeyOptions, OpenStatus, RepositoryBackends, RepositoryOptions, RusticError,
    TreeId,
};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

/// The number of key files that are tried, as in restic.
const KEY_FILES_MAX: usize = 20;
/// Packs wait in memory, several at a time. They grow with the repository up to the limit.
const PACK_SIZE: &str = "8MiB";
const PACK_SIZE_MAX: &str = "64MiB";
/// Maximum length of a path in a snapshot, which also bounds the depth.
const PATH_BYTES_MAX: usize = 8192;

pub(crate) type Indexed = rustic_core::Repository<IndexedFullStatus>;

pub(crate) struct Repository {
    pub(crate) backend: Arc<Backend>,
    pub(crate) cipher: Cipher,
    pub(crate) job: Arc<Job>,
    pub(crate) opened: rustic_core::Repository<OpenStatus>,
}

pub(crate) fn damage(what: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Damaged, format!("the repository is damaged: {what}; run `shoal backup verify`"))
}

/// Converts an error from reading. A failure of the store would have failed the job before.
pub(crate) fn damaged(error: impl AsRef<RusticError>) -> Error {
    damage(failed(error))
}

pub(crate) fn failed(error: impl AsRef<RusticError>) -> Error {
    Error::new(ErrorKind::Other, error.as_ref().display_log().trim_start_matches("Error: ").replace('\n', " "))
}

fn wrong_key() -> Error {
    Error::new(ErrorKind::WrongKey, "the recovery key does not open this repository; use the key that created it")
}

impl Repository {
    pub(crate) fn open(request: &Request, job: &Arc<Job>, may_create: bool) -> Result<Self, Error> {
        let backend = Arc::new(Backend::new(request, job)?);
        let identity = request.identities.as_ref().map(|folder| Identity::load(folder, &request.target)).transpose()?;
        let has_config = !backend.files(Kind::Config)?.is_empty();
        if let Some(identity) = identity.clone() {
            let has_repository = has_config || !backend.files(Kind::Index)?.is_empty();
            // The target's disk may hang.
            backend.call(move |_| identity.check(has_repository))?;
        }
        if !has_config {
            create(&backend, &request.key, may_create)?;
        }
        let config = backend.fetch(Name::CONFIG, None)?.unwrap_or_default();
        let mut cipher = Cipher::derive(&request.key);
        if cipher.open(&config).is_none() {
            cipher = from_key_files(&backend, &request.key)?.ok_or_else(wrong_key)?;
        }
        if cipher.open(&config).is_none() {
            let message = "its file `config` is damaged: remove that file, and shoal writes it again";
            return Err(Error::new(ErrorKind::Damaged, message));
        }
        let opened = unopened(&backend)?.open(&cipher.credentials()).map_err(damaged)?;
        let repository = Self { backend, cipher, job: job.clone(), opened };
        if may_create && repository.backend.files(Kind::Key)?.is_empty() {
            repository.add_key_file(&request.key)?;
        }
        // A full data directory is no reason to go without a backup.
        if let Some(identity) = identity.filter(|_| may_create)
            && let Err(error) = repository.backend.call(move |_| identity.remember())
        {
            job.warn(error.message);
        }
        Ok(repository)
    }

    /// Stores the master key under the recovery key, which is how restic opens the repository.
    pub(crate) fn add_key_file(&self, key: &Key) -> Result<(), Error> {
        self.opened.add_key(key.expose(), &KeyOptions::default()).map(drop).map_err(failed)
    }

    /// Adds a key file for each of `keys` that has none.
    pub(crate) fn add_keys(&self, keys: &[Key]) -> Result<(), Error> {
        for key in keys {
            if from_key_files(&self.backend, key)?.is_none() {
                self.add_key_file(key)?;
            }
        }
        Ok(())
    }

    /// Loads the current index.
    pub(crate) fn indexed(&self) -> Result<Indexed, Error> {
        self.reopen()?.to_indexed().map_err(damaged)
    }

    pub(crate) fn reopen(&self) -> Result<rustic_core::Repository<OpenStatus>, Error> {
        unopened(&self.backend)?.open(&self.cipher.credentials()).map_err(damaged)
    }
}

fn unopened(backend: &Arc<Backend>) -> Result<rustic_core::Repository<()>, Error> {
    let options = RepositoryOptions::default().no_cache(true);
    rustic_core::Repository::new(&options, &RepositoryBackends::new(backend.clone(), None)).map_err(failed)
}

/// Writes the configuration of a new repository, or of one that has lost it.
fn create(backend: &Arc<Backend>, key: &Key, may_create: bool) -> Result<(), Error> {
    let cipher = if let Some(&(index, _)) = backend.files(Kind::Index)?.first() {
        let cipher = from_key_files(backend, key)?.unwrap_or_else(|| Cipher::derive(key));
        backend.fetch(Name(Kind::Index, index), None)?.and_then(|bytes| cipher.open(&bytes)).ok_or_else(wrong_key)?;
        backend.job.warn("the repository had lost its file `config`".to_owned());
        cipher
    } else if !may_create {
        return Err(Error::new(ErrorKind::NoRepository, "there is no repository; the first backup creates it"));
    } else if key.is_generated() {
        backend.call(|store| store.create())?;
        backend.job.emit(Event::Created);
        Cipher::derive(key)
    } else {
        let message = "only a recovery key that shoal has made can create a repository; use `restic init` for others";
        return Err(Error::new(ErrorKind::Invalid, message));
    };
    let mut options = ConfigOptions::default();
    (options.set_datapack_size, options.set_datapack_size_limit) = (PACK_SIZE.parse().ok(), PACK_SIZE_MAX.parse().ok());
    match unopened(backend)?.init(&cipher.credentials(), &KeyOptions::default(), &options) {
        Err(error) if backend.files(Kind::Config)?.is_empty() => Err(failed(error)),
        _ => Ok(()),
    }
}

pub(crate) fn from_key_files(backend: &Backend, key: &Key) -> Result<Option<Cipher>, Error> {
    for (id, _) in backend.files(Kind::Key)?.into_iter().take(KEY_FILES_MAX) {
        let file = backend.fetch(Name(Kind::Key, id), None)?.filter(|bytes| Id::of(bytes) == id);
        if let Some(cipher) = file.and_then(|bytes| Cipher::from_key_file(&bytes, key)) {
            return Ok(Some(cipher));
        }
    }
    Ok(None)
}

/// Reads a blob and checks its hash, because a store could exchange two encrypted blobs.
pub(crate) fn blob(indexed: &Indexed, kind: BlobType, id: &rustic_core::Id) -> Result<Bytes, Error> {
    let bytes = indexed.cat_blob(kind, &id.to_hex()).map_err(damaged)?;
    if Id::of(&bytes) == our_id(id) { Ok(bytes) } else { Err(damage(format!("blob {id} has the wrong content"))) }
}

pub(crate) fn nodes(indexed: &Indexed, tree: TreeId) -> Result<Vec<Node>, Error> {
    let parsed = serde_json::from_slice::<Tree>(&blob(indexed, BlobType::Tree, &tree)?);
    Ok(parsed.map_err(|error| damage(format!("tree {tree} is invalid: {error}")))?.nodes)
}

/// Visits the nodes below `root`, each directory before its content. `visit` gets the depth, from
/// 0, and the path. It returns false to skip the content of a directory.
pub(crate) fn walk(
    indexed: &Indexed,
    root: TreeId,
    mut visit: impl FnMut(usize, &[u8], &Node) -> Result<bool, Error>,
) -> Result<(), Error> {
    let mut stack = vec![(Vec::new(), nodes(indexed, root)?.into_iter())];
    let mut count = 0;
    while let Some((folder, rest)) = stack.last_mut() {
        let Some(node) = rest.next() else {
            stack.pop();
            continue;
        };
        let name = node.name();
        let name = name.as_bytes();
        let path = if folder.is_empty() { name.to_vec() } else { [folder, &b"/"[..], name].concat() };
        count += 1;
        if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') || name.contains(&0) {
            return Err(damage(format!("a tree holds the name {:?}", node.name)));
        }
        if path.len() > PATH_BYTES_MAX || count > snapshot::ENTRIES_MAX {
            return Err(Error::new(ErrorKind::Invalid, "the snapshot has too many files, or too long a path"));
        }
        if visit(stack.len() - 1, &path, &node)? && node.is_dir() {
            let tree = node.subtree.ok_or_else(|| damage(format!("the directory {:?} has no tree", node.name)))?;
            stack.push((path, nodes(indexed, tree)?.into_iter()));
        }
    }
    Ok(())
}

/// Like [`walk`], but reserves the job's memory for each directory before it is read, and for the
/// entries that `visit` has passed to [`Job::keep_memory`].
pub(crate) fn walk_within(
    job: &Job,
    indexed: &Indexed,
    root: TreeId,
    mut visit: impl FnMut(&[u8], &Node) -> Result<bool, Error>,
) -> Result<(), Error> {
    /// A directory needs this many times the size of its JSON: for the text and the parsed nodes.
    const TREE_FACTOR: usize = 3;
    let bytes_of = |tree: TreeId| {
        let place = indexed.get_index_entry(&tree).map(|entry| entry.location);
        TREE_FACTOR * place.map_or(0, |place| place.uncompressed_length.map_or(place.length, u32::from)) as usize
    };
    // For each depth, the memory of all open directories down to it.
    let mut levels = vec![bytes_of(root)];
    job.reserve_memory(levels[0])?;
    walk(indexed, root, |depth, path, node| {
        levels.truncate(depth + 1);
        levels.push(levels[depth] + node.subtree.map_or(0, bytes_of));
        job.reserve_memory(levels[depth + 1])?;
        visit(path, node)
    })?;
    job.reserve_memory(0)
}

/// Returns true if the index has all content of a node.
pub(crate) fn has_content(indexed: &Indexed, node: &Node) -> bool {
    node.content.iter().flatten().all(|id| indexed.get_index_entry(id).is_ok())
}
