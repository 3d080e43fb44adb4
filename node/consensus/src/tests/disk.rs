//! A disk in memory that loses unsynced writes in a crash.

use std::io;
use std::sync::{Arc, Mutex};

use kernel::sync::locked;
use redb::{Database, StorageBackend};

use crate::Disk;

#[derive(Debug, Clone, Default)]
pub(super) struct MemoryDisk(Arc<Mutex<Content>>);

#[derive(Debug, Default)]
struct Content {
    current: Vec<u8>,
    /// The former bytes of each write since the last sync, with their offset.
    undo: Vec<(usize, Vec<u8>)>,
    is_broken: bool,
}

impl MemoryDisk {
    /// Breaks this disk, and returns one with the synced writes and `kept` percent of the others.
    pub(super) fn crash(&self, kept: usize) -> Self {
        let mut content = locked(&self.0);
        content.is_broken = true;
        let mut current = content.current.clone();
        for (offset, former) in content.undo[content.undo.len() * kept / 100..].iter().rev() {
            if let Some(bytes) = current.get_mut(*offset..offset + former.len()) {
                bytes.copy_from_slice(former);
            }
        }
        // The real disk creates a database under another name.
        if !current.starts_with(b"redb") {
            current.clear();
        }
        Self(Arc::new(Mutex::new(Content { current, ..Content::default() })))
    }

    pub(super) fn set_broken(&self, is_broken: bool) {
        locked(&self.0).is_broken = is_broken;
    }

    pub(super) fn is_empty(&self) -> bool {
        locked(&self.0).current.is_empty()
    }

    fn change(&self, change: impl FnOnce(&mut Content)) -> io::Result<()> {
        let mut content = locked(&self.0);
        if content.is_broken {
            return Err(io::Error::other("the disk is broken"));
        }
        change(&mut content);
        Ok(())
    }
}

impl Disk for MemoryDisk {
    fn open(&self, create: bool) -> Result<Option<Database>, redb::Error> {
        if self.is_empty() && !create {
            return Ok(None);
        }
        Ok(Some(Database::builder().create_with_backend(self.clone())?))
    }
}

impl StorageBackend for MemoryDisk {
    fn len(&self) -> io::Result<u64> {
        Ok(locked(&self.0).current.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).unwrap();
        out.copy_from_slice(
            locked(&self.0).current.get(offset..offset + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?,
        );
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(|content| {
            let mut resized = vec![0; usize::try_from(len).unwrap()];
            let kept = resized.len().min(content.current.len());
            resized[..kept].copy_from_slice(&content.current[..kept]);
            content.current = resized;
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.change(|content| content.undo.clear())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).unwrap();
        self.change(|content| {
            let bytes = &mut content.current[offset..offset + data.len()];
            content.undo.push((offset, bytes.to_vec()));
            bytes.copy_from_slice(data);
        })
    }
}
