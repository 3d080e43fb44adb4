//! Opens the inputs of a build: contexts, base images, downloads and git repositories.
//!
//! Everything that is not a directory of the user goes into a locked directory in the store's
//! `tmp/`, so the next collection removes the remains of a killed build.

mod archive;
mod git;
mod http;
mod images;

use crate::address::{GitAddress, redact};
use crate::error::BuildError;
use crate::graph::{Git, Http};
use crate::host::session::Session;
use crate::host::transfer::{self, Task};
use crate::request::{Request, Source};
use image::Store;
use image::store::TemporaryDir;
use images::BaseImages;
use kernel::sync::locked;
use oci::Digest;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The inputs of all builds of one `Builder`. Creating it does no I/O.
#[derive(Debug)]
pub(crate) struct Sources {
    roots: engine::Roots,
    store: Store,
    limits: image::remote::Limits,
    /// The temporary contexts, each with the value of [`keeps_git_dir`]. Their number is bounded by
    /// the requests.
    opened: Mutex<Vec<((Source, bool), Slot)>>,
}

/// A context. The lock is held while it is being opened.
type Slot = Arc<Mutex<Option<Arc<Opened>>>>;

/// A context as a local directory. A temporary directory is removed on drop.
#[derive(Debug)]
pub(crate) struct Opened {
    /// The absolute path of the directory.
    pub(crate) path: PathBuf,
    temporary: Option<TemporaryDir>,
    /// The Dockerfile that was given in place of an archive. The directory is empty in that case.
    pub(crate) dockerfile: Option<String>,
    /// The commit of a git context.
    pub(crate) commit: Option<String>,
    /// True if the context came from [`Sources::receive`].
    pub(crate) is_received: bool,
}

impl Opened {
    /// Returns true unless the source is a directory of the user. An index of hashes is useless for
    /// a temporary directory, and paths in it must be resolved without leaving it.
    pub(crate) fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    fn directory(path: &Path) -> Result<Self, BuildError> {
        let absolute =
            path.canonicalize().map_err(BuildError::failed(format!("open the context {}", path.display())))?;
        if !absolute.is_dir() {
            return Err(BuildError::invalid(format!("the context {} is not a directory", path.display()))
                .with_hint("name a Dockerfile with -f, and its directory as the context"));
        }
        Ok(Self { path: absolute, temporary: None, dockerfile: None, commit: None, is_received: false })
    }

    /// Creates an empty context.
    fn empty(store: &Store) -> Result<Self, BuildError> {
        let temporary = transfer::scratch(store)?;
        let path = transfer::create_dir(&temporary.path().join("context"))?;
        Ok(Self { path, temporary: Some(temporary), dockerfile: None, commit: None, is_received: false })
    }
}

/// A download or a checkout whose content is known but may not have been transferred yet.
#[derive(Debug)]
pub(crate) enum Pinned {
    File(Box<http::Pinned>),
    Commit(Box<git::Pinned>),
}

impl Pinned {
    /// Returns a digest that is equal for equal trees. Cache the tree as a layer under this key.
    pub(crate) fn key(&self) -> Digest {
        match self {
            Self::File(file) => file.key(),
            Self::Commit(commit) => commit.key(),
        }
    }

    /// Writes the tree into an empty directory on the file system of the store, such as a draft.
    pub(crate) fn write(self, directory: &Path, task: Task<'_>) -> Result<(), BuildError> {
        match self {
            Self::File(file) => file.write(directory, task),
            Self::Commit(commit) => commit.write(directory, task),
        }
    }
}

impl Sources {
    /// Creates the sources. The lease of `store` protects every base image from garbage collection.
    pub(crate) fn new(roots: engine::Roots, store: Store, limits: image::remote::Limits) -> Self {
        Self { roots, store, limits, opened: Mutex::default() }
    }

    /// Opens a context that is not an image. Builds that name the same source share the result.
    pub(crate) fn open(&self, source: &Source, request: &Request, task: Task<'_>) -> Result<Arc<Opened>, BuildError> {
        if let Source::Directory(path) = source {
            return Opened::directory(path).map(Arc::new);
        }
        let slot = self.slot(source, matches!(source, Source::Git(_)) && keeps_git_dir(request));
        let mut slot = locked(&slot);
        if let Some(opened) = &*slot {
            return Ok(Arc::clone(opened));
        }
        Ok(Arc::clone(slot.insert(Arc::new(self.transfer(source, request, task)?))))
    }

    /// Unpacks `stream`, which then stands for [`Source::Stdin`].
    pub(crate) fn receive(&self, stream: impl Read + Send, task: Task<'_>) -> Result<(), BuildError> {
        let opened = Opened { is_received: true, ..self.unpack(stream, "the context", task)? };
        *locked(&self.slot(&Source::Stdin, false)) = Some(Arc::new(opened));
        Ok(())
    }

    /// Finds out what `ADD URL` would download, with as little transfer as possible.
    pub(crate) fn pin_http(&self, http: &Http, request: &Request, task: Task<'_>) -> Result<Pinned, BuildError> {
        Ok(Pinned::File(Box::new(self.downloader(&http.url, request)?.pin(http, task)?)))
    }

    /// Finds out which commit `ADD REPOSITORY` would check out.
    pub(crate) fn pin_git(&self, git: &Git, request: &Request, task: Task<'_>) -> Result<Pinned, BuildError> {
        let mut address = GitAddress::parse(&git.url)?;
        if let Some(checksum) = &git.checksum {
            address.expect(checksum)?;
        }
        address.keep_git_dir = Some(git.keep_git_dir || address.keep_git_dir == Some(true));
        let pinned = git::Pinned::new(&self.store, address, &request.run, task)?;
        Ok(Pinned::Commit(Box::new(pinned)))
    }

    /// Returns the resolver of one build's base images.
    pub(crate) fn images<'a>(&'a self, session: Session<'a>) -> BaseImages<'a> {
        BaseImages { store: &self.store, session, known: Mutex::default() }
    }

    fn slot(&self, source: &Source, keeps_git_dir: bool) -> Slot {
        let key = (source.clone(), keeps_git_dir);
        let mut opened = locked(&self.opened);
        if let Some((_, slot)) = opened.iter().find(|(known, _)| *known == key) {
            return Arc::clone(slot);
        }
        let slot = Slot::default();
        opened.push((key, Arc::clone(&slot)));
        slot
    }

    fn transfer(&self, source: &Source, request: &Request, task: Task<'_>) -> Result<Opened, BuildError> {
        match source {
            Source::Directory(path) => Opened::directory(path),
            Source::Stdin => self.unpack(archive::Stdin(task.cancel), "the context from standard input", task),
            Source::Archive(path) => self.open_archive(path, task),
            Source::Url(url) => {
                let (_scratch, file) = self.downloader(url, request)?.open(url, task)?;
                self.unpack(file, &format!("the context {}", redact(url)), task)
            }
            Source::Git(url) => self.check_out(url, request, task),
            Source::Image(name) | Source::Layout(name) => {
                Err(BuildError::invalid(format!("the image {name} cannot be the main context"))
                    .with_hint("pass it with --build-context NAME=…"))
            }
        }
    }

    fn open_archive(&self, path: &Path, task: Task<'_>) -> Result<Opened, BuildError> {
        let name = format!("the context {}", path.display());
        let file = File::open(path).map_err(BuildError::failed(format!("open {name}")))?;
        let opened = self.unpack(file, &name, task)?;
        if opened.dockerfile.is_some() {
            return Err(BuildError::invalid(format!("{name} is neither a directory nor a tar archive"))
                .with_hint("name a Dockerfile with -f, and its directory as the context"));
        }
        Ok(opened)
    }

    fn unpack(&self, stream: impl Read + Send, name: &str, task: Task<'_>) -> Result<Opened, BuildError> {
        let mut opened = Opened::empty(&self.store)?;
        opened.dockerfile = archive::unpack(stream, &opened.path, name, task)?;
        Ok(opened)
    }

    fn check_out(&self, url: &str, request: &Request, task: Task<'_>) -> Result<Opened, BuildError> {
        let mut address = GitAddress::parse(url)?;
        address.keep_git_dir.get_or_insert_with(|| keeps_git_dir(request));
        // The user chose this repository, so it gets their ssh agent without `--ssh`. At an HTTP
        // address, its submodules could use the agent to copy private repositories.
        let mut settings = request.run.clone();
        if address.uses_ssh() {
            settings.ssh.entry("default".to_owned()).or_default();
        }
        let pinned = git::Pinned::new(&self.store, address, &settings, task)?;
        let mut opened = Opened::empty(&self.store)?;
        opened.commit = Some(pinned.commit().to_owned());
        pinned.write(&opened.path, task)?;
        Ok(opened)
    }

    fn downloader(&self, url: &str, request: &Request) -> Result<http::Downloader, BuildError> {
        let authorization = http::authorization(url, &request.run)?;
        let records = self.roots.data.join("build/downloads");
        Ok(http::Downloader { store: self.store.clone(), records, limits: self.limits, authorization })
    }
}

fn keeps_git_dir(request: &Request) -> bool {
    request.args.get("BUILDKIT_CONTEXT_KEEP_GIT_DIR").is_some_and(|value| matches!(value.as_str(), "1" | "true"))
}
