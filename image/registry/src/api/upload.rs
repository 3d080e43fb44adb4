//! Handles blob uploads and cross-repository mounts.

use super::auth::Target;
use super::body::Pace;
use super::quota::Quota;
use super::reply::{Answer, Reply, blob_unknown, created, set, status, text, value};
use super::{Registry, UPLOAD_ID};
use crate::cluster::Change;
use crate::error::{Code, Refusal};
use crate::route;
use crate::upload::{self, Upload};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, LOCATION, RANGE};
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode};
use hyper::body::Body;
use image::remote::client::deltas::AS_DELTA;
use oci::digest::Digest;

impl Registry {
    pub(super) async fn start_upload<B>(
        &self,
        target: &Target<'_>,
        headers: &HeaderMap,
        query: &[(String, String)],
        body: B,
    ) -> Reply
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        self.check_reserve(target, 0)?;
        let repository = target.repository;
        if let Some(digest) = value(query, "mount").and_then(|text| text.parse::<Digest>().ok())
            && let Some(size) = self.mountable(target, value(query, "from"), &digest).await?
        {
            return self.add_blob(target, digest, size, || Ok(self.storage.link_blob(repository, &digest)?)).await;
        }
        let digest = value(query, "digest").map(route::digest).transpose()?;
        let project = target.project.as_ref().filter(|_| !target.visitor.rights.is_operator());
        let project = project.map(|project| project.name.as_str());
        let start = || {
            self.admit_repository(target)?;
            self.uploads.start(&self.storage, repository, &target.visitor.name(), project)
        };
        let upload = self.off(start).await?;
        let mut upload = upload.lock_owned().await;
        let Some(digest) = digest else { return Ok(upload_answer(StatusCode::ACCEPTED, repository, &upload)) };
        if let Err(refusal) = self.receive(target, &mut upload, headers, body).await {
            // Discard a failed single-request upload. The client cannot resume it, because it never
            // received the upload id.
            self.end(&mut upload);
            return Err(refusal);
        }
        self.complete(target, &mut upload, digest).await
    }

    /// Returns the size of a blob that the client may pull from `from`, or without it from any
    /// repository. A refusal looks like a missing blob: the client is asked to upload it.
    async fn mountable(
        &self,
        target: &Target<'_>,
        from: Option<&str>,
        digest: &Digest,
    ) -> Result<Option<u64>, Refusal> {
        let sources = match from {
            Some(from) => route::name(from).into_iter().collect(),
            None => {
                let mut names = self.off(|| Ok(self.storage.repositories()?)).await?;
                names.retain(|name| self.storage.lists_blob(name, digest));
                names
            }
        };
        for source in &sources {
            if self.may_pull(target.visitor, source)
                && let Some(size) = self.blob_size(source, digest, true).await?
                && self.fetch(source, digest).await.is_ok()
            {
                return Ok(Some(size));
            }
        }
        Ok(None)
    }

    pub(super) async fn continue_upload<B>(
        &self,
        target: &Target<'_>,
        id: &str,
        parts: &Parts,
        query: &[(String, String)],
        body: B,
    ) -> Reply
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let repository = target.repository;
        let Ok(mut upload) = self.uploads.find(&self.storage, repository, id)?.try_lock_owned() else {
            return Err(Refusal::new(Code::TooManyRequests, "another request is busy with this upload"));
        };
        let digest = match parts.method {
            Method::PATCH => None,
            Method::PUT => {
                let missing = || Refusal::new(Code::DigestInvalid, "the last request of an upload needs ?digest=");
                Some(route::digest(value(query, "digest").ok_or_else(missing)?)?)
            }
            Method::DELETE => {
                self.end(&mut upload);
                return Ok(status(StatusCode::NO_CONTENT));
            }
            _ => return Ok(upload_answer(StatusCode::NO_CONTENT, repository, &upload)),
        };
        check_order(repository, &upload, &parts.headers)?;
        self.receive(target, &mut upload, &parts.headers, body).await?;
        match digest {
            Some(digest) if value(query, AS_DELTA).is_some() => {
                Box::pin(self.complete_delta(target, &mut upload, digest)).await
            }
            Some(digest) => self.complete(target, &mut upload, digest).await,
            None => Ok(upload_answer(StatusCode::ACCEPTED, repository, &upload)),
        }
    }

    /// Fails if `length` more bytes of a project would take the reserve of the disk.
    pub(super) fn check_reserve(&self, target: &Target<'_>, length: u64) -> Result<(), Refusal> {
        if target.project.is_some() {
            image::store::reserve::check(&self.storage.uploads(), length)?;
        }
        Ok(())
    }

    /// Deletes an upload's data, if it still has any.
    fn end(&self, upload: &mut Upload) {
        upload.cancel();
        self.uploads.forget(&upload.id);
        self.ledger.end_upload(&upload.id);
    }

    async fn complete(&self, target: &Target<'_>, upload: &mut Upload, digest: Digest) -> Reply {
        let size = upload.offset();
        self.ledger.end_upload(&upload.id);
        let store = || upload.finish(&self.storage, target.repository, &digest).map(|()| true);
        let reply = self.add_blob(target, digest, size, store).await;
        self.end(upload);
        reply
    }

    /// Like [`Self::complete`] for a delta. After the status 202, the client repeats its request.
    async fn complete_delta(&self, target: &Target<'_>, upload: &mut Upload, digest: Digest) -> Reply {
        let reply = match self.rebuild(target, upload, digest).await {
            Ok(None) => return Ok(upload_answer(StatusCode::ACCEPTED, target.repository, upload)),
            Ok(Some(size)) => {
                self.ledger.end_upload(&upload.id);
                let store =
                    || Ok(self.storage.adopt_blob(target.repository, &digest, &upload.rebuilt()).map(|()| true)?);
                self.add_blob(target, digest, size, store).await
            }
            Err(refusal) => Err(refusal),
        };
        self.end(upload);
        reply
    }

    /// Adds a blob to the repository within its quota. `store` returns `false` if it has vanished.
    async fn add_blob(
        &self,
        target: &Target<'_>,
        digest: Digest,
        size: u64,
        store: impl FnOnce() -> Result<bool, Refusal>,
    ) -> Reply {
        let repository = target.repository;
        let add = || {
            self.admit_repository(target)?;
            let Some(quota) = Quota::of(target) else { return store() };
            self.admit_blob(&quota, digest, size)?;
            let stored = store();
            match stored {
                // The push may have been taken back meanwhile, without this blob.
                Ok(true) => self.ledger.reserve(&quota.pusher, digest, size)?,
                _ => self.ledger.release(&quota.pusher, &digest),
            }
            stored
        };
        if !self.off(add).await? {
            return Err(blob_unknown());
        }
        self.commit(&Change::Blob { repository: repository.to_owned(), digest, size }).await?;
        Ok(created(&format!("/v2/{repository}/blobs/{digest}"), &digest))
    }

    /// Appends a body to an upload. If the connection breaks, the client can resume after the bytes
    /// already received.
    async fn receive<B>(
        &self,
        target: &Target<'_>,
        upload: &mut Upload,
        headers: &HeaderMap,
        mut body: B,
    ) -> Result<(), Refusal>
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let before = upload.offset();
        let declared = text(headers, &CONTENT_RANGE).and_then(route::chunk_range).map(|(first, last)| last - first + 1);
        let quota = Quota::of(target);
        let mut pace = Pace::default();
        while let Some(frame) = self.next_frame(&mut body, &mut pace).await? {
            let frame = frame
                .map_err(|error| Refusal::new(Code::BlobUploadInvalid, format!("failed to read the body: {error}")))?;
            let Some(bytes) = frame.into_data().ok().filter(|bytes| !bytes.is_empty()) else { continue };
            // The quota is about to count only the data again.
            if upload.offset() == before {
                upload.end_rebuild()?;
            }
            let length = upload.offset() + bytes.len() as u64;
            if declared.is_some_and(|declared| length - before > declared) {
                return Err(Refusal::new(Code::SizeInvalid, "the body is longer than its Content-Range"));
            }
            let over_quota = quota.as_ref().and_then(|quota| self.admit_bytes(quota, &upload.id, length).err());
            let needed = bytes.len() as u64 + length.min(upload::ALLOCATION_BYTES);
            if let Some(refusal) = over_quota.or_else(|| self.check_reserve(target, needed).err()) {
                self.end(upload);
                // A client whose connection closes while it sends never reads the answer, and
                // tries again. So discard the rest of the body first.
                while matches!(self.next_frame(&mut body, &mut pace).await, Ok(Some(Ok(_)))) {}
                return Err(refusal);
            }
            upload.append(&bytes)?;
        }
        if declared.is_some_and(|length| upload.offset() - before < length) {
            return Err(Refusal::new(Code::SizeInvalid, "the body is shorter than its Content-Range"));
        }
        Ok(())
    }
}

/// Checks that a chunk starts exactly where the data received so far ends, as distribution-spec
/// "Pushing a blob in chunks" requires.
fn check_order(repository: &str, upload: &Upload, headers: &HeaderMap) -> Result<(), Refusal> {
    let Some(declared) = text(headers, &CONTENT_RANGE) else { return Ok(()) };
    let wrong = |message: String| {
        Refusal::new(Code::BlobUploadInvalid, message)
            .status(StatusCode::RANGE_NOT_SATISFIABLE)
            .header(LOCATION, upload::location(repository, &upload.id))
            .header(RANGE, upload::range(upload.offset()))
            .header(UPLOAD_ID, upload.id.clone())
    };
    let Some((first, last)) = route::chunk_range(declared) else {
        return Err(wrong("Content-Range must be FIRST-LAST".to_owned()));
    };
    if first != upload.offset() {
        return Err(wrong(format!("the next chunk must start at {}, not {first}", upload.offset())));
    }
    let length = text(headers, &CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
    if length.is_some_and(|length| length != last - first + 1) {
        return Err(Refusal::new(Code::SizeInvalid, "Content-Length and Content-Range disagree"));
    }
    Ok(())
}

/// Builds a response with an upload's location, id and received range.
fn upload_answer(code: StatusCode, repository: &str, upload: &Upload) -> Answer {
    let mut answer = status(code);
    set(answer.headers_mut(), LOCATION, &upload::location(repository, &upload.id));
    set(answer.headers_mut(), RANGE, &upload::range(upload.offset()));
    set(answer.headers_mut(), UPLOAD_ID, &upload.id);
    answer
}
