//! Provides the TLS certificates of HTTP routes: own files, ACME and the internal authority.
//!
//! The task that writes the proxy's snapshot calls `Certificates::for_routes` for each snapshot and
//! after each signal of `Certificates::changes`. It calls `Certificates::confirm` once the proxy
//! uses that snapshot.

mod acme;
mod challenges;
mod error;
mod hook;
mod local;
mod model;
mod names;
mod plan;
mod rotation;
mod store;
mod task;
mod transport;
mod x509;

pub use error::CertificateError;
pub(crate) use task::Upkeep;

use base::Clock;
use base::journal::{self, Subject};
use challenges::Confirmed;
use client::view::{AuthorityView, CertificateAdd, CertificateState, CertificateView, Origin};
use cluster::acme::Acme;
use local::{Loaded, Local, Stored};
use model::{Cause, Delay, Held, Order};
use p2p::Mesh;
use p2p::mesh::{self, Actor, Durability};
use routes::route::Route;
use routes::snapshot::{Certificate, Challenges};
use secrets::Secrets;
use std::sync::{Arc, Mutex, MutexGuard};
use store::{Entry, Store};
use tokio::sync::watch;
use x509::Info;

/// The directory of Let's Encrypt's production service.
pub const DEFAULT_DIRECTORY: &str = instant_acme::LetsEncrypt::Production.url();

/// A handle to the certificates of the mesh; clones share it.
#[derive(Debug, Clone)]
pub struct Certificates(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    store: Store,
    acme: Option<Acme>,
    local: Mutex<Local>,
    confirmed: Confirmed,
    changed: watch::Sender<()>,
    wanted_changed: watch::Sender<()>,
    /// Held while the table is read, so that an older reading cannot replace a newer one.
    loading: tokio::sync::Mutex<()>,
    /// Held while the internal authority is created, so that this node creates only one.
    creating: tokio::sync::Mutex<()>,
}

impl Certificates {
    /// Loads the stored certificates, so that the first snapshot after a restart has them.
    pub(crate) async fn start(
        mesh: &Mesh,
        secrets: Secrets,
        clock: Clock,
        acme: Option<Acme>,
    ) -> Result<Self, mesh::Error> {
        let certificates = Self(Arc::new(Shared {
            store: Store { mesh: mesh.clone(), secrets, clock },
            acme,
            local: Mutex::default(),
            confirmed: Confirmed::default(),
            changed: watch::Sender::default(),
            wanted_changed: watch::Sender::default(),
            loading: tokio::sync::Mutex::default(),
            creating: tokio::sync::Mutex::default(),
        }));
        certificates.0.confirmed.serve(mesh).await?;
        certificates.load().await.map_err(|_| mesh::Error::Stopped)?;
        Ok(certificates)
    }

    /// Returns the certificates and challenges for a snapshot with all of this node's `routes`, and
    /// starts to obtain the certificates that are missing.
    pub(crate) fn for_routes(&self, routes: &[Route]) -> (Vec<Certificate>, Challenges) {
        let wanted = names::wanted(routes);
        let mut local = self.lock();
        if local.wanted != wanted {
            local.wanted = wanted;
            local.refresh(self.0.store.clock.unix_ms());
            self.0.wanted_changed.send_replace(());
        }
        (local.served.clone(), local.answers.challenges())
    }

    /// Returns a receiver that is signalled when [`Self::for_routes`] has a new result.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.0.changed.subscribe()
    }

    /// Reports that this node's proxy answers `challenges`, or that this node needs no proxy. The
    /// authority is asked to validate a challenge only after all nodes have reported it.
    pub(crate) fn confirm(&self, challenges: &Challenges) {
        self.0.confirmed.set(self.lock().answers.among(challenges));
    }

    /// Describes every certificate, and every name of this node's routes that still lacks one.
    pub async fn list(&self) -> Result<Vec<CertificateView>, CertificateError> {
        self.load().await?;
        Ok(self.loaded())
    }

    /// Returns the certificates as this node last read them from the table.
    pub fn loaded(&self) -> Vec<CertificateView> {
        self.lock().views(self.0.acme.as_ref(), self.0.store.clock.unix_ms())
    }

    /// Checks and stores a user's certificate.
    pub(crate) async fn add(&self, add: CertificateAdd, actor: &Actor) -> Result<CertificateView, CertificateError> {
        let CertificateAdd { name, chain, key } = add;
        let (chain, info) = x509::check(&chain, &key, self.0.store.clock.unix_ms())?;
        let name = name.unwrap_or_else(|| info.names[0].clone());
        if !names::is_dns_name(&name) {
            return Err(CertificateError::Name(name));
        }
        let others =
            self.lock().stored.keys().filter(|(origin, other)| *origin == Origin::Own && *other != name).count();
        if others >= names::NAMES_MAX {
            return Err(CertificateError::TooMany { limit: names::NAMES_MAX });
        }
        self.0.store.put((Origin::Own, &name), chain, &key, actor).await?;
        self.load().await?;
        Ok(local::view(&Held { origin: Origin::Own, name, info }, CertificateState::Valid))
    }

    /// Deletes a stored certificate. Of two with this name, the user's own is deleted. The name's
    /// past orders go too, so that a new one can start at once.
    pub(crate) async fn remove(&self, name: &str, actor: &Actor) -> Result<Durability, CertificateError> {
        let entries = self.0.store.certificates().await?;
        let origin = entries.iter().filter(|entry| entry.name == name).map(|entry| entry.origin).min();
        let mut durability = None;
        for order in self.ended_orders(name).await? {
            durability = Some(self.0.store.remove_order(&order, Some(actor)).await?);
        }
        if let Some(origin) = origin {
            durability = Some(self.0.store.remove(origin, name, actor).await?);
        }
        let is_listed = self.list().await?.iter().any(|view| view.name == name);
        let missing = if is_listed { CertificateError::NotStored } else { CertificateError::NotFound };
        durability.ok_or_else(|| missing(name.to_owned()))
    }

    /// Ends the delay before the next order for `name`. Returns `None` if an order is due or runs.
    pub(crate) async fn retry(&self, name: &str, actor: &Actor) -> Result<Option<Durability>, CertificateError> {
        let view = self.list().await?.into_iter().rfind(|view| view.name == name);
        let view = view.ok_or_else(|| CertificateError::NotFound(name.to_owned()))?;
        if view.next_attempt_ms.is_none() {
            if matches!(view.state, CertificateState::Pending | CertificateState::Ordering) {
                return Ok(None);
            }
            let reason = view.error.unwrap_or_else(|| "it has one, and no failed order waits".to_owned());
            return Err(CertificateError::NotOrdered { name: view.name, reason });
        }
        let mut durability = None;
        for order in self.ended_orders(name).await? {
            let delay =
                Delay { from_ms: order.at_ms, ms: 0, cause: order.delay.map_or(Cause::Other, |delay| delay.cause) };
            durability = Some(self.0.store.put_delay(&order, delay, Some(actor)).await?);
        }
        Ok(durability)
    }

    async fn ended_orders(&self, name: &str) -> Result<Vec<Order>, CertificateError> {
        let mut orders = self.0.store.orders().await?;
        let now = self.0.store.clock.unix_ms();
        orders.retain(|order| order.name == name && !order.is_open(now));
        Ok(orders)
    }

    /// Returns the roots of the internal authority. There is none until a route needs it.
    pub(crate) async fn authority(&self) -> Result<AuthorityView, CertificateError> {
        let entries = self.0.store.certificates().await?.into_iter();
        let roots = entries.filter(|entry| entry.origin == Origin::Authority).map(|entry| entry.chain).collect();
        Ok(AuthorityView { roots })
    }

    /// Creates the internal authority, unless it exists. Each root has a random name, so the roots
    /// from both sides of a partition survive.
    pub(crate) async fn create_authority(&self, actor: &Actor) -> Result<(), CertificateError> {
        let _creating = self.0.creating.lock().await;
        let now = self.0.store.clock.unix_ms();
        self.load().await?;
        if model::signing_root(self.lock().stored.values().map(|loaded| &loaded.held), now).is_some() {
            return Ok(());
        }
        let name = format!("authority-{}", hex::encode(rand::random::<[u8; 6]>()));
        let Certificate { names: _, chain, key } = x509::new_root(&name, now)?;
        self.0.store.put((Origin::Authority, &name), chain, &key, actor).await?;
        let text = "created the internal authority; `shoal route cert ca` prints its root";
        journal::note("certificate", Subject::Certificate(&name), text);
        self.load().await
    }

    /// Reads the certificates and orders from the table, and signals a change.
    async fn load(&self) -> Result<(), CertificateError> {
        let _loading = self.0.loading.lock().await;
        let before = self.lock().stored.clone();
        let mut stored = Stored::new();
        for entry in self.0.store.certificates().await? {
            let id = (entry.origin, entry.name.clone());
            if let Some(loaded) = self.decrypt(entry, before.get(&id)).await {
                stored.insert(id, loaded);
            }
        }
        let orders = self.0.store.orders().await?;
        let now = self.0.store.clock.unix_ms();
        let mut local = self.lock();
        let answers = local.answers.updated(&orders, now);
        let has_new_answers = answers != local.answers;
        (local.stored, local.orders, local.answers) = (stored, orders, answers);
        if local.refresh(now) || has_new_answers {
            self.0.changed.send_replace(());
        }
        Ok(())
    }

    /// Decrypts a certificate's key. The version `before` stays in use until the key of a newer one
    /// has reached this node.
    async fn decrypt(&self, entry: Entry, before: Option<&Arc<Loaded>>) -> Option<Arc<Loaded>> {
        let Entry { origin, name, chain, record } = entry;
        let before = before.filter(|before| before.key.is_some());
        if before.is_some_and(|before| before.version == record.version) {
            return before.cloned();
        }
        let store = &self.0.store;
        let key = if store.secrets.can_decrypt(&record) { store.value(&record).await.ok() } else { None };
        match Info::parse(&chain) {
            Ok(info) if key.is_some() || before.is_none() => {
                let info = Info { is_exposed: record.labels.contains_key(store::EXPOSED), ..info };
                Some(Arc::new(Loaded { held: Held { origin, name, info }, version: record.version, chain, key }))
            }
            _ => before.cloned(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Local> {
        self.0.local.lock().expect("the lock is not poisoned")
    }
}
