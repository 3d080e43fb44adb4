//! restic's locks: a process writes its own file into `locks`, and then looks for conflicting ones.
//!
//! Removing packs needs the exclusive lock, and everything that relies on them takes a shared one.

use crate::backend::Backend;
use crate::cipher::Cipher;
use crate::repository::Repository;
use backup::store::{Kind, Name};
use backup::{Error, ErrorKind, Phase};
use kernel::process::ProcessId;
use kernel::sync::locked;
use rustic_core::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

const REFRESH: Duration = Duration::from_secs(150);
/// The age at which a lock of shoal is stale. Its holder trusts it for half as long, which leaves
/// five minutes for a difference of the clocks.
const STALE: Duration = Duration::from_secs(600);
const STALE_FOR_RESTIC: Duration = Duration::from_secs(1800);
/// The wait for a lock outlasts the lock of a node that died.
pub(crate) const PATIENCE: Duration = Duration::from_secs(900);
const FILE_BYTES_MAX: usize = 64 << 10;
/// The first byte of a compressed file.
const COMPRESSED: u8 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Shared,
    Exclusive,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct LockFile {
    time: Timestamp,
    exclusive: bool,
    hostname: String,
    username: String,
    pid: i32,
    /// restic ignores this field.
    shoal: Option<Holder>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Holder {
    /// The boot and the PID namespace in which `process` has a meaning.
    namespace: String,
    process: ProcessId,
}

fn namespace() -> Option<String> {
    Some(format!("{} {}", kernel::boot::id()?, std::fs::read_link("/proc/self/ns/pid").ok()?.display()))
}

impl LockFile {
    fn parse(cipher: &Cipher, sealed: &[u8]) -> Option<Self> {
        let plain = cipher.open(sealed)?;
        match plain.split_first()? {
            (&COMPRESSED, rest) => serde_json::from_slice(&zstd::bulk::decompress(rest, FILE_BYTES_MAX).ok()?).ok(),
            _ => serde_json::from_slice(&plain).ok(),
        }
    }

    fn is_stale(&self) -> bool {
        let age = Duration::try_from(Timestamp::now().duration_since(self.time)).unwrap_or_default();
        match &self.shoal {
            Some(holder) if namespace().as_ref() == Some(&holder.namespace) && !holder.process.alive() => true,
            Some(_) => age > STALE,
            None => age > STALE_FOR_RESTIC,
        }
    }
}

/// A lock that a thread refreshes until it is dropped.
pub(crate) struct Lock {
    held: Arc<Held>,
    _stop: mpsc::SyncSender<()>,
}

struct Held {
    backend: Arc<Backend>,
    cipher: Cipher,
    mode: Mode,
    file: Mutex<Option<Name>>,
}

impl Lock {
    /// Takes a lock, or fails with `ErrorKind::Busy` after `patience`.
    pub(crate) fn take(repository: &Repository, mode: Mode, patience: Duration) -> Result<Self, Error> {
        let backend = repository.backend.clone();
        let cipher = repository.cipher.clone();
        let (stop, stopped) = mpsc::sync_channel(0);
        let lock = Self { held: Arc::new(Held { backend, cipher, mode, file: Mutex::default() }), _stop: stop };
        let began = Instant::now();
        while let Some(other) = lock.held.attempt()? {
            if began.elapsed() >= patience {
                let LockFile { pid, hostname, .. } = other;
                return Err(Error::new(ErrorKind::Busy, format!("process {pid} on {hostname:?} has locked it")));
            }
            repository.job.begin(Phase::Waiting, 0);
            // The pause is random, so that two processes do not keep meeting.
            std::thread::sleep(Duration::from_millis(100 + 4 * u64::from(kernel::random::bytes::<1>()[0])));
        }
        let held = lock.held.clone();
        std::thread::spawn(move || {
            while stopped.recv_timeout(REFRESH) == Err(mpsc::RecvTimeoutError::Timeout) {
                if let Err(error) = held.refresh() {
                    held.backend.job.fail(error);
                }
            }
        });
        Ok(lock)
    }

    /// Fails if another process has removed the lock as stale.
    pub(crate) fn confirm(&self) -> Result<(), Error> {
        self.held.confirm(*locked(&self.held.file))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.held.release();
    }
}

impl Held {
    /// Takes the lock, or returns a conflicting one.
    fn attempt(&self) -> Result<Option<LockFile>, Error> {
        if let Some(other) = self.conflict(None)? {
            return Ok(Some(other));
        }
        let own = self.write()?;
        *locked(&self.file) = Some(own);
        Ok(self.conflict(Some(own))?.inspect(|_| self.release()))
    }

    fn conflict(&self, own: Option<Name>) -> Result<Option<LockFile>, Error> {
        let names = self.backend.files(Kind::Lock)?.into_iter().map(|(id, _)| Name(Kind::Lock, id));
        for name in names.filter(|name| Some(*name) != own) {
            let Some(sealed) = self.backend.fetch(name, None)? else {
                // Its holder may have replaced it with a file that the listing lacks.
                return Ok(Some(LockFile::default()));
            };
            match LockFile::parse(&self.cipher, &sealed).filter(|other| !other.is_stale()) {
                Some(other) if other.exclusive || self.mode == Mode::Exclusive => return Ok(Some(other)),
                Some(_) => {}
                None => self.backend.discard(name),
            }
        }
        Ok(None)
    }

    fn write(&self) -> Result<Name, Error> {
        let process = ProcessId::own();
        let until = kernel::time::since_boot() + STALE / 2;
        let file = LockFile {
            time: Timestamp::now(),
            exclusive: self.mode == Mode::Exclusive,
            hostname: kernel::machine::hostname(),
            username: "shoal".to_owned(),
            pid: process.pid,
            shoal: Some(Holder { namespace: namespace().unwrap_or_default(), process }),
        };
        let name = self.backend.add(Kind::Lock, self.cipher.seal_json(&file)?)?;
        *locked(&self.backend.locked_until) = until;
        Ok(name)
    }

    fn confirm(&self, own: Option<Name>) -> Result<(), Error> {
        let is_held = self.backend.files(Kind::Lock)?.iter().any(|(id, _)| own == Some(Name(Kind::Lock, *id)));
        let message = "another process has removed our lock as stale; check the clocks of the hosts";
        if is_held { Ok(()) } else { Err(Error::new(ErrorKind::Busy, message)) }
    }

    fn refresh(&self) -> Result<(), Error> {
        let mut file = locked(&self.file);
        let Some(old) = *file else { return Ok(()) };
        self.confirm(Some(old))?;
        *file = Some(self.write()?);
        self.backend.discard(old);
        Ok(())
    }

    fn release(&self) {
        if let Some(name) = locked(&self.file).take() {
            self.backend.discard(name);
        }
    }
}
