//! Contexts: directories of the host that are read in place.

use super::error::failed;
use super::index::Index;
use super::manifest::{self, Manifest};
use super::selection::Selection;
use super::stored;
use super::view::View;
use crate::error::BuildError;
use crate::graph;
use crate::ignore::Ignore;
use kernel::sync::locked;
use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

/// The largest ignore file. Real ones have a few kilobytes.
const IGNORE_BYTES_MAX: u64 = 1 << 20;

/// The contexts of one builder. Builds that overlap share hashes and walks.
#[derive(Debug)]
pub(crate) struct Contexts {
    folder: PathBuf,
    open: Mutex<HashMap<String, Weak<Directory>>>,
}

/// A directory of the host with its ignore patterns. Clones are cheap.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(super) directory: Arc<Directory>,
    pub(super) ignore: Arc<Ignore>,
    opened: Instant,
}

/// The part of a context that builds share.
#[derive(Debug)]
pub(super) struct Directory {
    /// The name of the stored index, or empty.
    pub(super) id: String,
    pub(super) view: View,
    pub(super) index: Index,
    walks: Mutex<Walks>,
}

type Walks = HashMap<(Arc<Ignore>, Query), Arc<Walk>>;

/// The latest result of a query, and the time at which its walk began.
type Walk = Mutex<Option<(Instant, Arc<Selection>)>>;

/// The part of an instruction that decides which files it selects.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Query {
    Copy { pattern: String, exclude: Vec<String>, parents: bool },
    Mount { path: String },
}

impl Contexts {
    /// `folder` holds the hash indexes and manifests. It is created on the first write.
    #[must_use]
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self { folder, open: Mutex::default() }
    }

    /// Opens the directory `root` for one build. The hash index is saved when the last clone of
    /// the result is dropped.
    pub(crate) fn open(&self, root: &Path, ignore: Ignore) -> Result<Context, BuildError> {
        let view = plain(root)?;
        let id = blake3::hash(view.location(0, b"").as_os_str().as_bytes()).to_hex()[..32].to_owned();
        let mut open = locked(&self.open);
        open.retain(|_, directory| directory.strong_count() > 0);
        let directory = open.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let index = Index::new(self.folder.join(&id));
            Arc::new(Directory { id: id.clone(), view, index, walks: Mutex::default() })
        });
        open.insert(id, Arc::downgrade(&directory));
        Ok(Context { directory, ignore: Arc::new(ignore), opened: Instant::now() })
    }

    /// Returns the manifest that [`remember`](Self::remember) stored for `step`, and its `layer`.
    #[must_use]
    pub(crate) fn previous(&self, step: &graph::Copy, selections: &[Arc<Selection>]) -> Option<(Manifest, String)> {
        stored::read(&self.folder.join(manifest::name(step, selections)?))
    }

    /// Stores the result of [`copy`](super::copy). `layer` is any text by which the caller finds
    /// the layer again.
    pub(crate) fn remember(&self, manifest: &Manifest, layer: &str) {
        if let Some(name) = &manifest.name {
            stored::write(&self.folder.join(name), &(manifest, layer));
        }
    }
}

impl Context {
    /// Opens a short-lived directory, such as an unpacked archive, without a stored hash index.
    pub(crate) fn temporary(root: &Path, ignore: Ignore) -> Result<Self, BuildError> {
        let directory =
            Directory { id: String::new(), view: plain(root)?, index: Index::default(), walks: Mutex::default() };
        Ok(Self { directory: Arc::new(directory), ignore: Arc::new(ignore), opened: Instant::now() })
    }

    /// Returns the result of `walk`, or that of another step with the same query. A walk that began
    /// before this build did is not reused, because it may have missed a change.
    pub(super) fn shared(
        &self,
        query: &Query,
        walk: impl FnOnce() -> Result<Selection, BuildError>,
    ) -> Result<Arc<Selection>, BuildError> {
        let latest =
            Arc::clone(locked(&self.directory.walks).entry((Arc::clone(&self.ignore), query.clone())).or_default());
        let mut latest = locked(&latest);
        if let Some((began, selection)) = &*latest
            && *began >= self.opened
            && !selection.is_stale.load(Ordering::Relaxed)
        {
            return Ok(Arc::clone(selection));
        }
        let began = Instant::now();
        let selection = Arc::new(walk()?);
        *latest = Some((began, Arc::clone(&selection)));
        Ok(selection)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        self.index.save();
    }
}

/// Reads `DOCKERFILE.dockerignore` if it exists, and otherwise `.dockerignore` or
/// `.containerignore` in `root`. A symlink is followed only inside the file's directory.
pub(crate) fn read_ignore(root: &Path, dockerfile: Option<&Path>) -> Result<Ignore, BuildError> {
    let own = dockerfile.and_then(|file| {
        let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
        Some((folder, format!("{}.dockerignore", file.file_name()?.to_str()?)))
    });
    let general = [".dockerignore", ".containerignore"].map(|name| (root, name.to_owned()));
    for (folder, name) in own.into_iter().filter(|(folder, _)| folder.is_dir()).chain(general) {
        if let Some(bytes) = plain(folder)?.read(&name, IGNORE_BYTES_MAX).map_err(failed("read", name.as_bytes()))? {
            return Ignore::parse(&name, &String::from_utf8_lossy(&bytes));
        }
        // Building without the patterns could put secrets into the image.
        if folder.join(&name).is_symlink() {
            return Err(BuildError::invalid(format!("{name} is a symbolic link to no file inside its directory")));
        }
    }
    Ok(Ignore::default())
}

fn plain(root: &Path) -> Result<View, BuildError> {
    View::plain(root).map_err(failed("open the directory", root.as_os_str().as_bytes()))
}
