//! Sends an assembled image to the store's index, an archive, a layout or registries.

use super::compression;
use crate::error::BuildError;
use crate::host::session::Session;
use crate::host::transfer::Task;
use crate::progress::Cancel;
use crate::request::Output;
use image::archive::{self, Format};
use image::push::push_compressed;
use image::{ImageRecord, Store};
use kernel::file::Draft;
use oci::reference::DEFAULT_TAG;
use oci::{Descriptor, Reference};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd;
use std::path::Path;

/// The size of the writes to an archive.
const BUFFER_BYTES: usize = 256 << 10;

fn is_stdout(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Returns the name of a destination for messages.
pub(super) fn name(path: &Path) -> String {
    if is_stdout(path) { "standard output".to_owned() } else { path.display().to_string() }
}

/// Fails if the destination exists and has the wrong type.
pub(super) fn check(output: &Output) -> Result<(), BuildError> {
    let (path, problem, hint) = match output {
        Output::Tar { destination: path }
        | Output::Docker { destination: path }
        | Output::Oci { destination: path, tar: true }
            if !is_stdout(path) && path.is_dir() =>
        {
            (path, "it is a directory", "name a file with dest=FILE")
        }
        Output::Local { destination: path } | Output::Oci { destination: path, tar: false }
            if path.exists() && !path.is_dir() =>
        {
            (path, "it is not a directory", "name a directory with dest=DIR")
        }
        _ => return Ok(()),
    };
    Err(BuildError::invalid(format!("cannot write to {}: {problem}", path.display())).with_hint(hint.to_owned()))
}

/// Lists the image in the store under the request's tags, or without a name.
pub(super) fn store(session: Session<'_>, image: &ImageRecord, task: Task<'_>) -> Result<(), BuildError> {
    let Session { store, request, .. } = session;
    task.line(&format!("writing image {}", image.id));
    let names = if request.export.push_by_digest { &[][..] } else { &request.tags };
    if names.is_empty() {
        store.keep(&image.target).map_err(BuildError::failed("store the image"))?;
    }
    for name in names {
        store.tag(name, &image.target).map_err(BuildError::failed(format!("name the image {name}")))?;
        event(session, "tag", &image.id.to_string(), name.familiar());
        task.line(&format!("naming to {name}"));
    }
    Ok(())
}

/// Pushes the image under each of the request's tags. Returns its descriptor in the registries.
pub(super) fn registries(session: Session<'_>, target: &Descriptor, task: Task<'_>) -> Result<Descriptor, BuildError> {
    let compressed = compression::image_variant(session, target.clone(), task)?;
    for tag in &session.request.tags {
        let name = if session.request.export.push_by_digest { tag.pinned(compressed.digest) } else { tag.clone() };
        // The push finds the compressed copies again, and notes the new digest at the image's tag.
        registry(session, target, &name, session.request.export.insecure, task)?;
        event(session, "push", &name.familiar(), name.familiar_name());
    }
    Ok(compressed)
}

/// Pushes a manifest or an index with everything that it refers to.
pub(super) fn registry(
    session: Session<'_>,
    target: &Descriptor,
    name: &Reference,
    is_insecure: bool,
    task: Task<'_>,
) -> Result<(), BuildError> {
    let mut options = session.registry.settings();
    options.config.insecure |= is_insecure;
    let choice = compression::choice(session.request);
    let pushed = task.block_on(async {
        let pushed = push_compressed(session.store, target, name, choice, &options, &task.transfers()).await;
        pushed.map_err(|error| BuildError::Invalid { message: text::error::chain(&error), hint: error.hint() })
    })?;
    task.line(&format!("pushed {}", name.with_digest(pushed.digest)));
    Ok(())
}

/// Writes the image as an archive.
pub(super) fn archive(
    session: Session<'_>,
    image: &ImageRecord,
    path: &Path,
    format: Format,
) -> Result<(), BuildError> {
    let images = [(image.clone(), session.request.tags.clone())];
    file(path, session.cancel, |out| {
        archive::save(session.store, &images, format, out).map(drop).map_err(BuildError::failed(action(path)))
    })
}

/// Adds the image to a layout. As with BuildKit, an entry is named by the tag alone.
pub(super) fn layout(store: &Store, image: &ImageRecord, names: &[Reference], path: &Path) -> Result<(), BuildError> {
    names.iter().map(Some).chain(names.is_empty().then_some(None)).try_for_each(|name| {
        let tag = name.and_then(Reference::tag).unwrap_or(DEFAULT_TAG);
        archive::save_layout(store, &[(image.clone(), name.into_iter().cloned().collect())], path, Some(tag))
            .map_err(BuildError::failed(action(path)))
    })
}

/// Lets `write` fill a file, which appears only when it is complete. Standard output, a pipe or a
/// device is written directly.
pub(super) fn file(
    path: &Path,
    cancel: &Cancel,
    write: impl FnOnce(&mut dyn Write) -> Result<(), BuildError>,
) -> Result<(), BuildError> {
    let (file, draft) = open(path).map_err(BuildError::failed(action(path)))?;
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, Cancellable { file, cancel });
    write(&mut out)?;
    let placed = out.flush().and_then(|()| draft.map_or(Ok(()), |draft| draft.place()));
    placed.map_err(BuildError::failed(action(path)))
}

/// Returns the text after "failed to" for a destination.
pub(super) fn action(path: &Path) -> String {
    format!("write to {}", name(path))
}

fn open(path: &Path) -> io::Result<(File, Option<Draft>)> {
    if is_stdout(path) {
        return Ok((io::stdout().as_fd().try_clone_to_owned()?.into(), None));
    }
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Ok((File::options().write(true).open(path)?, None));
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    // The user named this path, so a symlink there is followed instead of being replaced.
    let draft = Draft::new(&path.canonicalize().unwrap_or_else(|_| path.to_owned()))?;
    Ok((draft.file.try_clone()?, Some(draft)))
}

struct Cancellable<'a> {
    file: File,
    cancel: &'a Cancel,
}

impl Write for Cancellable<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.cancel.is_cancelled() { Err(io::Error::other(BuildError::Cancelled)) } else { self.file.write(bytes) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn event(session: Session<'_>, action: &str, id: &str, name: String) {
    session.engine.happened("image", action, id, BTreeMap::from([("name".to_owned(), name)]));
}
