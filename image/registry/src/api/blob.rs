//! Handles `GET` and `HEAD` requests for blobs, including range requests.

use super::auth::Target;
use super::reply::{Reply, blob_unknown, set, status, text};
use super::{DIGEST, Registry};
use crate::error::{Code, Refusal};
use crate::route::{self, Range};
use bytes::Bytes;
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, IF_NONE_MATCH, RANGE,
};
use http::{HeaderMap, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use oci::digest::Digest;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

/// Read size for serving blobs. Small enough that buffers for a thousand clients fit in memory.
const READ_BYTES: usize = 256 << 10;

impl Registry {
    pub(super) async fn blob(&self, target: &Target<'_>, digest: &Digest, headers: &HeaderMap, head: bool) -> Reply {
        // A pushing client checks for a blob with HEAD and skips the upload if it exists. Mark the
        // blob as recently pushed in that case. Otherwise garbage collection could delete it before
        // the client sends the manifest that refers to it.
        let may_push = target.visitor.rights.allows(access::ProjectRole::Developer, target.repository);
        let renews = head && may_push && !self.read_only;
        let size = self.blob_size(target.repository, digest, renews).await?.ok_or_else(blob_unknown)?;
        if renews {
            self.share_blob(target, digest, size)?;
        }
        let open = async {
            self.fetch(target.repository, digest).await?;
            Ok(Arc::new(self.storage.blobs.open(digest)?.ok_or_else(blob_unknown)?))
        };
        content(digest, size, headers, head, open).await
    }
}

/// Answers with the whole or a range of a file of `size` bytes. Awaits `open` only for a body.
pub(super) async fn content(
    digest: &Digest,
    size: u64,
    headers: &HeaderMap,
    head: bool,
    open: impl Future<Output = Result<Arc<File>, Refusal>>,
) -> Reply {
    let mut answer = status(StatusCode::OK);
    let etag = format!("\"{digest}\"");
    let own = answer.headers_mut();
    set(own, DIGEST, &digest.to_string());
    set(own, ETAG, &etag);
    set(own, CACHE_CONTROL, "max-age=31536000, immutable");
    set(own, ACCEPT_RANGES, "bytes");
    set(own, CONTENT_TYPE, "application/octet-stream");
    if text(headers, &IF_NONE_MATCH).is_some_and(|all| all == "*" || all.split(',').any(|one| one.trim() == etag)) {
        *answer.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(answer);
    }
    let current = text(headers, &http::header::IF_RANGE).is_none_or(|tag| tag == etag);
    let range = text(headers, &RANGE).filter(|_| current);
    let (first, length) = match route::range(range, size) {
        Range::Whole => (0, size),
        Range::Part(first, last) => {
            *answer.status_mut() = StatusCode::PARTIAL_CONTENT;
            set(answer.headers_mut(), CONTENT_RANGE, &format!("bytes {first}-{last}/{size}"));
            (first, last - first + 1)
        }
        Range::Unsatisfiable => {
            let refusal = Refusal::new(Code::SizeInvalid, "the range is outside the blob");
            let refusal = refusal.status(StatusCode::RANGE_NOT_SATISFIABLE);
            return Err(refusal.header(CONTENT_RANGE, format!("bytes */{size}")));
        }
    };
    set(answer.headers_mut(), CONTENT_LENGTH, &length.to_string());
    if !head {
        *answer.body_mut() = file_body(open.await?, first, length);
    }
    Ok(answer)
}

fn file_body(file: Arc<File>, first: u64, length: u64) -> UnsyncBoxBody<Bytes, io::Error> {
    let stream = futures::stream::try_unfold((file, first, length), |(file, at, left)| async move {
        if left == 0 {
            return Ok::<_, io::Error>(None);
        }
        let take = usize::try_from(left).unwrap_or(usize::MAX).min(READ_BYTES);
        // Do this blocking read directly on the async worker thread. The data is usually in the
        // page cache, and reading it there costs less than handing the work to a blocking thread.
        let mut buffer = vec![0; take];
        file.read_exact_at(&mut buffer, at)?;
        Ok(Some((Frame::data(Bytes::from(buffer)), (file, at + take as u64, left - take as u64))))
    });
    StreamBody::new(stream).boxed_unsync()
}
