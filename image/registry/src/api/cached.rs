//! Answers reads from the pull-through cache.
//!
//! A request with an allowed `ns` is meant for that origin. Without `ns`, the names of projects and
//! of local repositories never reach the cache, so no origin can replace their images.

use super::auth::Visitor;
use super::listing::{referrers_answer, tags_answer};
use super::reply::{Answer, Reply, json, set, status, text, value};
use super::{DIGEST, Registry};
use crate::cache::{Cache, CacheError, Cached};
use crate::error::{Code, Refusal};
use crate::route::{self, Name, Range, Route};
use futures::TryStreamExt as _;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE};
use http::request::Parts;
use http::{Method, StatusCode};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use kernel::sync::locked;
use oci::Digest;
use std::sync::Arc;
use tracing::{info, warn};

impl Registry {
    /// Sets or removes the pull-through cache.
    pub fn set_cache(&self, cache: Option<Cache>) {
        *locked(&self.cache) = cache.map(Arc::new);
    }

    /// Returns the cache's answer, or `None` if the request is for this registry's own content.
    pub(super) async fn cached(
        &self,
        route: &Route,
        parts: &Parts,
        visitor: &Visitor,
        query: &[(String, String)],
    ) -> Option<Reply> {
        let cache = locked(&self.cache).clone()?;
        let name = route.repository().filter(|_| !route.writes(&parts.method))?;
        let ns = value(query, "ns");
        // A pushing client would skip the upload of a blob that HEAD finds.
        let may_push = matches!(route, Route::Blob { .. }) && parts.method == Method::HEAD;
        if ns.is_none() && (may_push || self.project_of(name).is_some() || self.storage.exists(name)) {
            return None;
        }
        let is_stranger = visitor.user.is_none() && self.guard().is_some();
        if is_stranger && self.guard().is_some_and(|accounts| !accounts.issues_tokens()) {
            // A password file admits nobody else.
            return None;
        }
        let repository = cache.repository(ns, name, visitor.user.is_some())?;
        let error = match answer(&repository, route, parts, query).await.transpose()? {
            Ok(reply) => return Some(reply),
            Err(error) => error,
        };
        // After a mirror's failure, dockerd shows only the origin's error.
        let refusal = if error.is_refusal() {
            info!(repository = name, "the origin refuses: {error}");
            match route {
                _ if is_stranger && cache.uses_logins() => Refusal::new(Code::Unauthorized, "credentials are needed"),
                Route::Blob { .. } => Refusal::new(Code::BlobUnknown, "the origin does not show this blob"),
                _ => Refusal::new(Code::ManifestUnknown, "the origin does not show this image"),
            }
        } else {
            warn!(repository = name, "failed to fetch from the origin: {error}");
            let message = "the cache lacks this and failed to fetch it: see the registry's log";
            Refusal::new(Code::Unknown, message).status(StatusCode::BAD_GATEWAY)
        };
        // Without `ns`, the client may be about to push the repository.
        ns.map(|_| Err(refusal))
    }
}

async fn answer(
    repository: &Cached<'_>,
    route: &Route,
    parts: &Parts,
    query: &[(String, String)],
) -> Result<Option<Reply>, CacheError> {
    Ok(Some(match route {
        Route::Manifest { name, .. } => {
            let digest = match name {
                Name::Tag(tag) => repository.resolve(tag).await?,
                Name::Digest(digest) => *digest,
            };
            let manifest = repository.manifest(&digest).await?;
            let mut answer = json(StatusCode::OK, manifest.raw().to_vec());
            set(answer.headers_mut(), CONTENT_TYPE, manifest.media_type());
            set(answer.headers_mut(), DIGEST, &digest.to_string());
            Ok(answer)
        }
        Route::Blob { digest, .. } => Ok(blob(repository, digest, parts).await?),
        Route::Tags { repository: name } => tags_answer(name, repository.tags().await?, query),
        Route::Referrers { repository: name, digest } => {
            let found = repository.referrers(digest).await?;
            referrers_answer(name, digest, found.into_iter().map(Ok), query)
        }
        _ => return Ok(None),
    }))
}

async fn blob(repository: &Cached<'_>, digest: &Digest, parts: &Parts) -> Result<Answer, CacheError> {
    let mut answer = status(StatusCode::OK);
    set(answer.headers_mut(), DIGEST, &digest.to_string());
    set(answer.headers_mut(), CONTENT_TYPE, "application/octet-stream");
    if parts.method == Method::HEAD {
        set(answer.headers_mut(), CONTENT_LENGTH, &repository.blob_size(digest).await?.to_string());
        return Ok(answer);
    }
    let blob = repository.blob(digest).await?;
    let (first, length) = match route::range(text(&parts.headers, &RANGE), blob.size) {
        Range::Part(first, last) => {
            *answer.status_mut() = StatusCode::PARTIAL_CONTENT;
            set(answer.headers_mut(), CONTENT_RANGE, &format!("bytes {first}-{last}/{}", blob.size));
            (first, last - first + 1)
        }
        // A server may ignore a range.
        Range::Whole | Range::Unsatisfiable => (0, blob.size),
    };
    set(answer.headers_mut(), CONTENT_LENGTH, &length.to_string());
    *answer.body_mut() = StreamBody::new(blob.stream(first, length).map_ok(Frame::data)).boxed_unsync();
    Ok(answer)
}
