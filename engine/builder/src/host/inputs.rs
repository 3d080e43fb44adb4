//! Opens the inputs of one build: its Dockerfile and its contexts.

use crate::dockerfile::statement::DOCKERFILE_BYTES_MAX;
use crate::error::BuildError;
use crate::graph::{Graph, Op};
use crate::host::files::{self, Context, Contexts, View};
use crate::host::session::Session;
use crate::host::source::{Opened, Sources};
use crate::host::transfer::Task;
use crate::ignore::Ignore;
use crate::progress::TaskId;
use crate::request::{DockerfileSource, Source};
use kernel::file::absent;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use text::path::components;

/// The names under which a context holds its Dockerfile, in the order in which they are tried.
const DEFAULT_NAMES: [&str; 3] = ["Dockerfile", "dockerfile", "Containerfile"];

/// The Dockerfile and the contexts of a build.
#[derive(Debug)]
pub(super) struct Inputs {
    /// The Dockerfile's name for messages, and its content.
    pub(super) file: String,
    pub(super) text: String,
    pub(super) ignore: Ignore,
    pub(super) main: Arc<Opened>,
    /// The contexts that steps read, by name. Each keeps its directory alive.
    contexts: BTreeMap<Option<String>, (Context, Arc<Opened>)>,
}

impl Inputs {
    /// Opens the main context and reads the Dockerfile and its ignore file.
    pub(super) fn open(session: Session<'_>, sources: &Sources) -> Result<Self, BuildError> {
        let main = open(session, sources, &session.request.context, "the context")?;
        let (path, text) = match (&session.request.dockerfile, main.dockerfile.as_deref()) {
            (DockerfileSource::Text(text), _) => (None, text.clone()),
            (DockerfileSource::Default, Some(text)) => (None, text.to_owned()),
            (DockerfileSource::Path(_), Some(_)) => {
                return Err(BuildError::invalid("the context is a Dockerfile, so --file cannot name another one"));
            }
            (DockerfileSource::Default, None) => read_default(&main).map(|(path, text)| (Some(path), text))?,
            (DockerfileSource::Path(path), None) => {
                let path = if main.is_temporary() {
                    main.path.join(components(&path.to_string_lossy()).join("/"))
                } else {
                    path.clone()
                };
                let missing = || BuildError::invalid(format!("the Dockerfile {} does not exist", shown(&main, &path)));
                let text = read(&main, &path)?.ok_or_else(missing)?;
                (Some(path), text)
            }
        };
        let ignore = read_ignore(&main, path.as_deref())?;
        let file = path.map_or_else(|| DEFAULT_NAMES[0].to_owned(), |path| shown(&main, &path));
        Ok(Self { file, text, ignore, main, contexts: BTreeMap::new() })
    }

    /// Opens the contexts that `graph` reads. Others are never looked at.
    pub(super) fn open_contexts(
        &mut self,
        session: Session<'_>,
        sources: &Sources,
        contexts: &Contexts,
        graph: &Graph,
    ) -> Result<(), BuildError> {
        for node in &graph.nodes {
            let Op::Context(name) = &node.op else { continue };
            if self.contexts.contains_key(name) {
                continue;
            }
            let (opened, ignore) = match name {
                None => (Arc::clone(&self.main), self.ignore.clone()),
                Some(name) => {
                    let source = session.request.named_contexts.get(name).ok_or_else(|| unknown(name))?;
                    let opened = open(session, sources, source, &format!("the context {name}"))?;
                    let ignore = read_ignore(&opened, None)?;
                    (opened, ignore)
                }
            };
            let context = match opened.is_temporary() {
                true => Context::temporary(&opened.path, ignore)?,
                false => contexts.open(&opened.path, ignore)?,
            };
            self.contexts.insert(name.clone(), (context, opened));
        }
        Ok(())
    }

    /// Returns the main context, or a named one.
    pub(super) fn context(&self, name: Option<&str>) -> Result<&Context, BuildError> {
        let found = self.contexts.get(&name.map(str::to_owned));
        found.map(|(context, _)| context).ok_or_else(|| unknown(name.unwrap_or_default()))
    }
}

/// Opens a source. A directory takes no time, so it gets a task only if it is of another kind.
fn open(session: Session<'_>, sources: &Sources, source: &Source, name: &str) -> Result<Arc<Opened>, BuildError> {
    let open = |task: Task<'_>| sources.open(source, session.request, task);
    if let Source::Directory(_) = source {
        return open(Task { id: TaskId(0), progress: session.progress, cancel: session.cancel });
    }
    session.task(&format!("loading {name}"), open)
}

/// Returns the patterns to apply to a context. As in docker, they do not apply to an archive or a
/// repository. A client of the Docker API has applied them, but sends the Dockerfile and the ignore
/// file even if they match.
fn read_ignore(opened: &Opened, dockerfile: Option<&Path>) -> Result<Ignore, BuildError> {
    if !opened.is_temporary() {
        return files::read_ignore(&opened.path, dockerfile);
    }
    let listed = if opened.is_received { files::read_ignore(&opened.path, None)? } else { Ignore::default() };
    let names = dockerfile.map(|path| shown(opened, path)).into_iter().chain([".dockerignore".to_owned()]);
    let literal = |name: String| {
        ["\\", "*", "?", "["].iter().fold(format!("/{name}"), |text, c| text.replace(c, &format!("\\{c}")))
    };
    let patterns: Vec<_> = names.filter(|name| listed.matches(name.as_bytes())).map(literal).collect();
    Ignore::from_patterns(".dockerignore", &patterns)
}

fn read_default(main: &Opened) -> Result<(PathBuf, String), BuildError> {
    for path in DEFAULT_NAMES.map(|name| main.path.join(name)) {
        if let Some(text) = read(main, &path)? {
            return Ok((path, text));
        }
    }
    let place = if main.is_temporary() { "the context".into() } else { main.path.display().to_string() };
    Err(BuildError::invalid(format!("{place} has no Dockerfile")).with_hint("name the file with --file"))
}

/// Reads a Dockerfile. One in the context cannot be a link that leads out of it, because errors and
/// provenance would show the lines of any file of this host.
fn read(main: &Opened, path: &Path) -> Result<Option<String>, BuildError> {
    let bytes = if main.is_temporary() {
        View::new(std::slice::from_ref(&main.path)).read(&shown(main, path), DOCKERFILE_BYTES_MAX)
    } else if leads_outside(&main.path, path) {
        return Err(BuildError::invalid(format!(
            "the Dockerfile {} is a symbolic link that leads out of the context",
            shown(main, path)
        ))
        .with_hint("name the target of the link with --file"));
    } else {
        read_host_file(path)
    };
    let bytes = bytes.map_err(BuildError::failed(format!("read the Dockerfile {}", shown(main, path))))?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Returns true if `path` is in the canonical directory `context`, but its target is not.
fn leads_outside(context: &Path, path: &Path) -> bool {
    let is_inside = |path: &Path| path.canonicalize().map(|real| real.starts_with(context)).ok();
    let parent = std::path::absolute(path).ok().and_then(|path| is_inside(path.parent()?));
    parent == Some(true) && is_inside(path) == Some(false)
}

fn read_host_file(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = absent(File::open(path))? else { return Ok(None) };
    let mut bytes = Vec::new();
    if file.take(DOCKERFILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > DOCKERFILE_BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {} MiB", DOCKERFILE_BYTES_MAX >> 20)));
    }
    Ok(Some(bytes))
}

/// Returns the name of a Dockerfile for messages.
fn shown(main: &Opened, path: &Path) -> String {
    path.strip_prefix(&main.path).unwrap_or(path).display().to_string()
}

fn unknown(name: &str) -> BuildError {
    BuildError::invalid(format!("there is no build context named `{name}`"))
}
