//! Prepares the content of each `RUN --mount`.

use super::paths;
use super::ssh::Forwarder;
use super::step::Job;
use super::volumes::set_access;
use crate::error::BuildError;
use crate::graph::{Access, Mount};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The owner and mode of a heredoc that is executed.
const SCRIPT: Access = Access { uid: 0, gid: 0, mode: 0o755 };

/// A mount that is ready to be attached.
#[derive(Debug)]
pub(super) struct Ready<'a> {
    pub(super) target: &'a str,
    pub(super) content: Content,
}

/// The content of a mount.
#[derive(Debug)]
pub(super) enum Content {
    /// A file or directory that is discarded after the step.
    Temporary {
        path: PathBuf,
        writable: bool,
    },
    /// The directory of a volume.
    Cache {
        path: PathBuf,
        writable: bool,
    },
    Tmpfs {
        size: Option<u64>,
    },
    Agent(Forwarder),
}

/// A function that merges layer directories, and returns the root of the tree. The second argument
/// is true if the tree must be writable.
pub(super) type Merge<'a> = &'a mut dyn FnMut(&[PathBuf], bool) -> io::Result<PathBuf>;

/// Prepares the mounts of a step. Secrets, scripts and sockets are created in `private`.
pub(super) fn prepare<'a>(job: &Job<'a>, private: &Path, merge: Merge<'_>) -> Result<Vec<Ready<'a>>, BuildError> {
    let mut ready = Vec::new();
    for (index, mount) in job.step.run.mounts.iter().enumerate() {
        let layers = job.step.sources.get(index).map_or(&[][..], Vec::as_slice);
        let own = private.join(format!("mount-{index}"));
        let (target, content) = match mount {
            Mount::Bind { target, from: _, source, writable } => {
                let root = merge(layers, *writable).map_err(failed(target))?;
                (target, Content::Temporary { path: find(&root, source)?, writable: *writable })
            }
            Mount::Cache { target, id: _, sharing: _, seed, read_only, access } => {
                let mut fill = || {
                    let Some((_, source)) = seed else { return Ok(None) };
                    find(&merge(layers, false).map_err(failed(target))?, source).map(Some)
                };
                let path = job.caches.open(index, *access, job.sandbox.file_label(), &mut fill)?;
                (target, Content::Cache { path, writable: !read_only })
            }
            Mount::Tmpfs { target, size } => (target, Content::Tmpfs { size: *size }),
            Mount::Secret { target, env: _, id, required: _, access } => {
                let (Some(target), Some(value)) = (target, job.secrets.get(id)) else { continue };
                (target, file(own, value, *access).map_err(failed(target))?)
            }
            Mount::Ssh { target, id, required, access } => {
                let Some(paths) = job.settings.ssh.get(id) else {
                    if !required {
                        continue;
                    }
                    let hint = Some(format!("build with --ssh {id}, or with --ssh {id}=KEYFILE"));
                    return Err(BuildError::Invalid { message: format!("the ssh agent {id} is required"), hint });
                };
                let forwarder = Forwarder::start(id, paths, job.directory, &own)?;
                set_access(&forwarder.socket, *access).map_err(failed(target))?;
                (target, Content::Agent(forwarder))
            }
            Mount::Script { target, content } => {
                (target, file(own, content.as_bytes(), SCRIPT).map_err(failed(target))?)
            }
        };
        ready.push(Ready { target, content });
    }
    Ok(ready)
}

fn failed(target: &str) -> impl FnOnce(io::Error) -> BuildError {
    BuildError::failed(format!("prepare the mount on {target}"))
}

/// Finds the source of a mount in the tree `root`.
fn find(root: &Path, source: &str) -> Result<PathBuf, BuildError> {
    let found = paths::resolve(root, source).map(|path| root.join(path));
    let found = found.and_then(|path| path.symlink_metadata().map(|_| path));
    found.map_err(BuildError::failed(format!("find the source {source} of a mount")))
}

fn file(path: PathBuf, bytes: &[u8], access: Access) -> io::Result<Content> {
    fs::write(&path, bytes)?;
    set_access(&path, access)?;
    Ok(Content::Temporary { path, writable: false })
}
