//! Lets concurrent callers share one run of a query.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

/// Gives each caller the result of a run that began after its call.
#[derive(Debug)]
pub(crate) struct Batch<T> {
    started: AtomicU64,
    last: Mutex<Option<(u64, T)>>,
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Self { started: AtomicU64::new(0), last: Mutex::new(None) }
    }
}

impl<T: Clone> Batch<T> {
    pub(crate) async fn run(&self, query: impl Future<Output = T>) -> T {
        let before = self.started.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(number, _)| *number > before) {
            return result.clone();
        }
        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let result = query.await;
        *last = Some((number, result.clone()));
        result
    }
}
