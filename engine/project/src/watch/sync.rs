//! Copies changed files into containers, and removes deleted ones.

use super::rule::Rule;
use crate::error::Error;
use crate::member::Member;
use crate::session::Session;
use engine::UnpackOptions;
use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Seek};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Number of paths for one `rm`, far below the kernel's limit on arguments.
const PATHS_PER_COMMAND: usize = 200;

/// Makes the targets of `paths` in each container equal to the files on the host. A directory
/// is written through a symlink of the container, unless it is one of the host's `former_links`.
pub(super) fn apply(
    session: &Session,
    rule: &Rule,
    paths: &[&PathBuf],
    former_links: &BTreeSet<PathBuf>,
    members: &[Member],
) -> Result<(), Error> {
    let (archive, mut removed) =
        pack(rule, paths).map_err(|error| Error::from(error).context("failed to read changed files"))?;
    removed.extend(
        former_links
            .iter()
            .filter(|path| rule.matches(path))
            .map(|path| rule.target_of(path))
            .filter(|target| target.parent().is_some()),
    );
    for member in members {
        let failed = |error: Error| error.context(format!("failed to sync {}", member.name()));
        if member.is_up() {
            removed.chunks(PATHS_PER_COMMAND).try_for_each(|paths| remove(session, member, paths)).map_err(failed)?;
        }
        (&archive).rewind()?;
        let options = UnpackOptions { replaces: true, keeps_links: true, as_user: true };
        session
            .engine
            .copy_in_tar(member.id(), &archive, Path::new("/"), options)
            .map_err(Error::from)
            .map_err(failed)?;
    }
    Ok(())
}

/// Returns an archive of the paths that exist, and the targets of the others.
fn pack(rule: &Rule, paths: &[&PathBuf]) -> io::Result<(File, Vec<PathBuf>)> {
    let mut archive = tar::Builder::new(BufWriter::new(tempfile::tempfile()?));
    let mut removed = Vec::new();
    for path in paths {
        let target = rule.target_of(path);
        let name = target.strip_prefix("/").unwrap_or(&target);
        let added = fs::symlink_metadata(path).and_then(|metadata| match metadata.is_dir() && **path == rule.path {
            // The target directory keeps its owner and mode.
            true => Ok(()),
            false => add(&mut archive, path, name, &metadata),
        });
        match added {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                removed.extend(target.parent().is_some().then_some(target));
            }
            other => other?,
        }
    }
    Ok((archive.into_inner()?.into_inner()?, removed))
}

fn add(archive: &mut tar::Builder<BufWriter<File>>, path: &Path, name: &Path, metadata: &Metadata) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_metadata(metadata);
    header.set_uid(0);
    header.set_gid(0);
    if metadata.is_symlink() {
        archive.append_link(&mut header, name, fs::read_link(path)?)
    } else if metadata.is_dir() {
        archive.append_data(&mut header, name, io::empty())
    } else if metadata.is_file() {
        let file = File::options().read(true).custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK).open(path)?;
        // A file that changes its size meanwhile must not damage the archive. It is sent again.
        archive.append_data(&mut header, name, file.chain(io::repeat(0)).take(metadata.len()))
    } else {
        Ok(())
    }
}

/// Runs `rm` in the container, as docker compose does.
fn remove(session: &Session, member: &Member, paths: &[PathBuf]) -> Result<(), Error> {
    let output =
        session.frontend.shoal()?.args(["exec", "--user=0", member.id(), "rm", "-rf", "--"]).args(paths).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(Error::new(String::from_utf8_lossy(&output.stderr).trim().to_owned()).context("failed to remove deleted files"))
}
