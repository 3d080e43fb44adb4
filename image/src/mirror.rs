//! Mirrors the tags of a repository, OCI layout or directory to another one.
//!
//! A tag is skipped if it already has the same digest at the source and the destination. When an
//! image is copied, its tag is written last. An interrupted run therefore leaves no incomplete
//! image and can be resumed.

use crate::copy::{Copied, CopyError, CopyOptions, Place, copy, estimate};
use crate::progress::{Event, Progress};
use crate::remote::client::Repository;
use crate::store::{Layout, Store};
use oci::digest::Digest;
use oci::reference::{Reference, is_tag};
use std::path::{Path, PathBuf};

/// Options for mirroring a repository.
#[derive(Debug, Clone, Default)]
pub struct MirrorOptions {
    /// Options for copying each image.
    pub copy: CopyOptions,
    /// Mirror only tags that match one of these globs, or all tags if empty.
    pub include: Vec<String>,
    /// Skip tags that match any of these globs.
    pub exclude: Vec<String>,
    /// Report the transfers without performing them.
    pub dry_run: bool,
}

/// The result of mirroring one tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The destination tag already has the same digest as the source tag.
    Equal(Digest),
    /// The image was copied, or would be in a dry run.
    Copied(Digest, Copied),
    /// The copy failed with this message. Other tags are still mirrored.
    Failed(String),
}

/// Mirrors the selected tags of `from` to `to` and returns the outcome for each tag.
///
/// Each side is a registry repository, an OCI layout whose image names are the tags, or a directory
/// with one subdirectory per tag.
pub async fn mirror(
    store: &Store,
    from: &Place,
    to: &Place,
    options: &MirrorOptions,
    progress: &dyn Progress,
) -> Result<Vec<(String, Outcome)>, CopyError> {
    let source = Side::open(from, &options.copy, false)?;
    let target = Side::open(to, &options.copy, true)?;
    let mut outcomes = Vec::new();
    for tag in source.tags().await? {
        if !wanted(&tag, &options.include, &options.exclude) {
            continue;
        }
        let outcome = if is_tag(&tag) {
            let done = one(store, &tag, (&source, &target), options, progress).await;
            done.unwrap_or_else(|error| Outcome::Failed(chain(&error)))
        } else {
            // Reject image names that are not valid tags. An OCI layout allows any name, and one
            // such as `../x` could escape from the destination directory.
            Outcome::Failed("its name is not a valid tag: use `shoal image copy` for this image".to_owned())
        };
        progress.event(Event::Message(&format!("{tag}: {}", describe(&outcome, options.dry_run))));
        outcomes.push((tag, outcome));
    }
    Ok(outcomes)
}

async fn one(
    store: &Store,
    tag: &str,
    (source, target): (&Side, &Side),
    options: &MirrorOptions,
    progress: &dyn Progress,
) -> Result<Outcome, CopyError> {
    let (theirs, ours) = (source.digest(tag).await?, target.digest(tag).await?);
    if let (Some(theirs), Some(ours)) = (theirs, ours)
        && theirs == ours
        && !options.copy.referrers
    {
        return Ok(Outcome::Equal(ours));
    }
    let (from, to) = (source.place(tag)?, target.place(tag)?);
    let (digest, copied) = if options.dry_run {
        estimate(store, &from, &to, &options.copy).await?
    } else {
        copy(store, &from, &to, &options.copy, progress).await?
    };
    let equal = ours == Some(digest) && copied.bytes == 0;
    Ok(if equal { Outcome::Equal(digest) } else { Outcome::Copied(digest, copied) })
}

/// The source or destination of a mirror run.
enum Side {
    Registry(Reference, Box<Repository>),
    Layout(PathBuf),
    Folders(PathBuf),
}

impl Side {
    fn open(place: &Place, options: &CopyOptions, write: bool) -> Result<Self, CopyError> {
        let reference = match place {
            Place::Registry(reference) => reference,
            Place::Layout(path, None) => return Ok(Self::Layout(path.clone())),
            Place::Dir(path) => return Ok(Self::Folders(path.clone())),
            other => {
                let reason = "each side of a mirror must be a repository, oci:DIRECTORY or dir:DIRECTORY".to_owned();
                return Err(CopyError::Place { place: format!("{other:?}"), reason });
            }
        };
        let repository = if write { options.to.writer(reference) } else { options.from.repository(reference) };
        let repository = repository.map_err(|source| CopyError::Remote {
            step: "open",
            place: reference.name(),
            source: Box::new(source),
        })?;
        Ok(Self::Registry(reference.clone(), Box::new(repository)))
    }

    async fn tags(&self) -> Result<Vec<String>, CopyError> {
        match self {
            Self::Registry(reference, repository) => repository.tags().await.map_err(|source| CopyError::Remote {
                step: "list the tags of",
                place: reference.name(),
                source: Box::new(source),
            }),
            Self::Layout(path) => Ok(names(path)?.into_iter().map(|(name, _)| name).collect()),
            Self::Folders(path) => {
                let failed = |source| CopyError::File { step: "list", path: path.clone(), source };
                let entries = std::fs::read_dir(path).map_err(failed)?.flatten();
                let images = entries.filter(|entry| entry.path().join(MANIFEST).exists());
                let mut tags: Vec<String> = images.filter_map(|entry| entry.file_name().into_string().ok()).collect();
                tags.sort();
                Ok(tags)
            }
        }
    }

    /// Returns the digest of `tag`, or `None` if it is not known.
    async fn digest(&self, tag: &str) -> Result<Option<Digest>, CopyError> {
        match self {
            Self::Registry(reference, repository) => {
                let failed = |source| CopyError::Remote {
                    step: "look up a tag in",
                    place: reference.name(),
                    source: Box::new(source),
                };
                Ok(repository.head_manifest(tag).await.map_err(failed)?.and_then(|(digest, _)| digest))
            }
            Self::Layout(path) if !path.exists() => Ok(None),
            Self::Layout(path) => Ok(names(path)?.into_iter().find(|(name, _)| name == tag).map(|(_, digest)| digest)),
            Self::Folders(path) => {
                Ok(std::fs::read(path.join(tag).join(MANIFEST)).ok().map(|raw| Digest::sha256(&raw)))
            }
        }
    }

    /// Returns the location of the image tagged `tag` in this repository, OCI layout or directory.
    fn place(&self, tag: &str) -> Result<Place, CopyError> {
        match self {
            Self::Registry(reference, _) => reference
                .with_tag(tag)
                .map(Place::Registry)
                .map_err(|error| CopyError::Place { place: reference.name(), reason: error.to_string() }),
            Self::Layout(path) => Ok(Place::Layout(path.clone(), Some(tag.to_owned()))),
            Self::Folders(path) => Ok(Place::Dir(path.join(tag))),
        }
    }
}

/// File name of the top-level manifest in the `dir:` format.
const MANIFEST: &str = "manifest.json";

/// Lists the image names in an OCI layout with their digests.
fn names(path: &Path) -> Result<Vec<(String, Digest)>, CopyError> {
    let read = |source| CopyError::Store { step: "read", place: path.display().to_string(), source: Box::new(source) };
    let index = Layout::open(path).and_then(|layout| layout.index()).map_err(read)?;
    Ok(index.manifests.iter().filter_map(|entry| Some((entry.ref_name()?.to_owned(), entry.digest))).collect())
}

fn wanted(tag: &str, include: &[String], exclude: &[String]) -> bool {
    let matches = |globs: &[String]| globs.iter().any(|glob| oci::wildcard::matches(glob, tag));
    (include.is_empty() || matches(include)) && !matches(exclude)
}

fn describe(outcome: &Outcome, dry_run: bool) -> String {
    match outcome {
        Outcome::Equal(_) => "up to date".to_owned(),
        Outcome::Copied(_, copied) => {
            let verb = if dry_run { "would copy" } else { "copied" };
            format!("{verb} {} blobs, {} bytes", copied.blobs, copied.bytes)
        }
        Outcome::Failed(reason) => format!("failed: {reason}"),
    }
}

fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        next = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_choose_tags() {
        assert!(wanted("v1", &["v[0-9]".into()], &[]));
        assert!(wanted("v1", &[], &[]));
        assert!(!wanted("v1", &["v2*".into()], &[]));
        assert!(!wanted("v1", &["v*".into()], &["v1".into()]));
    }
}
