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
use oci::Digest;

/// The time by which the clock of another registry may be ahead, in nanoseconds.
const AHEAD_MAX: Nanos = 60_000_000_000;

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

    /// Answers a request for a manifest, with the times of its tag.
    pub(super) async fn dated_manifest(&self, repository: &str, name: &Name, headers: &HeaderMap) -> Reply {
        let Name::Tag(tag) = name else { return self.manifest(repository, name, headers).await };
        let pushed_at = || self.storage.pushed_at(repository, tag).map(Option::unwrap_or_default);
        let before = pushed_at()?;
        let mut reply = self.manifest(repository, name, headers).await;
        let pushed = pushed_at()?;
        // The time of a push that came in between would make the former image look like the newest.
        if pushed != before {
            reply = self.manifest(repository, name, headers).await;
        }
        match reply {
            Ok(mut answer) => {
                set(answer.headers_mut(), PUSHED, &pushed.to_string());
                Ok(answer)
            }
            Err(refusal) if refusal.status == StatusCode::NOT_FOUND => {
                let (pushed, deleted) = self.storage.deletion(repository, tag).unwrap_or_default();
                Err(refusal.header(PUSHED, pushed.to_string()).header(DELETED, deleted.to_string()))
            }
            Err(refusal) => Err(refusal),
        }
    }
}
