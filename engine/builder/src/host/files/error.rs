//! Errors of reading and writing files.

use crate::error::BuildError;
use crate::progress::Cancel;
use std::io;

/// A file differs from the one that the cache key describes.
#[derive(Debug, thiserror::Error)]
#[error("it changed during the build")]
struct Changed;

/// Returns true if `error` says that a file changed after it was selected. The caller may discard
/// the layer, select again, and repeat the step under the new key.
#[must_use]
pub(crate) fn is_changed(error: &BuildError) -> bool {
    let BuildError::Failed { source, .. } = error else { return false };
    source.downcast_ref::<io::Error>().and_then(io::Error::get_ref).is_some_and(|cause| cause.is::<Changed>())
}

pub(super) fn changed() -> io::Error {
    io::Error::other(Changed)
}

/// Returns a function for `map_err` that reports "failed to {verb} {path}".
pub(super) fn failed<E: Into<io::Error>>(verb: &str, path: &[u8]) -> impl FnOnce(E) -> BuildError {
    move |error| {
        let error = error.into();
        if let Some(BuildError::Cancelled) = error.get_ref().and_then(|cause| cause.downcast_ref()) {
            return BuildError::Cancelled;
        }
        BuildError::failed(format!("{verb} {}", show(path)))(error)
    }
}

/// Fails if the build was cancelled. [`failed`] turns the error into [`BuildError::Cancelled`].
pub(super) fn proceed(cancel: &Cancel) -> io::Result<()> {
    if cancel.is_cancelled() { Err(io::Error::other(BuildError::Cancelled)) } else { Ok(()) }
}

/// Returns a path for a message, with control characters escaped.
pub(super) fn show(path: &[u8]) -> String {
    let text = String::from_utf8_lossy(if path.is_empty() { b"." } else { path });
    text.chars().map(|next| if next.is_control() { next.escape_debug().to_string() } else { next.into() }).collect()
}

/// A reader that fails once the build is cancelled.
pub(super) struct Cancellable<'a, R>(pub(super) R, pub(super) &'a Cancel);

impl<R: io::Read> io::Read for Cancellable<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        proceed(self.1)?;
        self.0.read(buffer)
    }
}
