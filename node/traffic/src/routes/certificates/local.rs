//! This node's decrypted copy of the certificates, and the choice of those that its proxy serves.

use super::challenges::Answers;
use super::model::{self, Held, Index, Order, OrderState};
use super::names;
use super::x509::{self, Info};
use client::view::{CertificateState, CertificateView, Origin};
use cluster::acme::Acme;
use routes::snapshot::Certificate;
use service::Ms;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tracing::warn;

/// A certificate in memory. It has no `Debug`, because it holds a private key.
#[derive(PartialEq, Eq)]
pub(super) struct Loaded {
    pub(super) held: Held,
    /// The version of the secret or, for a certificate of the internal authority, its root's name.
    pub(super) version: String,
    pub(super) chain: String,
    /// `None` until this node can decrypt the key.
    pub(super) key: Option<String>,
}

/// The stored certificates by origin and name.
pub(super) type Stored = BTreeMap<(Origin, String), Arc<Loaded>>;

#[derive(Default)]
pub(super) struct Local {
    /// The names that this node's routes need a certificate for.
    pub(super) wanted: BTreeSet<String>,
    pub(super) stored: Stored,
    pub(super) orders: Vec<Order>,
    pub(super) answers: Answers,
    /// The certificates that this node has signed with the internal authority, by name.
    leaves: BTreeMap<String, Loaded>,
    /// The result of the last [`Self::refresh`].
    pub(super) served: Vec<Certificate>,
}

impl std::fmt::Debug for Local {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Local").field("served", &self.served).finish_non_exhaustive()
    }
}

impl Local {
    /// Signs the missing internal certificates and chooses one certificate for each name. Returns
    /// true if [`Self::served`] has changed.
    pub(super) fn refresh(&mut self, now: Ms) -> bool {
        self.sign(now);
        let usable = || self.all().filter(|loaded| loaded.key.is_some());
        let index = Index::new(usable().map(|loaded| &loaded.held), now);
        let served: Vec<Certificate> = usable()
            .filter_map(|Loaded { held, version: _, chain, key }| {
                let is_best = |name: &&String| index.best(name).is_some_and(|best| std::ptr::eq(best, held));
                let names: Vec<String> = held.info.names.iter().filter(is_best).cloned().collect();
                Some(Certificate { chain: chain.clone(), key: key.clone().filter(|_| !names.is_empty())?, names })
            })
            .collect();
        std::mem::replace(&mut self.served, served) != self.served
    }

    fn all(&self) -> impl Iterator<Item = &Loaded> {
        self.stored.values().map(|loaded| &**loaded).chain(self.leaves.values())
    }

    fn sign(&mut self, now: Ms) {
        self.leaves.retain(|name, _| self.wanted.contains(name));
        let Some(root) = model::signing_root(self.stored.values().map(|loaded| &loaded.held), now) else { return };
        let Some(root_key) = &self.stored[&(root.origin, root.name.clone())].key else { return };
        for name in self.wanted.iter().filter(|name| names::is_internal(name)) {
            if self.leaves.get(name).is_some_and(|leaf| leaf.version == root.name && now < leaf.held.info.renew_ms()) {
                continue;
            }
            let leaf = x509::new_leaf(name, &root.name, root_key, now);
            match leaf.and_then(|leaf| Ok((Info::parse(&leaf.chain)?, leaf))) {
                Ok((info, Certificate { names: _, chain, key })) => {
                    let held = Held { origin: Origin::Internal, name: name.clone(), info };
                    self.leaves
                        .insert(name.clone(), Loaded { held, version: root.name.clone(), chain, key: Some(key) });
                }
                Err(error) => warn!(name, "{error}"),
            }
        }
    }

    /// Describes every certificate, and every name that still lacks one.
    pub(super) fn views(&self, acme: Option<&Acme>, now: Ms) -> Vec<CertificateView> {
        let index = Index::new(self.all().map(|loaded| &loaded.held), now);
        let mut views: Vec<CertificateView> = self.all().map(|loaded| describe(loaded, now)).collect();
        for name in self.wanted.iter().filter(|name| index.best(name).is_none()) {
            let origin = if names::is_internal(name) { Origin::Internal } else { Origin::Acme };
            let held = Held { origin, name: name.clone(), info: Info { names: vec![name.clone()], ..Info::default() } };
            views.push(view(&held, CertificateState::Pending));
        }
        for view in views.iter_mut().filter(|view| view.origin == Origin::Acme && index.needs_new(&view.name)) {
            self.add_progress(view, acme, now);
        }
        views.sort_by(|a, b| (&a.name, a.origin).cmp(&(&b.name, b.origin)));
        views
    }

    /// Adds the state of the order to the view of a name that needs a new certificate.
    fn add_progress(&self, view: &mut CertificateView, acme: Option<&Acme>, now: Ms) {
        let order = self.orders.iter().filter(|order| order.name == view.name).max_by_key(|order| order.at_ms);
        let state = if let Some(order) = order.filter(|order| now < order.next_ms()) {
            view.next_attempt_ms = (!order.is_open(now)).then(|| order.next_ms());
            match &order.state {
                OrderState::Done => CertificateState::Pending,
                OrderState::Running { .. } if order.is_open(now) => CertificateState::Ordering,
                OrderState::Running { .. } => {
                    view.error = Some("the order was interrupted".to_owned());
                    CertificateState::Failed
                }
                OrderState::Failed { error } => {
                    view.error = Some(error.clone());
                    CertificateState::Failed
                }
            }
        } else if let Some(obstacle) = names::obstacle(&view.name, acme) {
            view.error = Some(obstacle.to_owned());
            CertificateState::Unavailable
        } else {
            CertificateState::Pending
        };
        if view.not_after_ms.is_none() {
            view.state = state;
        }
    }
}

fn describe(loaded: &Loaded, now: Ms) -> CertificateView {
    if loaded.key.is_none() {
        let error = Some("this node cannot decrypt the private key".to_owned());
        return CertificateView { error, ..view(&loaded.held, CertificateState::Unavailable) };
    }
    let is_valid = now < loaded.held.info.not_after_ms;
    view(&loaded.held, if is_valid { CertificateState::Valid } else { CertificateState::Expired })
}

/// Describes a certificate without the state of its order.
pub(super) fn view(held: &Held, state: CertificateState) -> CertificateView {
    let Held { origin, name, info: Info { names, issuer, not_before_ms: _, not_after_ms, is_exposed: _ } } =
        held.clone();
    let not_after_ms = Some(not_after_ms).filter(|ms| *ms > 0);
    CertificateView { name, origin, names, state, issuer, not_after_ms, error: None, next_attempt_ms: None }
}
