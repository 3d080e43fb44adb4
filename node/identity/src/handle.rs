//! [`Identity`], the handle through which a process reads and changes the directory.

use crate::file::FileStore;
use crate::passwords::Passwords;
use crate::store::{Store, StoreError};
use access::directory::{Directory, ROWS_MAX, Refusal, Rows, Write};
use access::session::Key;
use kernel::sync::locked;
use std::path::Path;
use std::sync::{Arc, Mutex};
use tokio::sync::{OwnedMutexGuard, watch};

/// The accounts of a mesh or of a single host. Clones share their state.
#[derive(Debug, Clone)]
pub struct Identity(pub(crate) Arc<Shared>);

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) store: Box<dyn Store>,
    pub(crate) passwords: Passwords,
    pub(crate) issuers: crate::oidc::Issuers,
    /// Signs the sessions of a process that may not store a key.
    pub(crate) process_key: Key,
    directory: watch::Sender<Arc<Directory>>,
    /// These two keep an older read from replacing a newer one.
    polling: Mutex<()>,
    loading: tokio::sync::Mutex<()>,
    editing: Arc<tokio::sync::Mutex<()>>,
}

/// The exclusive right to change the directory. Other nodes of a mesh can still change it.
#[expect(missing_debug_implementations, reason = "it consists of locks")]
pub struct Edit {
    /// The current state, against which the change is planned.
    pub directory: Arc<Directory>,
    identity: Identity,
    _locks: (OwnedMutexGuard<()>, Box<dyn Send + Sync>),
}

impl Identity {
    /// Creates the handle of a store. The directory is empty until [`Self::refresh`].
    pub fn new(store: impl Store + 'static) -> Self {
        Self(Arc::new(Shared {
            store: Box::new(store),
            passwords: Passwords::default(),
            issuers: Default::default(),
            process_key: Key::generate(),
            directory: watch::Sender::default(),
            polling: Mutex::default(),
            loading: Default::default(),
            editing: Arc::default(),
        }))
    }

    /// Returns the accounts in the data folder of a host. The handle notices the changes of other
    /// processes without a task.
    pub fn of_host(data: &Path) -> Self {
        Self::new(FileStore::new(data))
    }

    /// Returns the current directory. If the store is unreadable, the directory admits nobody and
    /// is not [empty](Directory::is_empty).
    pub fn directory(&self) -> Arc<Directory> {
        let _polling = locked(&self.0.polling);
        match self.0.store.poll() {
            Some(Ok(rows)) => self.publish(rows),
            Some(Err(error)) if self.0.directory.borrow().unreadable != [error.to_string()] => {
                tracing::warn!("{error}");
                let mut directory = Directory::default();
                directory.unreadable.push(error.to_string());
                self.0.directory.send_replace(Arc::new(directory));
            }
            Some(Err(_)) | None => {}
        }
        Arc::clone(&self.0.directory.borrow())
    }

    /// Returns a receiver of the changes that this process has noticed.
    pub fn watch(&self) -> watch::Receiver<Arc<Directory>> {
        self.0.directory.subscribe()
    }

    /// Reads the store again, and returns the directory.
    pub async fn refresh(&self) -> Result<Arc<Directory>, StoreError> {
        let _loading = self.0.loading.lock().await;
        let before = self.directory();
        let rows = self.0.store.load().await?;
        let _polling = locked(&self.0.polling);
        if Arc::ptr_eq(&before, &self.0.directory.borrow()) {
            self.publish(rows);
        }
        drop(_polling);
        Ok(self.directory())
    }

    fn publish(&self, rows: Rows) {
        self.0.directory.send_replace(Arc::new(Directory::from_rows(rows)));
    }

    /// Begins a change.
    pub async fn edit(&self) -> Result<Edit, StoreError> {
        let editing = Arc::clone(&self.0.editing).lock_owned().await;
        let lock = self.0.store.lock().await?;
        Ok(Edit { directory: self.refresh().await?, identity: self.clone(), _locks: (editing, lock) })
    }

    /// Plans a change against the current directory, and makes it.
    pub async fn change(
        &self,
        plan: impl FnOnce(&Directory) -> Result<Vec<Write>, Refusal> + Send,
    ) -> Result<Arc<Directory>, StoreError> {
        let edit = self.edit().await?;
        let writes = plan(&edit.directory)?;
        edit.commit(writes).await
    }
}

impl Edit {
    /// Makes the writes durable, and returns the new directory.
    pub async fn commit(self, mut writes: Vec<Write>) -> Result<Arc<Directory>, StoreError> {
        let rows = self.directory.rows();
        writes.retain(|write| rows.get(&write.key) != write.value.as_ref());
        if writes.is_empty() {
            return Ok(self.directory);
        }
        let added = writes.iter().filter(|write| !rows.contains_key(&write.key)).count();
        let added = added.saturating_sub(writes.iter().filter(|write| write.value.is_none()).count());
        if added > 0 && rows.len() + added > ROWS_MAX {
            let detail = format!("the accounts have reached {ROWS_MAX} rows; remove users, members or tokens");
            return Err(Refusal::Conflict(detail).into());
        }
        self.identity.0.store.write(writes).await?;
        self.identity.refresh().await
    }
}
