//! The outputs `local` and `tar`: the files of the result, with the attestations beside them.

use super::assemble::Attested;
use super::destination::{self, action};
use crate::document::attestation::subject;
use crate::error::BuildError;
use crate::host::files::{self, View};
use crate::host::session::Session;
use crate::request::Request;
use image::layer::write::Writer;
use kernel::file::replace;
use serde_json::Value;
use std::collections::HashMap;
use std::path::Path;
use std::{fs, io};

/// Copies the files into the directory `path`. Other files there are kept.
pub(super) fn directory(session: Session<'_>, results: &[Attested<'_>], path: &Path) -> Result<(), BuildError> {
    check_overlap(session, results)?;
    for (folder, result) in folders(session.request, results) {
        let to = path.join(&folder);
        create(&to, !folder.is_empty()).map_err(BuildError::failed(action(&to)))?;
        let view = View::new(&result.solved.directories);
        files::write_directory(&view, &to, session.request.file_epoch()?, session.cancel)?;
        let subjects = subjects(session, &view, result)?;
        for one in &result.attestations {
            replace(&to.join(one.file_name), &one.statement(&subjects)).map_err(BuildError::failed(action(&to)))?;
        }
    }
    Ok(())
}

/// Writes the files as a tar archive.
pub(super) fn archive(session: Session<'_>, results: &[Attested<'_>], path: &Path) -> Result<(), BuildError> {
    check_overlap(session, results)?;
    destination::file(path, session.cancel, |out| {
        let mut tar = Writer::new(out);
        for (folder, result) in folders(session.request, results) {
            let view = View::new(&result.solved.directories);
            files::write_tar(&view, &folder, session.request.file_epoch()?, &mut tar, session.cancel)
                .map_err(BuildError::failed(action(path)))?;
            let subjects = subjects(session, &view, result)?;
            for one in &result.attestations {
                let name = Path::new(&folder).join(one.file_name);
                let statement = one.statement(&subjects);
                tar.plain_file(&name.to_string_lossy(), statement.len() as u64, &mut &statement[..])
                    .map_err(BuildError::failed(action(path)))?;
            }
        }
        tar.finish().map(drop).map_err(BuildError::failed(action(path)))
    })
}

/// Fails if platforms that share one directory would overwrite each other's files.
fn check_overlap(session: Session<'_>, results: &[Attested<'_>]) -> Result<(), BuildError> {
    if results.len() < 2 || session.request.export.platform_split != Some(false) {
        return Ok(());
    }
    let mut seen = HashMap::new();
    for result in results {
        let platform = &result.solved.platform;
        let mut paths = files::paths(&View::new(&result.solved.directories), session.cancel)?;
        paths.extend(result.attestations.iter().map(|one| (one.file_name.into(), false)));
        for (path, is_directory) in paths {
            if let Some((other, was_directory)) = seen.insert(path.clone(), (platform, is_directory))
                && !(is_directory && was_directory)
            {
                return Err(BuildError::invalid(format!(
                    "both {other} and {platform} have the file {:?}",
                    String::from_utf8_lossy(&path)
                ))
                .with_hint("put $TARGETARCH into its name, or leave out platform-split=false"));
            }
        }
    }
    Ok(())
}

/// Returns the files as the subjects of the result's attestations, if it has any.
fn subjects(session: Session<'_>, view: &View, result: &Attested<'_>) -> Result<Vec<Value>, BuildError> {
    if result.attestations.is_empty() {
        return Ok(Vec::new());
    }
    Ok(files::file_digests(view, session.cancel)?.iter().map(|(path, digest)| subject(path, digest)).collect())
}

/// Pairs each result with its subdirectory, such as `linux_arm64`, or with an empty name.
fn folders<'a>(request: &Request, results: &'a [Attested<'a>]) -> Vec<(String, &'a Attested<'a>)> {
    let is_split = request.export.platform_split.unwrap_or(results.len() > 1);
    let name = |result: &Attested<'_>| result.solved.platform.to_string().replace('/', "_");
    results.iter().map(|result| (if is_split { name(result) } else { String::new() }, result)).collect()
}

fn create(path: &Path, is_subdirectory: bool) -> io::Result<()> {
    // An earlier build may have exported a symlink under the name of a platform.
    if is_subdirectory && path.is_symlink() {
        fs::remove_file(path)?;
    }
    fs::create_dir_all(path)
}
