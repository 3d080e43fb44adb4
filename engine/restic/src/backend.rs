//! Connects `rustic_core` to a [`Store`].
//!
//! A failure of the store fails the whole job, so that `rustic_core` cannot ignore it. Snapshots
//! that `rustic_core` writes stay in memory. Nothing is cached on disk, where it would hide damage.

use crate::job::Job;
use crate::s3::S3;
use backup::store::{Directory, Id, Kind, Name, Pulse, Range, Socket, Store};
use backup::{Error, ErrorKind, Request, Target};
use bytes::Bytes;
use kernel::sync::locked;
use kernel::time::since_boot;
use rustic_core::{BytesList, FileType, ReadBackend, RusticError, RusticResult, WriteBackend};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

/// The number of files that are fetched at a time.
pub(crate) const TRANSFERS: usize = 4;
/// Bound on the indexes, snapshots and packs of trees in memory. Without them, each directory would
/// cost several round trips.
const CACHE_BYTES_MAX: usize = 128 << 20;
/// A waiting call looks for a failure of the job at this interval.
const POLL: Duration = Duration::from_millis(100);
/// The time that cleaning up after a failure may wait for the store.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Backend {
    store: Arc<dyn Store>,
    pub(crate) job: Arc<Job>,
    timeout: Duration,
    /// The last time at which the store moved bytes.
    pulsed: Arc<Mutex<Instant>>,
    cache: Mutex<Cache>,
    /// Indexes and snapshots whose content does not match their name. Listings leave them out.
    corrupt: Mutex<BTreeSet<Name>>,
    /// The number of indexes and snapshots that were listed, but then not found.
    pub(crate) vanished: Mutex<usize>,
    /// The packs that `rustic_core` must not remove.
    pub(crate) spared: Mutex<BTreeSet<Id>>,
    /// The indexes that `rustic_core` sees in place of the stored ones.
    pub(crate) substitute_indexes: Mutex<Option<HashMap<Id, Bytes>>>,
    /// The time since boot until which other processes respect our lock.
    pub(crate) locked_until: Mutex<Duration>,
}

#[derive(Default)]
struct Cache {
    files: HashMap<Name, Bytes>,
    bytes: usize,
}

impl Backend {
    pub(crate) fn new(request: &Request, job: &Arc<Job>) -> Result<Self, Error> {
        let pulsed = Arc::new(Mutex::new(Instant::now()));
        let shared = pulsed.clone();
        let pulse: Pulse = Arc::new(move || *locked(&shared) = Instant::now());
        let store: Arc<dyn Store> = match &request.target {
            Target::Directory(path) => Arc::new(Directory::with_pulse(path, pulse)),
            Target::S3(bucket) => Arc::new(S3::new(bucket, request.credentials.as_ref(), pulse)?),
            Target::Socket { path, .. } => Arc::new(Socket::new(path, pulse)),
        };
        Ok(Self {
            store,
            job: job.clone(),
            timeout: Duration::from_millis(request.timeout_ms),
            pulsed,
            cache: Mutex::default(),
            corrupt: Mutex::default(),
            vanished: Mutex::default(),
            spared: Mutex::default(),
            substitute_indexes: Mutex::default(),
            locked_until: Mutex::default(),
        })
    }

    /// Calls the store in another thread, which is left behind if the store is silent.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Store) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.job.check()?;
        let began = Instant::now();
        let answer = self.start(work)?;
        loop {
            if let Ok(result) = answer.recv_timeout(POLL) {
                return result;
            }
            self.job.check()?;
            if began.max(*locked(&self.pulsed)).elapsed() > self.timeout {
                let message = format!("it has not answered for {:?}", self.timeout);
                return Err(self.job.fail(Error::new(ErrorKind::Unreachable, message)));
            }
        }
    }

    fn start<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Store) -> T + Send + 'static,
    ) -> Result<mpsc::Receiver<T>, Error> {
        let store = self.store.clone();
        let (sender, answer) = mpsc::sync_channel(1);
        let thread = std::thread::Builder::new().spawn(move || drop(sender.send(work(&*store))));
        thread.map(|_| answer).map_err(|error| Error::failed("start a thread", &error))
    }

    /// Tries to remove a file, even after the job has failed.
    pub(crate) fn discard(&self, name: Name) {
        let timeout = if self.job.check().is_ok() { self.timeout } else { CLEANUP_TIMEOUT };
        let _ = self.start(move |store| store.remove(name)).map(|answer| answer.recv_timeout(timeout));
    }

    pub(crate) fn files(&self, kind: Kind) -> Result<Vec<(Id, u32)>, Error> {
        self.call(move |store| store.list(kind)).map_err(|error| self.job.fail(error))
    }

    /// Reads from the store. Returns `None` if the file is missing or impossibly large.
    pub(crate) fn fetch(&self, name: Name, range: Option<Range>) -> Result<Option<Bytes>, Error> {
        match self.call(move |store| store.read(name, range)) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Damaged) => Ok(None),
            Err(error) => Err(self.job.fail(error)),
        }
    }

    /// Writes a file under the name of its content.
    pub(crate) fn add(&self, kind: Kind, bytes: Vec<u8>) -> Result<Name, Error> {
        let name = Name(kind, Id::of(&bytes));
        self.call(move |store| store.write(name, &bytes)).map(|()| name)
    }

    pub(crate) fn delete(&self, name: Name) -> Result<(), Error> {
        // After a long suspension, backups may be running that rely on the file.
        if since_boot() > *locked(&self.locked_until) {
            return Err(self.job.fail(Error::new(ErrorKind::Busy, "the lock on the repository has expired")));
        }
        self.call(move |store| store.remove(name)).map_err(|error| self.job.fail(error))?;
        locked(&self.corrupt).remove(&name);
        Ok(())
    }

    /// Returns the corrupt indexes and snapshots that listings have met.
    pub(crate) fn corrupt(&self) -> Vec<Name> {
        locked(&self.corrupt).iter().copied().collect()
    }

    fn cached(&self, name: Name) -> Result<Option<Bytes>, Error> {
        if let Some(bytes) = locked(&self.cache).files.get(&name) {
            return Ok(Some(bytes.clone()));
        }
        let fetched = self.fetch(name, None)?;
        let mut cache = locked(&self.cache);
        if let Some(bytes) = fetched.as_ref().filter(|_| cache.bytes < CACHE_BYTES_MAX) {
            cache.bytes += bytes.len();
            cache.files.insert(name, bytes.clone());
        }
        Ok(fetched)
    }

    /// Lists indexes or snapshots, and leaves out those that are corrupt or have just been removed.
    fn sound_files(&self, kind: Kind) -> Result<Vec<(Id, u32)>, Error> {
        let sound = Mutex::new(Vec::new());
        kernel::parallel::for_each(self.files(kind)?.into_iter(), TRANSFERS, |(id, size)| {
            match self.cached(Name(kind, id)) {
                Ok(Some(bytes)) if Id::of(&bytes) == id => locked(&sound).push((id, size)),
                Ok(Some(_)) => drop(locked(&self.corrupt).insert(Name(kind, id))),
                Ok(None) | Err(_) => *locked(&self.vanished) += 1,
            }
        });
        self.job.check().map(|()| std::mem::take(&mut *locked(&sound)))
    }

    fn part(&self, name: Name, range: Range, is_trees: bool) -> Result<Option<Bytes>, Error> {
        let start = range.offset as usize;
        let length = range.length as usize;
        let is_cached = is_trees && {
            let cache = locked(&self.cache);
            cache.bytes < CACHE_BYTES_MAX || cache.files.contains_key(&name)
        };
        Ok(if is_cached {
            self.cached(name)?.filter(|pack| pack.len() >= start + length).map(|pack| pack.slice(start..start + length))
        } else {
            self.fetch(name, Some(range))?.filter(|part| part.len() == length)
        })
    }
}

pub(crate) fn our_id(id: &rustic_core::Id) -> Id {
    Id::parse(&id.to_hex()).unwrap_or_default()
}

fn kind_of(kind: FileType) -> Kind {
    match kind {
        FileType::Config => Kind::Config,
        FileType::Index => Kind::Index,
        FileType::Key => Kind::Key,
        FileType::Snapshot => Kind::Snapshot,
        FileType::Pack => Kind::Pack,
    }
}

fn name_of(kind: FileType, id: &rustic_core::Id) -> Name {
    if kind == FileType::Config { Name::CONFIG } else { Name(kind_of(kind), our_id(id)) }
}

fn for_rustic(error: Error) -> Box<RusticError> {
    RusticError::new(rustic_core::ErrorKind::Backend, error.message)
}

fn found(name: Name, result: Result<Option<Bytes>, Error>) -> RusticResult<Bytes> {
    let missing = || Error::new(ErrorKind::Damaged, format!("{name} is missing or too short"));
    result.and_then(|bytes| bytes.ok_or_else(missing)).map_err(for_rustic)
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        "the target".to_owned()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(rustic_core::Id, u32)>> {
        if kind == FileType::Index
            && let Some(files) = &*locked(&self.substitute_indexes)
        {
            let size = |bytes: &Bytes| u32::try_from(bytes.len()).unwrap_or(u32::MAX);
            return Ok(files.iter().map(|(id, bytes)| (rustic_core::Id::new(id.0), size(bytes))).collect());
        }
        let files = match kind_of(kind) {
            kind @ (Kind::Index | Kind::Snapshot) => self.sound_files(kind),
            kind => self.files(kind),
        };
        Ok(files.map_err(for_rustic)?.into_iter().map(|(id, size)| (rustic_core::Id::new(id.0), size)).collect())
    }

    fn read_full(&self, kind: FileType, id: &rustic_core::Id) -> RusticResult<Bytes> {
        let name = name_of(kind, id);
        if let Some(bytes) = locked(&self.substitute_indexes).as_ref().and_then(|files| files.get(&name.1)) {
            return Ok(bytes.clone());
        }
        found(
            name,
            if matches!(name.0, Kind::Index | Kind::Snapshot) { self.cached(name) } else { self.fetch(name, None) },
        )
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &rustic_core::Id,
        is_trees: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        let name = name_of(kind, id);
        found(name, self.part(name, Range { offset, length }, is_trees))
    }

    fn warmup_path(&self, kind: FileType, id: &rustic_core::Id) -> String {
        name_of(kind, id).to_string()
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &rustic_core::Id, _: bool, content: BytesList) -> RusticResult<()> {
        let name = name_of(kind, id);
        let bytes = content.into_vec().concat();
        if name.0 == Kind::Snapshot {
            locked(&self.cache).files.insert(name, bytes.into());
            return Ok(());
        }
        match self.call(move |store| store.write(name, &bytes)) {
            // Another node has created the repository first.
            Err(error) if name == Name::CONFIG && error.kind == ErrorKind::Exists => Ok(()),
            written => written.map_err(|error| for_rustic(self.job.fail(error))),
        }
    }

    fn remove(&self, kind: FileType, id: &rustic_core::Id, _: bool) -> RusticResult<()> {
        let name = name_of(kind, id);
        if locked(&self.spared).contains(&name.1) { Ok(()) } else { self.delete(name).map_err(for_rustic) }
    }
}
