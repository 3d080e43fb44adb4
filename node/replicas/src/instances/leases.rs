//! Passes the scheduler's requests for leases to the controller in `operations/leases.rs`.

use scheduler::lease::Need;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

/// Resolves when an instance has ended, to true if its container is known to be dead.
pub(crate) type End = oneshot::Receiver<bool>;

/// The leases of the local instances, of which each has at most one.
#[derive(Debug, Default)]
pub struct Leases {
    state: Mutex<State>,
    added: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The requests that the controller has not taken yet.
    new: Vec<(Need, End)>,
    ends: HashMap<String, oneshot::Sender<bool>>,
}

impl Leases {
    /// Asks for the lease of an instance, which is renewed until [`Self::end`].
    pub fn hold(&self, need: Need) {
        let (sender, end) = oneshot::channel();
        let mut state = self.state();
        state.ends.insert(need.instance.clone(), sender);
        state.new.push((need, end));
        self.added.notify_one();
    }

    /// Stops renewing the lease of an instance. It is also released if the instance `is_dead`.
    pub fn end(&self, instance: &str, is_dead: bool) {
        if let Some(sender) = self.state().ends.remove(instance) {
            let _ = sender.send(is_dead);
        }
    }

    /// Waits for further requests.
    pub(crate) async fn requested(&self) -> Vec<(Need, End)> {
        self.added.notified().await;
        std::mem::take(&mut self.state().new)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is not poisoned")
    }
}
