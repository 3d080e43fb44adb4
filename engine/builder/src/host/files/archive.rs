//! Unpacks the tar archives that ADD names.
//!
//! An archive is unpacked into a directory of its own, which its names and links cannot leave. Its
//! files are then moved to their places in the layer.

use super::entry::{Entry, join};
use super::error::{Cancellable, changed, failed, show};
use super::view::View;
use super::{content, walk};
use crate::error::BuildError;
use crate::progress::Cancel;
use image::layer::extract::{Extractor, Options, Whiteouts};
use image::layer::tar::Reader;
use image::layer::{TarError, compression};
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::Path;

/// The directory inside the new layer in which archives are unpacked. No layer can have this name.
pub(super) const STAGING: &str = ".wh..wh.unpack";
/// An archive may always unpack to this many bytes, if the disk has them.
const RATIO_FREE_BYTES: u64 = 1 << 30;
/// The highest compression ratio beyond that. Real archives reach 20, and a gzip bomb 1000.
const RATIO_MAX: u64 = 200;
/// Unpacking leaves this many bytes of the disk free.
const DISK_RESERVE_BYTES: u64 = 64 << 20;

/// The entries of an archive, sorted by path. Paths are relative to the layer's directory.
#[derive(Debug)]
pub(super) struct Unpacked {
    pub(super) top: Vec<u8>,
    pub(super) entries: Vec<Entry>,
}

/// Returns true if the file starts like a tar archive, compressed or not. Its name does not matter.
pub(super) fn is_archive(view: &View, entry: &Entry, cancel: &Cancel) -> Result<bool, BuildError> {
    if !entry.is_file() {
        return Ok(false);
    }
    let file = view.open_file(entry).map_err(failed("read", &entry.path))?;
    let Ok((plain, _)) = compression::plain(Cancellable(file, cancel)) else { return Ok(false) };
    match Reader::new(plain).next_entry() {
        Err(TarError::Read { source, .. }) if source.kind() == io::ErrorKind::Unsupported => {
            Err(failed("unpack", &entry.path)(source))
        }
        first => Ok(matches!(first, Ok(Some(_)) | Err(TarError::Refused { .. }))),
    }
}

/// Unpacks an archive below [`STAGING`] in `layer`. `number` must be new for each call.
pub(super) fn unpack(
    view: &View,
    entry: &Entry,
    layer: &Path,
    number: usize,
    cancel: &Cancel,
) -> Result<Unpacked, BuildError> {
    let top = format!("{STAGING}/{number}");
    let directory = layer.join(&top);
    let prepare = || {
        fs::create_dir_all(&directory)?;
        io::Result::Ok((open(view, entry, &directory, cancel)?, File::open(&directory)?, View::plain(&directory)?))
    };
    let ((file, is_copy), root, unpacked) = prepare().map_err(failed("unpack", &entry.path))?;
    let extracted = extract(&file, entry, root, cancel);
    cancel.check()?;
    if !is_copy && !content::is_unchanged(&file, entry).map_err(failed("unpack", &entry.path))? {
        return Err(failed("unpack", &entry.path)(changed()));
    }
    let implied = extracted?.implied_inodes();
    let mut entries = walk::everything(&unpacked, cancel)?;
    for entry in &mut entries {
        entry.is_implied = entry.is_directory() && implied.contains(&entry.stamp.inode);
        entry.path = join(top.as_bytes(), &entry.path);
    }
    Ok(Unpacked { top: top.into_bytes(), entries })
}

/// Opens the archive. If its stamp cannot prove its content, returns a verified copy and true.
fn open(view: &View, entry: &Entry, directory: &Path, cancel: &Cancel) -> io::Result<(File, bool)> {
    let file = view.open_file(entry)?;
    if content::is_unchanged(&file, entry)? {
        return Ok((file, false));
    }
    let path = directory.with_extension("tar");
    let copy = File::create_new(&path)?;
    fs::remove_file(path)?;
    content::copy(view, entry, &copy, cancel)?;
    (&copy).rewind()?;
    Ok((copy, true))
}

fn extract(file: &File, entry: &Entry, root: File, cancel: &Cancel) -> Result<Extractor, BuildError> {
    let disk = rustix::fs::fstatvfs(&root).map_err(failed("unpack", &entry.path))?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(DISK_RESERVE_BYTES);
    let limit = entry.stamp.size.saturating_mul(RATIO_MAX).max(RATIO_FREE_BYTES).min(free);
    let (plain, _) = compression::plain(file).map_err(failed("unpack", &entry.path))?;
    let mut limited = Cancellable(plain, cancel).take(limit);
    let options = Options { whiteouts: Whiteouts::Keep, owners: rustix::process::geteuid().is_root() };
    let mut extractor = Extractor::new(root.into(), options);
    let extracted = extractor.layer(&mut Reader::new(&mut limited));
    let name = show(&entry.path);
    if limited.limit() == 0 {
        return Err(BuildError::invalid(format!(
            "{name} unpacks to more than {limit} bytes: it is a decompression bomb, or the disk is too full"
        )));
    }
    extracted.map_err(BuildError::failed(format!("unpack {name}")))?;
    Ok(extractor)
}
