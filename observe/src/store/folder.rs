//! The directory of the store: listing, writing and deleting its files.

use super::block::Builder;
use super::plan::{Block, Source, State, Tier};
use crate::metrics::track::{Track, Windows};
use kernel::file;
use kernel::file::absent;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The extension of head files.
pub(super) const HEAD: &str = "head";
/// The name of the head file with the summaries of other nodes.
pub(super) const SUMMARIES: &str = "summaries";
/// The most attempts to list the directory while files in it are replaced.
const LIST_ATTEMPTS: usize = 8;

/// The reason why the store cannot be changed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("failed to {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("failed to store the metrics of {name}: {reason}")]
    Refused { name: String, reason: String },
    #[error("failed to store the metrics of {name}: its project has too many blocks that await compaction")]
    Backlog { name: String },
}

/// Returns a function that adds the failed action and its file to an error.
pub(super) fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError + use<> {
    let path = path.to_owned();
    move |source| StoreError::Io { action, path, source }
}

/// The directory `DATA/observe/metrics`. It need not exist.
#[derive(Debug, Clone)]
pub(super) struct Folder(pub(super) PathBuf);

impl Folder {
    /// Creates the directory and its parent, but never the data directory: a process that outlives
    /// the deletion of a root must not bring it back.
    pub(super) fn create(&self) -> Result<(), StoreError> {
        for path in self.0.parent().into_iter().chain([self.0.as_path()]) {
            match DirBuilder::new().mode(0o700).create(path) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                    return Err(failed("create", path)(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the names of all files, in order.
    pub(super) fn names(&self) -> io::Result<Vec<String>> {
        let Some(entries) = absent(fs::read_dir(&self.0))? else { return Ok(Vec::new()) };
        let names = entries.filter_map(|entry| entry.map(|entry| entry.file_name().into_string().ok()).transpose());
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    pub(super) fn heads(&self) -> io::Result<Vec<PathBuf>> {
        let paths = self.names()?.into_iter().map(|name| self.0.join(name));
        Ok(paths.filter(|path| path.extension().is_some_and(|extension| extension == HEAD)).collect())
    }

    /// Returns all blocks with their sizes.
    pub(super) fn blocks(&self) -> io::Result<Vec<Block>> {
        let mut blocks = self.blocks_without_sizes()?;
        for block in &mut blocks {
            block.bytes = fs::metadata(self.0.join(&block.name)).map_or(0, |metadata| metadata.len());
        }
        Ok(blocks)
    }

    /// Returns all blocks. One listing could miss both a merged block and its deleted inputs, so
    /// the directory is listed until two results agree.
    pub(super) fn blocks_without_sizes(&self) -> io::Result<Vec<Block>> {
        let mut names = self.names()?;
        for _ in 1..LIST_ATTEMPTS {
            if std::mem::replace(&mut names, self.names()?) == names {
                break;
            }
        }
        Ok(names.iter().filter_map(|name| Block::parse(name, 0)).collect())
    }

    /// Writes raw samples as new blocks, and empties `windows`.
    pub(super) fn store(&self, source: &Source, windows: &mut Windows) -> Result<(), StoreError> {
        let mut groups = windows.take().flat_map(|tracks| source.split(tracks));
        groups.try_for_each(|(source, tracks)| self.write(&source, Tier::Raw, State::New, tracks.into_iter()))
    }

    /// Writes the tracks of one window, ordered by key, as one block or several. The blocks are on
    /// the disk when this returns, so the caller may delete the source of the tracks.
    pub(super) fn write(
        &self,
        source: &Source,
        tier: Tier,
        state: State,
        tracks: impl Iterator<Item = Track>,
    ) -> Result<(), StoreError> {
        let mut builder = Builder::default();
        for track in tracks {
            builder.add(&track).map_err(failed("encode a block in", &self.0))?;
            if builder.is_full() {
                self.place(source, tier, state, std::mem::take(&mut builder))?;
            }
        }
        self.place(source, tier, state, builder)
    }

    fn place(&self, source: &Source, tier: Tier, state: State, builder: Builder) -> Result<(), StoreError> {
        let Some(range) = builder.range() else { return Ok(()) };
        self.create()?;
        let prefix = format!("{}{}", source.prefix(), Block::prefix(tier, range));
        let path = self.0.join(format!("{}.{}", file::unique_name(&prefix), state.extension()));
        builder.finish().and_then(|bytes| file::replace(&path, &bytes)).map_err(failed("write", &path))
    }

    /// Deletes all files except those that `keep` accepts by name. Returns the bytes freed.
    pub(super) fn clear(&self, keep: impl Fn(&str) -> bool) -> Result<u64, StoreError> {
        let mut bytes = 0;
        for name in self.names().map_err(failed("list", &self.0))?.iter().filter(|name| !keep(name)) {
            bytes += fs::metadata(self.0.join(name)).map_or(0, |metadata| metadata.len());
            self.delete(name)?;
        }
        Ok(bytes)
    }

    pub(super) fn delete(&self, name: &str) -> Result<(), StoreError> {
        delete(&self.0.join(name))
    }
}

/// Deletes a file if it exists.
pub(super) fn delete(path: &Path) -> Result<(), StoreError> {
    kernel::file::remove(path).map_err(failed("delete", path))
}
