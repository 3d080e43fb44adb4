//! Replaces a damaged or missing database file with one that holds the intact rows.

use std::fs;
use std::io::ErrorKind;
use std::panic::catch_unwind;
use std::path::Path;

use redb::Database;
use tracing::warn;

use super::{CACHE_BYTES, Found, Job, StoreError, any, commit, load};
use crate::supervisor::message;
use crate::table::Damage;

impl StoreError {
    /// Returns `true` if the cause is the content of the file, and not the disk or another process.
    pub(super) fn is_damage(&self) -> bool {
        match self {
            Self::Redb(redb::Error::Io(error)) => {
                matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
            }
            Self::Redb(redb::Error::DatabaseAlreadyOpen | redb::Error::PreviousIo)
            | Self::Format(_)
            | Self::Stopped => false,
            Self::Redb(_) | Self::Damaged(_) | Self::Panicked(_) => true,
        }
    }
}

/// Opens and loads the database, and replaces it if necessary.
pub(super) fn open(path: &Path) -> Result<(Database, Found), StoreError> {
    open_with(path, |path| {
        let mut db = Database::builder().set_cache_size(CACHE_BYTES).open(path).map_err(any)?;
        let found = load(&mut db)?;
        Ok((db, found))
    })
}

type Opened = Result<(Database, Found), StoreError>;

pub(super) fn open_with(path: &Path, read: fn(&Path) -> Opened) -> Opened {
    let error = match catch_unwind(|| read(path)) {
        Ok(Ok(opened)) => return Ok(opened),
        Ok(Err(error)) => error,
        Err(panic) => StoreError::Panicked(message(&*panic).to_owned()),
    };
    let cause = error.to_string();
    let (damage, mut found) = match error {
        StoreError::Redb(redb::Error::Io(error)) if error.kind() == ErrorKind::NotFound => {
            (Damage::Missing, Found::default())
        }
        StoreError::Damaged(found) if !found.rows.is_empty() => (Damage::Rows, *found),
        error if error.is_damage() => (Damage::File, Found::default()),
        error => return Err(error),
    };
    warn!(path = %path.display(), intact_rows = found.rows.len(), "replacing the table file: {cause}");
    found.damage.get_or_insert(damage);
    Ok((replace(path, &found)?, found))
}

/// Writes a new database with `contents`. The former file gets the extension `.damaged`.
pub(super) fn replace(path: &Path, contents: &Found) -> Result<Database, StoreError> {
    let draft = path.with_extension("redb.new");
    let file = fs::File::options().read(true).write(true).create(true).truncate(true).open(&draft).map_err(any)?;
    let db = Database::builder().set_cache_size(CACHE_BYTES).create_file(file).map_err(any)?;
    commit(&db, &[Job::Batch(0, contents.batch()), Job::Epoch(contents.epoch), Job::Damage(contents.damage)])?;
    if path.exists() {
        fs::rename(path, path.with_extension("redb.damaged")).map_err(any)?;
    }
    fs::rename(&draft, path).map_err(any)?;
    path.parent().map_or(Ok(()), kernel::file::sync_folder).map_err(any)?;
    Ok(db)
}
