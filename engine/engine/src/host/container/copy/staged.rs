//! The two halves of a `cp` between machines. One machine writes a tar archive. The other unpacks
//! it into a staging directory and copies from there, by the rules of a local `cp`.

use super::{CopyOptions, End, ResolvedPath, absolute, copy};
use crate::container::copy::{Place, TargetKind, place};
use crate::host::copy::{Merge, Owners, SAME};
use crate::host::rootfs::Rootfs;
use image::layer::extract::{Extractor, Filter, Options, Whiteouts};
use image::layer::{diff, tar};
use nix::errno::Errno;
use nix::sys::stat::SFlag;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use text::error::chain;

/// A private directory that holds the unpacked archive of one `cp` source.
#[derive(Debug)]
pub struct StagedCopy {
    folder: PathBuf,
    /// The name of the source in the archive, or `.` if the archive holds a directory's contents.
    name: PathBuf,
}

impl StagedCopy {
    /// Writes the file or directory `source` of this host to `out`, with the same entry names as
    /// [`crate::Engine::copy_out_tar`]. With `follow`, a final symlink is followed.
    pub fn pack(source: &Path, follow: bool, out: impl Write) -> io::Result<()> {
        let found = find(source, follow)?;
        diff::write_entry(&found.parent, &found.name, name_in_archive(source).as_bytes(), &diff::View::default(), out)?
            .flush()
    }

    /// Writes an archive that copies `source` to `to` by the rules of `cp`. It must be unpacked in
    /// `to` if `existing` is a directory, and else in the parent of `to`.
    pub fn pack_for(source: &Path, follow: bool, to: &Path, existing: TargetKind, out: impl Write) -> io::Result<()> {
        let found = find(source, follow)?;
        let own = name_in_archive(source);
        let as_directory = to.as_os_str().as_bytes().ends_with(b"/") || name_in_archive(to) == ".";
        let refuse = |reason: &str| io::Error::other(format!("cannot write to {}: {reason}", to.display()));
        let name = match place(found.is(SFlag::S_IFDIR), own == ".", existing, as_directory).map_err(refuse)? {
            // An entry for the directory itself would change the owner and the mode of `to`.
            Place::Content => return diff::write(&found.path, diff::Form::Whole, out)?.flush(),
            Place::Into => own,
            Place::As => to.file_name().ok_or(Errno::ENOENT)?,
        };
        diff::write_entry(&found.parent, &found.name, name.as_bytes(), &diff::View::default(), out)?.flush()
    }

    /// Creates the directory `folder` and unpacks the archive of `source` into it. No entry can
    /// reach a file outside. Owners and device nodes are kept only with `-a`, and only for root.
    pub fn unpack(input: impl Read, source: &Path, folder: PathBuf, options: CopyOptions) -> io::Result<Self> {
        Self::unpack_filtered(input, source, folder, options, Some)
    }

    /// Like [`Self::unpack`], but drops all that could grant privileges on this host: setuid and
    /// setgid bits, extended attributes and device nodes.
    pub fn unpack_confined(input: impl Read, source: &Path, folder: PathBuf, options: CopyOptions) -> io::Result<Self> {
        Self::unpack_filtered(input, source, folder, options, |mut entry: tar::Entry| {
            entry.mode &= !(libc::S_ISUID | libc::S_ISGID);
            entry.xattrs.clear();
            (!matches!(entry.kind, tar::Kind::Char | tar::Kind::Block)).then_some(entry)
        })
    }

    fn unpack_filtered(
        input: impl Read,
        source: &Path,
        folder: PathBuf,
        options: CopyOptions,
        filter: Filter,
    ) -> io::Result<Self> {
        fs::create_dir(&folder)?;
        let owners = options.archive && nix::unistd::geteuid().is_root();
        let mut extractor = Extractor::new(File::open(&folder)?.into(), Options { whiteouts: Whiteouts::Keep, owners });
        extractor
            .filtered_layer(&mut tar::Reader::new(input), filter)
            .map_err(|error| io::Error::other(chain(&error)))?;
        Ok(Self { folder, name: name_in_archive(source).into() })
    }

    /// Returns the path that stands for the source in [`crate::Engine::copy_in`].
    pub fn path(&self) -> PathBuf {
        self.folder.join(&self.name)
    }

    /// Copies the source to the path `to` of this host and returns the total size of the files in
    /// bytes. Other entries of the archive are ignored.
    pub fn copy_to(&self, to: &Path, options: CopyOptions) -> io::Result<u64> {
        if fs::metadata(to).is_ok_and(|existing| !existing.is_file() && !existing.is_dir()) {
            return Err(io::Error::other(format!("{} is a device, a pipe or a socket", to.display())));
        }
        // An earlier copy from the same hostile host may have created the link.
        if to.is_symlink() && !to.is_dir() {
            let text = format!("{} is a symbolic link: remove it, or name the file it points to", to.display());
            return Err(io::Error::other(text));
        }
        let user = nix::unistd::geteuid().as_raw();
        let group = nix::unistd::getegid().as_raw();
        let own = move |_: u32, _: u32| (user, group);
        let owners: Owners<'_> = if options.archive { SAME } else { &own };
        let merge = Merge { owners, attributes: options.archive, unpacked: None };
        let staged = Rootfs::open(&self.folder)?;
        let host = Rootfs::open(Path::new("/"))?;
        copy(&End { root: &staged, path: &self.name }, &End { root: &host, path: &absolute(to)? }, false, merge)
    }
}

/// Resolves a source on this host.
fn find(source: &Path, follow: bool) -> io::Result<ResolvedPath> {
    let root = Rootfs::open(Path::new("/"))?;
    let path = absolute(source)?;
    let from = End { root: &root, path: &path };
    let found = from.spot(follow)?;
    if found.stat.is_none() {
        return Err(Errno::ENOENT.into());
    }
    if from.is_directory() && !found.is(SFlag::S_IFDIR) {
        return Err(Errno::ENOTDIR.into());
    }
    Ok(found)
}

fn name_in_archive(source: &Path) -> &OsStr {
    source.file_name().filter(|_| !source.as_os_str().as_bytes().ends_with(b"/.")).unwrap_or_else(|| OsStr::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_entry_of_an_archive_is_copied() {
        let scratch = std::env::temp_dir().join(format!("shoal-staged-{}", std::process::id()));
        for folder in ["sent", "target"] {
            fs::create_dir_all(scratch.join(folder)).unwrap();
        }
        fs::write(scratch.join("sent/wanted"), "wanted").unwrap();
        fs::write(scratch.join("sent/.profile"), "unwanted").unwrap();
        let mut archive = Vec::new();
        let options = CopyOptions::default();
        StagedCopy::pack(&scratch.join("sent/."), false, &mut archive).unwrap();
        let staged = StagedCopy::unpack(&archive[..], Path::new("/etc/wanted"), scratch.join("staged"), options);
        staged.unwrap().copy_to(&scratch.join("target"), options).unwrap();
        let names: Vec<_> = fs::read_dir(scratch.join("target")).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(names, ["wanted"]);
        fs::remove_dir_all(scratch).unwrap();
    }
}
