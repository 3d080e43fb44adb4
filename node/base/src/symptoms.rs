//! The sources that the health task asks for symptoms, so that it needs to know no feature.
//!
//! A controller needs no source of its own: it calls [`crate::controller::Turn::report`].

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kernel::sync::locked;
use scheduler::condition::report::Symptom;
use std::sync::{Arc, Mutex};

type Source = Box<dyn Fn() -> BoxFuture<'static, Vec<Symptom>> + Send>;

/// A handle to the sources of one node's symptoms; clones share it.
#[derive(Clone, Default)]
#[expect(missing_debug_implementations, reason = "it consists of closures")]
pub struct Symptoms(Arc<Mutex<Vec<Source>>>);

impl Symptoms {
    /// Adds a source. Each round of the health task calls `read` with a clone of `handle`.
    pub fn add<T: Clone + Send + 'static>(&self, handle: &T, read: fn(&T) -> Vec<Symptom>) {
        self.add_async(handle, move |handle| std::future::ready(read(&handle)));
    }

    /// Adds a source that has to wait for its answer. It delays all findings of this node
    /// meanwhile, so a check that can take long belongs into a controller.
    pub fn add_async<T, F>(&self, handle: &T, read: impl Fn(T) -> F + Send + 'static)
    where
        T: Clone + Send + 'static,
        F: Future<Output = Vec<Symptom>> + Send + 'static,
    {
        let handle = handle.clone();
        locked(&self.0).push(Box::new(move || read(handle.clone()).boxed()));
    }

    /// Returns the current symptoms of all sources.
    pub async fn read(&self) -> Vec<Symptom> {
        let answers: Vec<_> = locked(&self.0).iter().map(|source| source()).collect();
        futures::future::join_all(answers).await.concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_reading_asks_all_sources() {
        let symptoms = Symptoms::default();
        let found = Arc::new(Mutex::new(vec![Symptom::Unsettled]));
        symptoms.add(&found, |found| locked(found).clone());
        symptoms.add_async(&Symptom::RowsUnreadable, |symptom| async move { vec![symptom] });
        assert_eq!(symptoms.read().await, [Symptom::Unsettled, Symptom::RowsUnreadable]);
        locked(&found).clear();
        assert_eq!(symptoms.read().await, [Symptom::RowsUnreadable]);
    }
}
