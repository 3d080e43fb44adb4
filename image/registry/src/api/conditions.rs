//! The headers for mirrors: conditions on a write, and the times of a tag.

use super::Registry;
use super::reply::{Reply, set, text};
use crate::error::{Code, Refusal};
use crate::route::Name;
use ::text::time::Nanos;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode};
use image::remote::client::{DELETED, PUSHED, TagWrite};
use image::repositories::CHANGE_GAP;
use kernel::sync::locked;
use oci::Digest;
use std::collections::VecDeque;
use std::sync::Mutex;

/// The time by which the clock of another registry may be ahead, in nanoseconds.
const AHEAD_MAX: Nanos = 60_000_000_000;

/// Maximum number of unconfirmed tags. A further one replaces the oldest.
const UNCONFIRMED_MAX: usize = 4096;
/// The nanoseconds within which a member undoes a push that has failed.
const UNDONE_WITHIN: Nanos = 600_000_000_000;

/// The tags whose push is in progress or has failed, each with the start of that push. A member of
/// a mesh removes such a tag because it has no row, and mirrors must not take that for a deletion.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed(Mutex<VecDeque<(String, Nanos)>>);

impl Unconfirmed {
    pub(super) fn add(&self, repository: &str, tags: &[String], began: Nanos) {
        let mut all = locked(&self.0);
        all.extend(tags.iter().map(|tag| (format!("{repository}:{tag}"), began)));
        while all.len() > UNCONFIRMED_MAX {
            all.pop_front();
        }
    }

    pub(super) fn confirm(&self, repository: &str, tags: &[String]) {
        for tag in tags {
            let name = format!("{repository}:{tag}");
            locked(&self.0).retain(|(own, _)| *own != name);
        }
    }

    /// Returns true if a push may be the reason why a tag was removed at the time `deleted`.
    fn explains(&self, repository: &str, tag: &str, deleted: Nanos) -> bool {
        let name = format!("{repository}:{tag}");
        locked(&self.0).iter().any(|(own, began)| *own == name && (*began..*began + UNDONE_WITHIN).contains(&deleted))
    }
}

/// Reads the condition and the time of a request that writes or deletes a tag.
pub(super) fn tag_write(headers: &HeaderMap) -> Result<TagWrite, Refusal> {
    let invalid = |message: &str| Refusal::new(Code::Unsupported, message).status(StatusCode::BAD_REQUEST);
    let unsupported = || invalid("the supported conditions are If-Match with one digest, and If-None-Match: *");
    let replaces = match (text(headers, &IF_MATCH), text(headers, &IF_NONE_MATCH)) {
        (None, None) => None,
        (None, Some("*")) => Some(None),
        (Some(etag), None) => Some(Some(etag.trim_matches('"').parse::<Digest>().map_err(|_| unsupported())?)),
        _ => return Err(unsupported()),
    };
    let pushed = text(headers, &PUSHED).map(str::parse::<Nanos>).transpose();
    let pushed = pushed.map_err(|_| invalid("Shoal-Pushed must be a number of nanoseconds since 1970"))?;
    Ok(TagWrite { replaces, pushed: pushed.map(|time| time.min(kernel::time::now() + AHEAD_MAX)) })
}

impl Registry {
    /// Dates `write` after the last push of `tags` if it would otherwise count as the earlier one.
    /// Mirrors and the members of a mesh order the pushes of a tag by these times.
    pub(super) fn after_last_push(
        &self,
        repository: &str,
        tags: &[String],
        mut write: TagWrite,
    ) -> Result<TagWrite, Refusal> {
        for tag in tags {
            let last = self.storage.pushed_at(repository, tag)?.unwrap_or(0);
            let now = kernel::time::now();
            if write.pushed.unwrap_or(now) < last {
                write.pushed = Some(last.min(now + AHEAD_MAX) + CHANGE_GAP);
            }
        }
        Ok(write)
    }

    /// Fails unless `tag` has the digest that `write` replaces, or `new` from an earlier attempt.
    /// The caller holds the repository's lock alone.
    pub(super) fn check_condition(
        &self,
        repository: &str,
        tag: &str,
        write: TagWrite,
        new: Option<Digest>,
    ) -> Result<(), Refusal> {
        let Some(expected) = write.replaces else { return Ok(()) };
        let found = self.storage.tag(repository, tag)?.map(|own| own.digest);
        if found == expected || found == new {
            return Ok(());
        }
        let message = format!("tag {tag} was changed in the meantime: read it again");
        Err(Refusal::new(Code::Denied, message).status(StatusCode::PRECONDITION_FAILED))
    }

    /// Adds the times of a tag to the answer about it.
    pub(super) fn dated(&self, repository: &str, name: &Name, reply: Reply) -> Reply {
        let Name::Tag(tag) = name else { return reply };
        match reply {
            Ok(mut answer) => {
                let pushed = self.storage.pushed_at(repository, tag)?.unwrap_or(0);
                set(answer.headers_mut(), PUSHED, &pushed.to_string());
                Ok(answer)
            }
            Err(refusal) if refusal.status == StatusCode::NOT_FOUND => {
                let deletion = self.storage.deletion(repository, tag).unwrap_or_default();
                // The push may also have ended since the tag was looked up.
                let is_push = self.unconfirmed.explains(repository, tag, deletion.1)
                    || self.storage.pushed_at(repository, tag)?.is_some();
                let (pushed, deleted) = if is_push { (0, 0) } else { deletion };
                Err(refusal.header(PUSHED, pushed.to_string()).header(DELETED, deleted.to_string()))
            }
            Err(refusal) => Err(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_removal_of_an_unconfirmed_tag_is_no_deletion() {
        let unconfirmed = Unconfirmed::default();
        let tags = ["1".to_owned()];
        unconfirmed.add("a", &tags, 5);
        assert_eq!([4, 6, 5 + UNDONE_WITHIN].map(|at| unconfirmed.explains("a", "1", at)), [false, true, false]);
        unconfirmed.confirm("a", &tags);
        assert!(!unconfirmed.explains("a", "1", 6));
    }
}
