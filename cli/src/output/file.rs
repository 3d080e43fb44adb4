//! Atomic writing of output files.

use crate::error::Error;
use crate::remote::caller;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// File mode for ordinary output, restricted only by the umask.
pub(crate) const FOR_ALL: u32 = 0o666;
/// Owner-only file mode (0600) for output files that may contain sensitive data, such as backups.
pub(crate) const FOR_OWNER: u32 = 0o600;

/// Writes a file atomically: an existing file is replaced only after `write` succeeds.
///
/// Symbolic links are followed. Devices and named pipes are written to directly. A command that
/// runs for a remote client writes to stdout instead, and the client writes the file.
pub(crate) fn write_file(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> Result<(), Error>,
) -> Result<(), Error> {
    let failed = |error: io::Error| Error::from(error).context(format!("failed to write {}", path.display()));
    if caller::is_remote() {
        return write(&mut io::stdout().as_fd().try_clone_to_owned().map_err(failed)?.into());
    }
    let target = match fs::metadata(path) {
        Ok(found) if !found.is_file() => {
            return write(&mut OpenOptions::new().write(true).open(path).map_err(failed)?);
        }
        Ok(_) => fs::canonicalize(path).map_err(failed)?,
        Err(_) => path.to_owned(),
    };
    let folder = target.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    // Name the temporary file after the target, so that it is recognizable if a killed command
    // leaves it behind.
    let mut name = target.file_name().unwrap_or_default().to_owned();
    name.push(".");
    let mut draft = tempfile::Builder::new();
    let _ = draft.prefix(&name).suffix(".partial").permissions(Permissions::from_mode(mode));
    let mut draft = draft.tempfile_in(folder).map_err(failed)?;
    write(draft.as_file_mut())?;
    draft.as_file().sync_all().map_err(failed)?;
    draft.persist(&target).map_err(|error| failed(error.error))?;
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn write_is_atomic_follows_symlinks_and_supports_pipes() {
        let folder = tempfile::tempdir().expect("writable");
        let file = folder.path().join("file");
        let link = folder.path().join("link");
        std::os::unix::fs::symlink(&file, &link).expect("writable");
        fs::write(&file, "before").expect("writable");
        let cut = write_file(&link, FOR_OWNER, |out| {
            out.write_all(b"half")?;
            Err(Error::new("cut"))
        });
        assert!(cut.is_err());
        assert_eq!(fs::read_to_string(&file).expect("there"), "before");
        write_file(&link, FOR_OWNER, |out| Ok(out.write_all(b"after")?)).expect("written");
        assert_eq!(fs::read_to_string(&file).expect("there"), "after");
        assert!(link.is_symlink());
        assert_eq!(fs::metadata(&file).expect("there").permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder.path()).expect("readable").count(), 2, "no temporary file should remain");
        let pipe = folder.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).expect("writable");
        let reader = std::thread::spawn({
            let pipe = pipe.clone();
            move || fs::read_to_string(pipe)
        });
        write_file(&pipe, FOR_ALL, |out| Ok(out.write_all(b"through")?)).expect("written");
        assert_eq!(reader.join().expect("no panic").expect("readable"), "through");
    }
}
