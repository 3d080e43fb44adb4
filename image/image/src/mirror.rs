//! Mirrors the tags of a repository, OCI layout or directory to another one.
//!
//! A tag is skipped if it already has the same digest at the source and the destination. When an
//! image is copied, its tag is written last. An interrupted run therefore leaves no incomplete
//! image and can be resumed.

use crate::copy::{Collection, Copied, CopyError, CopyOptions, Place, Transfer, subject_tag};
use crate::progress::{Event, Progress};
use crate::store::Store;
use oci::digest::Digest;
use oci::reference::is_tag;
use std::collections::HashSet;
use text::error::chain;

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
    let open = |place: &Place, write: bool| {
        let side = Collection::open(store, place, &options.copy, write)?;
        side.filter(|_| !matches!(place, Place::Layout(_, Some(_)))).ok_or_else(|| CopyError::Place {
            place: format!("{place:?}"),
            reason: "each side of a mirror must be a repository, oci:DIRECTORY or dir:DIRECTORY".to_owned(),
        })
    };
    let source = open(from, false)?;
    let target = open(to, true)?;
    let mut outcomes = Vec::new();
    let mut followed = HashSet::<String>::new();
    let mut tags = source.tags().await?;
    // Images come first, because they may bring the tags of their signatures along.
    tags.sort_by_key(|tag| subject_tag(tag).is_some());
    for tag in tags {
        let is_copied = subject_tag(&tag).is_some_and(|subject| followed.contains(subject));
        if is_copied || !wanted(&tag, &options.include, &options.exclude) {
            continue;
        }
        let outcome = if is_tag(&tag) {
            let mut transfer = Transfer::new(store, Some(&source), Some(&target), &options.copy, progress);
            transfer.dry_run = options.dry_run;
            let done = one(&mut transfer, &tag, (&source, &target), options).await;
            followed.extend(transfer.followed);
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
    transfer: &mut Transfer<'_>,
    tag: &str,
    (source, target): (&Collection, &Collection),
    options: &MirrorOptions,
) -> Result<Outcome, CopyError> {
    let theirs = source.digest(tag).await?;
    let ours = target.digest(tag).await?;
    if let (Some(theirs), Some(ours)) = (theirs, ours)
        && theirs == ours
        && !options.copy.referrers
    {
        return Ok(Outcome::Equal(ours));
    }
    let from = source.place(tag)?;
    let to = target.place(tag)?;
    let digest = transfer.image(&from, &to, Some(tag)).await?;
    let copied = transfer.copied;
    let equal = ours == Some(digest) && copied.bytes == 0;
    Ok(if equal { Outcome::Equal(digest) } else { Outcome::Copied(digest, copied) })
}

fn wanted(tag: &str, include: &[String], exclude: &[String]) -> bool {
    let matches = |globs: &[String]| globs.iter().any(|glob| text::wildcard::matches(glob, tag));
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
