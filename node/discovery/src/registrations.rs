//! The outside services that are registered at this node, and the checks that it runs for them.
//!
//! [`Registry`] decides. One task runs the probes, and another stores the changes: each definition
//! in a private file, and each status in a row. Neither has a timer while nothing is registered.

pub(crate) mod probe;
pub mod store;

use base::controller::{Controller, Next};
use base::{Clock, poll};
use catalog::Status;
use catalog::definition::Definition;
use catalog::registration::{Registration, Service};
use catalog::registry::{Job, Refusal, Registry};
use client::{Problem, ProblemKind};
use cluster::Startup;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kernel::sync::locked;
use scheduler::condition::one_line;
use scheduler::condition::report::Symptom;
use serve::limiter::{Limiter, Party, Permit};
use service::Ms;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The most probes at a time. Each holds a socket.
const PROBES_MAX: usize = 256;
/// The part of [`PROBES_MAX`] that only the registrations of operators can use.
const PROBES_RESERVED: usize = 32;
/// The shortest time between two searches for due checks, each of which reads all checks.
const ROUND_MS_MIN: Ms = 100;
/// The longest time until the registrations of a stopped container end. It is also the shortest
/// interval of a check.
const ROUND_MS: Ms = 1_000;
/// The longest wait of a request for the disk.
const STORED_WITHIN: Duration = Duration::from_secs(10);
/// Maximum length of an error, which keeps the published row small.
const ERROR_CHARS_MAX: usize = 400;

/// The handle of this node's registrations.
#[derive(Debug, Clone)]
pub struct Registrations(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    registry: Mutex<Registry>,
    clock: Clock,
    /// Wakes the task that runs the checks.
    edited: Notify,
    /// Wakes the task that stores the changes.
    dirty: watch::Sender<()>,
    /// Counts the requests that wait for their change to be stored.
    requests: AtomicU64,
    /// The count of requests at the start of the last attempt to store, and its error.
    stored: watch::Sender<(u64, Option<String>)>,
    /// The error of a file that could not be used at the start.
    unreadable: Option<String>,
    /// Held while the row of an external node is read and written.
    external: tokio::sync::Mutex<()>,
}

/// Loads the registrations from before a restart, and starts their checks.
pub async fn start(node: &mut Startup) -> Result<Registrations, p2p::mesh::Error> {
    let store = store::Store::new(node.mesh.clone(), &node.options.mesh.dir);
    let (mut registry, unreadable) = store.load(node.clock.now()).await?;
    if node.options.consul_url.is_none() {
        registry.set_derived(Vec::new(), node.clock.now());
    }
    let registrations = Registrations::new(registry, node.clock, unreadable);
    node.control("registered checks", |controller| registrations.clone().run_checks(controller));
    node.control("registrations", |controller| store::run(controller, store, registrations.clone()));
    node.symptoms.add(&registrations, Registrations::symptoms);
    Ok(registrations)
}

/// Returns the share for the probes of a service. All names of a project have the same first word.
fn party_of(service: Option<&str>) -> Party {
    let word = service.and_then(|name| name.split(|letter: char| !letter.is_ascii_alphanumeric()).next());
    word.map_or(Party::Operators, |word| Party::Project(word.to_ascii_lowercase()))
}

impl Registrations {
    fn new(registry: Registry, clock: Clock, unreadable: Option<String>) -> Self {
        Self(Arc::new(Shared {
            registry: Mutex::new(registry),
            clock,
            edited: Notify::new(),
            dirty: watch::Sender::default(),
            requests: AtomicU64::new(0),
            stored: watch::Sender::default(),
            unreadable,
            external: tokio::sync::Mutex::default(),
        }))
    }

    /// Replaces all registrations that Registrator derives from this host's containers. Each comes
    /// with the id of its container. Unchanged checks keep their state, also across a restart of
    /// the node. Returns the id of the container and the reason for each refused registration.
    pub(crate) async fn set_derived(&self, derived: Vec<(String, Definition)>) -> Vec<(String, String)> {
        let refused = self.edit(|registry, now| registry.set_derived(derived, now));
        // A failure is a health condition, and the task tries again.
        let _ = self.stored().await;
        refused.into_iter().map(|(container, refusal)| (container, refusal.to_string())).collect()
    }

    /// Gives the current projects their shares, for the changes that follow.
    pub(crate) fn set_projects(&self, directory: &access::directory::Directory) {
        self.registry().set_projects(directory.projects.keys().cloned().collect());
    }

    /// Makes a change, and returns once it is on the disk. Returns false if nothing was to be done.
    pub(crate) async fn change(
        &self,
        change: impl FnOnce(&mut Registry, Ms) -> Result<bool, Refusal>,
    ) -> Result<bool, Problem> {
        let is_changed = self.edit(change).map_err(|refusal| match refusal {
            Refusal::NoService(_) | Refusal::CheckWithoutService(_) | Refusal::NoTtl(_) => Problem::not_found(refusal),
            Refusal::Foreign(_) | Refusal::Derived(_) | Refusal::WholeNode => Problem::forbidden(refusal),
            Refusal::Invalid(_) | Refusal::CheckTaken(_) | Refusal::Full(..) => Problem::refused(refusal),
        })?;
        if is_changed || self.0.stored.borrow().1.is_some() {
            self.stored().await?;
        }
        Ok(is_changed)
    }

    /// Returns all registrations, with the latest output of each check.
    pub(crate) fn rows(&self) -> Vec<Registration> {
        self.registry().rows()
    }

    pub(crate) fn service(&self, id: &str) -> Option<Service> {
        self.registry().service(id).cloned()
    }

    /// Keeps other requests from changing external nodes.
    pub(crate) async fn lock_external(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.0.external.lock().await
    }

    pub(crate) fn symptoms(&self) -> Vec<Symptom> {
        let stored = self.0.stored.borrow();
        let errors = stored.1.iter().chain(&self.0.unreadable);
        errors.map(|error| Symptom::Registration { error: one_line(error, ERROR_CHARS_MAX) }).collect()
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        locked(&self.0.registry)
    }

    /// Changes the registry for a caller outside the task that runs the checks.
    fn edit<T>(&self, edit: impl FnOnce(&mut Registry, Ms) -> T) -> T {
        let result = self.update(edit);
        self.0.edited.notify_one();
        result
    }

    fn update<T>(&self, update: impl FnOnce(&mut Registry, Ms) -> T) -> T {
        let mut registry = self.registry();
        let result = update(&mut registry, self.0.clock.now());
        if registry.has_changes() {
            self.0.dirty.send_replace(());
        }
        result
    }

    /// Waits until the changes so far are stored.
    async fn stored(&self) -> Result<(), Problem> {
        let request = self.0.requests.fetch_add(1, Ordering::SeqCst) + 1;
        self.0.dirty.send_replace(());
        let mut stored = self.0.stored.subscribe();
        let error = match tokio::time::timeout(STORED_WITHIN, stored.wait_for(|(done, _)| *done >= request)).await {
            Ok(Ok(stored)) => stored.1.clone(),
            Ok(Err(_)) | Err(_) => Some("the disk is slow".to_owned()),
        };
        let detail = error.map(|error| format!("{error}; the node keeps the change in memory and tries again"));
        detail.map_or(Ok(()), |detail| Err(Problem::new(ProblemKind::Unavailable, "not stored", detail)))
    }

    /// Removes the registrations of stopped containers. Returns true if others have some.
    pub(crate) async fn sweep(&self) -> bool {
        let mut namespaces = self.registry().namespaces();
        let count = namespaces.len();
        if count == 0 {
            return false;
        }
        let gone = host::spawn_blocking(move || {
            namespaces.retain(|netns| matches!(netns.try_exists(), Ok(false)));
            namespaces
        });
        let gone = gone.await.unwrap_or_default();
        self.update(|registry, _| registry.remove_containers(&gone));
        gone.len() < count
    }

    /// A probe ends early if its check changes. Otherwise a client could occupy all places for
    /// probes by redefining one check again and again.
    async fn probe(&self, job: Job, _place: Permit) -> ((Status, String), Job) {
        let outdated =
            poll::until(Duration::from_millis(ROUND_MS_MIN), || std::future::ready(!self.registry().awaits(&job)));
        let result = tokio::select! {
            result = probe::run(&job) => result,
            () = outdated => (Status::Critical, String::new()),
        };
        (result, job)
    }

    async fn run_checks(self, mut controller: Controller) {
        let clock = self.0.clock;
        let limiter = Limiter::new(PROBES_MAX, PROBES_RESERVED);
        let mut probes = FuturesUnordered::new();
        controller.next().await;
        loop {
            let has_containers = self.sweep().await;
            let mut places = Vec::new();
            let admit = |service: Option<&str>| {
                let Some(place) = limiter.try_acquire(&party_of(service)) else { return false };
                places.push(place);
                true
            };
            let (jobs, due) = self.update(|registry, now| (registry.poll(now, admit), registry.next_due()));
            probes.extend(jobs.into_iter().zip(places).map(|(job, place)| self.probe(job, place)));
            let began = clock.now();
            let mut next = due.into_iter().chain(has_containers.then_some(began + ROUND_MS)).min();
            loop {
                let pause = next.map(|next| next.max(began + ROUND_MS_MIN).saturating_sub(clock.now()));
                controller.done(Ok(pause.map_or(Next::OnWake, |ms| Next::Within(Duration::from_millis(ms)))));
                let mut within: Option<Ms> = None;
                let event = async {
                    tokio::select! {
                        () = self.0.edited.notified() => within = Some(0),
                        Some(((status, output), job)) = probes.next() => {
                            self.update(|registry, now| registry.finish(&job, status, &output, now));
                            within = Some(ROUND_MS);
                        }
                    }
                };
                controller.next_or(event).await;
                // Events do not delay a round that is due.
                let Some(within) = within.filter(|_| pause != Some(0)) else { break };
                next = Some(next.unwrap_or(Ms::MAX).min(clock.now() + within));
            }
        }
    }
}
