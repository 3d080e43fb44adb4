//! Works on many files in parallel, until one fails or the build is cancelled.

use crate::error::BuildError;
use crate::progress::Cancel;
use kernel::parallel::THREADS;
use std::sync::OnceLock;

/// Fewer items than this are not worth a thread.
const ITEMS_MIN: usize = 4;
/// The number of batches for each thread. Long batches keep threads in different directories, and
/// short ones let them finish together.
const BATCHES: usize = 32;

/// Calls `work` for each item. After an error, no further item is started.
pub(super) fn for_each<T: Send>(
    items: &mut [T],
    cancel: &Cancel,
    work: impl Fn(&mut T) -> Result<(), BuildError> + Sync,
) -> Result<(), BuildError> {
    let threads = if items.len() < ITEMS_MIN { 1 } else { *THREADS };
    let failure = OnceLock::new();
    kernel::parallel::for_each(items.chunks_mut((items.len() / threads / BATCHES).max(1)), threads, |batch| {
        for item in batch.iter_mut().take_while(|_| failure.get().is_none()) {
            let result = if cancel.is_cancelled() { Err(BuildError::Cancelled) } else { work(item) };
            result.unwrap_or_else(|error| drop(failure.set(error)));
        }
    });
    failure.into_inner().map_or(Ok(()), Err)
}
