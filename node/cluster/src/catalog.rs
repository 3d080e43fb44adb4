//! The catalog of this node, for Consul's API, its names, and templates.
//!
//! A task of `discovery` starts to derive it at the first query, and rests again when nobody
//! has asked for some minutes.

pub mod rows;

use access::{ProjectRole, Rights, Role};
use catalog::{Catalog, Topic};
use client::{Problem, ProblemKind};
use kernel::sync::locked;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The keys of meta that hold a replica's id and the name of its service. A registration with them
/// replaces the entries that are derived from the service's spec.
pub const REPLICA_META: &str = "shoal-replica";
/// See [`REPLICA_META`].
pub const SERVICE_META: &str = "shoal-service";
/// The key of meta in a registration that only hides a replica, whose image has `SERVICE_IGNORE`.
pub const IGNORED_META: &str = "shoal-ignored";
/// The longest wait for the task. It normally needs milliseconds.
const DERIVED_WITHIN: Duration = Duration::from_secs(10);

/// Returns the part of a catalog that a caller with `rights` sees.
pub fn seen_by(catalog: Arc<Catalog>, rights: &Rights) -> Arc<Catalog> {
    if rights.mesh.is_some() { catalog } else { Arc::new(catalog.only(|name| rights.sees(name))) }
}

/// Returns the rights of a container in `project`, or in none, whose grant has this role.
pub fn rights_of_container(project: Option<&str>, role: Role) -> Rights {
    let in_project = match role {
        Role::Reader => ProjectRole::Viewer,
        Role::Operator => ProjectRole::Developer,
    };
    project.map_or_else(
        || Rights::of(role),
        |name| Rights { mesh: None, projects: [(name.to_owned(), in_project)].into() },
    )
}

/// The handle through which operations read the catalog. Callers authorize their clients.
#[derive(Debug, Clone, Default)]
pub struct Catalogs(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes the task for a new entry of `State::requests`.
    requested: Notify,
    /// The number of requests that the published catalog has answered.
    answered: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    /// Absent while the task rests.
    catalog: Option<Arc<Catalog>>,
    /// Wakes the watchers of a topic.
    watchers: HashMap<Topic, watch::Sender<()>>,
    /// Counts the requests for a fresh catalog.
    requests: u64,
    /// True if somebody has read the catalog since the task last looked.
    is_used: bool,
    /// True if this node lacks the rows, because it is a worker.
    is_worker: bool,
}

/// A place among the watchers of a topic. The last one to leave removes the topic.
struct Watcher<'a> {
    catalogs: &'a Catalogs,
    topic: &'a Topic,
}

impl Drop for Watcher<'_> {
    fn drop(&mut self) {
        let mut state = self.catalogs.state();
        if state.watchers.get(self.topic).is_some_and(watch::Sender::is_closed) {
            state.watchers.remove(self.topic);
        }
    }
}

impl Catalogs {
    /// Returns the latest catalog. It lags behind the rows by milliseconds.
    pub async fn current(&self) -> Result<Arc<Catalog>, Problem> {
        match self.latest() {
            Some(catalog) => Ok(catalog),
            // In a box, the rare wait takes no memory in each blocking query.
            None => Box::pin(self.fresh()).await,
        }
    }

    /// Returns a catalog that contains every registration which this node has stored so far.
    pub async fn fresh(&self) -> Result<Arc<Catalog>, Problem> {
        let request = {
            let mut state = self.state();
            state.is_used = true;
            state.requests += 1;
            state.requests
        };
        self.0.requested.notify_one();
        let mut answered = self.0.answered.subscribe();
        drop(tokio::time::timeout(DERIVED_WITHIN, answered.wait_for(|answered| *answered >= request)).await);
        self.latest().ok_or_else(|| {
            if self.state().is_worker {
                return Problem::forbidden("this node is a worker; ask a member");
            }
            let detail = "this node has not loaded the mesh's services yet; see `shoal mesh doctor`";
            Problem::new(ProblemKind::Unavailable, "the catalog is not ready", detail)
        })
    }

    /// Returns the catalog as soon as `topic` has other contents than the index `known` stands for,
    /// or after `wait`. `known` may come from any node, and 0 never waits. Send the client
    /// `catalog.index(topic).answer(known)`.
    pub async fn changed(&self, topic: &Topic, known: u64, wait: Duration) -> Result<Arc<Catalog>, Problem> {
        // The receiver is dropped before this guard.
        let _watcher = Watcher { catalogs: self, topic };
        let mut woken = self.state().watchers.entry(topic.clone()).or_default().subscribe();
        let began = tokio::time::Instant::now();
        loop {
            let catalog = self.current().await?;
            if !catalog.index(topic).matches(known) {
                return Ok(catalog);
            }
            // A waiting client must not keep an old catalog in memory.
            drop(catalog);
            if tokio::time::timeout(wait.saturating_sub(began.elapsed()), woken.changed()).await.is_err() {
                return self.current().await;
            }
        }
    }

    fn latest(&self) -> Option<Arc<Catalog>> {
        let mut state = self.state();
        state.is_used = true;
        state.catalog.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.0.state)
    }

    /// Returns the number of requests for a fresh catalog so far.
    pub fn requests(&self) -> u64 {
        self.state().requests
    }

    /// Returns true if a request has no answer yet.
    pub fn is_requested(&self) -> bool {
        self.requests() != *self.0.answered.borrow()
    }

    /// Returns once a request has no answer yet.
    pub async fn requested(&self) {
        while !self.is_requested() {
            self.0.requested.notified().await;
        }
    }

    /// Wakes the watchers of the `changed` topics, and answers the first `requests`.
    pub fn publish(&self, catalog: &Catalog, changed: &[Topic], requests: u64) {
        if !changed.is_empty() {
            let catalog = Arc::new(catalog.clone());
            let mut state = self.state();
            state.catalog = Some(catalog);
            state.is_worker = false;
            for watchers in changed.iter().filter_map(|topic| state.watchers.get(topic)) {
                watchers.send_replace(());
            }
        }
        self.0.answered.send_replace(requests);
    }

    /// Makes all requests so far fail, because this node lacks the rows.
    pub fn refuse_as_worker(&self) {
        self.state().is_worker = true;
        self.0.answered.send_replace(self.requests());
    }

    /// Drops the catalog and returns true, if nobody has used it since the last call.
    pub fn drop_if_unused(&self) -> bool {
        let mut state = self.state();
        let is_unused = !std::mem::take(&mut state.is_used) && state.watchers.is_empty();
        state.catalog.take_if(|_| is_unused);
        is_unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use catalog::{Builder, Instance, Node};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Poll, Wake, Waker};

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[tokio::test]
    async fn a_watcher_wakes_for_its_own_service_and_keeps_the_catalog_in_use() {
        let catalogs = Catalogs::default();
        let mut builder = Builder::new("n".to_owned(), 0);
        builder.set_nodes(vec![Node { name: "n".to_owned(), ..Node::default() }]);
        let mut add = |name: &str| {
            let instance = Instance { node: "n".to_owned(), name: name.to_owned(), ..Instance::default() };
            builder.set_source(name, vec![instance]);
            let changed = builder.commit();
            catalogs.publish(builder.catalog(), &changed, 0);
        };
        add("cache");
        let topic = Topic::service("web");
        let known = catalogs.current().await.unwrap().index(&topic).number();
        let mut waiting = Box::pin(catalogs.changed(&topic, known, Duration::from_secs(600)));
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let mut context = std::task::Context::from_waker(&waker);
        assert!(waiting.as_mut().poll(&mut context).is_pending());
        add("db");
        assert_eq!(wakes.0.load(Ordering::SeqCst), 0);
        assert!(!catalogs.drop_if_unused() && !catalogs.drop_if_unused());
        add("web");
        assert_eq!(wakes.0.load(Ordering::SeqCst), 1);
        assert!(matches!(waiting.as_mut().poll(&mut context), Poll::Ready(Ok(_))));
        assert!(!catalogs.drop_if_unused() && catalogs.drop_if_unused());
    }
}
