//! Writes the merged tree of a stack as a tar archive or into a directory.

use super::entry::{Entry, join};
use super::error::{Cancellable, failed, proceed};
use super::view::View;
use super::walk;
use crate::error::BuildError;
use crate::progress::Cancel;
use image::layer::extract::{Extractor, Options, Whiteouts};
use image::layer::tar::{self, Kind, Reader};
use image::layer::write::Writer;
use oci::digest::{Algorithm, Digest, Hasher};
use rustix::fs::FileType;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;

/// The size of the buffers at both ends of the pipe to the extractor.
const PIPE_BYTES: usize = 64 << 10;

/// Writes the whole tree of `view` as a tar archive, with `prefix/` before each name unless
/// `prefix` is empty. No time in it is later than `epoch`. The caller finishes `out`.
pub(crate) fn write_tar<W: Write>(
    view: &View,
    prefix: &str,
    epoch: Option<i64>,
    out: &mut Writer<W>,
    cancel: &Cancel,
) -> Result<(), BuildError> {
    write_entries(view, walk::everything(view, cancel)?, prefix, epoch, out, cancel)
}

fn write_entries<W: Write>(
    view: &View,
    entries: Vec<Entry>,
    prefix: &str,
    epoch: Option<i64>,
    out: &mut Writer<W>,
    cancel: &Cancel,
) -> Result<(), BuildError> {
    let mut first_names = HashMap::new();
    for entry in entries {
        let mut header = header(&entry, join(prefix.as_bytes(), &entry.path));
        header.mtime = epoch.map_or(header.mtime, |epoch| header.mtime.min((epoch, 0)));
        if let Some(first) =
            entry.link_group().map(|group| first_names.entry(group).or_insert_with(|| header.path.clone()))
            && *first != header.path
        {
            (header.kind, header.link, header.size) = (Kind::HardLink, first.clone(), 0);
        }
        let written = proceed(cancel).and_then(|()| match header.kind {
            Kind::File => out.file(&header, &mut Cancellable(view.open_file(&entry)?, cancel)),
            _ => out.entry(&header),
        });
        written.map_err(failed("export", &entry.path))?;
    }
    Ok(())
}

/// Copies the whole tree of `view` into the directory `destination`, which may have files already.
/// The copies belong to the current user and grant no privileges, and devices are left out.
pub(crate) fn write_directory(
    view: &View,
    destination: &Path,
    epoch: Option<i64>,
    cancel: &Cancel,
) -> Result<(), BuildError> {
    let mut entries = walk::everything(view, cancel)?;
    entries.iter_mut().for_each(drop_privileges);
    let action = format!("write to {}", destination.display());
    let prepare =
        || io::Result::Ok((fs::create_dir_all(destination).and_then(|()| File::open(destination))?, io::pipe()?));
    let (root, (reader, writer)) = prepare().map_err(BuildError::failed(&action))?;
    std::thread::scope(|scope| {
        let extracting = scope.spawn(move || {
            let mut extractor = Extractor::new(root.into(), Options { whiteouts: Whiteouts::Keep, owners: false });
            let mut reader = BufReader::with_capacity(PIPE_BYTES, reader);
            let extracted = extractor.layer(&mut Reader::new(&mut reader));
            // Closing the pipe early would raise SIGPIPE in the writer.
            let _ = io::copy(&mut reader, &mut io::sink());
            extracted
        });
        let mut out = Writer::new(BufWriter::with_capacity(PIPE_BYTES, writer));
        let written = write_entries(view, entries, "", epoch, &mut out, cancel);
        let finished = out.finish().map(drop);
        let extracted = extracting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        written?;
        extracted.map_err(BuildError::failed(&action))?;
        finished.map_err(BuildError::failed(&action))
    })
}

/// Removes set-id bits, capabilities and ACLs. With them, a Dockerfile could leave a program on the
/// host that gives everybody the rights of the user who builds.
fn drop_privileges(entry: &mut Entry) {
    if !entry.is_directory() {
        entry.metadata.mode &= 0o1777;
    }
    entry.metadata.xattrs.retain(|(name, _)| name.starts_with(b"user."));
}

/// Returns the path and the SHA-256 of each regular file in `view`.
pub(crate) fn file_digests(view: &View, cancel: &Cancel) -> Result<Vec<(String, Digest)>, BuildError> {
    let hash = |entry: Entry| {
        let mut hasher = Hasher::new(Algorithm::Sha256);
        let read = view.open_file(&entry).and_then(|file| io::copy(&mut Cancellable(file, cancel), &mut hasher));
        read.map_err(failed("export", &entry.path))?;
        Ok((String::from_utf8_lossy(&entry.path).into_owned(), hasher.finish()))
    };
    walk::everything(view, cancel)?.into_iter().filter(Entry::is_file).map(hash).collect()
}

/// Returns each path in `view`, and whether it is a directory.
pub(crate) fn paths(view: &View, cancel: &Cancel) -> Result<Vec<(Vec<u8>, bool)>, BuildError> {
    Ok(walk::everything(view, cancel)?.iter().map(|entry| (entry.path.clone(), entry.is_directory())).collect())
}

fn header(entry: &Entry, path: Vec<u8>) -> tar::Entry {
    let kind = match entry.kind {
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Symlink,
        FileType::CharacterDevice => Kind::Char,
        FileType::BlockDevice => Kind::Block,
        FileType::RegularFile => Kind::File,
        FileType::Fifo | FileType::Socket | FileType::Unknown => Kind::Fifo,
    };
    tar::Entry {
        path,
        kind,
        link: entry.target.clone(),
        mode: entry.metadata.mode,
        uid: entry.metadata.owner.0,
        gid: entry.metadata.owner.1,
        size: if entry.is_file() { entry.stamp.size } else { 0 },
        mtime: entry.metadata.mtime,
        device: (rustix::fs::major(entry.device), rustix::fs::minor(entry.device)),
        xattrs: entry.metadata.xattrs.clone(),
        ..tar::Entry::default()
    }
}
